//! Tests that a store on RocksDB frees the space of deleted and replaced data, although no more writes follow.

#![allow(clippy::disallowed_methods, reason = "tests wait for RocksDB's background threads")]

use std::{fs, thread, time::Duration};

use bytes::Bytes;
use kv::{
    RocksEngine, RocksOptions, Store, StoreOptions,
    engine::{Engine, Family},
};
use proto::{
    etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest},
    node::{Membership, command::Op},
};
use rocksdb::{DB, Options};
use tempfile::TempDir;
use xxhash_rust::xxh3::xxh3_64_with_seed;

const DATA_BYTES: usize = 8 << 20;

struct Member {
    store: Store<RocksEngine>,
    directory: TempDir,
}

impl Member {
    /// Returns a member with `keys` incompressible values, whose events are compacted.
    fn filled(version: u32, keys: usize, value_bytes: usize) -> Self {
        let mut member = Self::open(tempfile::tempdir().unwrap());
        member.store.bootstrap(Membership {
            version,
            ..Membership::default()
        });
        member.put_all(keys, value_bytes);
        member.compact();
        member
    }

    fn open(directory: TempDir) -> Self {
        let engine = RocksEngine::open(directory.path(), &RocksOptions::default()).unwrap();
        let store = Store::open(engine, StoreOptions::default());
        Self { store, directory }
    }

    fn restart(self) -> Self {
        drop(self.store);
        let mut member = Self::open(self.directory);
        member.clean_up();
        member
    }

    fn apply(&mut self, ops: Vec<Op>) {
        let entry = crate::entry(self.store.applied().index + 1, ops);
        assert!(self.store.apply(&[entry])[0].results.iter().all(Result::is_ok));
    }

    fn put_all(&mut self, keys: usize, value_bytes: usize) {
        let put = |number| {
            let key = Bytes::from(format!("{number:08}"));
            let word = |word| xxh3_64_with_seed(&key, word as u64).to_le_bytes();
            let value = (0..value_bytes / 8).flat_map(word).collect();
            Op::Put(PutRequest {
                key,
                value,
                ..PutRequest::default()
            })
        };
        self.apply((0..keys).map(put).collect());
    }

    fn delete_all(&mut self) {
        self.apply(vec![Op::DeleteRange(DeleteRangeRequest {
            key: vec![0].into(),
            range_end: vec![0].into(),
            ..DeleteRangeRequest::default()
        })]);
    }

    fn compact(&mut self) {
        let (revision, physical) = (self.store.view().revision(), false);
        self.apply(vec![Op::Compact(CompactionRequest { revision, physical })]);
        self.clean_up();
    }

    /// Flushes and sweeps in the order of the apply thread.
    fn clean_up(&mut self) {
        while self.store.has_obsolete_files() {
            self.store.flush();
            while self.store.sweep() {}
        }
    }

    fn collect(&self) {
        let ends = (0..100).any(|_| !self.store.engine().collect_garbage(1.0 / 3.0));
        assert!(ends, "garbage collection does not end");
    }

    /// Collects garbage until `measure` is at most `limit`. RocksDB's own compactions may still be running.
    fn collect_until(&self, measure: fn(&Self) -> usize, limit: usize) {
        for _ in 0..1_000 {
            self.collect();
            if measure(self) <= limit {
                return assert!(self.store.view().verify_rows(|| ()));
            }
            thread::sleep(Duration::from_millis(20));
        }
        panic!("{} exceeds {limit}: {:?}", measure(self), self.files());
    }

    /// Returns the names and sizes of the data files.
    fn files(&self) -> Vec<(String, u64)> {
        let entries = fs::read_dir(&self.directory).unwrap().map(Result::unwrap);
        entries
            .filter(|entry| {
                entry
                    .path()
                    .extension()
                    .is_some_and(|kind| kind == "sst" || kind == "blob")
            })
            .filter_map(|entry| Some((entry.file_name().into_string().ok()?, entry.metadata().ok()?.len())))
            .collect()
    }

    fn bytes(&self) -> usize {
        self.files().iter().map(|(_, bytes)| *bytes as usize).sum()
    }

    fn tombstones(&self) -> usize {
        let parent = tempfile::tempdir().unwrap();
        let copy = parent.path().join("copy");
        self.store.engine().checkpoint(&copy).unwrap();
        let db = DB::open_cf_for_read_only(&Options::default(), &copy, ["cur", "gone", "meta"], false).unwrap();
        let files = db.live_files().unwrap();
        assert!(files.iter().all(|file| file.num_entries > 0));
        files.iter().map(|file| file.num_deletions as usize).sum()
    }
}

#[test]
fn deleting_and_compacting_frees_values_of_every_size() {
    for value_bytes in [1_000, 7_500, 20_000] {
        let mut member = Member::filled(proto::CLUSTER_VERSION, DATA_BYTES / value_bytes, value_bytes);
        member.collect_until(Member::bytes, DATA_BYTES / 4 * 5);
        member.delete_all();
        member.compact();
        member.collect_until(Member::bytes, DATA_BYTES / 6);
    }
}

#[test]
fn small_values_free_the_large_ones_that_they_replace() {
    let mut member = Member::filled(proto::CLUSTER_VERSION, 1_000, 7_500);
    member.collect();
    member.put_all(1_000, 8);
    member.compact();
    member.collect_until(Member::bytes, DATA_BYTES / 8);
}

#[test]
fn garbage_of_an_earlier_format_is_freed_after_a_restart() {
    let mut member = Member::filled(proto::COMPRESSION_FROM, 40, DATA_BYTES / 40);
    member.delete_all();
    member.compact();
    member.restart().collect_until(Member::bytes, DATA_BYTES / 8);
}

#[test]
fn drained_queue_leaves_no_tombstones() {
    let mut member = Member::filled(proto::CLUSTER_VERSION, 1, 8);
    member.put_all(1_500, 8);
    member.delete_all();
    member.put_all(1, 8);
    member.compact();
    member.collect_until(Member::tombstones, 0);
}

#[test]
fn garbage_that_a_reader_pins_is_freed_when_the_reader_ends() {
    for value_bytes in [2_000, 20_000] {
        let mut member = Member::filled(proto::CLUSTER_VERSION, DATA_BYTES / value_bytes, value_bytes);
        let reader = member.store.view();
        member.delete_all();
        member.compact();
        member.collect();
        assert!(reader.verify_rows(|| ()));
        drop(reader);
        member.collect_until(Member::bytes, DATA_BYTES / 8);
    }
}

#[test]
fn paused_key_check_keeps_no_replaced_files() {
    let mut member = Member::filled(proto::CLUSTER_VERSION, DATA_BYTES / 2_000, 2_000);
    member.collect_until(Member::bytes, DATA_BYTES / 4 * 5);
    let (reader, mut pauses) = (member.store.view(), 0);
    let is_sound = reader.verify_rows(|| {
        pauses += 1;
        member.put_all(1, 8);
        member.store.engine().purge(Family::Cur, &[]);
        assert!(member.bytes() <= DATA_BYTES / 4 * 5, "{:?}", member.files());
    });
    assert!(is_sound && pauses > 0);
}

#[test]
fn files_with_little_garbage_are_not_rewritten() {
    let mut member = Member::filled(proto::CLUSTER_VERSION, 1_000, 7_500);
    member.collect_until(Member::bytes, DATA_BYTES);
    let largest = member.files().into_iter().max_by_key(|(_, bytes)| *bytes).unwrap();
    member.put_all(200, 7_500);
    member.compact();
    let member = member.restart();
    member.collect();
    assert!(member.files().contains(&largest));
}

#[test]
fn engine_is_shared_until_its_last_reader_ends() {
    let member = Member::filled(proto::CLUSTER_VERSION, 1, 8);
    let (engine, reader) = (member.store.engine().clone(), member.store.view());
    drop(member.store);
    assert!(engine.is_shared());
    drop(reader);
    assert!(!engine.is_shared());
}
