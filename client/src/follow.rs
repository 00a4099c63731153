//! Replication into a Dipper cluster that follows another cluster, as used for migration.
//!
//! Dipper only: etcd returns `Unimplemented`.

/// The messages of [`Client::follow`]. Entries have the same format as in a backup archive.
pub use proto::follow::FollowRequest;
/// The messages of [`Client::follow`]. Entries have the same format as in a backup archive.
pub use proto::follow::FollowResponse;
use proto::follow::following_client::FollowingClient;
/// The messages of [`Client::follow`]. Entries have the same format as in a backup archive.
pub use proto::node::ArchivedEntry;
/// The messages of [`Client::follow`]. Entries have the same format as in a backup archive.
pub use proto::node::ArchivedEvent;
/// The messages of [`Client::follow`]. Entries have the same format as in a backup archive.
pub use proto::node::Author;
/// The messages of [`Client::follow`]. Entries have the same format as in a backup archive.
pub use proto::node::ChangeAuth;
/// The messages of [`Client::follow`]. Entries have the same format as in a backup archive.
pub use proto::node::ChangedLease;
/// The messages of [`Client::follow`]. Entries have the same format as in a backup archive.
pub use proto::node::Journal;
/// The messages of [`Client::follow`]. Entries have the same format as in a backup archive.
pub use proto::node::Place;

use crate::{Client, Error, client::request_under};

impl Client {
    /// Replays entries from the source cluster and returns this cluster's position. Dipper only.
    ///
    /// Entries that the cluster already has are skipped, so it is safe to retry after [`Error::UnknownOutcome`].
    pub async fn follow(&self, request: &FollowRequest) -> Result<FollowResponse, Error> {
        self.write(|endpoint, attempt| async move {
            let mut client = FollowingClient::new(endpoint.wire.clone());
            client.follow(request_under(request.clone(), attempt)).await
        })
        .await
    }
}
