//! The Raft side of snapshots, which handles only metadata. The files are transferred separately.
//!
//! To send a snapshot, raft-rs requests one from the `LogView`, which records the request. The driver then creates a
//! checkpoint and reports the checkpoint's last entry. When raft-rs requests the snapshot again, it produces a
//! `MsgSnapshot`, which is sent together with the checkpoint's files. The receiver passes the message to raft-rs only
//! after verifying every file.

use bytes::Bytes;
use proto::node::Membership;
use raft::{
    SnapshotStatus,
    eraftpb::{Message, MessageType},
};

use super::checkpoints::Checkpoints;
use crate::{
    consensus::{
        Raft,
        codec::{decode_message, encode, end_of},
    },
    log::EntryId,
    member_id::MemberId,
    output::SnapshotToSend,
};

/// The outgoing and incoming snapshots of this member.
pub struct Snapshots {
    checkpoints: Checkpoints,
    /// The `MsgSnapshot`s that raft-rs has produced in this step.
    to_send: Vec<Message>,
    /// Received snapshots that raft-rs ignored.
    ignored: Vec<EntryId>,
    /// Write number of the snapshot that is being installed. It is set when the snapshot replaces the in-memory log,
    /// and cleared when the snapshot has also replaced the state machine.
    installing: Option<u64>,
}

/// A received snapshot whose files are verified.
pub struct ArrivedSnapshot {
    pub at: EntryId,
    /// The `MsgSnapshot` for raft-rs, or `None` if the message has the wrong type, sender or receiver.
    pub message: Option<Message>,
}

impl ArrivedSnapshot {
    /// Decodes the message that came with the files that member `own` received from `from`.
    pub fn decode(bytes: &Bytes, from: MemberId, own: MemberId) -> Option<Self> {
        let message = decode_message(bytes)?;
        let is_valid =
            message.from == from.0 && message.to == own.0 && message.get_msg_type() == MessageType::MsgSnapshot;
        Some(Self {
            at: end_of(message.get_snapshot()),
            message: is_valid.then_some(message),
        })
    }
}

/// Sending.
impl Snapshots {
    /// See [`Checkpoints::new`] for `first_checkpoint`.
    pub fn new(first_checkpoint: u64) -> Self {
        Self {
            checkpoints: Checkpoints::new(first_checkpoint),
            to_send: Vec::new(),
            ignored: Vec::new(),
            installing: None,
        }
    }

    /// Returns the number of a checkpoint to create, if a peer needs a snapshot and none is being created or sent.
    pub fn take_checkpoint_to_make(&mut self, raft: &Raft) -> Option<u64> {
        let is_wanted = raft.log().take_snapshot_wanted();
        is_wanted.then(|| self.checkpoints.begin()).flatten()
    }

    /// Offers the checkpoint that was just created, which ends at entry `at`, to raft-rs.
    pub fn made(&mut self, at: EntryId, table: &Membership, raft: &mut Raft) {
        self.checkpoints.made(at);
        raft.offer_snapshot(at, &table.members);
    }

    /// Queues a `MsgSnapshot` for a snapshot transfer.
    pub fn queue(&mut self, message: Message) {
        self.to_send.push(message);
    }

    /// Takes the queued snapshot messages, each paired with its checkpoint.
    pub fn take_transfers(&mut self, raft: &mut Raft) -> Vec<SnapshotToSend> {
        let mut transfers = Vec::new();
        for message in std::mem::take(&mut self.to_send) {
            let (to, at) = (MemberId(message.to), end_of(message.get_snapshot()));
            match self.checkpoints.send(to, at) {
                Some(checkpoint) => transfers.push(SnapshotToSend {
                    to,
                    checkpoint,
                    at,
                    message: encode(&message),
                }),
                // The checkpoint was removed during the same step in which raft-rs decided to send it. Report a
                // failure, because raft-rs would otherwise wait for the transfer forever.
                None => self.sent(to, false, raft),
            }
        }
        transfers
    }

    /// Records that the transfer to `to` has succeeded or failed.
    pub fn sent(&mut self, to: MemberId, ok: bool, raft: &mut Raft) {
        self.checkpoints.sent(to);
        // The checkpoint's files may be removed now, so the next lagging peer must get a new snapshot.
        raft.withdraw_snapshot();
        let status = if ok {
            SnapshotStatus::Finish
        } else {
            SnapshotStatus::Failure
        };
        raft.report_snapshot(to, status);
    }

    /// Takes the numbers of the checkpoints whose files can be removed.
    pub fn take_unneeded_checkpoints(&mut self) -> Vec<u64> {
        self.checkpoints.take_unneeded()
    }
}

/// Receiving.
impl Snapshots {
    /// Records the arrival of the snapshot that ends at `at`, after raft-rs has decided whether to install it.
    pub fn arrived(&mut self, at: EntryId, raft: &Raft) {
        // Keep the files of the snapshot that is being installed, even if it arrives again.
        if !raft.has_accepted_snapshot() && !self.is_installing() && !self.ignored.contains(&at) {
            self.ignored.push(at);
        }
    }

    /// Takes the ignored snapshots that can never be installed, so that their files can be removed. An ignored snapshot
    /// is kept until the commit index reaches its last entry. Before then, a snapshot that was ignored because of a
    /// stale term may be resent and accepted, and its installation would need the same files.
    pub fn take_stale(&mut self, committed: u64) -> Vec<EntryId> {
        if self.is_installing() {
            return Vec::new();
        }
        self.ignored.extract_if(.., |at| at.index <= committed).collect()
    }

    /// Records that write `number` installs the snapshot that ends at `at`.
    pub fn begin_install(&mut self, number: u64, at: EntryId) {
        self.ignored.retain(|ignored| *ignored != at);
        self.installing = Some(number);
    }

    /// Records that the snapshot of write `number` has replaced the state machine.
    pub fn installed(&mut self, number: u64) {
        self.installing.take_if(|last| *last <= number);
    }

    pub fn is_installing(&self) -> bool {
        self.installing.is_some()
    }
}
