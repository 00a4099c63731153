//! Tests that large values are stored once and that large deletes write little, which matters on a full disk. Delete
//! events reference the previous value instead of copying it, and compaction keeps that value while it is readable.

use bytes::Bytes;
use kv::{
    MemoryEngine, Store, StoreOptions,
    engine::{Engine, Family, Rows},
};
use proto::{
    etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest},
    node::{Membership, command::Op},
};

const KEYS: usize = 40;
const VALUE_BYTES: usize = 256 << 10;
/// Maximum number of value bytes that deleting all keys may copy into events.
const HELD_BYTES_MAX: usize = 5 << 20;

struct Full {
    store: Store<MemoryEngine>,
}

impl Full {
    fn new() -> Self {
        let mut store = Store::open(MemoryEngine::new(), options());
        store.bootstrap(Membership {
            version: proto::CLUSTER_VERSION,
            ..Membership::default()
        });
        let mut full = Self { store };
        full.put_all();
        full
    }

    fn put_all(&mut self) {
        for key in 0..KEYS {
            self.apply(Op::Put(PutRequest {
                key: format!("{key:03}").into(),
                value: vec![key as u8; VALUE_BYTES].into(),
                ..PutRequest::default()
            }));
        }
    }

    fn apply(&mut self, op: Op) {
        let entry = crate::entry(self.store.applied().index + 1, vec![op]);
        for outcome in self.store.apply(&[entry]) {
            outcome.results.into_iter().for_each(|result| drop(result.unwrap()));
        }
    }

    fn delete_all(&mut self) {
        self.apply(Op::DeleteRange(DeleteRangeRequest {
            key: vec![0].into(),
            range_end: vec![0].into(),
            ..DeleteRangeRequest::default()
        }));
    }

    fn compact(&mut self, revision: i64) {
        let physical = false;
        self.apply(Op::Compact(CompactionRequest { revision, physical }));
        self.store.flush();
    }

    fn restart(&mut self) {
        self.store.flush();
        self.store = Store::open(self.store.engine().crash(), options());
    }

    fn event_bytes(&self) -> usize {
        let rows = self.store.engine().snapshot();
        rows.scan(Family::Ev, &[], None)
            .map(|(_, row): (Bytes, Bytes)| row.len())
            .sum()
    }

    /// Returns the number of keys at `revision`, checking the length of each value.
    fn keys_at(&self, revision: i64) -> usize {
        let range = RangeRequest {
            key: vec![0].into(),
            range_end: vec![0].into(),
            revision,
            ..RangeRequest::default()
        };
        let found = self.store.view().range(&range).unwrap().kvs;
        assert!(found.iter().all(|kv| kv.value.len() == VALUE_BYTES));
        found.len()
    }
}

fn options() -> StoreOptions {
    StoreOptions {
        event_cache_bytes: 1 << 20,
        reference_window_bytes: 1 << 20,
        ..StoreOptions::default()
    }
}

#[test]
fn deleting_all_keys_writes_few_bytes_and_keeps_the_previous_revision_readable() {
    let mut full = Full::new();
    let (before, revision) = (full.event_bytes(), full.store.view().revision());
    full.restart();
    full.delete_all();
    let written = full.event_bytes() - before;
    assert!(written <= HELD_BYTES_MAX, "{written} bytes for the delete of {before}");
    assert_eq!((full.keys_at(revision), full.keys_at(0)), (KEYS, 0));
    // The values that the deletes reference are kept until the deletes are compacted, even across a restart.
    full.compact(revision);
    full.restart();
    full.store.flush();
    assert_eq!(full.keys_at(revision), KEYS);
    full.compact(revision + 1);
    assert!(
        full.event_bytes() <= HELD_BYTES_MAX,
        "{} bytes are left",
        full.event_bytes()
    );
}

#[test]
fn large_values_are_stored_once_and_freed_by_compaction() {
    let mut full = Full::new();
    let stored = full.store.engine().disk_bytes() as usize;
    let values = KEYS * VALUE_BYTES;
    assert!(
        (values..values + (64 << 10)).contains(&stored),
        "{stored} bytes for {values}"
    );
    let places = |full: &Full| full.store.engine().snapshot().count(Family::Val, &[], None);
    let old = full.store.view().revision();
    full.put_all();
    full.compact(old);
    assert_eq!((places(&full), full.keys_at(old)), (2 * KEYS, KEYS));
    // The value that the last put replaced is freed too: an event at the compaction revision has no `prev_kv`.
    let last = full.store.view().revision();
    full.compact(last);
    assert_eq!((places(&full), full.keys_at(last)), (KEYS, KEYS));
    full.delete_all();
    full.compact(last + 1);
    assert_eq!((places(&full), full.keys_at(last + 1)), (0, 0));
    full.put_all();
    full.compact(last + 2);
    assert_eq!((places(&full), full.keys_at(0)), (KEYS, KEYS));
}
