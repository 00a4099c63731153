//! Tests that depend on RocksDB's options or internals.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::*;
use crate::engine::{Cached, Snapshot as _};

#[test]
fn deleting_a_rarely_read_sst_file_evicts_its_blocks_from_the_block_cache() {
    const BLOCK_BYTES: u64 = 16 << 10;
    let directory = tempfile::tempdir().unwrap();
    let engine = RocksEngine::open(directory.path(), &RocksOptions::default()).unwrap();
    let cur = column(&engine.db, Family::Cur);
    let cached = || engine.db.property_int_value_cf(&cur, "rocksdb.block-cache-usage");
    let blocks = || cached().unwrap().unwrap() / BLOCK_BYTES;
    // Write a file in which each key has its own block.
    let write_file = || {
        for key in 0..1_500_u32 {
            let row = [0; BLOCK_BYTES as usize];
            engine.db.put_cf(&cur, key.to_be_bytes(), row).unwrap();
        }
        engine.flush();
    };
    write_file();
    // RocksDB's search for blocks to evict begins at the start of the file. Cache only the file's last blocks, so
    // that a search that gives up early misses them.
    for key in 1_400..1_500_u32 {
        assert!(engine.db.get_cf(&cur, key.to_be_bytes()).unwrap().is_some());
    }
    assert!(blocks() >= 100, "{} blocks", blocks());
    write_file();
    engine.db.compact_range_cf(&cur, None::<&[u8]>, None::<&[u8]>);
    engine.db.cancel_all_background_work(true);
    assert!(blocks() < 10, "{} blocks", blocks());
}

#[test]
fn few_files_share_a_key_after_a_delete_under_a_snapshot() {
    const FILE_BYTES: u64 = 128 << 10;
    for row_bytes in [500, 2_000, 3_500, 4_500, 6_000, 7_000, 8_000] {
        let directory = tempfile::tempdir().unwrap();
        let options = RocksOptions {
            file_bytes: FILE_BYTES,
            ..RocksOptions::default()
        };
        let engine = RocksEngine::open(directory.path(), &options).unwrap();
        let cur = column(&engine.db, Family::Cur);
        let keys = (0..40 * FILE_BYTES / row_bytes).map(u64::to_be_bytes);
        for key in keys.clone() {
            let noise = (0..row_bytes).map(|seed| xxh3_64_with_seed(&key, seed) as u8);
            engine.db.put_cf(&cur, key, noise.collect::<Vec<_>>()).unwrap();
        }
        let _view = engine.snapshot();
        keys.for_each(|key| engine.db.delete_cf(&cur, key).unwrap());
        engine.purge(Family::Cur, &[]);

        let files = engine.live_files();
        let is_continued = |file: &&LiveFile| files.iter().any(|next| next.start_key == file.end_key);
        let shared = files.iter().filter(is_continued).count();
        assert!(
            files.len() > 20 && shared < 5,
            "rows of {row_bytes} bytes: {shared} of {} files",
            files.len()
        );
    }
}

#[test]
fn readers_neither_read_nor_release_a_snapshot_during_a_flush() {
    let directory = tempfile::tempdir().unwrap();
    let engine = RocksEngine::open(directory.path(), &RocksOptions::default()).unwrap();
    let open_snapshots = || engine.property(Family::Cur, "rocksdb.num-snapshots");
    let (kept, dropped) = (engine.snapshot(), engine.snapshot());
    engine.flush_gate.close_during(|| {
        assert_eq!(kept.get_cached(Family::Cur, b"key"), Cached::Miss);
        drop(dropped);
        assert_eq!(open_snapshots(), 2);
    });
    engine.flush();
    assert_eq!(open_snapshots(), 1);
    assert_eq!(kept.get_cached(Family::Cur, b"key"), Cached::Hit(None));
    drop(kept);
    assert_eq!(open_snapshots(), 0);
}

#[test]
fn cached_reads_miss_during_a_checkpoint() {
    let directory = tempfile::tempdir().unwrap();
    let engine = RocksEngine::open(&directory.path().join("state"), &RocksOptions::default()).unwrap();
    let snapshot = engine.snapshot();
    let misses = || snapshot.get_cached(Family::Cur, b"key") == Cached::Miss;
    // A checkpoint may end before this thread runs again.
    let misses_during_checkpoint = |number: u32| {
        let copy = directory.path().join(number.to_string());
        std::thread::scope(|scope| {
            let running = scope.spawn(|| engine.checkpoint(&copy).unwrap());
            std::iter::from_fn(|| (!running.is_finished()).then(misses)).any(|missed| missed)
        })
    };
    assert!((0..100).any(misses_during_checkpoint));
    assert!(!misses());
}

#[test]
fn cached_reads_miss_during_the_flush_of_a_rewrite() {
    let directory = tempfile::tempdir().unwrap();
    let engine = RocksEngine::open(directory.path(), &RocksOptions::default()).unwrap();
    let snapshot = engine.snapshot();
    let is_closed = || engine.flush_gate.is_closed();
    // A rewrite may end before this thread runs again.
    let closes_during_rewrite = |key: u32| {
        let cur = column(&engine.db, Family::Cur);
        engine.db.put_cf(&cur, key.to_be_bytes(), "value").unwrap();
        std::thread::scope(|scope| {
            let running = scope.spawn(|| engine.rewrite(Family::Cur, None, None));
            std::iter::from_fn(|| (!running.is_finished()).then(is_closed)).any(|closed| closed)
        })
    };
    assert!((0..100).any(closes_during_rewrite));
    assert_eq!(snapshot.get_cached(Family::Gone, b"key"), Cached::Hit(None));
}

#[test]
fn cached_reads_miss_during_an_automatic_flush() {
    let directory = tempfile::tempdir().unwrap();
    let options = RocksOptions {
        memtable_bytes: 64 << 10,
        ..RocksOptions::default()
    };
    let engine = RocksEngine::open(directory.path(), &options).unwrap();
    let misses_after_write = |key: u32| {
        let meta = column(&engine.db, Family::Meta);
        engine.db.put_cf(&meta, key.to_be_bytes(), [0; 4096]).unwrap();
        engine.snapshot().get_cached(Family::Cur, b"key") == Cached::Miss
    };
    assert!(!misses_after_write(0));
    assert!((1..10_000).any(misses_after_write));
    engine.flush();
    assert!(!misses_after_write(0));
    assert!(!engine.is_shared());
}

#[test]
fn manifest_stays_small_and_counts_as_disk_space() {
    let directory = tempfile::tempdir().unwrap();
    let open = || RocksEngine::open(directory.path(), &RocksOptions::default()).unwrap();
    let manifest_bytes = || {
        let current = fs::read_to_string(directory.path().join("CURRENT")).unwrap();
        fs::metadata(directory.path().join(current.trim())).unwrap().len()
    };
    let engine = open();
    assert_eq!(engine.disk_bytes(), manifest_bytes());
    // Each flush records the key twice, which adds up to 2 MB.
    let key = [b'k'; 10_000];
    for value in 0..100 {
        engine
            .db
            .put_cf(&column(&engine.db, Family::Cur), key, [value])
            .unwrap();
        engine.flush();
    }
    drop(engine);
    assert!(manifest_bytes() < 1 << 20, "{} bytes", manifest_bytes());
    assert_eq!(open().get(Family::Cur, &key).unwrap(), [99][..]);
}
