//! The configuration of a replica, and the sizes of its queues.

use slog::Logger;

use crate::member_id::MemberId;

/// The configuration of a replica.
pub struct ReplicaConfig {
    pub id: MemberId,
    /// Election timeout, in ticks of `limits::TICK`.
    pub election_ticks: usize,
    pub heartbeat_ticks: usize,
    /// Which of the two values above are only minimums, to be raised on a slow network.
    pub derived: Derived,
    /// Number of already applied entries kept for lagging members.
    pub catch_up_entries: u64,
    pub queue_bytes: QueueBytes,
    /// Whether to reject membership changes that would leave no reachable quorum.
    pub checks_members: bool,
    /// Seed for election timeouts, request IDs and checkpoint numbers. A real member picks a new seed at every start,
    /// whereas the simulator uses fixed seeds.
    pub seed: u64,
    pub logger: Logger,
}

/// The values that a member derives from round trips, because no flag sets them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Derived {
    /// The election timeout is set. It also fixes the heartbeat interval, which must stay well below it.
    Nothing,
    ElectionTimeout,
    ElectionTimeoutAndHeartbeat,
}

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
