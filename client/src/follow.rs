//! Telling a cluster that follows another one what that one did. Dipper's own: an etcd answers that it does not know the call.

use proto::follow::following_client::FollowingClient;
/// What the calls of this module are made of: entries as an archive has them, too.
pub use proto::{
    follow::{FollowRequest, FollowResponse},
    node::{ArchivedEntry, ArchivedEvent, Author, ChangeAuth, ChangedLease, Journal, Place},
};

use crate::{Client, Error, client::request_under};

impl Client {
    /// Does entries again, and answers how far the cluster is. What it has already is left out, so a call whose outcome is
    /// unknown may be made again.
    pub async fn follow(&self, request: &FollowRequest) -> Result<FollowResponse, Error> {
        self.write(|endpoint, attempt| async move {
            let mut client = FollowingClient::new(endpoint.wire.clone());
            client.follow(request_under(request.clone(), attempt)).await
        })
        .await
    }
}
