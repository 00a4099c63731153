//! Tests of the Raft log's public API: a conformance suite for the RocksDB and in-memory logs, random operations
//! checked against a `Vec`, and the contents of the durable-index file (`MARK`) after each kind of write. `log_damage`
//! covers corrupt files.

use proptest::prelude::*;
use raft::eraftpb::{Entry, HardState};
use replica::log::{
    EntryId, InstallIntent, Log, LogReader, LogWrite, Recovered,
    mark::{Mark, MarkFile},
    memory::MemoryLog,
    rocks::{RocksLog, wal},
};
use std::{fs, path::Path};

fn entry(index: u64, term: u64) -> Entry {
    let data = format!("entry {index} of term {term}").into_bytes().into();
    Entry {
        index,
        term,
        data,
        ..Entry::default()
    }
}

fn entries(from: u64, to: u64, term: u64) -> LogWrite {
    LogWrite {
        entries: (from..=to).map(|index| entry(index, term)).collect(),
        hard_state: None,
    }
}

fn hard_state(term: u64, vote: u64, commit: u64) -> HardState {
    HardState {
        term,
        vote,
        commit,
        ..HardState::default()
    }
}

fn state(term: u64, vote: u64, commit: u64) -> LogWrite {
    LogWrite {
        entries: Vec::new(),
        hard_state: Some(hard_state(term, vote, commit)),
    }
}

fn id(index: u64, term: u64) -> EntryId {
    EntryId { index, term }
}

/// Returns the index and term of all entries after `truncated`.
fn ids<L: Log>(log: &L, truncated: u64) -> Vec<(u64, u64)> {
    let entries = log.reader().entries(truncated + 1, u64::MAX, u64::MAX);
    entries.iter().map(|entry| (entry.index, entry.term)).collect()
}

/// Storage on which a log can be opened and reopened.
trait Disk: Default {
    type Log: Log;
    fn open(&mut self) -> Self::Log;
    fn reopen(&mut self, log: Self::Log) -> Self::Log;
}

struct Files {
    directory: tempfile::TempDir,
    file_bytes: u64,
    memtable_bytes: usize,
}

impl Default for Files {
    fn default() -> Files {
        Files {
            directory: tempfile::tempdir().unwrap(),
            file_bytes: 64 << 20,
            memtable_bytes: usize::MAX,
        }
    }
}

impl Disk for Files {
    type Log = RocksLog;
    fn open(&mut self) -> RocksLog {
        RocksLog::open_sized(
            &self.directory.path().join("raft"),
            self.file_bytes,
            self.memtable_bytes,
        )
        .unwrap()
    }
    fn reopen(&mut self, log: RocksLog) -> RocksLog {
        log.verify_checksums().unwrap();
        drop(log);
        self.open()
    }
}

#[derive(Default)]
struct Memory;

impl Disk for Memory {
    type Log = MemoryLog;
    fn open(&mut self) -> MemoryLog {
        MemoryLog::new()
    }
    fn reopen(&mut self, mut log: MemoryLog) -> MemoryLog {
        log.crash(0);
        log
    }
}

macro_rules! conformance {
    ($($case:ident),* $(,)?) => {
        mod rocks { $(#[test] fn $case() { super::$case::<super::Files>(); })* }
        mod memory { $(#[test] fn $case() { super::$case::<super::Memory>(); })* }
    };
}

conformance!(
    new_log_is_empty,
    appended_entries_are_readable_and_survive_reopen,
    overwrite_discards_all_later_entries,
    later_writes_in_a_batch_overwrite_earlier_writes,
    truncate_drops_prefix_and_keeps_term_of_last_dropped_entry,
    reset_drops_all_entries_and_restarts_log_at_given_index,
    install_intent_survives_reopen_until_cleared_or_log_is_reset
);

fn new_log_is_empty<D: Disk>() {
    let mut disk = D::default();
    let log = disk.open();
    assert_eq!(*log.recovered(), Recovered::default());
    assert_eq!(log.reader().term(0), Some(0));
    assert_eq!(log.reader().term(1), None);
    assert!(log.reader().entries(1, 2, u64::MAX).is_empty());
    let log = disk.reopen(log);
    assert_eq!(*log.recovered(), Recovered::default());
}

fn appended_entries_are_readable_and_survive_reopen<D: Disk>() {
    let mut disk = D::default();
    let mut log = disk.open();
    let reader = log.reader();
    log.write(&[entries(1, 5, 1), state(1, 3, 0)]);
    log.write(&[]);
    log.write(&[entries(6, 8, 2), state(2, 0, 4), entries(9, 10, 2)]);
    let all = reader.entries(1, 11, u64::MAX);
    assert_eq!(all.len(), 10);
    assert_eq!(all[6], entry(7, 2));
    assert_eq!(reader.entries(3, 5, u64::MAX), [entry(3, 1), entry(4, 1)]);
    assert_eq!(reader.entries(3, 3, u64::MAX), []);
    assert_eq!(reader.entries(3, 9, 0), [entry(3, 1)], "at least one");
    let two = 2 * u64::from(protobuf::Message::compute_size(&entry(3, 1)));
    assert_eq!(reader.entries(3, 9, two).len(), 2, "the bound itself is allowed");
    assert_eq!(reader.entries(3, 9, two - 1).len(), 1);
    assert_eq!(reader.entries(11, 20, u64::MAX), []);
    assert_eq!(
        (reader.term(5), reader.term(6), reader.term(10), reader.term(11)),
        (Some(1), Some(2), Some(2), None)
    );
    assert!(log.bytes() > 0);
    drop(reader);
    let log = disk.reopen(log);
    let recovered = log.recovered();
    assert_eq!((recovered.last, recovered.truncated), (id(10, 2), id(0, 0)));
    assert_eq!(recovered.hard_state, hard_state(2, 0, 4));
    assert_eq!(log.reader().entries(1, 11, u64::MAX), all);
}

fn overwrite_discards_all_later_entries<D: Disk>() {
    let mut disk = D::default();
    let mut log = disk.open();
    log.write(&[entries(1, 10, 1)]);
    log.write(&[entries(6, 7, 2)]);
    let expected: Vec<_> = (1..=5).map(|index| (index, 1)).chain([(6, 2), (7, 2)]).collect();
    assert_eq!(ids(&log, 0), expected);
    assert_eq!(log.reader().term(8), None);
    let mut log = disk.reopen(log);
    assert_eq!(ids(&log, 0), expected);
    assert_eq!(log.recovered().last, id(7, 2));
    log.write(&[entries(1, 1, 3)]);
    let log = disk.reopen(log);
    assert_eq!(ids(&log, 0), [(1, 3)]);
}

fn later_writes_in_a_batch_overwrite_earlier_writes<D: Disk>() {
    let mut disk = D::default();
    let mut log = disk.open();
    log.write(&[entries(1, 6, 1)]);
    let overwriting = [entries(9, 10, 2), state(2, 1, 0), entries(8, 9, 3), state(3, 1, 4)];
    log.write(&[&[entries(7, 12, 1)][..], &overwriting].concat());
    let expected: Vec<_> = (1..=7).map(|index| (index, 1)).chain([(8, 3), (9, 3)]).collect();
    assert_eq!(ids(&log, 0), expected);
    log.write(&[entries(10, 10, 3), entries(6, 6, 4)]);
    let expected: Vec<_> = (1..=5).map(|index| (index, 1)).chain([(6, 4)]).collect();
    assert_eq!(ids(&log, 0), expected);
    let log = disk.reopen(log);
    assert_eq!(ids(&log, 0), expected);
    assert_eq!(log.recovered().hard_state, hard_state(3, 1, 4));
}

fn truncate_drops_prefix_and_keeps_term_of_last_dropped_entry<D: Disk>() {
    let mut disk = D::default();
    let mut log = disk.open();
    log.write(&[entries(1, 10, 1)]);
    log.truncate(id(4, 1));
    log.truncate(id(3, 1));
    let reader = log.reader();
    assert_eq!(
        (reader.term(3), reader.term(4), reader.term(5)),
        (None, Some(1), Some(1))
    );
    assert_eq!(reader.entries(4, 11, u64::MAX), []);
    assert_eq!(reader.entries(5, 11, u64::MAX).len(), 6);
    drop(reader);
    let mut log = disk.reopen(log);
    assert_eq!((log.recovered().truncated, log.recovered().last), (id(4, 1), id(10, 1)));
    log.write(&[entries(5, 6, 2)]);
    log.truncate(id(6, 2));
    let mut log = disk.reopen(log);
    assert_eq!((log.recovered().truncated, log.recovered().last), (id(6, 2), id(6, 2)));
    log.write(&[entries(7, 7, 2)]);
    let log = disk.reopen(log);
    assert_eq!(ids(&log, 6), [(7, 2)]);
}

fn reset_drops_all_entries_and_restarts_log_at_given_index<D: Disk>() {
    let mut disk = D::default();
    let mut log = disk.open();
    log.write(&[entries(1, 10, 1), state(1, 2, 5)]);
    log.mark();
    for (to, next) in [(id(7, 3), 8), (id(100, 4), 101), (id(100, 4), 101)] {
        log.reset(to, &hard_state(to.term, 0, to.index));
        assert_eq!(
            (log.reader().term(to.index), log.reader().term(next)),
            (Some(to.term), None)
        );
        assert_eq!(log.reader().entries(next, u64::MAX, u64::MAX), []);
        log = disk.reopen(log);
        assert_eq!((log.recovered().truncated, log.recovered().last), (to, to));
        assert_eq!(log.recovered().hard_state, hard_state(to.term, 0, to.index));
        log.write(&[entries(next, next + 2, to.term)]);
        log.mark();
        log = disk.reopen(log);
        assert_eq!(log.recovered().last, id(next + 2, to.term));
    }
}

fn install_intent_survives_reopen_until_cleared_or_log_is_reset<D: Disk>() {
    let mut disk = D::default();
    let mut log = disk.open();
    let intent = InstallIntent {
        index: 50,
        term: 2,
        directory: "snapshot/50".into(),
    };
    log.set_install_intent(Some(intent.clone()));
    // Raft has already accepted the snapshot, so the snapshot's commit index may be written before the log is reset.
    log.write(&[state(2, 0, 50)]);
    let mut log = disk.reopen(log);
    assert_eq!(log.recovered().install_intent, Some(intent.clone()));
    log.reset(id(50, 2), &hard_state(2, 0, 50));
    let mut log = disk.reopen(log);
    assert_eq!(log.recovered().install_intent, None);
    log.set_install_intent(Some(intent));
    log.set_install_intent(None);
    let log = disk.reopen(log);
    assert_eq!(log.recovered().install_intent, None);
}

fn broken_promise<L: Log>(mut log: L, write: LogWrite) {
    log.write(&[entries(1, 10, 2), state(2, 1, 5)]);
    log.write(&[write]);
}

macro_rules! broken_promises {
    ($($case:ident: $write:expr, $text:literal;)*) => { $(
        mod $case {
            use super::*;
            #[test]
            #[should_panic(expected = $text)]
            fn memory_log_panics_on_invalid_write() { broken_promise(MemoryLog::new(), $write); }
            #[test]
            #[should_panic(expected = $text)]
            fn rocks_log_panics_on_invalid_write() {
                let directory = tempfile::tempdir().unwrap();
                broken_promise(RocksLog::open(directory.path()).unwrap(), $write);
            }
        }
    )* };
}

broken_promises! {
    gap: entries(12, 12, 2), "takes 6 to 11";
    committed_overwritten: entries(5, 5, 3), "takes 6 to 11";
    second_vote: state(2, 3, 5), "second vote";
    older_term: state(1, 1, 5), "goes back";
    commit_behind_last: state(2, 1, 11), "past the last entry";
    gap_in_group: LogWrite { entries: vec![entry(11, 2), entry(13, 2)], hard_state: None }, "cannot follow";
}

#[test]
fn memory_log_keeps_synced_writes_and_a_prefix_of_unsynced_writes_after_a_crash() {
    let mut log = MemoryLog::new();
    log.write(&[entries(1, 2, 1)]);
    let write = |log: &mut MemoryLog| {
        log.write_unsynced(&[entries(3, 4, 1), state(1, 1, 0)]);
        log.write_unsynced(&[entries(4, 4, 2), state(2, 1, 3)]);
        log.write_unsynced(&[entries(5, 6, 2)]);
        assert_eq!(log.unsynced_groups(), 3);
    };
    write(&mut log);
    assert_eq!(log.reader().term(6), Some(2), "readers see what is not yet synced");
    log.crash(0);
    assert_eq!((log.recovered().last, log.recovered().hard_state.term), (id(2, 1), 0));
    write(&mut log);
    log.crash(2);
    assert_eq!((log.recovered().last, log.recovered().hard_state.term), (id(4, 2), 2));
    assert_eq!((log.unsynced_groups(), log.reader().term(5)), (0, None));
    log.write_unsynced(&[entries(5, 6, 2)]);
    log.sync();
    log.crash(0);
    assert_eq!(log.recovered().last, id(6, 2));
}

/// A log write must fsync only the WAL. RocksDB can also record WAL state in its MANIFEST, which costs a second fsync.
/// The test detects that by checking that the MANIFEST does not grow.
#[test]
fn writes_after_wal_rotation_do_not_touch_the_manifest() {
    let directory = tempfile::tempdir().unwrap();
    let mut log = RocksLog::open_sized(directory.path(), 16 << 20, usize::MAX).unwrap();
    let first = wal::last(directory.path()).unwrap();
    let mut index = 0;
    let mut append = |bytes: usize| {
        index += 1;
        let data = vec![7; bytes].into();
        log.write(&[LogWrite {
            entries: vec![Entry {
                data,
                ..entry(index, 1)
            }],
            hard_state: None,
        }]);
    };
    for _ in 0..20 {
        append(1 << 20);
        if wal::last(directory.path()).unwrap() != first {
            break;
        }
    }
    assert_ne!(wal::last(directory.path()).unwrap(), first);
    let noted = manifest_bytes(directory.path());
    for _ in 0..20 {
        append(100);
    }
    assert_eq!(manifest_bytes(directory.path()), noted);
}

fn manifest_bytes(directory: &Path) -> u64 {
    let files = fs::read_dir(directory).unwrap().map(|file| file.unwrap());
    let manifests = files.filter(|file| file.file_name().to_string_lossy().starts_with("MANIFEST-"));
    manifests.map(|file| file.metadata().unwrap().len()).sum()
}

fn mark_of(directory: &Path) -> Mark {
    MarkFile::open(directory).unwrap().unwrap().written()
}

#[test]
fn durable_index_file_is_updated_on_vote_and_index_is_lowered_when_entries_are_overwritten() {
    let directory = tempfile::tempdir().unwrap();
    let mut log = RocksLog::open(directory.path()).unwrap();
    let mark = || mark_of(directory.path());
    log.write(&[entries(1, 3, 1)]);
    assert_eq!(mark(), Mark::default(), "entries alone do not wait for MARK");
    log.write(&[entries(4, 5, 1), state(1, 2, 0)]);
    assert_eq!((mark().entry, mark().term, mark().vote), (id(5, 1), 1, 2));
    log.write(&[entries(6, 9, 1), state(1, 2, 3)]);
    assert_eq!(mark().entry, id(5, 1), "a commit index alone does not update MARK");
    log.mark();
    assert_eq!(mark().entry, id(9, 1));
    log.write(&[entries(9, 12, 2)]);
    assert_eq!((mark().entry, mark().term, mark().vote), (id(8, 1), 1, 2));
    log.write(&[entries(10, 10, 3)]);
    assert_eq!(mark().entry, id(8, 1), "the overwritten suffix comes after MARK");
    log.write(&[state(2, 0, 3)]);
    assert_eq!((mark().entry, mark().term, mark().vote), (id(10, 3), 2, 0));
    log.write(&[entries(4, 4, 3), state(4, 1, 3)]);
    assert_eq!((mark().entry, mark().term, mark().vote), (id(4, 3), 4, 1));
    log.reset(id(4, 9), &hard_state(9, 0, 4));
    assert_eq!((mark().entry, mark().term, mark().vote), (id(4, 9), 9, 0));
    drop(log);
    RocksLog::open(directory.path()).unwrap();
}

#[test]
fn random_log_operations_match_reference_model() {
    // Small files turn off WAL recycling. RocksDB's smallest memtable has 64 KiB.
    let sizes = prop::sample::select(vec![
        (128 << 10, 64 << 10),
        (16 << 20, 64 << 10),
        (64 << 20, usize::MAX),
    ]);
    proptest!(ProptestConfig { cases: 60, rng_seed: proptest::test_runner::RngSeed::Fixed(7), ..ProptestConfig::default() }, |(steps in prop::collection::vec(step(), 1..40), (file_bytes, memtable_bytes) in sizes)| {
        check_against_model(Files { file_bytes, memtable_bytes, ..Files::default() }, &steps);
        check_against_model(Memory, &steps);
    });
}

#[derive(Clone, Debug)]
enum Step {
    Append { count: u64 },
    Overwrite { count: u64, back: u64 },
    Commit { back: u64 },
    Vote { member: u64 },
    Truncate { back: u64 },
    Reset { ahead: u64 },
    Mark,
    Reopen,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (1..6u64).prop_map(|count| Step::Append { count }),
        3 => (1..6u64, 1..7u64).prop_map(|(count, back)| Step::Overwrite { count, back }),
        1 => (0..4u64).prop_map(|back| Step::Commit { back }),
        1 => (1..4u64).prop_map(|member| Step::Vote { member }),
        1 => (0..9usize as u64).prop_map(|back| Step::Truncate { back }),
        1 => (0..5u64).prop_map(|ahead| Step::Reset { ahead }),
        2 => Just(Step::Mark),
        2 => Just(Step::Reopen),
    ]
}

/// Reference model of the log: a `Vec` of entries, of which those up to `truncated` are ignored.
struct Model {
    all: Vec<Entry>,
    truncated: EntryId,
    hard_state: HardState,
}

impl Model {
    fn last(&self) -> EntryId {
        self.all
            .last()
            .map_or(self.truncated, |entry| id(entry.index, entry.term))
    }

    fn agrees_with<L: Log>(&self, log: &L) {
        let reader = log.reader();
        let live: Vec<_> = self
            .all
            .iter()
            .filter(|entry| entry.index > self.truncated.index)
            .cloned()
            .collect();
        assert_eq!(reader.entries(self.truncated.index + 1, u64::MAX, u64::MAX), live);
        assert_eq!(reader.term(self.truncated.index), Some(self.truncated.term));
        assert_eq!(reader.term(self.last().index + 1), None);
    }

    /// Replaces the entries at or after index `from` with `count` new entries, as a new leader does. Returns the
    /// matching log write, including the hard state.
    fn overwrite(&mut self, from: u64, count: u64) -> LogWrite {
        let from = from.max(self.truncated.index.max(self.hard_state.commit) + 1);
        self.all.retain(|entry| entry.index < from);
        let mut new = entries(from, from + count - 1, self.hard_state.term);
        // A few writes fill a small memtable.
        new.entries[0].data = new.entries[0].data.repeat(1_000).into();
        self.all.extend(new.entries.iter().cloned());
        LogWrite {
            hard_state: Some(self.hard_state.clone()),
            ..new
        }
    }

    /// Applies `step` to the model and returns its log write, if it has one.
    fn write(&mut self, step: &Step) -> Option<LogWrite> {
        let next = self.last().index + 1;
        match *step {
            Step::Append { count } => Some(LogWrite {
                hard_state: None,
                ..self.overwrite(next, count)
            }),
            Step::Overwrite { count, back } => {
                self.hard_state = hard_state(self.hard_state.term + 1, 0, self.hard_state.commit);
                Some(self.overwrite(next.saturating_sub(back), count))
            }
            Step::Commit { back } => {
                self.hard_state.commit = self.hard_state.commit.max((next - 1).saturating_sub(back));
                Some(LogWrite {
                    entries: Vec::new(),
                    hard_state: Some(self.hard_state.clone()),
                })
            }
            Step::Vote { member } => {
                self.hard_state = hard_state(self.hard_state.term + 1, member, self.hard_state.commit);
                Some(LogWrite {
                    entries: Vec::new(),
                    hard_state: Some(self.hard_state.clone()),
                })
            }
            _ => None,
        }
    }
}

fn check_against_model<D: Disk>(mut disk: D, steps: &[Step]) {
    let mut log = disk.open();
    let mut model = Model {
        all: Vec::new(),
        truncated: id(0, 0),
        hard_state: hard_state(1, 0, 0),
    };
    log.write(&[state(1, 0, 0)]);
    for step in steps {
        if let Some(write) = model.write(step) {
            log.write(&[write]);
        }
        match *step {
            Step::Truncate { back } => {
                let at = model
                    .all
                    .iter()
                    .rev()
                    .nth(back as usize)
                    .map_or(model.truncated, |e| id(e.index, e.term));
                model.truncated = model.truncated.max(at);
                log.truncate(model.truncated);
            }
            Step::Reset { ahead } => {
                let term = model.hard_state.term + 1;
                model.truncated = id(model.hard_state.commit.max(model.truncated.index) + 1 + ahead, term);
                model.hard_state = hard_state(term, 0, model.truncated.index);
                model.all.clear();
                log.reset(model.truncated, &model.hard_state);
            }
            Step::Mark => log.mark(),
            Step::Reopen => log = disk.reopen(log),
            _ => {}
        }
        model.agrees_with(&log);
    }
    let log = disk.reopen(log);
    model.agrees_with(&log);
    let recovered = log.recovered();
    assert_eq!(
        (&recovered.hard_state, recovered.last),
        (&model.hard_state, model.last())
    );
}
