//! The inputs of a step, and the facts that a caller needs to decide which of them can be deferred.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use kv::LeaseChange;
use proto::node::{
    Command, Lineage, Membership, PeerFrame, PeerRequest, peer_frame::Body, peer_request::Body as RequestBody,
};
use raft::eraftpb::MessageType;

use crate::{disk_space::DiskSpace, log::EntryId, member_id::MemberId, time::Time};

/// An event for a replica. `W` is an opaque handle for a waiting request, which the replica returns with the response.
pub enum Input<W> {
    /// One Raft tick has passed. Callers need not send this input, because `Replica::step` derives ticks from the
    /// time.
    Tick,
    /// The member is about to stop: it gives leadership away, and refuses to take it over.
    Stopping,
    /// The member is shutting down: fail all pending requests now.
    GiveUp,
    /// A client write. If the write commits, `waiter` is returned in a `Committed`. Otherwise `waiter` gets an
    /// `Answer::Failed`.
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
    /// Expires those of the leases `ids` whose TTL has ended, although expiry is held. The response lists the leases
    /// that are still due. See `Replica::hold_expiry`.
    ExpireLeases { ids: Vec<i64>, waiter: W },
    /// A request to transfer leadership to `target`. If `target` is `None`, as at shutdown, the replica picks the best
    /// follower.
    MoveLeader {
        target: Option<MemberId>,
        waiter: W,
        deadline: Time,
    },
    /// A new measurement of this member's disks.
    DiskSpace(DiskSpace),
    /// A frame from a peer.
    Frame { from: MemberId, frame: PeerFrame },
    /// A peer responded to a ping after `time`.
    RoundTrip { peer: MemberId, time: Duration },
    /// A forwarded request could not be sent. The peer has not received it and never will.
    NotForwarded { request: u64 },
    /// The connection to a peer broke, so frames in flight may be lost.
    Unreachable { member: MemberId },
    /// A peer's process has exited: its connections are closed in both directions, and its port refuses new ones.
    Gone { member: MemberId },
    /// Every `Write` with a sequence number up to and including `number` is durable.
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
    SnapshotSent { to: MemberId, ok: bool },
    /// A snapshot's files have arrived and are verified. `message` is the encoded `MsgSnapshot` that came with them.
    SnapshotArrived { from: MemberId, message: Bytes },
    /// The snapshot from `Output::install` has replaced the state machine and the log, and every `Write` up to
    /// `number` is durable. `index` is the snapshot's last entry. `leases` and `members` come from the
    /// snapshot. One input reports both installation and durability, because no later entry may be applied between the
    /// two events.
    Installed {
        number: u64,
        index: u64,
        leases: Vec<LeaseChange>,
        members: Arc<Membership>,
        lineage: Lineage,
    },
}

/// The inputs that a replica can defer, and for how long. See `Replica::idle`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Idle {
    /// When the next step is due, even without input.
    pub until: Time,
    /// Number of queued writes at which the caller should run a step before `until`.
    pub writes: usize,
    /// Whether [`Input::Applied`] can be deferred.
    pub applied: bool,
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
    has_message(frame, MessageType::MsgHeartbeatResponse)
}

/// Returns whether `frame` holds a Raft message of type `kind`.
pub(crate) fn has_message(frame: &PeerFrame, kind: MessageType) -> bool {
    // The message type is the first protobuf field (tag byte 8), so there is no need to decode the message.
    matches!(&frame.body, Some(Body::Raft(message)) if message.starts_with(&[8, kind as u8]))
}
