//! Recovery of the count index, on both sides of the 65,536 keys that fit into one of its saved blocks.

use bytes::Bytes;
use kv::{
    MemoryEngine, Store, StoreOptions,
    engine::{Batch, Engine, Family, Rows},
};
use proto::{
    etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest},
    node::{Membership, command::Op},
};

type TestStore = Store<MemoryEngine>;

#[test]
fn rebuilt_index_replaces_all_saved_blocks() {
    for (keys, blocks) in [(65_000, 1), (66_000, 2), (140_000, 3)] {
        let mut store = store_with(keys);
        for round in 0..2 {
            // New first keys shift every boundary, and the compaction makes the saved index useless.
            apply(&mut store, (0..3).map(|number| put(format!("a{round}{number}"))));
            let revision = store.view().revision();
            let physical = false;
            apply(&mut store, [Op::Compact(CompactionRequest { revision, physical })]);
            let hash = store.state_hash();
            for _ in 0..2 {
                store = reopened(&store);
                store.flush();
                assert_eq!((store.state_hash(), saved_blocks(&store)), (hash, blocks));
                assert_counts(&store, keys);
            }
        }
    }
}

#[test]
fn block_left_by_an_earlier_index_is_removed() {
    // Without keys, the block does not change the total.
    for (boundary, stale_keys) in [(300, 100), (300, 0), (1_990, 0), (5_000, 100)] {
        let mut store = store_with(2_000);
        let low = key(boundary);
        let block = [&[low.len() as u8], low.as_bytes(), &[stale_keys]].concat();
        let mut batch = Batch::default();
        batch.put(Family::Meta, format!("f{low}").into(), block.into());
        store.engine().write(&batch);
        apply(&mut store, (2_000..2_600).map(key).map(put));
        for _ in 0..2 {
            store = reopened(&store);
            assert_counts(&store, 2_600);
            store.flush();
            assert_eq!(saved_blocks(&store), 1);
        }
    }
}

#[test]
fn malformed_index_is_rebuilt() {
    let cases: [(&str, Option<&[u8]>); 12] = [
        ("r", None),
        ("r", Some(b"\0\0\0")),
        ("r", Some(b"\x7f\xff\xff\xff\xff\xff\xff\xff")),
        ("f", None),
        ("f", Some(b"")),
        ("f", Some(b"\x80")),
        ("f", Some(b"\x09key")),
        ("f", Some(b"\0")),
        // The others have the right total: no empty boundary, a wrong order, a count of -1, and a delete in an empty gap.
        ("f", Some(b"\x01a\x65")),
        ("f", Some(b"\0\x01\x02kz\x32\x02ka\x32")),
        ("f", Some(b"\0\x66\x02kz\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01")),
        ("f", Some(b"\0\x65\x01k\0")),
    ];
    for (name, row) in cases {
        let (mut store, mut batch) = (store_with(101), Batch::default());
        match row {
            Some(row) => batch.put(Family::Meta, name.into(), row.into()),
            None => batch.delete(Family::Meta, name.into()),
        }
        store.engine().write(&batch);
        let delete = DeleteRangeRequest {
            key: key(100).into(),
            ..DeleteRangeRequest::default()
        };
        apply(&mut store, [Op::DeleteRange(delete)]);
        for _ in 0..2 {
            store = reopened(&store);
            assert_counts(&store, 100);
            store.flush();
            assert_eq!(
                store.engine().get(Family::Meta, b"f").unwrap(),
                b"\0\x64"[..],
                "{name}: {row:?}"
            );
        }
    }
}

#[test]
fn restore_with_a_revision_bump_keeps_the_index() {
    // A rebuild would divide these keys into two gaps.
    let store = store_with(400);
    let engine = store.engine().clone();
    let saved = engine.get(Family::Meta, b"f");
    store.finish_restore(1_000, |_| Membership::default());
    let mut store = Store::open(engine.crash(), StoreOptions::default());
    store.flush();
    assert_eq!(store.engine().get(Family::Meta, b"f"), saved);
    assert_counts(&store, 400);
}

#[test]
#[should_panic(expected = "corrupt counts")]
fn rebuild_does_not_hide_a_lost_key() {
    let store = store_with(10);
    let mut batch = Batch::default();
    batch.delete(Family::Cur, key(3).into());
    batch.put(Family::Meta, "fz".into(), Bytes::from_static(b"\x01z\x05"));
    store.engine().write(&batch);
    reopened(&store);
}

fn store_with(keys: i64) -> TestStore {
    let mut store = Store::open(MemoryEngine::new(), StoreOptions::default());
    store.bootstrap(Membership::default());
    apply(&mut store, (0..keys).map(key).map(put));
    store.flush();
    store
}

/// Crashes after an automatic flush of the engine, which does not save the index.
fn reopened(store: &TestStore) -> TestStore {
    store.engine().flush();
    Store::open(store.engine().crash(), StoreOptions::default())
}

fn saved_blocks(store: &TestStore) -> usize {
    store.engine().snapshot().keys(Family::Meta, b"f", Some(b"g")).count()
}

fn assert_counts(store: &TestStore, keys: i64) {
    for from in (0..keys).step_by(keys as usize / 20) {
        let request = RangeRequest {
            key: key(from).into(),
            range_end: "l".into(),
            count_only: true,
            ..RangeRequest::default()
        };
        assert_eq!(store.view().range(&request).unwrap().count, keys - from);
    }
}

fn apply(store: &mut TestStore, ops: impl IntoIterator<Item = Op>) {
    let entry = crate::entry(store.applied().index + 1, ops.into_iter().collect());
    for result in store.apply(&[entry]).remove(0).results {
        result.unwrap();
    }
}

fn key(number: i64) -> String {
    format!("k{number:06}")
}

fn put(key: String) -> Op {
    Op::Put(PutRequest {
        key: key.into(),
        ..PutRequest::default()
    })
}
