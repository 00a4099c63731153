//! The deterministic core of a member: raft-rs, and the client requests that are waiting for Raft.
//!
//! A [`Replica`] turns [`Input`]s into an [`Output`]. It has no I/O, clock, threads or randomness, so the same inputs
//! always give the same outputs. Time and the completion of disk writes are inputs, which lets a simulator crash a
//! member between a write and its fsync. The outputs are executed by the driver (the threads of a real member) or by
//! the simulator. Both create their replica through `recovery.rs`.
//!
//! ```text
//!   step(now, inputs) -> Output    handles the inputs; returns what to send, write, apply and respond
//!     frames      to peers, in order per lane        committed   to the apply thread, with their waiters
//!     writes      to the log thread; then            answers     to the waiting requests
//!                 Input::Persisted
//!   idle() -> Idle                 which inputs can be deferred, and until when
//! ```

mod admission;
pub mod auto;
mod campaign;
mod change_rules;
mod checkpoints;
mod config;
mod election;
mod flow_control;
mod guards;
mod leadership;
mod lessor;
pub mod limits;
pub mod log;
mod members;
mod peers;
mod pending;
mod placement;
mod proposals;
mod reads;
mod ready;
mod recovery;
mod renewals;
mod replica;
mod retention;
mod rollback;
mod round_trips;
mod snapshot;
mod storage;
mod succession;
#[cfg(test)]
mod tests;
mod ticks;
mod timing;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use kv::{LeaseChange, LogEntry};
use proto::{
    Error,
    node::{Command, Lane, Membership, PeerFrame, PeerRequest, peer_frame::Body, peer_request::Body as RequestBody},
};
use raft::eraftpb::{HardState, MessageType};

pub use admission::{joined_later, member_ids};
pub use config::QueueBytes;
pub use election::mix;
pub use members::initial_membership;
pub use proposals::Idle;
pub use recovery::{log_start_after_install, recover, replay};
pub use renewals::LEASE_UNDECIDED;
pub use replica::{Replica, ReplicaConfig};
pub use rollback::{Watermarks, covers};
pub use succession::Departure;
pub use timing::{Derived, request_timeout, scale_timeout};

use crate::log::{EntryId, LogWrite};

/// Monotonic time since the process (or the simulation) began.
pub type Time = Duration;

/// An event for a replica. `W` is an opaque handle for a waiting request, which the replica returns with the response.
pub enum Input<W> {
    /// One Raft tick has passed. Callers need not send this input, because [`Replica::step`] derives ticks from the
    /// time.
    Tick,
    /// The member is shutting down: fail all pending requests now.
    GiveUp,
    /// A client write. If the write commits, `waiter` is returned in a [`Committed`]. Otherwise `waiter` gets an
    /// [`Answer::Failed`].
    Propose {
        command: Command,
        waiter: W,
        deadline: Time,
    },
    /// A linearizable read. Answered once the local state is recent enough to serve it.
    Read { waiter: W, deadline: Time },
    /// A request to renew leases.
    LeaseRenew { ids: Vec<i64>, waiter: W, deadline: Time },
    /// A request for the remaining TTL of a lease.
    LeaseRemaining { id: i64, waiter: W, deadline: Time },
    /// A request to transfer leadership to `target`. If `target` is `None`, as at shutdown, the replica picks the most
    /// up-to-date follower.
    MoveLeader {
        target: Option<u64>,
        waiter: W,
        deadline: Time,
    },
    /// A frame from a peer.
    Frame { from: u64, frame: PeerFrame },
    /// A peer responded to a ping after `time`.
    RoundTrip { peer: u64, time: Duration },
    /// A forwarded request could not be sent. The peer has not received it and never will.
    NotForwarded { request: u64 },
    /// The connection to a peer broke, so frames in flight may be lost.
    Unreachable { member: u64 },
    /// A peer's process has exited: its connections are closed in both directions, and its port refuses new ones.
    Gone { member: u64 },
    /// Every [`Write`] with a sequence number up to and including `number` is durable.
    Persisted { number: u64 },
    /// Every entry up to `index` is applied.
    Applied {
        index: u64,
        lease_changes: Vec<LeaseChange>,
        /// The member table, if it has changed.
        members: Option<Arc<Membership>>,
    },
    /// The state machine is durable up to entry `applied`, so recovery no longer needs that entry or earlier ones.
    Flushed { applied: EntryId },
    /// The requested checkpoint is ready to send as a snapshot. `at` is its last entry, and `members` is its member
    /// table.
    SnapshotMade { at: EntryId, members: Arc<Membership> },
    /// A snapshot transfer succeeded or failed.
    SnapshotSent { to: u64, ok: bool },
    /// A snapshot's files have arrived and are verified. `message` is the encoded `MsgSnapshot` that came with them.
    SnapshotArrived { from: u64, message: Bytes },
    /// The snapshot from [`Output::install`] has replaced the state machine and the log, and every [`Write`] up to
    /// `number` is durable. `index` is the snapshot's last entry. `leases` (ID, TTL) and `members` come from the
    /// snapshot. One input reports both installation and durability, because no later entry may be applied between the
    /// two events.
    Installed {
        number: u64,
        index: u64,
        leases: Vec<(i64, i64)>,
        members: Arc<Membership>,
    },
}

/// The actions that result from one step. The caller must execute them in field order.
pub struct Output<W> {
    pub frames: Vec<Outgoing>,
    pub writes: Vec<Write>,
    pub committed: Vec<Committed<W>>,
    pub answers: Vec<(W, Answer)>,
    /// The log can be truncated up to this entry.
    pub truncate: Option<EntryId>,
    /// Snapshots to send. Report each result with [`Input::SnapshotSent`].
    pub send_snapshots: Vec<SnapshotToSend>,
    /// Checkpoints whose files can be removed.
    pub remove_checkpoints: Vec<u64>,
    /// A peer needs a snapshot: create a checkpoint with this number, then report [`Input::SnapshotMade`].
    pub make_checkpoint: Option<u64>,
    /// Replace the state and the log with the received snapshot, then report [`Input::Installed`].
    pub install: Option<Install>,
    /// Received snapshots that are stale. Remove their files.
    pub discard_snapshots: Vec<EntryId>,
    /// The new member table, if it has changed. The caller must connect to the members in the table.
    pub members: Option<Arc<Membership>>,
    /// The peers' watermarks, if they have changed. The caller stores them soon, for [`Replica::restore_watermarks`].
    pub watermarks: Option<Watermarks>,
}

/// A frame to a peer.
#[derive(Debug)]
pub struct Outgoing {
    pub to: u64,
    pub lane: Lane,
    pub frame: PeerFrame,
}

impl Outgoing {
    /// Returns the request id if the frame forwards client writes.
    pub fn forward(&self) -> Option<u64> {
        match &self.frame.body {
            Some(Body::Request(PeerRequest {
                id,
                body: Some(RequestBody::Forward(_)),
            })) => Some(*id),
            _ => None,
        }
    }
}

/// Returns the number of client writes that a frame forwards.
pub fn forwarded_writes(frame: &PeerFrame) -> usize {
    match &frame.body {
        Some(Body::Request(PeerRequest {
            body: Some(RequestBody::Forward(forward)),
            ..
        })) => forward.commands.len(),
        _ => 0,
    }
}

/// Returns whether `frame` is a heartbeat response. Handling such a frame can be deferred to the next tick, unless a
/// read is waiting for the response.
pub fn is_heartbeat_response_frame(frame: &PeerFrame) -> bool {
    // The message type is the first protobuf field (tag byte 8), so there is no need to decode the message.
    let answer = [8, MessageType::MsgHeartbeatResponse as u8];
    matches!(&frame.body, Some(Body::Raft(message)) if message.starts_with(&answer))
}

/// A group of changes for the log thread to persist, with a sequence number. Sequence numbers never decrease. A write
/// that changes only the commit index reuses the number of the previous write.
#[derive(Debug)]
pub struct Write {
    pub number: u64,
    pub group: LogWrite,
}

/// A committed entry to apply. Entries are emitted in log order.
pub struct Committed<W> {
    pub entry: LogEntry,
    /// The waiting requests, each with the offset of its command in the entry.
    pub waiters: Vec<(usize, W)>,
}

/// An outgoing snapshot: the files of a checkpoint, and the raft message that installs them.
#[derive(Debug)]
pub struct SnapshotToSend {
    pub to: u64,
    pub checkpoint: u64,
    /// The last entry in the snapshot.
    pub at: EntryId,
    pub message: Bytes,
}

/// A request to replace the state machine and the log with a snapshot.
#[derive(Debug)]
pub struct Install {
    pub number: u64,
    pub at: EntryId,
    pub group: LogWrite,
}

impl Install {
    /// Splits the installation into two log updates. Returns the hard state to store when the log is reset to the
    /// snapshot, and a write with the entries after the snapshot (`None` if there are no such entries).
    pub fn log(self) -> (HardState, Option<LogWrite>) {
        let hard_state = self.group.hard_state.unwrap_or_default();
        // The commit index may point to entries after the snapshot, which are not in the log yet.
        let mut at_reset = hard_state.clone();
        at_reset.commit = at_reset.commit.min(self.at.index);
        let entries = self.group.entries;
        let behind = (!entries.is_empty()).then(|| LogWrite {
            entries,
            hard_state: Some(hard_state),
        });
        (at_reset, behind)
    }
}

/// The response to a request. Successful writes are not included: their responses come from applying the command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The state machine has applied the read index, so the caller can now serve the read.
    Read,
    /// The TTL in seconds of each requested lease: the full TTL for a renewal, or the remaining TTL for a TTL query. A
    /// lease that does not exist gets 0 in a renewal and -1 in a TTL query. A renewal may also get [`LEASE_UNDECIDED`].
    Leases(Vec<i64>),
    /// The leadership transfer succeeded.
    Moved,
    Failed(Error),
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

/// A copy of a replica's status, updated once per step. Metrics and health checks read it directly.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools)] // The flags are independent.
pub struct RaftStatus {
    pub role: Role,
    pub term: u64,
    /// The leader's id, or 0 if none is known.
    pub leader: u64,
    /// Whether no leader is known only because a leadership transfer is about to complete.
    pub awaits_transfer: bool,
    pub last_index: u64,
    pub committed: u64,
    pub applied: u64,
    /// Payload bytes of the entries that are committed but not applied.
    pub unapplied_bytes: usize,
    pub truncated: u64,
    pub voters: Vec<u64>,
    /// Each learner's id and matched index. Only set on the leader.
    pub learners: Vec<(u64, u64)>,
    /// Whether this member has been removed from the cluster. A removed member keeps voting until a peer confirms that
    /// it may exit.
    pub is_removed: bool,
    /// Whether this member's disk was rolled back, so that it must not vote or count toward a quorum yet.
    pub is_fenced: bool,
    /// Number of times that this member was fenced.
    pub rollbacks: u64,
    /// Whether this member has caught up since it started, by applying a commit index confirmed by the current leader.
    pub serving: bool,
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
    /// Number of transfers to a better zone that this member started.
    pub placement_transfers: u64,
    /// Number of times that this member saw a member in a better zone lose leadership or fail to take it over.
    pub placement_failures: u64,
}

impl RaftStatus {
    /// Returns the number of accepted writes that have no response yet.
    pub fn proposals_pending(&self) -> u64 {
        (self.proposals_waiting + self.proposals_sent) as u64
    }
}
