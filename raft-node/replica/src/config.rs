//! Sizes the replica's queues and builds the raft-rs configuration. The raft-rs defaults are unsafe for production: one
//! entry per message, no pre-vote, and no size limits.

use raft::Config;

use super::replica::ReplicaConfig;
use crate::limits;

/// Limits in bytes on each stage of a write. An empty stage accepts a write of any size.
#[derive(Clone, Copy, Debug)]
pub struct QueueBytes {
    /// Writes that are not in the log yet. Further writes are rejected.
    pub waiting: usize,
    /// Uncommitted entries on a leader. Further writes wait.
    pub uncommitted: usize,
    /// Unacknowledged entries per follower. Further entries are sent later, from the log.
    pub in_flight: usize,
    /// Committed but unapplied entries. Beyond this limit, a leader proposes no writes and a follower drops appends.
    pub unapplied: usize,
    /// The cache of applied entries, for followers that lag slightly.
    pub log_cache: usize,
}

impl QueueBytes {
    /// The limits when memory is ample.
    pub const MAX: Self = Self {
        waiting: 64 << 20,
        uncommitted: 64 << 20,
        // This is 4 times Linux's default limit on a TCP send buffer, so on a fast link with a long round trip, TCP
        // limits the throughput first. It is also well below the capacity of the peer's send queue.
        in_flight: 16 << 20,
        unapplied: 256 << 20,
        log_cache: 4 << 20,
    };

    /// Returns the limits for a member that accepts `request_bytes` of concurrent requests.
    pub fn for_requests(request_bytes: usize) -> Self {
        Self {
            waiting: Self::MAX.waiting.min(request_bytes),
            uncommitted: Self::MAX.uncommitted.min(request_bytes / 4),
            in_flight: Self::MAX.in_flight.min(request_bytes / 4),
            unapplied: Self::MAX.unapplied.min(request_bytes / 2),
            log_cache: Self::MAX.log_cache.min(request_bytes / 8),
        }
    }
}

impl ReplicaConfig {
    pub(super) fn raft(&self, applied: u64) -> Config {
        Config {
            id: self.id,
            election_tick: self.election_ticks,
            heartbeat_tick: self.heartbeat_ticks,
            applied,
            max_size_per_msg: limits::APPEND_BYTES_MAX,
            max_inflight_msgs: limits::APPENDS_IN_FLIGHT_MAX,
            check_quorum: true,
            pre_vote: !kv::mutants::is("removed-are-heard"),
            min_election_tick: self.election_ticks,
            // The replica chooses each timeout itself. See `election.rs`.
            max_election_tick: usize::MAX,
            // With `batch_append`, raft-rs can send an append whose entries have an index gap. See `step_raft`.
            batch_append: false,
            // Under load, followers learn the commit index from the next append. See `announce_commit`.
            skip_bcast_commit: true,
            // raft-rs counts uncommitted bytes only if it has a limit. `is_throttled` applies a lower one to writes.
            max_uncommitted_size: 2 * QueueBytes::MAX.uncommitted as u64,
            max_committed_size_per_ready: limits::COMMITTED_BYTES_PER_READY_MAX,
            ..Config::default()
        }
    }
}
