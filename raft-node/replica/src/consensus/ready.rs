//! Takes the work that raft-rs has ready, and reports back when it is done.

use raft::{
    ReadState,
    eraftpb::{Entry, HardState, Message},
};

use super::{
    codec::{end_of, is_change},
    node::Raft,
};
use crate::log::EntryId;

/// One batch of work from raft-rs. The log view already has its snapshot and entries.
pub struct Ready {
    /// The sequence number to pass to [`Raft::on_persisted`].
    pub number: u64,
    /// The `ReadIndex` rounds that a quorum has confirmed.
    pub read_states: Vec<ReadState>,
    /// The last entry of a snapshot that replaces the log and the state machine.
    pub snapshot: Option<EntryId>,
    pub entries: Vec<Entry>,
    /// The hard state, if it has changed.
    pub hard_state: Option<HardState>,
    /// Whether Raft needs an fsync for this batch.
    pub must_sync: bool,
    /// A leader's messages, which need not wait for the fsync.
    pub messages: Vec<Message>,
    /// The messages that must wait for the fsync.
    pub persisted_messages: Vec<Message>,
    pub committed: Vec<Entry>,
    /// Whether `committed` contains a membership change.
    pub commits_change: bool,
}

impl Raft {
    /// Takes the next batch of work. New entries are added to the log view immediately, so raft-rs continues without
    /// waiting for their fsync.
    pub fn take_ready(&mut self) -> Option<Ready> {
        if !self.raw.has_ready() {
            return None;
        }
        self.track_terms();
        let mut raw = self.raw.ready();
        let ready = Ready {
            number: raw.number(),
            read_states: raw.take_read_states(),
            snapshot: (!raw.snapshot().is_empty()).then(|| end_of(raw.snapshot())),
            entries: raw.take_entries(),
            hard_state: raw.hs().cloned(),
            must_sync: raw.must_sync(),
            messages: raw.take_messages(),
            persisted_messages: raw.take_persisted_messages(),
            commits_change: raw.committed_entries().iter().any(is_change),
            committed: raw.take_committed_entries(),
        };
        if let Some(at) = ready.snapshot {
            self.raw.mut_store().reset(at);
        }
        // Entries may follow the snapshot in the same batch.
        self.raw.mut_store().append(&ready.entries);
        self.raw.advance_append_async(raw);
        Some(ready)
    }

    /// Returns the current term, vote and commit index, which may not be durable yet.
    pub fn hard_state(&self) -> HardState {
        self.raw.raft.hard_state()
    }

    /// Records that every batch up to and including `number` is durable.
    pub fn on_persisted(&mut self, number: u64) {
        self.raw.on_persist_ready(number);
    }

    /// Records that every entry up to and including `index` is applied.
    pub fn on_applied(&mut self, index: u64) {
        self.raw.advance_apply_to(index);
    }

    /// Shrinks the log view's cache to its limit, by evicting entries that are both persisted and applied.
    pub fn evict(&mut self) {
        let (persisted, applied) = (self.persisted(), self.applied());
        self.raw.mut_store().evict(persisted, applied);
    }
}
