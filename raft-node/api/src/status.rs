//! A snapshot of a member's status. The driver publishes a `Status` on each event-loop iteration. Metrics, health
//! checks, Maintenance.Status and response headers read the latest `Status`.
//!
//! This is plain data that readers never update. The contents of the state machine (revision, keys, alarms) are in its
//! `View` instead.

use crate::histogram::Histogram;
use replica::{RaftStatus, Role};

/// Histogram with etcd's buckets for fsyncs, commits and requests: 1 ms to 8 s.
pub type SlowHistogram = Histogram<1000, 14>;
/// Histogram with etcd's buckets for applies: 0.1 ms to 52 s.
pub type FineHistogram = Histogram<100, 20>;

/// Histogram with etcd's buckets for snapshot transfers: 0.1 s to 51 s.
pub type LongHistogram = Histogram<100_000, 10>;

/// The status of a member at the end of one event-loop iteration of its driver.
// The bools are independent flags, not the states of one state machine.
#[allow(clippy::struct_excessive_bools)]
#[derive(Clone, Debug, Default)]
pub struct Status {
    /// The cluster ID, computed with etcd's algorithm.
    pub cluster_id: u64,
    /// This member's ID.
    pub member_id: u64,
    /// The status of the Raft replica.
    pub raft: RaftStatus,
    /// Whether this member is a learner.
    pub is_learner: bool,
    /// Whether the member is shutting down and rejects new requests.
    pub stopping: bool,
    /// Index of the newest entry that the state machine has flushed to disk.
    pub flushed_index: u64,
    /// Size of the Raft log on disk.
    pub log_bytes: u64,
    /// Number of outgoing heartbeats that were dropped.
    pub heartbeat_send_failures: u64,
    /// Number of apply batches that exceeded the slow-apply warning threshold.
    pub slow_applies: u64,
    /// Number of snapshots installed since startup.
    pub snapshots_installed: u64,
    /// Whether a snapshot is being installed.
    pub snapshot_installing: bool,
    /// Bytes of torn writes truncated from the end of the Raft log at startup. Only unsynced data after the index in
    /// the durable-index file (`MARK`) is truncated.
    pub torn_tail_cut_bytes: u64,
    /// Every bounded queue of the member.
    pub queues: Vec<Queue>,
    /// Latency histograms.
    pub timings: Timings,
}

/// Statistics of one bounded queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Queue {
    /// The queue's name, as used in `limits.rs`.
    pub name: &'static str,
    /// Number of queued items.
    pub depth: u64,
    /// Maximum number of queued items, or 0 if the queue has no limit of its own.
    pub capacity: u64,
    /// Number of items rejected or dropped because the queue was full.
    pub dropped: u64,
}

/// Latency histograms, each recorded by one thread and copied here.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Timings {
    /// Time to write and fsync one batch of the Raft log.
    pub log_sync: SlowHistogram,
    /// Time to commit one write batch of the state machine.
    pub backend_commit: SlowHistogram,
    /// Time to apply one batch of entries and publish the `View`.
    pub apply: FineHistogram,
    /// Time that committed entries wait for the apply thread.
    pub queue_wait: FineHistogram,
    /// Latency of a proposal, from acceptance to response.
    pub proposal: SlowHistogram,
}

impl Status {
    /// Returns whether a leader is known.
    pub fn has_leader(&self) -> bool {
        self.raft.leader.is_some()
    }

    /// Returns whether this member is the leader.
    pub fn is_leader(&self) -> bool {
        self.raft.role == Role::Leader
    }
}
