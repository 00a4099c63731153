//! The traits and types that both implementations of the log share, and the checks on every write.

use raft::eraftpb::{Entry, HardState};

/// An entry's index and term. In Raft, two entries with the same index and term are identical.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct EntryId {
    /// Position in the log. The first entry of a new cluster has index 1.
    pub index: u64,
    /// Term of the leader that proposed the entry.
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

/// A durable record that a snapshot installation has started. The snapshot's files are complete in `directory`, and are
/// about to replace the member's state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstallIntent {
    /// Index of the last entry that the snapshot contains.
    pub index: u64,
    /// Term of the entry at `index`.
    pub term: u64,
    /// Directory of the verified snapshot files, relative to the member's `kv` directory.
    pub directory: String,
}

/// The contents of a log when it was opened (or, in the simulator, after a crash).
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Recovered {
    /// The last `HardState` that reached the disk, or the default value for a new log.
    pub hard_state: HardState,
    /// The entry just before the log's first entry: the last truncated entry, or a snapshot's last entry. It is (0, 0)
    /// in a new log.
    pub truncated: EntryId,
    /// The last entry; equals `truncated` when the log is empty.
    pub last: EntryId,
    /// Amount discarded from a torn tail, or 0 if no torn tail was detected. This is a lower bound, computed as the
    /// number of discarded entries plus the number of discarded WAL bytes.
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

    /// Updates the MARK file to cover everything synced so far. Called off the critical path: when idle, every 100 ms
    /// under load, and at shutdown.
    fn mark(&mut self);

    /// Releases memory after a burst of writes. Does not wait for the disk.
    fn settle(&mut self);

    /// Drops the entries up to and including `to`, which must be in the log. Does nothing if the log already starts
    /// after `to`.
    fn truncate(&mut self, to: EntryId);

    /// Empties the log after a snapshot installation, so that the log starts after entry `to`. The same atomic write
    /// stores `hard_state` and clears the install intent.
    fn reset(&mut self, to: EntryId, hard_state: &HardState);

    /// Durably writes the install intent, or removes it if `intent` is `None`.
    fn set_install_intent(&mut self, intent: Option<InstallIntent>);

    /// Makes later writes wait for space when the disk is full, where that is safe.
    fn wait_when_full(&mut self, _: &kv::engine::SpaceWait) {}

    /// Returns the approximate size of the log in bytes.
    fn bytes(&self) -> u64;
}

/// A handle for reading old entries from any thread.
pub trait LogReader: Clone + Send + 'static {
    /// Returns the entries in `low..high` that exist, starting at `low`. Their total size is at most `bytes_max`,
    /// except that the first entry is returned whatever its size.
    fn entries(&self, low: u64, high: u64, bytes_max: u64) -> Vec<Entry>;

    /// Returns the term of the entry at `index`, or `None` if that entry is not in the log. The term of the last
    /// truncated entry is also available.
    fn term(&self, index: u64) -> Option<u64>;
}

/// Several `LogWrite`s merged into one. Entries that a later `LogWrite` overwrites are left out.
pub(super) struct MergedWrite<'a> {
    pub entries: Vec<&'a Entry>,
    pub hard_state: Option<&'a HardState>,
}

impl<'a> MergedWrite<'a> {
    pub fn of(group: &'a [LogWrite]) -> MergedWrite<'a> {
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

    pub fn is_empty(&self) -> bool {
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

    /// Asserts that this write is valid for the current state of the log. Every log implementation calls this as a
    /// safety check, although the replica should never issue an invalid write.
    pub fn assert_allowed(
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
