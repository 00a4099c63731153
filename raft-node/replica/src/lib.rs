//! A member as a value: raft-rs, and who waits for what.
//!
//! A [`Replica`] turns [`Input`]s into an [`Output`] and does nothing else: no I/O, no clock, no thread, no
//! randomness. Time and the completion of disk writes are inputs, so a simulator can crash a member between
//! a write and its sync, and the same inputs always give the same outputs. The driver's threads and the judge's
//! simulator carry out the same outputs; `recovery.rs` makes the replica of a start for both.
//!
//! ```text
//!   step(now, inputs) -> Output    everything that happened, and what to send, write, apply and answer
//!     frames      to peers, in order per lane        committed   to the apply thread, with their waiters
//!     writes      to the log thread; then            answers     to whoever waits
//!                 Input::Persisted
//!   idle() -> Idle                 what need not make a step, and until when
//! ```

mod admission;
mod change_rules;
mod checkpoints;
mod config;
mod election;
mod guards;
mod leadership;
mod lessor;
pub mod limits;
pub mod log;
mod members;
mod peers;
mod pending;
mod proposals;
mod reads;
mod ready;
mod recovery;
mod renewals;
mod replica;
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
pub use election::mix;
pub use members::founding;
pub use proposals::Idle;
pub use recovery::{behind_installation, recover, replay};
pub use renewals::LEASE_UNDECIDED;
pub use replica::{Replica, ReplicaConfig};
pub use succession::Departure;
pub use timing::{request_timeout, scale_timeout};

use crate::log::{EntryId, LogWrite};

/// Monotonic time since the process (or the simulation) began.
pub type Time = Duration;

/// All that can happen to a member. `W` is whoever waits for an answer: the replica only hands it on.
pub enum Input<W> {
    /// The clock moved on by one tick. [`Replica::step`] says so to itself.
    Tick,
    /// The member stops: whoever still waits is told now that nothing will come of it here.
    GiveUp,
    /// A client's write. Answered through [`Committed`], or with [`Answer::Failed`].
    Propose {
        command: Command,
        waiter: W,
        deadline: Time,
    },
    /// A linearizable read wants to know from when on this member's state is new enough.
    Read { waiter: W, deadline: Time },
    /// Leases are to live on.
    LeaseRenew { ids: Vec<i64>, waiter: W, deadline: Time },
    /// How long has a lease to live?
    LeaseRemaining { id: i64, waiter: W, deadline: Time },
    /// Leadership is to move to `target`, or to whoever is best when this member stops.
    MoveLeader {
        target: Option<u64>,
        waiter: W,
        deadline: Time,
    },
    /// A peer said something.
    Frame { from: u64, frame: PeerFrame },
    /// A forwarded request found no way to its peer: nobody has seen it, or ever will.
    NotForwarded { request: u64 },
    /// The connection to a peer is gone: what was on its way may be lost.
    Unreachable { member: u64 },
    /// The process of a peer has ended: its connections are closed both ways, and its port refuses a new one.
    Gone { member: u64 },
    /// Every [`Write`] up to this one is durable.
    Persisted { number: u64 },
    /// Every entry up to `index` is applied.
    Applied {
        index: u64,
        lease_changes: Vec<LeaseChange>,
        /// The table of members, if it has changed.
        members: Option<Arc<Membership>>,
    },
    /// The state as of this entry is durable: the log is no longer needed for it.
    Flushed { applied: EntryId },
    /// A snapshot was made for the peers that need one; these are the members in it.
    SnapshotMade { at: EntryId, members: Arc<Membership> },
    /// A snapshot reached its peer, or did not.
    SnapshotSent { to: u64, ok: bool },
    /// A snapshot's files arrived and were verified; `message` is the raft message that belongs to them.
    SnapshotArrived { from: u64, message: Bytes },
    /// State and log were replaced by the snapshot of [`Output::install`], which ends at `index`, and every
    /// [`Write`] up to its `number` is durable; these leases (id, TTL) and members are in it. One input, because an entry
    /// behind the snapshot must not be applied between the two halves.
    Installed {
        number: u64,
        index: u64,
        leases: Vec<(i64, i64)>,
        members: Arc<Membership>,
    },
}

/// What a turn decided. Everything in it is to be done in the order of the fields.
pub struct Output<W> {
    pub frames: Vec<Outgoing>,
    pub writes: Vec<Write>,
    pub committed: Vec<Committed<W>>,
    pub answers: Vec<(W, Answer)>,
    /// The log is not needed up to this entry.
    pub truncate: Option<EntryId>,
    /// Send these, and say [`Input::SnapshotSent`] of each.
    pub send_snapshots: Vec<SnapshotToSend>,
    /// Nobody needs the files of these checkpoints any more.
    pub remove_checkpoints: Vec<u64>,
    /// A peer needs a snapshot: make a checkpoint of this number and say [`Input::SnapshotMade`].
    pub make_checkpoint: Option<u64>,
    /// Replace state and log by the snapshot that arrived, then say [`Input::Installed`].
    pub install: Option<Install>,
    /// Snapshots that arrived and are of no use: remove their files.
    pub discard_snapshots: Vec<EntryId>,
    /// The members have changed: connect to these.
    pub members: Option<Arc<Membership>>,
}

/// A frame to a peer.
#[derive(Debug)]
pub struct Outgoing {
    pub to: u64,
    pub lane: Lane,
    pub frame: PeerFrame,
}

impl Outgoing {
    /// The id of the request, if the frame forwards a client's writes.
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

/// How many writes of clients a frame forwards.
pub fn forwarded_writes(frame: &PeerFrame) -> usize {
    match &frame.body {
        Some(Body::Request(PeerRequest {
            body: Some(RequestBody::Forward(forward)),
            ..
        })) => forward.commands.len(),
        _ => 0,
    }
}

/// Whether a frame answers a heartbeat: it can wait for the next tick, unless a read waits for it.
pub fn is_heartbeat_answer(frame: &PeerFrame) -> bool {
    // The type is a raft message's first field.
    let answer = [8, MessageType::MsgHeartbeatResponse as u8];
    matches!(&frame.body, Some(Body::Raft(message)) if message.starts_with(&answer))
}

/// A group for the log thread. Numbers never decrease; a write of only the commit index repeats the last one.
#[derive(Debug)]
pub struct Write {
    pub number: u64,
    pub group: LogWrite,
}

/// An entry that a quorum has, in the order of the log.
pub struct Committed<W> {
    pub entry: LogEntry,
    /// Who waits for which command of the entry.
    pub waiters: Vec<(usize, W)>,
}

/// A snapshot that leaves: the files of a checkpoint, and the raft message that installs them.
#[derive(Debug)]
pub struct SnapshotToSend {
    pub to: u64,
    pub checkpoint: u64,
    /// The last entry in it.
    pub at: EntryId,
    pub message: Bytes,
}

/// The state machine and the log are to become what a snapshot says.
#[derive(Debug)]
pub struct Install {
    pub number: u64,
    pub at: EntryId,
    pub group: LogWrite,
}

impl Install {
    /// What becomes of the log: the hard state with which it begins behind the snapshot, and a write of what came with it.
    pub fn log(self) -> (HardState, Option<LogWrite>) {
        let hard_state = self.group.hard_state.unwrap_or_default();
        // The commit index may be that of entries behind the snapshot, which are not in the log yet.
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

/// What a waiter is told, unless the answer comes from applying its command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The state that is published from now on is new enough.
    Read,
    /// The seconds of each lease that was asked for: granted again, or remaining; 0 or -1 where it does not exist.
    /// A renewal may also get [`LEASE_UNDECIDED`].
    Leases(Vec<i64>),
    /// Leadership moved.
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

/// What everybody may know of a replica; plain data, made once a turn. Metrics and health read it as it is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RaftStatus {
    pub role: Role,
    pub term: u64,
    /// 0 while none is known.
    pub leader: u64,
    pub last_index: u64,
    pub committed: u64,
    pub applied: u64,
    /// What committed entries hold that are not applied yet.
    pub unapplied_bytes: usize,
    pub truncated: u64,
    pub voters: Vec<u64>,
    /// On a leader, learners and up to which entry they have its log.
    pub learners: Vec<(u64, u64)>,
    /// This member was removed from the cluster. It votes on until another one says that it may go.
    pub is_removed: bool,
    /// An entry that this member has acknowledged and does not have: it has to stop.
    pub lost: Option<u64>,
    /// Whether a current leader's commit index has been applied since this member started.
    pub serving: bool,
    /// Elections of a leader that this member heard of. A leader that it lost sight of and found again is none.
    pub leader_changes: u64,
    pub proposals_waiting: usize,
    pub proposals_sent: usize,
    pub proposals_failed: u64,
    pub reads_waiting: usize,
    pub read_rounds: u64,
    pub reads_asked_again: u64,
    /// How often this member ended its term as leader, and why it did last.
    pub departures: u64,
    pub departure: Option<Departure>,
    pub appends_refused: u64,
}

impl RaftStatus {
    /// Writes that this member has accepted and not answered.
    pub fn proposals_pending(&self) -> u64 {
        (self.proposals_waiting + self.proposals_sent) as u64
    }
}
