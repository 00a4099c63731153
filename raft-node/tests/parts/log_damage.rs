//! Corruption of the Raft log. Opening a corrupt log must either fail with an error that names the file, or recover
//! every entry up to the index in the durable-index file (`MARK`).
//!
//! A log with an SST and a live WAL is built once and copied. Each copy gets one fault: a flipped bit or a truncation
//! at one of several offsets in a file, or a missing file. Results are checked against the entries that were written,
//! not against the log's own metadata.

use kv::engine::FileError;
use raft::eraftpb::{Entry, HardState};
use replica::log::{
    EntryId, Log, LogReader, LogWrite,
    mark::{MARK_FILE, MarkFile},
    rocks::{LogOptions, RocksLog, wal},
};
use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};
use testkit::{
    files::{contents, entry_names},
    text::assert_contains,
};

const TRUNCATED: u64 = 20;
const MARKED: u64 = 300;
const LAST: u64 = 340;
/// Number of evenly spaced offsets at which each file is corrupted. Faults are also injected at the start and end of
/// the file.
const PLACES: u64 = 24;

fn entry(index: u64, term: u64) -> Entry {
    let data: Vec<u8> = (0..300).map(|at| (at * 7 + index * 13 + term) as u8).collect();
    Entry {
        index,
        term,
        data: data.into(),
        ..Entry::default()
    }
}

fn write(log: &mut RocksLog, from: u64, to: u64, vote: u64) {
    for index in from..=to {
        let hard_state = HardState {
            term: 3,
            vote,
            commit: index - 1,
            ..HardState::default()
        };
        log.write(&[LogWrite {
            entries: vec![entry(index, 3)],
            hard_state: Some(hard_state),
        }]);
    }
}

/// Rotates the WAL until the next entries go to a recycled file that still holds old records.
fn recycle(log: &mut RocksLog, directory: &Path, from: u64) {
    write(log, from, from + 49, 2);
    for _ in 0..10 {
        if is_recycled(directory) {
            return;
        }
        log.reader().lengthen_wal(128 << 10);
        log.reader().change_wal();
    }
    panic!("{:?}: no WAL was recycled", entry_names(directory));
}

fn is_recycled(directory: &Path) -> bool {
    let wal = last_wal(directory);
    wal::tail(&wal).unwrap().end < fs::metadata(&wal).unwrap().len()
}

/// Builds the files of a log whose process was killed. The log has entries in SSTs and in a live WAL, and the WAL has
/// entries both below and above the durable index in `MARK`.
fn build(directory: &Path) {
    let open = tempfile::tempdir().unwrap();
    let mut log = RocksLog::open(open.path()).unwrap();
    write(&mut log, 1, 200, 2);
    drop(log);
    let mut log = RocksLog::open(open.path()).unwrap();
    log.truncate(EntryId {
        index: TRUNCATED,
        term: 3,
    });
    recycle(&mut log, open.path(), 201);
    write(&mut log, 251, MARKED, 2);
    log.mark();
    write(&mut log, MARKED + 1, LAST, 2);
    copy_into(open.path(), directory);
    assert!(is_recycled(directory));
}

fn last_wal(directory: &Path) -> PathBuf {
    wal::last(directory).unwrap().unwrap()
}

fn copy(from: &Path) -> tempfile::TempDir {
    let to = tempfile::tempdir().unwrap();
    copy_into(from, to.path());
    to
}

fn copy_into(from: &Path, to: &Path) {
    for file in entry_names(from) {
        fs::copy(from.join(&file), to.join(&file)).unwrap();
    }
}

/// Returns the message of a corruption error. Panics on an operating system error.
fn damage(error: FileError) -> String {
    match error {
        FileError::Damaged(text) => text,
        FileError::Refused(text) => panic!("corruption was reported as an operating system error: {text}"),
    }
}

#[derive(Debug)]
enum Outcome {
    /// Opening failed with this message.
    Refused(String),
    /// Opening succeeded. `last` is the last index, and `cut` the number of torn bytes removed.
    Intact { last: u64, cut: u64 },
}

/// Opens the log and checks its contents against what was written.
fn open_and_check(directory: &Path, what: &str) -> Outcome {
    let before = contents(directory);
    let log = match RocksLog::open(directory) {
        Ok(log) => log,
        Err(error) => {
            let text = damage(error);
            assert!(contents(directory) == before, "{what}: the refusal changed a file");
            assert!(text.contains(directory.to_str().unwrap()), "{what}: {text}");
            assert!(text.contains("remove this member from the cluster"), "{what}: {text}");
            let again = RocksLog::open(directory).err();
            assert!(again.is_some(), "{what}: refused once, then accepted: {text}");
            return Outcome::Refused(text);
        }
    };
    let recovered = log.recovered();
    assert!(
        recovered.last.index >= MARKED,
        "{what}: silently lost entries after {:?}",
        recovered.last
    );
    assert_eq!(
        (recovered.hard_state.term, recovered.hard_state.vote),
        (3, 2),
        "{what}: silently lost the vote"
    );
    let found = log.reader().entries(TRUNCATED + 1, u64::MAX, u64::MAX);
    let expected: Vec<_> = (TRUNCATED + 1..=recovered.last.index)
        .map(|index| entry(index, 3))
        .collect();
    assert!(found == expected, "{what}: silently changed entries");
    log.verify_checksums().unwrap();
    Outcome::Intact {
        last: recovered.last.index,
        cut: recovered.torn_tail_cut,
    }
}

#[test]
fn log_with_a_corrupt_file_either_fails_to_open_or_keeps_every_durable_entry() {
    let whole = tempfile::tempdir().unwrap();
    build(whole.path());
    assert!(matches!(
        open_and_check(copy(whole.path()).path(), "untouched"),
        Outcome::Intact { last: LAST, cut: 0 }
    ));
    let last = last_wal(whole.path());
    let mut outcomes: BTreeMap<String, [u64; 3]> = BTreeMap::new();
    for file in entry_names(whole.path()) {
        let content = fs::read(whole.path().join(&file)).unwrap();
        let is_wal = file.extension().is_some_and(|extension| extension == "log");
        let used = if whole.path().join(&file) == last {
            wal::tail(&last).unwrap().end
        } else {
            content.len() as u64
        };
        let is_spare = is_wal && whole.path().join(&file) != last;
        for (fault, damaged) in faults(&content, used) {
            let directory = copy(whole.path());
            let path = directory.path().join(&file);
            let damaged_away = damaged.is_none();
            match damaged {
                Some(damaged) => fs::write(&path, damaged).unwrap(),
                None => fs::remove_file(&path).unwrap(),
            }
            let what = format!("{} {fault}", file.display());
            let counts = outcomes.entry(file.display().to_string()).or_default();
            match open_and_check(directory.path(), &what) {
                Outcome::Intact { last: LAST, .. } => counts[0] += 1,
                Outcome::Intact { .. } => counts[1] += 1,
                Outcome::Refused(text) => {
                    assert!(!is_spare, "{what}: refused for a file that nothing needs: {text}");
                    counts[2] += 1;
                    let named = text.contains(file.to_str().unwrap());
                    // The error cannot name a missing WAL file, because no other file records its name.
                    let named = named || (damaged_away && text.contains("the files were"));
                    assert!(named, "{what}: the text does not name the file: {text}");
                }
            }
        }
    }
    println!("{:<20} intact  cut behind MARK  refused", "file");
    for (file, [intact, cut, refused]) in &outcomes {
        println!("{file:<20} {intact:>6} {cut:>16} {refused:>8}");
        let matters = last.ends_with(file) || file.ends_with("sst") || file == "CURRENT";
        assert!(
            !matters || *refused > PLACES / 4,
            "damage to {file} went unnoticed too often"
        );
    }
}

/// Returns damaged versions of `content`, each with a description. They have a bit flip or a truncation within the
/// first `length` bytes. `None` stands for a missing file.
fn faults(content: &[u8], length: u64) -> Vec<(String, Option<Vec<u8>>)> {
    let mut faults = vec![("missing".to_owned(), None)];
    let places: std::collections::BTreeSet<u64> = (0..PLACES)
        .map(|place| place * length / PLACES)
        .chain([1, length.saturating_sub(1)])
        .collect();
    for at in places.into_iter().filter(|at| *at < length) {
        let mut flipped = content.to_vec();
        flipped[at as usize] ^= 1 << (at % 8);
        faults.push((format!("bit flipped at {at}"), Some(flipped)));
        faults.push((format!("cut at {at}"), Some(content[..at as usize].to_vec())));
    }
    faults
}

/// Simulates a torn write of the last `bytes` bytes of the WAL. Truncates them if `is_cut` is true, and otherwise
/// overwrites them with garbage.
fn tear(directory: &Path, bytes: u64, is_cut: bool) {
    let wal = last_wal(directory);
    let from = wal::tail(&wal).unwrap().end - bytes;
    let mut content = fs::read(&wal).unwrap();
    if is_cut {
        content.truncate(from as usize);
    } else {
        let before: Vec<u8> = content[from as usize..].iter().map(|byte| !byte).collect();
        content.splice(
            from as usize..(from + bytes) as usize,
            before.into_iter().take(bytes as usize),
        );
    }
    fs::write(&wal, content).unwrap();
}

#[test]
fn torn_wal_tail_above_durable_index_is_truncated_and_reported() {
    let whole = tempfile::tempdir().unwrap();
    build(whole.path());
    for is_cut in [true, false] {
        let mut last_seen = LAST;
        for torn in [1, 200, 5000] {
            let directory = copy(whole.path());
            tear(directory.path(), torn, is_cut);
            let Outcome::Intact { last, cut } = open_and_check(directory.path(), "torn") else {
                panic!("a torn tail was refused")
            };
            assert!(last < last_seen || torn == 200, "{torn} bytes torn, last {last}");
            assert!(cut > 0, "{torn} bytes torn and not counted");
            last_seen = last;
            let Outcome::Intact { last: again, cut } = open_and_check(directory.path(), "again") else {
                panic!("refused the second time")
            };
            assert_eq!((again, cut), (last, 0), "what was cut stays cut, and is counted once");
            let mut log = RocksLog::open(directory.path()).unwrap();
            write(&mut log, last + 1, last + 5, 2);
            log.mark();
            drop(log);
            let log = RocksLog::open(directory.path()).unwrap();
            assert_eq!(log.recovered().last.index, last + 5);
        }
    }
}

/// Recovery stops at the first corrupt WAL record and discards all later records, so those count as torn too.
#[test]
fn wal_tail_is_reported_as_torn_from_the_first_corrupt_record() {
    let whole = tempfile::tempdir().unwrap();
    build(whole.path());
    let wal = last_wal(whole.path());
    let end = wal::tail(&wal).unwrap().end;
    for place in 0..400 {
        let directory = copy(whole.path());
        let at = end - 2000 + place;
        let mut content = fs::read(&wal).unwrap();
        content[at as usize] ^= 0xff;
        fs::write(last_wal(directory.path()), content).unwrap();
        let tail = wal::tail(&last_wal(directory.path())).unwrap();
        assert!(tail.end <= at && tail.torn > 0, "byte {at} of {end}: {tail:?}");
    }
}

#[test]
fn log_fails_to_open_if_wal_is_truncated_below_the_durable_index() {
    let whole = tempfile::tempdir().unwrap();
    build(whole.path());
    let directory = copy(whole.path());
    tear(directory.path(), 40 * 400, true);
    let Outcome::Refused(text) = open_and_check(directory.path(), "cut before MARK") else {
        panic!("accepted")
    };
    assert_contains(&text, "MARK says EntryId { index: 300, term: 3 } was synced");
}

#[test]
fn open_fails_if_log_files_or_durable_index_file_are_missing() {
    let whole = tempfile::tempdir().unwrap();
    build(whole.path());
    let without_mark = copy(whole.path());
    fs::remove_file(without_mark.path().join(MARK_FILE)).unwrap();
    let Outcome::Refused(text) = open_and_check(without_mark.path(), "no MARK") else {
        panic!("accepted without MARK")
    };
    assert!(text.contains("MARK is missing"), "{text}");
    let only_mark = tempfile::tempdir().unwrap();
    fs::copy(whole.path().join(MARK_FILE), only_mark.path().join(MARK_FILE)).unwrap();
    assert!(
        matches!(open_and_check(only_mark.path(), "only MARK"), Outcome::Refused(_)),
        "an empty log was accepted although MARK records durable entries"
    );
}

#[test]
fn log_opens_empty_after_its_creation_was_interrupted() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("MARK.new"), b"torn").unwrap();
    let log = RocksLog::open(directory.path()).unwrap();
    drop(log);
    for file in entry_names(directory.path()) {
        if file != Path::new(MARK_FILE) {
            fs::remove_file(directory.path().join(file)).unwrap();
        }
    }
    let log = RocksLog::open(directory.path()).unwrap();
    assert_eq!(log.recovered().last, EntryId::default());
}

/// A log write updates both RocksDB and `MARK`. The test simulates a crash between the two updates by combining files
/// from before and after the write.
#[test]
fn log_recovers_from_crash_between_log_write_and_durable_index_update() {
    let before = tempfile::tempdir().unwrap();
    build(before.path());
    let overwritten = copy(before.path());
    let mut log = RocksLog::open(overwritten.path()).unwrap();
    log.mark();
    drop(log);
    let before = copy(overwritten.path());
    let mut log = RocksLog::open(overwritten.path()).unwrap();
    let hard_state = HardState {
        term: 3,
        vote: 2,
        commit: LAST - 1,
        ..HardState::default()
    };
    log.write(&[LogWrite {
        entries: vec![entry(LAST, 4)],
        hard_state: Some(hard_state.clone()),
    }]);
    drop(log);

    // Simulate a crash after `MARK` was lowered but before the overwrite. The old entries are still present and are
    // kept.
    let crashed = copy(before.path());
    fs::copy(overwritten.path().join(MARK_FILE), crashed.path().join(MARK_FILE)).unwrap();
    assert!(matches!(
        open_and_check(crashed.path(), "lowered only"),
        Outcome::Intact { last: LAST, cut: 0 }
    ));
    // If `MARK` were lowered after the overwrite, a crash could leave the new entries with the old `MARK`. Such a log
    // is rejected, which is why `MARK` is lowered first.
    let wrong = copy(overwritten.path());
    fs::copy(before.path().join(MARK_FILE), wrong.path().join(MARK_FILE)).unwrap();
    let Err(error) = RocksLog::open(wrong.path()) else {
        panic!("an entry that differs from MARK's was accepted")
    };
    let text = damage(error);
    assert!(text.contains("term: 4"), "{text}");

    // A vote is written to the log before `MARK`, so a crash can leave it only in the log, which is accepted. A vote
    // that is only in `MARK` means that the log has lost data, so that log is rejected.
    let voted = copy(before.path());
    let mut log = RocksLog::open(voted.path()).unwrap();
    let vote = HardState {
        term: 9,
        vote: 1,
        ..hard_state
    };
    log.write(&[LogWrite {
        entries: Vec::new(),
        hard_state: Some(vote),
    }]);
    drop(log);
    let crashed = copy(voted.path());
    fs::copy(before.path().join(MARK_FILE), crashed.path().join(MARK_FILE)).unwrap();
    assert_eq!(RocksLog::open(crashed.path()).unwrap().recovered().hard_state.vote, 1);
    let forgotten = copy(before.path());
    fs::copy(voted.path().join(MARK_FILE), forgotten.path().join(MARK_FILE)).unwrap();
    let Err(error) = RocksLog::open(forgotten.path()) else {
        panic!("a forgotten vote was accepted")
    };
    let text = damage(error);
    assert_contains(
        &text,
        "MARK says term 9 and vote 1 were synced, but the log has 3 and 2",
    );
}

/// Simulates a kill by copying the files of an open log. The copy must contain every completed `write`.
#[test]
fn completed_log_writes_survive_process_kill() {
    let directory = tempfile::tempdir().unwrap();
    let mut log = RocksLog::open(directory.path()).unwrap();
    recycle(&mut log, directory.path(), 1);
    for index in 51..=70 {
        write(&mut log, index, index, 2);
        if index % 4 == 0 {
            log.truncate(EntryId {
                index: index - 2,
                term: 3,
            });
        }
        let killed = copy(directory.path());
        let log = RocksLog::open(killed.path()).unwrap();
        assert_eq!((log.recovered().last.index, log.recovered().torn_tail_cut), (index, 0));
    }
}

#[test]
fn log_that_changes_after_its_inspection_is_not_opened() {
    let directory = tempfile::tempdir().unwrap();
    build(directory.path());
    let inspected = RocksLog::inspect(directory.path()).unwrap();
    tear(directory.path(), 1, true);
    let error = RocksLog::open_inspected(directory.path(), inspected, LogOptions::default()).err();
    assert!(
        matches!(&error, Some(FileError::Refused(text)) if text.contains("changed while")),
        "{error:?}"
    );
}

#[test]
fn second_open_reports_the_log_as_in_use() {
    let directory = tempfile::tempdir().unwrap();
    let _log = RocksLog::open(directory.path()).unwrap();
    let Err(FileError::Refused(text)) = RocksLog::open(directory.path()) else {
        panic!("opened twice, or called damaged")
    };
    assert!(text.contains("is in use by another process"), "{text}");
}

/// The checksum scrub must read from disk even though the log is open, and its error must name the corrupt file.
#[test]
fn scrub_detects_file_corrupted_while_log_is_open() {
    let whole = tempfile::tempdir().unwrap();
    build(whole.path());
    let log = RocksLog::open(whole.path()).unwrap();
    log.verify_checksums().unwrap();
    // Opening starts a compaction, which would replace the damaged table.
    let only_table = |_| {
        std::thread::sleep(std::time::Duration::from_millis(10));
        let mut tables = entry_names(whole.path());
        tables.retain(|file| file.extension().is_some_and(|extension| extension == "sst"));
        tables.pop().filter(|_| tables.is_empty())
    };
    let first = (0..3_000)
        .find_map(only_table)
        .expect("the compaction leaves one table");
    let path = whole.path().join(first);
    let mut content = fs::read(&path).unwrap();
    content[1000] ^= 1;
    fs::write(&path, content).unwrap();
    let text = damage(log.reader().verify_checksums().unwrap_err());
    assert!(text.contains(path.file_name().unwrap().to_str().unwrap()), "{text}");
}

const CHILD: &str = "DIPPER_TEST_WRITE_TO";
const CHILD_WRITES: u64 = 50;

/// Helper that `every_log_write_fsyncs_the_wal` runs as a child process under strace.
#[test]
#[ignore = "subprocess of another test"]
fn child_process_that_writes_log_entries_for_the_fsync_test() {
    let Ok(directory) = std::env::var(CHILD) else { return };
    let mut log = RocksLog::open(Path::new(&directory)).unwrap();
    write(&mut log, 1, 1, 2);
    for index in 2..=CHILD_WRITES {
        log.write(&[LogWrite {
            entries: vec![entry(index, 3)],
            hard_state: None,
        }]);
    }
}

/// Uses strace to check that each call to `write` fsyncs the WAL. A build that skips fsync fails this test.
#[test]
#[ignore = "make test-faults: needs strace"]
fn every_log_write_fsyncs_the_wal() {
    let directory = tempfile::tempdir().unwrap();
    let trace = directory.path().join("trace");
    let status = std::process::Command::new("strace")
        .args(["-f", "-y", "-e", "trace=fsync,fdatasync", "-o", trace.to_str().unwrap()])
        .arg(std::env::current_exe().unwrap())
        .args([
            "--ignored",
            "--exact",
            "log_damage::child_process_that_writes_log_entries_for_the_fsync_test",
        ])
        .env(CHILD, directory.path().join("raft"))
        .stdout(std::process::Stdio::null())
        .status()
        .expect("strace is installed");
    assert!(status.success());
    let trace = fs::read_to_string(trace).unwrap();
    let wal_syncs = trace
        .lines()
        .filter(|line| line.contains("sync(") && line.contains(".log>"))
        .count() as u64;
    assert!(
        wal_syncs >= CHILD_WRITES,
        "{wal_syncs} syncs of the WAL for {CHILD_WRITES} groups:\n{trace}"
    );
    let mark_syncs = trace
        .lines()
        .filter(|line| line.contains("sync(") && line.contains("/MARK>"))
        .count();
    assert_eq!(
        mark_syncs, 1,
        "MARK is synced with the vote and with nothing else:\n{trace}"
    );
}

#[test]
fn torn_write_of_durable_index_file_keeps_the_previous_value() {
    let directory = tempfile::tempdir().unwrap();
    let mut log = RocksLog::open(directory.path()).unwrap();
    for index in 1..=5 {
        let before = MarkFile::open(directory.path()).unwrap().unwrap().written();
        let content = fs::read(directory.path().join(MARK_FILE)).unwrap();
        write(&mut log, index, index, 2);
        log.mark();
        let mut torn = fs::read(directory.path().join(MARK_FILE)).unwrap();
        let changed = (0..torn.len()).rev().find(|at| torn[*at] != content[*at]).unwrap();
        torn[changed] = !torn[changed];
        let other = tempfile::tempdir().unwrap();
        fs::write(other.path().join(MARK_FILE), torn).unwrap();
        assert_eq!(MarkFile::open(other.path()).unwrap().unwrap().written(), before);
    }
}
