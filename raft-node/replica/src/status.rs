//! The status that a replica publishes after each step.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use proto::node::{Lineage, Room};

use crate::{disk_space::Pause, member_id::MemberId};

/// A copy of a replica's status, updated once per step. Metrics and health checks read it directly.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools)] // The flags are independent.
pub struct RaftStatus {
    pub role: Role,
    pub term: u64,
    /// The leader, if one is known.
    pub leader: Option<MemberId>,
    /// Whether no leader is known only because a leadership transfer is about to complete.
    pub awaits_transfer: bool,
    /// Whether no leader is known, but one can be expected: the last one was lost only now, or a quorum is electing one.
    /// Any other member without a leader is cut off.
    pub is_electing: bool,
    pub last_index: u64,
    pub committed: u64,
    pub applied: u64,
    /// Payload bytes of the entries that are committed but not applied.
    pub unapplied_bytes: usize,
    pub truncated: u64,
    pub voters: Vec<MemberId>,
    /// The progress of each learner. Only set on the leader.
    pub learners: Vec<LearnerProgress>,
    /// Whether this member has been removed from the cluster. A removed member keeps voting until a peer confirms that
    /// it may exit.
    pub is_removed: bool,
    /// Whether this member's disk was rolled back, so that it must not vote or count toward a quorum yet.
    pub is_fenced: bool,
    /// Whether the cluster has continued with another history. This member takes no further part, and must be replaced.
    pub is_diverged: bool,
    /// Number of times that this member was fenced.
    pub rollbacks: u64,
    /// Whether this member has caught up since it started, by applying a commit index confirmed by the current leader.
    pub serving: bool,
    /// Whether this member applies entries much later than a quorum of the other members, which can serve its clients.
    pub is_behind: bool,
    /// Whether this member is behind, but has no lag at present.
    pub is_recovering: bool,
    /// The writes for which a quorum has disk space.
    pub room: Room,
    /// Set while this member takes no entries for lack of disk space. It is then also behind.
    pub pause: Option<Pause>,
    /// The peers that were paused when they were last heard. They count as down.
    pub paused_peers: BTreeSet<MemberId>,
    /// The followers that are paused or unreachable. Only set on the leader.
    pub absent_followers: Vec<MemberId>,
    /// Number of leader elections observed. Losing contact with a leader and regaining it does not count.
    pub leader_changes: u64,
    /// Number of elections observed that a leadership transfer started. A learner observes none.
    pub leader_transfers: u64,
    /// Number of times that this member gave up leadership because a WAL fsync hung.
    pub slow_disk_departures: u64,
    pub proposals_waiting: usize,
    pub proposals_sent: usize,
    pub proposals_failed: u64,
    pub reads_waiting: usize,
    pub read_rounds: u64,
    pub reads_asked_again: u64,
    /// Number of times that this member lost leadership. `departure` holds the reason for the latest loss.
    pub departures: u64,
    pub departure: Option<Departure>,
    pub appends_refused: u64,
    /// The election timeout and heartbeat interval in effect, whether set by flags or derived from round trips.
    pub election_timeout: Duration,
    pub heartbeat_interval: Duration,
    /// The round trip to the farthest voter.
    pub round_trip: Duration,
    /// Number of transfers to a better voter that this member started.
    pub placement_transfers: u64,
    /// Number of times that this member saw a member in a better zone lose leadership or fail to take it over.
    pub placement_failures: u64,
    /// The log's terms. Its indexes are out of date, so read it through [`RaftStatus::lineage`].
    pub terms: Arc<Lineage>,
}

impl RaftStatus {
    /// Returns the latest terms of this member's log.
    pub fn lineage(&self) -> Lineage {
        Lineage {
            last_index: self.last_index,
            committed: self.committed,
            ..self.terms.recent()
        }
    }

    /// Returns the number of accepted writes that have no response yet.
    pub fn proposals_pending(&self) -> u64 {
        (self.proposals_waiting + self.proposals_sent) as u64
    }
}

/// A member's role.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    #[default]
    Follower,
    PreCandidate,
    Candidate,
    Leader,
}

/// A learner, and the index up to which its log matches the leader's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LearnerProgress {
    pub id: MemberId,
    pub matched: u64,
}

/// The reason why a member lost leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Departure {
    NoMajority,
    SlowDisk,
    FullDisk,
    StalledApply,
    Slow,
    Asked,
    Placed,
    Removed,
    Deposed,
}

impl Departure {
    /// Returns a description of the reason, for use in log messages.
    pub fn text(self) -> &'static str {
        match self {
            Self::NoMajority => "it had no contact with a quorum for an election timeout",
            Self::SlowDisk => "a WAL fsync is hanging while the other members keep committing",
            Self::FullDisk => "its disk is full",
            Self::StalledApply => "its apply queue is full while the other members keep up",
            Self::Slow => "its disk or CPU is much slower than another voter's",
            Self::Asked => "it was asked to transfer leadership, or is shutting down",
            Self::Placed => "a healthy voter is in a better zone, or reaches more voters",
            Self::Removed => "it was removed from the cluster",
            Self::Deposed => "other members have elected a leader in a later term",
        }
    }
}
