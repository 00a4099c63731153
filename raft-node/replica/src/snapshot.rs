//! The Raft side of snapshots, which handles only metadata. The files are transferred separately.
//!
//! To send a snapshot, raft-rs requests one from the `LogView`, which records the request. The driver then creates a
//! checkpoint and reports the checkpoint's last entry. When raft-rs requests the snapshot again, it produces a
//! `MsgSnapshot`, which is sent together with the checkpoint's files. The receiver passes the message to raft-rs only
//! after verifying every file.

use bytes::Bytes;
use proto::node::Membership;
use protobuf::Message as _;
use raft::{
    SnapshotStatus,
    eraftpb::{Message, MessageType, SnapshotMetadata},
};

use super::{SnapshotToSend, Time, members::conf_state, replica::Replica};
use crate::log::{EntryId, LogReader};

/// The outgoing and incoming snapshots of this member.
#[derive(Default)]
pub(super) struct Snapshots {
    pub(super) to_send: Vec<(u64, EntryId, Bytes)>,
    /// Received snapshots that raft-rs ignored.
    pub(super) ignored: Vec<EntryId>,
    /// Write number of the snapshot that is being installed. It is set when the snapshot replaces the in-memory log,
    /// and cleared when the snapshot has also replaced the state machine.
    pub(super) installing: Option<u64>,
}

impl<W, R: LogReader> Replica<W, R> {
    pub(super) fn snapshot_made(&mut self, at: EntryId, members: &Membership) {
        self.checkpoints.made(at);
        let mut metadata = SnapshotMetadata {
            index: at.index,
            term: at.term,
            ..SnapshotMetadata::default()
        };
        metadata.set_conf_state(conf_state(&members.members));
        self.raw.mut_store().set_snapshot(Some(metadata));
    }

    pub(super) fn snapshot_sent(&mut self, to: u64, ok: bool) {
        self.checkpoints.sent(to);
        // The checkpoint's files may be removed now, so the next lagging peer must get a new snapshot.
        self.raw.mut_store().set_snapshot(None);
        self.raw.report_snapshot(
            to,
            if ok {
                SnapshotStatus::Finish
            } else {
                SnapshotStatus::Failure
            },
        );
    }

    /// If `message` is a `MsgSnapshot`, queues it for a snapshot transfer and returns `true`. Otherwise returns
    /// `false`.
    pub(super) fn queue_if_snapshot(&mut self, message: &Message) -> bool {
        if message.get_msg_type() != MessageType::MsgSnapshot {
            return false;
        }
        let at = end_of(message);
        self.snapshots.to_send.push((message.to, at, encode(message)));
        true
    }

    /// Takes the queued snapshot messages, each paired with its checkpoint.
    pub(super) fn snapshots_to_send(&mut self) -> Vec<SnapshotToSend> {
        let mut sent = Vec::new();
        for (to, at, message) in std::mem::take(&mut self.snapshots.to_send) {
            match self.checkpoints.send(to, at) {
                Some(checkpoint) => sent.push(SnapshotToSend {
                    to,
                    checkpoint,
                    at,
                    message,
                }),
                // The checkpoint was removed during the same step in which raft-rs decided to send it. Report a
                // failure, because raft-rs would otherwise wait for the transfer forever.
                None => self.snapshot_sent(to, false),
            }
        }
        sent
    }

    /// Handles a snapshot whose files have arrived and are verified. raft-rs decides whether to install it.
    pub(super) fn snapshot_arrived(&mut self, now: Time, from: u64, bytes: &Bytes) {
        let Ok(message) = Message::parse_from_bytes(bytes) else {
            return;
        };
        let at = end_of(&message);
        if message.from == from && message.to == self.id && message.get_msg_type() == MessageType::MsgSnapshot {
            self.step_raft(now, message);
        }
        let is_news = self
            .raw
            .snap()
            .is_some_and(|snapshot| snapshot.get_metadata().index > 0);
        // Keep the files of the snapshot that is being installed, even if it arrives again.
        if !is_news && self.snapshots.installing.is_none() && !self.snapshots.ignored.contains(&at) {
            self.snapshots.ignored.push(at);
        }
    }

    /// Takes the ignored snapshots that can never be installed, so that their files can be removed. An ignored snapshot
    /// is kept until the commit index reaches its last entry. Before then, a snapshot that was ignored because of a
    /// stale term may be resent and accepted, and its installation would need the same files.
    pub(super) fn take_stale_snapshots(&mut self) -> Vec<EntryId> {
        if self.snapshots.installing.is_some() {
            return Vec::new();
        }
        let committed = self.raw.raft.raft_log.committed;
        self.snapshots
            .ignored
            .extract_if(.., |at| at.index <= committed)
            .collect()
    }

    /// Starts installing a snapshot by resetting the log view to start after it. `Input::Installed` later reports that
    /// the state machine has been replaced too.
    pub(super) fn begin_install(&mut self, number: u64, metadata: &SnapshotMetadata) -> EntryId {
        let at = EntryId {
            index: metadata.index,
            term: metadata.term,
        };
        self.raw.mut_store().reset(at);
        self.snapshots.ignored.retain(|ignored| *ignored != at);
        self.unapplied.handed_out = at.index;
        self.members.skip_to(at.index);
        let skipped = self.pending.skipped(at.index);
        self.fail(skipped);
        self.snapshots.installing = Some(number);
        if kv::mutants::is("serve-while-installing") {
            for read in self.reads.applied(at.index) {
                self.answer_read(read);
            }
        }
        at
    }
}

/// Returns the last entry of the snapshot in `message`.
fn end_of(message: &Message) -> EntryId {
    let metadata = message.get_snapshot().get_metadata();
    EntryId {
        index: metadata.index,
        term: metadata.term,
    }
}

pub(super) fn encode(message: &Message) -> Bytes {
    Bytes::from(message.write_to_bytes().expect("a raft message can always be encoded"))
}
