//! The archiver's configuration.

use std::time::Duration;

use crate::Recipients;

/// The configuration of an [`Archiver`].
#[derive(Clone, Debug)]
pub struct Settings {
    /// The ID of the member's cluster.
    pub cluster_id: u64,
    /// How far back the archive must be able to restore. `None` keeps everything.
    pub retention: Option<Duration>,
    /// The public keys to encrypt to.
    pub recipients: Option<Recipients>,
    /// Target size of a change object. Remaining changes go into the next object immediately.
    pub object_bytes: usize,
    /// Minimum size of the changes that make a snapshot due, however small the last snapshot was.
    pub snapshot_bytes_min: u64,
    /// Maximum interval between snapshots.
    pub snapshot_interval: Duration,
}

impl Settings {
    pub(super) fn fingerprint(&self) -> u64 {
        self.recipients.as_ref().map_or(0, Recipients::fingerprint)
    }
}
