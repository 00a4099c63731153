//! Tests the `Engine` contract on both implementations.

#![allow(clippy::disallowed_methods, reason = "tests wait for RocksDB's background threads")]

use bytes::Bytes;
use kv::{
    MemoryEngine, RocksEngine, RocksOptions, VerifyProgress,
    engine::{Batch, Cached, Engine, Family, FileError, Rows, Snapshot},
};
use std::{fs, path::Path, thread, time::Duration};

fn put(batch: &mut Batch, family: Family, key: &'static str, value: &'static str) {
    batch.put(family, key.into(), value.into());
}

fn rows<R: Rows>(rows: &R, family: Family, from: &str, to: Option<&str>) -> Vec<(Bytes, Bytes)> {
    rows.scan(family, from.as_bytes(), to.map(str::as_bytes)).collect()
}

fn row(key: &'static str, value: &'static str) -> (Bytes, Bytes) {
    (key.into(), value.into())
}

fn open(path: &Path) -> Result<RocksEngine, FileError> {
    RocksEngine::open(
        path,
        &RocksOptions {
            block_cache_bytes: 8 << 20,
            background_jobs: 2,
            ..RocksOptions::default()
        },
    )
}

/// Checks that `engine` satisfies the `Engine` contract. `reopen` simulates a crash and returns the reopened engine.
fn conformance<E: Engine>(engine: E, reopen: impl FnOnce(E) -> E) {
    assert_eq!(engine.get(Family::Cur, b"a"), None);
    let empty = engine.snapshot();
    let mut batch = Batch::default();
    for key in ["a", "b", "c", "d"] {
        put(&mut batch, Family::Cur, key, "1");
        put(&mut batch, Family::Meta, key, "m");
    }
    engine.write(&batch);
    assert_eq!(engine.get(Family::Cur, b"a"), Some("1".into()));
    assert_eq!(engine.get(Family::Ev, b"a"), None, "column families are separate");
    let keys = ["a", "bb", "d"].map(Bytes::from);
    assert_eq!(
        engine.multi_get(Family::Cur, &keys),
        [Some("1".into()), None, Some("1".into())]
    );

    let first = engine.snapshot();
    let mut batch = Batch::default();
    put(&mut batch, Family::Cur, "a", "2");
    batch.delete(Family::Cur, "b".into());
    batch.delete(Family::Cur, "c".into());
    put(&mut batch, Family::Cur, "e", "2");
    engine.write(&batch);
    let second = engine.snapshot();
    assert_eq!(rows(&empty, Family::Cur, "", None), []);
    assert_eq!(
        rows(&first, Family::Cur, "b", Some("d")),
        [row("b", "1"), row("c", "1")]
    );
    let latest = [row("a", "2"), row("d", "1"), row("e", "2")];
    assert_eq!(rows(&second, Family::Cur, "", None), latest);
    assert_eq!(rows(&second, Family::Cur, "d", Some("e")), latest[1..2]);
    assert_eq!(
        rows(&second, Family::Cur, "e", Some("a")),
        [],
        "an inverted range is empty"
    );
    assert_eq!(first.clone().get(Family::Cur, b"b"), Some("1".into()));
    assert_eq!(second.get_cached(Family::Cur, b"a"), Cached::Hit(Some("2".into())));
    assert_eq!(second.get_cached(Family::Cur, b"b"), Cached::Hit(None));

    let mut batch = Batch::default();
    put(&mut batch, Family::Ev, "k", "first");
    put(&mut batch, Family::Ev, "k", "last");
    engine.write(&batch);
    assert_eq!(
        engine.get(Family::Ev, b"k"),
        Some("last".into()),
        "changes of a batch apply in order"
    );

    assert_eq!(engine.get_persisted(Family::Cur, b"a"), None);
    engine.flush();
    assert_eq!(engine.get_persisted(Family::Cur, b"a"), Some("2".into()));
    let mut batch = Batch::default();
    put(&mut batch, Family::Cur, "a", "3");
    put(&mut batch, Family::Gone, "g", "3");
    engine.write(&batch);
    assert_eq!(
        engine.get_persisted(Family::Cur, b"a"),
        Some("2".into()),
        "writing is not flushing"
    );
    assert_eq!(engine.get_persisted(Family::Gone, b"g"), None);
    assert!(engine.disk_bytes() > 0);

    drop((empty, first, second));
    let engine = reopen(engine);
    assert_eq!(
        rows(&engine.snapshot(), Family::Cur, "", None),
        latest,
        "a crash leaves the last flush"
    );
    assert_eq!(engine.get(Family::Gone, b"g"), None);
    assert_eq!(engine.get(Family::Ev, b"k"), Some("last".into()));
}

#[test]
fn memory_engine_satisfies_engine_contract() {
    conformance(MemoryEngine::new(), |engine| engine.crash());
}

#[test]
fn rocksdb_engine_satisfies_engine_contract() {
    let directory = tempfile::tempdir().unwrap();
    let (live, copy) = (directory.path().join("live"), directory.path().join("copy"));
    conformance(open(&live).unwrap(), |engine| {
        // Closing would flush, so simulate a crash by copying the files of the open instance.
        fs::create_dir(&copy).unwrap();
        for entry in fs::read_dir(&live).unwrap() {
            let entry = entry.unwrap();
            match fs::copy(entry.path(), copy.join(entry.file_name())) {
                // RocksDB deletes obsolete files in the background.
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                copied => drop(copied.unwrap()),
            }
        }
        drop(engine);
        open(&copy).unwrap()
    });
}

fn long_scan<E: Engine>(engine: &E) {
    let mut batch = Batch::default();
    for number in 0..1000_u32 {
        batch.put(Family::Cur, format!("{number:05}").into(), "v".into());
    }
    engine.write(&batch);
    let snapshot = engine.snapshot();
    let keys: Vec<_> = snapshot
        .scan(Family::Cur, b"00010", Some(b"00990"))
        .map(|(key, _)| key)
        .collect();
    assert_eq!(keys.len(), 980);
    assert!(keys.is_sorted());
}

#[test]
fn long_scans_see_every_row_once() {
    let directory = tempfile::tempdir().unwrap();
    long_scan(&MemoryEngine::new());
    long_scan(&open(&directory.path().join("kv")).unwrap());
}

#[test]
fn checkpoint_contains_all_writes_and_outlives_its_source() {
    let directory = tempfile::tempdir().unwrap();
    let engine = open(&directory.path().join("kv")).unwrap();
    let mut batch = Batch::default();
    put(&mut batch, Family::Cur, "a", "1");
    engine.write(&batch);
    let copy = directory.path().join("copy");
    engine.checkpoint(&copy).unwrap();
    let mut batch = Batch::default();
    put(&mut batch, Family::Cur, "a", "2");
    engine.write(&batch);
    drop(engine);
    fs::remove_dir_all(directory.path().join("kv")).unwrap();
    assert_eq!(open(&copy).unwrap().get(Family::Cur, b"a"), Some("1".into()));
    assert!(MemoryEngine::new().checkpoint(&copy).is_err());
}

fn reclaim<E: Engine>(engine: &E) -> Vec<(Bytes, Bytes)> {
    let mut batch = Batch::default();
    for key in ["a", "b", "c"] {
        put(&mut batch, Family::Ev, key, "1");
    }
    engine.write(&batch);
    engine.flush();
    assert!(engine.reclaim(Family::Ev, b"b").is_empty());
    rows(&engine.snapshot(), Family::Ev, "", None)
}

#[test]
fn reclaiming_space_for_a_key_range_keeps_the_keys_after_it() {
    let directory = tempfile::tempdir().unwrap();
    let engine = open(&directory.path().join("kv")).unwrap();
    let all = ["a", "b", "c"].map(|key| row(key, "1"));
    assert_eq!(reclaim(&engine), all, "the file also holds later keys");
    assert_eq!(reclaim(&MemoryEngine::new()), all[2..]);
}

#[test]
fn obsolete_files_stay_on_disk_until_removed() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("kv");
    let engine = open(&path).unwrap();
    // Level-0 files are never reclaimed, so keep writing until RocksDB has compacted the files into a lower level.
    let files = || fs::read_dir(path.join("void")).unwrap().count();
    let mut given_up = 0;
    for number in 10..99 {
        let mut batch = Batch::default();
        batch.put(Family::Ev, number.to_string().into(), "1".into());
        engine.write(&batch);
        engine.flush();
        drop(engine.reclaim(Family::Ev, b"11"));
        given_up = files();
        if given_up > 0 {
            break;
        }
        thread::sleep(Duration::from_millis(20));
    }
    let mut batch = Batch::default();
    put(&mut batch, Family::Ev, "a", "behind");
    engine.write(&batch);
    engine.flush();
    assert!(given_up > 0);
    // The next reclaim returns the leftover files again.
    engine.reclaim(Family::Ev, b"11").remove();
    assert_eq!(files(), 0);
    assert_eq!(engine.get(Family::Ev, b"10"), None);
    drop(engine);
    let engine = open(&path).expect("the engine opens without the obsolete files");
    assert_eq!(engine.get(Family::Ev, b"a"), Some("behind".into()));
}

#[test]
fn missing_current_file_is_reported_as_damage() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("kv");
    let engine = open(&path).unwrap();
    let mut batch = Batch::default();
    put(&mut batch, Family::Cur, "a", "1");
    engine.write(&batch);
    engine.flush();
    drop(engine);
    fs::remove_file(path.join("CURRENT")).unwrap();
    let refusal = open(&path).err();
    let Some(FileError::Damaged(what)) = &refusal else {
        panic!("{refusal:?}")
    };
    assert!(what.contains("CURRENT is missing"), "{what}");
}

#[test]
fn only_a_missing_val_family_is_created_and_not_by_a_read_only_open() {
    for missing in Family::ALL {
        let directory = tempfile::tempdir().unwrap();
        let mut options = rocksdb::Options::default();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        let others = Family::ALL.into_iter().filter(|family| *family != missing);
        drop(rocksdb::DB::open_cf(&options, directory.path(), others.map(Family::name)).unwrap());
        let is_created = || {
            let names = rocksdb::DB::list_cf(&options, directory.path()).unwrap();
            names.iter().any(|name| name == missing.name())
        };

        let is_old_format = missing == Family::Val;
        let read_only = RocksEngine::open_read_only(directory.path(), &RocksOptions::default());
        assert_eq!(read_only.is_ok(), is_old_format, "{missing:?}");
        assert!(!is_created(), "{missing:?}");
        assert_eq!(open(directory.path()).is_ok(), is_old_format, "{missing:?}");
        assert_eq!(is_created(), is_old_format, "{missing:?}");
    }
}

/// Verifies all checksums and returns the number of calls to `verify_checksums` that were needed.
fn scrub(engine: &RocksEngine) -> Result<usize, FileError> {
    let (mut next, mut steps) = (Some(VerifyProgress::default()), 0);
    while let Some(from) = next {
        next = engine.verify_checksums(&from)?;
        steps += 1;
    }
    Ok(steps)
}

#[test]
fn flipped_bit_in_sst_file_is_detected_by_checksum_scan_or_at_open() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("kv");
    let engine = open(&path).unwrap();
    let mut batch = Batch::default();
    for number in 0..5000_u32 {
        batch.put(
            Family::Cur,
            format!("{number:05}").into(),
            format!("value {number:02000}").into(),
        );
    }
    engine.write(&batch);
    engine.flush();
    // One step per column family, one final step, and one extra for the 10 MB in `cur`.
    assert_eq!(scrub(&engine).unwrap(), Family::ALL.len() + 2);
    drop(engine);
    let is_table = |entry: &fs::DirEntry| entry.path().extension().is_some_and(|extension| extension == "sst");
    let tables = fs::read_dir(&path).unwrap().map(Result::unwrap).filter(is_table);
    let table = tables
        .max_by_key(|entry| entry.metadata().unwrap().len())
        .unwrap()
        .path();
    let mut bytes = fs::read(&table).unwrap();
    // Corrupt a byte near the end of the file, which the first scrub step does not reach.
    let at = bytes.len() - bytes.len() / 20;
    bytes[at] ^= 1;
    fs::write(&table, bytes).unwrap();
    let reason = match open(&path) {
        Err(reason) => reason,
        Ok(engine) => scrub(&engine).unwrap_err(),
    };
    let FileError::Damaged(reason) = reason else {
        panic!("{reason:?}")
    };
    assert!(
        reason.contains(table.file_name().unwrap().to_str().unwrap()),
        "{reason}"
    );
}
