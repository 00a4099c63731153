//! Tests that large values are stored once and that large deletes write little, which matters on a full disk. Delete
//! events reference the previous value instead of copying it, and compaction keeps that value while it is readable.

use bytes::Bytes;
use kv::{
    MemoryEngine, PrevKv, Store, StoreOptions,
    engine::{Engine, Family, Rows},
};
use proto::{
    KeyRange,
    etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest},
    node::{Membership, command::Op},
};

const KEYS: usize = 40;
const VALUE_BYTES: usize = 256 << 10;
/// Maximum number of value bytes that deleting all keys may copy into events.
const HELD_BYTES_MAX: usize = 5 << 20;

struct Full {
    store: Store<MemoryEngine>,
    options: StoreOptions,
}

impl Full {
    fn new() -> Self {
        Self::with(proto::CLUSTER_VERSION, options())
    }

    /// Returns stores with each way of replacing a value: by reference to its blob, by a copy of its blob, and inline.
    fn all() -> [Self; 3] {
        let inline = StoreOptions {
            out_of_line_bytes_min: usize::MAX,
            ..options()
        };
        [
            Self::new(),
            Self::with(proto::BLOB_REFERENCES_FROM - 1, options()),
            Self::with(proto::CLUSTER_VERSION, inline),
        ]
    }

    fn with(version: u32, options: StoreOptions) -> Self {
        let mut store = Store::open(MemoryEngine::new(), options);
        store.bootstrap(Membership {
            version,
            ..Membership::default()
        });
        let mut full = Self { store, options };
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
        while self.store.sweep() {}
        self.store.flush();
    }

    fn restart(&mut self) {
        self.store.flush();
        self.store = Store::open(self.store.engine().crash(), self.options);
    }

    /// Returns the size of the events and their out-of-line values.
    fn event_bytes(&self) -> usize {
        let rows = self.store.engine().snapshot();
        rows.scan(Family::Ev, &[], None)
            .chain(rows.scan(Family::Val, &[], None))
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
    for mut full in Full::all() {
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
}

#[test]
fn compacting_at_a_delete_frees_the_values_that_it_copied() {
    for mut full in Full::all() {
        full.compact(full.store.view().revision());
        full.restart();
        full.delete_all();
        full.compact(full.store.view().revision());
        assert!(
            full.event_bytes() < VALUE_BYTES,
            "{} bytes are left",
            full.event_bytes()
        );
        let (view, all) = (full.store.view(), KeyRange::From(vec![0].into()));
        let page = view.events(&all, view.revision(), usize::MAX, PrevKv::With).unwrap();
        assert_eq!(page.events.len(), KEYS);
        // The tombstones are gone too, but a key's history still shows its delete.
        assert_eq!(full.store.engine().snapshot().count(Family::Gone, &[], None), 0);
        assert_eq!(view.last_events(b"001", i64::MAX, 9, usize::MAX).0, page.events[1..2]);
        full.put_all();
        let (events, _) = full.store.view().last_events(b"001", i64::MAX, 9, usize::MAX);
        assert_eq!(events[1..], page.events[1..2]);
    }
}

#[test]
fn recurring_deletes_do_not_pin_the_history() {
    for mut full in Full::all() {
        for round in 0..6 {
            // Each compaction stays behind the latest delete.
            let revision = full.store.view().revision();
            full.delete_all();
            full.put_all();
            if round % 2 == 0 {
                full.restart();
            }
            full.compact(revision);
            assert_eq!(full.keys_at(revision), KEYS);
            let bytes = full.event_bytes();
            assert!(
                bytes < 2 * KEYS * VALUE_BYTES + HELD_BYTES_MAX,
                "{bytes} bytes in round {round}"
            );
        }
    }
}

#[test]
fn a_quiet_store_keeps_no_compacted_events_for_the_reference_window() {
    let inline = StoreOptions {
        out_of_line_bytes_min: usize::MAX,
        ..StoreOptions::default()
    };
    for behind in [0, 2] {
        let mut full = Full::with(proto::CLUSTER_VERSION, inline);
        full.compact(full.store.view().revision() - behind);
        assert_eq!(full.event_bytes() / VALUE_BYTES, 1 + behind as usize);
    }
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
