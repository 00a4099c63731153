//! An independent record of each member's durable log, used to check that a restart recovers everything it synced.

use super::{entries::Entries, world::Index};
use raft::eraftpb::HardState;
use replica::log::{EntryId, LogReader as _, LogWrite, Recovered, memory::MemoryReader};
use std::collections::BTreeMap;

/// The log entries, term and vote that an fsync has made durable on one member.
#[derive(Clone, Default)]
pub struct Durable {
    floor: u64,
    terms: BTreeMap<u64, u64>,
    pub entries: Entries,
    pub term: u64,
    pub vote: u64,
    /// Unsynced writes, which may or may not survive a crash.
    pub pending: Vec<LogWrite>,
}

impl Durable {
    pub fn sync(&mut self) {
        for write in std::mem::take(&mut self.pending) {
            if let Some(first) = write.entries.first() {
                drop(self.terms.split_off(&first.index));
            }
            let ids = write.entries.iter().map(|entry| (entry.index, entry.term));
            self.terms.extend(ids);
            self.entries.write(&write.entries);
            if let Some(hard_state) = &write.hard_state {
                (self.term, self.vote) = (hard_state.term, hard_state.vote);
            }
        }
    }

    pub fn truncate(&mut self, to: u64) {
        self.floor = self.floor.max(to);
        self.terms = self.terms.split_off(&(to + 1));
    }

    /// Replaces the log with a snapshot of the entries in `source` up to `at`.
    pub fn reset(&mut self, source: &Entries, at: EntryId, hard_state: &HardState) {
        self.entries = source.up_to(at.index);
        self.terms.clear();
        self.floor = at.index;
        (self.term, self.vote) = (hard_state.term, hard_state.vote);
    }

    pub fn last(&self) -> u64 {
        self.terms.last_key_value().map_or(self.floor, |(index, _)| *index)
    }

    /// Checks that a restarted member recovered exactly its synced log, term and vote, with either all or none of the
    /// `pending` writes applied.
    pub fn check_found(&mut self, index: Index, found: &Recovered, reader: &MemoryReader) {
        let mut with = self.clone();
        with.sync();
        let is = |of: &Self| {
            let hard_state = &found.hard_state;
            (hard_state.term, hard_state.vote, found.last.index) == (of.term, of.vote, of.last())
                && of
                    .terms
                    .range(found.truncated.index + 1..)
                    .all(|(index, term)| reader.term(*index) == Some(*term))
        };
        if is(&with) {
            *self = with;
            return;
        }
        assert!(
            is(self),
            "member {index}: (term, vote, last entry) are not what was synced: ({}, {:x}, {}), the log has {found:?}",
            self.term,
            self.vote,
            self.last()
        );
        self.pending.clear();
    }
}
