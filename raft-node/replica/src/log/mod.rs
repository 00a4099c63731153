//! The durable Raft log.
//!
//! It stores the entries, the `HardState` (term, vote, commit), the entry after which the log starts (`truncated`), and
//! the intent to install a snapshot. `Log` is the single-threaded writer. The raft thread reads old entries through a
//! `LogReader`.
//!
//! ```text
//!   truncated          first                         last
//!      |  (gone)        |                              |
//!   ---+----------------+------------------------------+     MARK lies somewhere in here: everything
//!      60              61            MARK 88          90     up to it was synced, so must still be there
//! ```
//!
//! `rocks` stores the log in RocksDB, and `memory` on a simulated disk that can crash between a write and its fsync.
//! `row` encodes records, `mark` manages the MARK file, and `recover` validates the log at startup.
//!
//! The log has no cache (the replica keeps recent entries), does not interpret commands, and makes no Raft decisions.
//! It panics when the disk fails, because a failed fsync cannot be retried safely.

pub mod mark;
pub mod memory;
mod recover;
pub mod rocks;
mod row;

use raft::eraftpb::{Entry, HardState};

/// An entry's index and term. Equal ids imply equal entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct EntryId {
    /// Position in the log; the first entry of a new cluster has 1.
    pub index: u64,
    /// Term of the leader that proposed it.
    pub term: u64,
}

/// The data that one `Ready` needs persisted. The entries may overwrite a conflicting suffix.
#[derive(Clone, Debug, Default)]
pub struct LogWrite {
    /// Consecutive entries. The first index is at most the log's last index plus 1.
    pub entries: Vec<Entry>,
    /// The HardState, if it changed.
    pub hard_state: Option<HardState>,
}

/// A record that a snapshot's files are complete in `directory` and are about to become the member's state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstallIntent {
    /// Index of the last entry that the snapshot contains.
    pub index: u64,
    /// Term of that entry.
    pub term: u64,
    /// Where the verified files are, relative to the member's data directory.
    pub directory: String,
}

/// The contents of a log when it was opened (or, in the simulator, after a crash).
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Recovered {
    /// The last HardState that survived; the default one on a new log.
    pub hard_state: HardState,
    /// The entry before the first one: (0, 0) in a new log, otherwise the truncation point or a snapshot's last entry.
    pub truncated: EntryId,
    /// The last entry; equals `truncated` when the log is empty.
    pub last: EntryId,
    /// Lower bound on the bytes or entries discarded from a torn tail after MARK. 0 if no torn tail was detected.
    pub torn_tail_cut: u64,
    /// A snapshot whose installation was interrupted.
    pub install_intent: Option<InstallIntent>,
}

/// The log's writer. Every method panics on the first failed write or fsync, and never retries.
pub trait Log: Send + 'static {
    /// The handle through which other threads read this log.
    type Reader: LogReader;

    /// Returns a reader, which sees each write as soon as that write returns.
    fn reader(&self) -> Self::Reader;

    /// Returns what the log held when it was opened.
    fn recovered(&self) -> &Recovered;

    /// Writes all of `group` as one batch and returns once it is synced.
    fn write(&mut self, group: &[LogWrite]);

    /// Raises MARK to the last synced state. Called off the critical path: when idle, every 100 ms under load, and at
    /// shutdown.
    fn mark(&mut self);

    /// Releases memory after a burst of writes. Does not wait for the disk.
    fn settle(&mut self);

    /// Drops the entries up to and including `to`, which must be in the log. Does nothing if the log already starts
    /// after `to`.
    fn truncate(&mut self, to: EntryId);

    /// Empties the log after a snapshot installation so that it starts after `to`, and atomically clears the install
    /// intent.
    fn reset(&mut self, to: EntryId, hard_state: &HardState);

    /// Durably writes the install intent, or removes it if `intent` is `None`.
    fn set_install_intent(&mut self, intent: Option<InstallIntent>);

    /// Returns the approximate size of the log in bytes.
    fn bytes(&self) -> u64;
}

/// Reads of old entries, from any thread.
pub trait LogReader: Clone + Send + 'static {
    /// Returns the existing entries of [low, high), starting at `low`. Stops before exceeding `bytes_max`, but returns
    /// at least one.
    fn entries(&self, low: u64, high: u64, bytes_max: u64) -> Vec<Entry>;

    /// Returns the term of an entry in the log, or of the entry at which the log was truncated.
    fn term(&self, index: u64) -> Option<u64>;
}

/// A group merged into one write, without the entries that later parts of the group overwrite.
struct MergedWrite<'a> {
    entries: Vec<&'a Entry>,
    hard_state: Option<&'a HardState>,
}

impl<'a> MergedWrite<'a> {
    fn of(group: &'a [LogWrite]) -> MergedWrite<'a> {
        let mut merged = MergedWrite {
            entries: Vec::new(),
            hard_state: None,
        };
        for write in group {
            if let (Some(new), Some(first)) = (write.entries.first(), merged.entries.first()) {
                let kept = new.index.saturating_sub(first.index) as usize;
                assert!(
                    kept <= merged.entries.len(),
                    "entry {} of a group leaves a gap before it",
                    new.index
                );
                merged.entries.truncate(kept);
            }
            merged.entries.extend(&write.entries);
            merged.hard_state = write.hard_state.as_ref().or(merged.hard_state);
        }
        merged.assert_consecutive();
        merged
    }

    fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.hard_state.is_none()
    }

    fn assert_consecutive(&self) {
        for pair in self.entries.windows(2) {
            assert!(
                pair[1].index == pair[0].index + 1 && pair[1].term >= pair[0].term,
                "entry ({}, term {}) cannot follow ({}, term {})",
                pair[1].index,
                pair[1].term,
                pair[0].index,
                pair[0].term
            );
        }
    }

    /// Asserts the invariants of a write for every log implementation. The replica already guarantees them.
    fn assert_allowed(
        &self,
        truncated: EntryId,
        last: EntryId,
        hard_state: &HardState,
        intent: Option<&InstallIntent>,
    ) {
        if let Some(first) = self.entries.first() {
            let (from, to) = (truncated.index.max(hard_state.commit) + 1, last.index + 1);
            assert!(
                (from..=to).contains(&first.index),
                "entry {} written to a log that takes {from} to {to} (truncated {truncated:?}, last {last:?}, commit {})",
                first.index,
                hard_state.commit
            );
        }
        let Some(new) = self.hard_state else { return };
        assert!(
            new.term >= hard_state.term && new.commit >= hard_state.commit,
            "HardState goes back from {hard_state:?} to {new:?}"
        );
        assert!(
            new.term > hard_state.term || hard_state.vote == 0 || new.vote == hard_state.vote,
            "second vote in one term: {hard_state:?}, then {new:?}"
        );
        let last = self.entries.last().map_or(last.index, |entry| entry.index);
        let last = intent.map_or(last, |intent| intent.index.max(last));
        assert!(
            new.commit <= last,
            "commit {} is past the last entry {last}",
            new.commit
        );
    }
}
