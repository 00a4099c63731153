//! The interface between the archiver and its member. The archiver reads clocks and state only through it, so a
//! simulation can replace both.

use std::future::Future;

use bytes::Bytes;
use futures_util::stream::BoxStream;
use proto::node::{ArchivedEntry, Journal, Place, RestoreRecord};

use crate::Error;

/// The random ID of a data directory.
pub type Incarnation = [u8; 16];

/// A reading of a member's clocks.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    /// Unix time in milliseconds. It labels objects, but no decision depends on it.
    pub wall_ms: u64,
    /// Milliseconds since an arbitrary start.
    pub monotonic_ms: u64,
}

/// Error: the member no longer has that part of its history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Compacted;

/// A snapshot of the member's state that is being produced.
pub struct Export {
    /// The position of the state.
    pub position: Place,
    /// Unix time in milliseconds at which that state was current. Preparing a large export takes seconds, and the
    /// changes of those seconds must not seem older than the snapshot.
    pub time_ms: u64,
    /// Total size of the chunks.
    pub bytes: u64,
    /// The snapshot file, which ends with its SHA-256 checksum.
    pub chunks: BoxStream<'static, Result<Bytes, String>>,
}

/// Something that an operator should find in the member's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The cluster's history had no timeline, so one was created.
    TimelineCreated {
        /// The timeline's ID.
        id: u64,
    },
    /// Another timeline of this cluster holds writes that the cluster lacks.
    WritesLost {
        /// That timeline's ID.
        id: u64,
    },
    /// Changes were compacted before they were archived. A snapshot starts a new span.
    HistoryCompacted {
        /// The last archived revision.
        revision: i64,
    },
    /// Objects needed for a restore are missing or damaged. A snapshot starts a new span.
    Damaged(String),
    /// A snapshot was uploaded and read back.
    SnapshotWritten {
        /// The snapshot's revision.
        revision: i64,
        /// The snapshot's size.
        bytes: u64,
    },
    /// Snapshots and changes older than the retention were deleted.
    Expired {
        /// The revision of the oldest snapshot that remains.
        oldest_revision: i64,
    },
    /// An earlier timeline of the cluster, all of which was older than the retention, was deleted.
    TimelineExpired {
        /// The timeline's ID.
        id: u64,
    },
    /// The leader could not archive changes.
    WriteFailed(Error),
    /// A follower could not check the archive.
    CheckFailed(Error),
    /// A snapshot could not be produced, uploaded or read back.
    SnapshotFailed(Error),
    /// Expired objects could not be deleted.
    CleanupFailed(Error),
}

/// The member whose cluster is archived.
pub trait Source: Send + Sync + 'static {
    /// Reads the clocks.
    fn clock(&self) -> Clock;

    /// Returns whether this member considers itself the leader. It may be wrong.
    fn is_leader(&self) -> bool;

    /// Returns the position that this member has applied.
    fn position(&self) -> Place;

    /// Returns the incarnations of this member, which comes first, and of the peers that it has accepted.
    fn incarnations(&self) -> impl Future<Output = Vec<Incarnation>> + Send;

    /// Returns the peer URLs of all members.
    fn peer_urls(&self) -> Vec<String>;

    /// Returns the finished restores into this cluster, without the fields that only root may see.
    fn restores(&self) -> Vec<RestoreRecord> {
        Vec::new()
    }

    /// Waits until this member has applied every acknowledged write. Returns false if it cannot reach a quorum.
    fn catch_up(&self) -> impl Future<Output = bool> + Send;

    /// Returns the journal record of the entry that ends at `position`, or `None` if this history has none there.
    fn journal_at(&self, position: Place) -> impl Future<Output = Result<Option<Journal>, Compacted>> + Send;

    /// Returns all entries after `position`, or the first ones up to a gap or beyond `bytes_max`.
    fn changes_after(
        &self,
        position: Place,
        bytes_max: usize,
    ) -> impl Future<Output = Result<Vec<ArchivedEntry>, Compacted>> + Send;

    /// Starts producing a snapshot of the current state.
    fn export(&self) -> impl Future<Output = Result<Export, String>> + Send;

    /// Tells the member that the archiver no longer needs the history up to `revision`.
    fn release_through(&self, revision: i64);

    /// Logs and counts an event.
    fn report(&self, event: Event);
}
