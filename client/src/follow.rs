//! Replays another cluster's changes into a Dipper cluster. Migrations use this to keep the destination up to date.
//! The `move_` methods are the steps of `dipperctl move --prefix`, and need the root role.
//!
//! Dipper only: etcd returns `Unimplemented`.

/// The request of [`Client::follow`]. Its entries have the same format as in a backup archive.
pub use proto::follow::FollowRequest;
/// The response of [`Client::follow`], with the position of the last entry applied.
pub use proto::follow::FollowResponse;
/// The response of [`Client::raise_revision`].
pub use proto::follow::RaiseRevisionResponse;
use proto::follow::following_client::FollowingClient;
/// The requests and responses of the `move_` methods.
pub use proto::follow::{
    ListMovedResponse, MoveChangesRequest, MoveChangesResponse, MoveStatusRequest, MoveStatusResponse,
    MoveStepResponse, MovedPrefix,
};
/// The changes made by one log entry of the source cluster.
pub use proto::node::ArchivedEntry;
/// A put or delete within an [`ArchivedEntry`].
pub use proto::node::ArchivedEvent;
/// The user and client that created a revision.
pub use proto::node::Author;
/// A change to users, roles, or whether authentication is enabled.
pub use proto::node::ChangeAuth;
/// A lease that was granted, was revoked or expired.
pub use proto::node::ChangedLease;
/// The users, roles and auth settings of the source cluster.
pub use proto::node::CopiedUsers;
/// The metadata of an [`ArchivedEntry`]: its time, authors, lease changes and auth changes.
pub use proto::node::Journal;
/// A position in the source cluster's history: a revision and a log index.
pub use proto::node::Place;
/// The steps and the state of a move into a cluster that is in use.
pub use proto::node::{Arrival, ArrivalLoad, ArrivedPrefix, ArrivingLease, Inherited};
/// The cluster that serves the keys, and the records of moves.
pub use proto::node::{Custody, Opening, Receive, Transfer, Transfers};
/// The steps of a move of key prefixes, and the moves as their source stores them.
pub use proto::node::{ExtendHistory, MoveStep, PrefixMove, PrefixMoves, move_step::Step};
/// The request of [`Client::raise_revision`], and the step that it takes.
pub use proto::node::{RaiseRevision, raise_revision::Cause as RaiseCause};

use crate::{Client, Error, transport::attempt::request_under};

impl Client {
    /// Applies entries from the source cluster, and returns the position of the last entry applied. Dipper only.
    ///
    /// Entries that the cluster already has are skipped, so it is safe to retry after [`Error::UnknownOutcome`].
    pub async fn follow(&self, request: &FollowRequest) -> Result<FollowResponse, Error> {
        self.write(|endpoint, attempt| async move {
            let mut client = FollowingClient::new(endpoint.wire.clone());
            client.follow(request_under(request.clone(), attempt)).await
        })
        .await
    }

    /// Opens a standby or takes a move back, and skips the revisions that the lost cluster may have used. Dipper only.
    ///
    /// The revision is raised only once, so it is safe to retry after [`Error::UnknownOutcome`].
    pub async fn raise_revision(&self, request: &RaiseRevision) -> Result<RaiseRevisionResponse, Error> {
        self.write(|endpoint, attempt| async move {
            let mut client = FollowingClient::new(endpoint.wire.clone());
            client.raise_revision(request_under(request.clone(), attempt)).await
        })
        .await
    }

    /// Returns the moves of key prefixes from and to this cluster. Dipper only.
    pub async fn move_status(&self, request: &MoveStatusRequest) -> Result<MoveStatusResponse, Error> {
        self.read(|endpoint, attempt| async move {
            let mut client = FollowingClient::new(endpoint.wire.clone()).max_decoding_message_size(usize::MAX);
            client.move_status(request_under(request.clone(), attempt)).await
        })
        .await
    }

    /// Returns the prefixes that a range leaves out because they have moved, as far as the user may read them. Dipper only.
    pub async fn move_list(&self) -> Result<ListMovedResponse, Error> {
        self.read(|endpoint, attempt| async move {
            let mut client = FollowingClient::new(endpoint.wire.clone());
            client
                .list_moved(request_under(proto::follow::ListMovedRequest {}, attempt))
                .await
        })
        .await
    }

    /// Returns the next changes of the keys with some prefixes. Dipper only.
    pub async fn move_changes(&self, request: &MoveChangesRequest) -> Result<MoveChangesResponse, Error> {
        self.read(|endpoint, attempt| async move {
            let mut client = FollowingClient::new(endpoint.wire.clone()).max_decoding_message_size(usize::MAX);
            client.move_changes(request_under(request.clone(), attempt)).await
        })
        .await
    }

    /// Takes one step of a move. It is safe to retry after [`Error::UnknownOutcome`]. Dipper only.
    pub async fn move_step(&self, request: &MoveStep) -> Result<MoveStepResponse, Error> {
        self.write(|endpoint, attempt| async move {
            let mut client = FollowingClient::new(endpoint.wire.clone());
            client.move_step(request_under(request.clone(), attempt)).await
        })
        .await
    }
}
