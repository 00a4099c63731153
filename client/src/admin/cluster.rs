//! Listing and changing cluster membership.

use proto::{
    cluster::{MemberReplaceRequest, cluster_client::ClusterClient as DipperClusterClient},
    etcdserverpb::{
        MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse, MemberPromoteRequest,
        MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse, MemberUpdateRequest, MemberUpdateResponse,
        cluster_client::ClusterClient,
    },
};

use crate::{Client, Error, transport::attempt::request_under};

/// Sends a membership change with the write retry policy, so a change that may have been executed is never repeated.
/// After `Error::UnknownOutcome`, the caller can list the members to see whether the change was applied.
macro_rules! change {
    ($self:ident, $client:ident, $method:ident, $request:expr) => {{
        let request = $request;
        $self
            .write(|endpoint, attempt| {
                let request = request.clone();
                async move {
                    $client::new(endpoint.wire.clone())
                        .$method(request_under(request, attempt))
                        .await
                }
            })
            .await
    }};
}
pub(super) use change;

pub(super) fn owned<U: AsRef<str>>(urls: impl IntoIterator<Item = U>) -> Vec<String> {
    urls.into_iter().map(|url| url.as_ref().to_owned()).collect()
}

impl Client {
    /// Returns the current members, using a linearizable read.
    pub async fn member_list(&self) -> Result<MemberListResponse, Error> {
        self.member_list_with(MemberListRequest { linearizable: true }).await
    }

    /// Like [`Client::member_list`], but takes the full request. If `request.linearizable` is false, the member that
    /// responds returns its local list, which may be stale.
    pub async fn member_list_with(&self, request: MemberListRequest) -> Result<MemberListResponse, Error> {
        self.read(|endpoint, attempt| async move {
            ClusterClient::new(endpoint.wire.clone())
                .member_list(request_under(request, attempt))
                .await
        })
        .await
    }

    /// Adds a member. Start its process after this call returns. A learner does not vote until it is promoted.
    pub async fn member_add<U: AsRef<str>>(
        &self,
        peer_urls: impl IntoIterator<Item = U>,
        is_learner: bool,
    ) -> Result<MemberAddResponse, Error> {
        let request = MemberAddRequest {
            peer_ur_ls: owned(peer_urls),
            is_learner,
        };
        change!(self, ClusterClient, member_add, request)
    }

    /// Removes a member permanently.
    pub async fn member_remove(&self, id: u64) -> Result<MemberRemoveResponse, Error> {
        change!(self, ClusterClient, member_remove, MemberRemoveRequest { id })
    }

    /// Promotes a learner to a voting member. The learner must have caught up with the leader.
    pub async fn member_promote(&self, id: u64) -> Result<MemberPromoteResponse, Error> {
        change!(self, ClusterClient, member_promote, MemberPromoteRequest { id })
    }

    /// Changes a member's peer URLs.
    pub async fn member_update<U: AsRef<str>>(
        &self,
        id: u64,
        peer_urls: impl IntoIterator<Item = U>,
    ) -> Result<MemberUpdateResponse, Error> {
        let request = MemberUpdateRequest {
            id,
            peer_ur_ls: owned(peer_urls),
        };
        change!(self, ClusterClient, member_update, request)
    }

    /// Adds a learner to replace member `id`. The replacement happens automatically once the learner has caught up.
    /// Dipper only.
    ///
    /// If `peer_urls` is empty, the learner takes over the old member's peer URLs.
    pub async fn member_replace<U: AsRef<str>>(
        &self,
        id: u64,
        peer_urls: impl IntoIterator<Item = U>,
    ) -> Result<MemberAddResponse, Error> {
        let request = MemberReplaceRequest {
            id,
            peer_ur_ls: owned(peer_urls),
        };
        change!(self, DipperClusterClient, member_replace, request)
    }
}
