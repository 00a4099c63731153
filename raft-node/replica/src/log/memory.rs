//! The log on a simulated disk. A write and its fsync are separate steps, and a crash may happen between them.
//!
//! ```text
//!   write_unsynced(g1)  write_unsynced(g2)  crash(1)   ->  the log holds g1, g2 never happened
//!   write_unsynced(g1)  sync()  crash(0)               ->  the log holds g1
//! ```
//!
//! Like RocksDB write batches, groups of writes survive a crash atomically and in order. This log uses no clock,
//! randomness or files, so the same calls always give the same log. It does not model corruption, which is tested on
//! real files. It is not optimized, because simulated logs are short.

#![allow(
    clippy::disallowed_types,
    reason = "the writer and its readers share one log, so that a simulator can crash and reopen it"
)]

use super::interface::{EntryId, InstallIntent, Log, LogReader, LogWrite, MergedWrite, Recovered};
use protobuf::Message as _;
use raft::eraftpb::{Entry, HardState};
use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

/// The writer of a log on a simulated disk.
#[derive(Default)]
pub struct MemoryLog {
    /// The state that readers see: the durable state plus the unsynced groups.
    current: MemoryReader,
    /// The state that is guaranteed to survive a crash.
    durable: State,
    unsynced: VecDeque<Vec<LogWrite>>,
    recovered: Recovered,
}

/// A reader of a `MemoryLog`.
#[derive(Clone, Default)]
pub struct MemoryReader(Arc<Mutex<State>>);

#[derive(Clone, Default)]
#[allow(clippy::struct_field_names)] // HardState is Raft's name.
struct State {
    truncated: EntryId,
    entries: VecDeque<Entry>,
    hard_state: HardState,
    install_intent: Option<InstallIntent>,
}

impl MemoryLog {
    /// Creates an empty log.
    pub fn new() -> MemoryLog {
        MemoryLog::default()
    }

    /// Writes `group` without syncing, so a crash may still lose it.
    pub fn write_unsynced(&mut self, group: &[LogWrite]) {
        self.current.state().write(group);
        self.unsynced.push_back(group.to_vec());
    }

    /// Makes every group written so far survive a crash.
    pub fn sync(&mut self) {
        for group in self.unsynced.drain(..) {
            self.durable.write(&group);
        }
    }

    /// Returns the number of groups that are written but not synced.
    pub fn unsynced_groups(&self) -> usize {
        self.unsynced.len()
    }

    /// Simulates a power failure. Only the first `keep` unsynced groups survive it.
    pub fn crash(&mut self, keep: usize) {
        for group in self.unsynced.drain(..).take(keep) {
            self.durable.write(&group);
        }
        *self.current.state() = self.durable.clone();
        self.recovered = self.durable.recovered();
    }

    /// Applies a change durably, which also syncs all earlier writes.
    fn change(&mut self, change: impl Fn(&mut State)) {
        self.sync();
        change(&mut self.current.state());
        change(&mut self.durable);
    }
}

impl Log for MemoryLog {
    type Reader = MemoryReader;

    fn reader(&self) -> MemoryReader {
        self.current.clone()
    }

    fn recovered(&self) -> &Recovered {
        &self.recovered
    }

    fn write(&mut self, group: &[LogWrite]) {
        self.write_unsynced(group);
        self.sync();
    }

    /// Does nothing, because a simulated disk never corrupts synced data.
    fn mark(&mut self) {}

    fn settle(&mut self) {}

    fn truncate(&mut self, to: EntryId) {
        self.change(|state| state.truncate(to));
    }

    fn reset(&mut self, to: EntryId, hard_state: &HardState) {
        self.change(|state| {
            assert!(
                to.index >= state.truncated.index,
                "a snapshot at {to:?} is older than {:?}",
                state.truncated
            );
            *state = State {
                truncated: to,
                hard_state: hard_state.clone(),
                ..State::default()
            };
        });
    }

    fn set_install_intent(&mut self, intent: Option<InstallIntent>) {
        self.change(|state| state.install_intent.clone_from(&intent));
    }

    fn bytes(&self) -> u64 {
        self.current
            .state()
            .entries
            .iter()
            .map(|entry| u64::from(entry.compute_size()))
            .sum()
    }
}

impl LogReader for MemoryReader {
    fn entries(&self, low: u64, high: u64, bytes_max: u64) -> Vec<Entry> {
        let state = self.state();
        let mut bytes = 0;
        let wanted = (low..high).map_while(|index| state.entry(index));
        let within = wanted.enumerate().take_while(|(position, entry)| {
            bytes += u64::from(entry.compute_size());
            *position == 0 || bytes <= bytes_max
        });
        within.map(|(_, entry)| entry.clone()).collect()
    }

    fn term(&self, index: u64) -> Option<u64> {
        let state = self.state();
        let truncated = (index == state.truncated.index).then_some(state.truncated.term);
        truncated.or_else(|| state.entry(index).map(|entry| entry.term))
    }
}

impl MemoryReader {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn last(&self) -> EntryId {
        self.entries.back().map_or(self.truncated, |entry| EntryId {
            index: entry.index,
            term: entry.term,
        })
    }

    fn entry(&self, index: u64) -> Option<&Entry> {
        self.entries.get(index.checked_sub(self.truncated.index + 1)? as usize)
    }

    fn write(&mut self, group: &[LogWrite]) {
        let merged = MergedWrite::of(group);
        merged.assert_allowed(
            self.truncated,
            self.last(),
            &self.hard_state,
            self.install_intent.as_ref(),
        );
        if let Some(first) = merged.entries.first() {
            self.entries.truncate((first.index - self.truncated.index - 1) as usize);
        }
        self.entries.extend(merged.entries.into_iter().cloned());
        if let Some(hard_state) = merged.hard_state {
            self.hard_state.clone_from(hard_state);
        }
    }

    fn truncate(&mut self, to: EntryId) {
        if to.index <= self.truncated.index {
            return;
        }
        let term = self.entry(to.index).map(|entry| entry.term);
        assert_eq!(
            term,
            Some(to.term),
            "cannot truncate at {to:?}, the log ends at {:?}",
            self.last()
        );
        self.entries.drain(..(to.index - self.truncated.index) as usize);
        self.truncated = to;
    }

    fn recovered(&self) -> Recovered {
        Recovered {
            hard_state: self.hard_state.clone(),
            truncated: self.truncated,
            last: self.last(),
            torn_tail_cut: 0,
            install_intent: self.install_intent.clone(),
        }
    }
}
