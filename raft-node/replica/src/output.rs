//! The output of a step: what the caller must send, write, apply and respond.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use kv::LogEntry;
use proto::{
    Error,
    node::{Lane, Membership, PeerFrame, PeerRequest, Watermark, peer_frame::Body, peer_request::Body as RequestBody},
};
use raft::eraftpb::HardState;

use crate::{
    log::{EntryId, LogWrite},
    member_id::MemberId,
};

/// The actions that result from one step. The caller must execute them in field order.
pub struct Output<W> {
    pub frames: Vec<Outgoing>,
    pub writes: Vec<Write>,
    pub committed: Vec<Committed<W>>,
    pub answers: Vec<(W, Answer)>,
    /// The log can be truncated up to this entry.
    pub truncate: Option<EntryId>,
    /// Snapshots to send. Report each result with `Input::SnapshotSent`.
    pub send_snapshots: Vec<SnapshotToSend>,
    /// Checkpoints whose files can be removed.
    pub remove_checkpoints: Vec<u64>,
    /// A peer needs a snapshot: create a checkpoint with this number, then report `Input::SnapshotMade`.
    pub make_checkpoint: Option<u64>,
    /// Replace the state and the log with the received snapshot, then report `Input::Installed`.
    pub install: Option<Install>,
    /// Received snapshots that are stale. Remove their files.
    pub discard_snapshots: Vec<EntryId>,
    /// The new member table, if it has changed. The caller must connect to the members in the table.
    pub members: Option<Arc<Membership>>,
    /// The peers' watermarks, if they have changed. The caller stores them soon, for `Replica::restore_watermarks`.
    pub watermarks: Option<Watermarks>,
}

impl<W> Output<W> {
    /// Creates an output without actions, except for the changes to `members` and `watermarks`.
    pub(crate) fn new(members: Option<Arc<Membership>>, watermarks: Option<Watermarks>) -> Self {
        Self {
            frames: Vec::new(),
            writes: Vec::new(),
            committed: Vec::new(),
            answers: Vec::new(),
            truncate: None,
            send_snapshots: Vec::new(),
            remove_checkpoints: Vec::new(),
            make_checkpoint: None,
            install: None,
            discard_snapshots: Vec::new(),
            members,
            watermarks,
        }
    }
}

/// The highest watermark that each peer has announced.
pub type Watermarks = BTreeMap<MemberId, Watermark>;

/// A frame to a peer.
#[derive(Debug)]
pub struct Outgoing {
    pub to: MemberId,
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
    pub to: MemberId,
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

/// Placeholder TTL in a renewal response for a lease whose state is not known yet. The caller must retry the renewal.
pub const LEASE_UNDECIDED: i64 = -2;
