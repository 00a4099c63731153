//! Compares the predicted size of a delete with the table files that it writes.

use kv::{Deletion, RocksEngine, RocksOptions, Store, StoreOptions, engine::Engine};
use proto::{
    ReplicatedTxn,
    etcdserverpb::{
        CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RequestOp,
        TxnRequest, request_op::Request,
    },
    node::{Membership, command::Op},
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Too few for their tombstones to trigger a RocksDB compaction.
const KEYS: u64 = 1_000;

fn noise(seed: u64, bytes: u64) -> Vec<u8> {
    let word = |word: u64| xxh3_64_with_seed(&word.to_le_bytes(), seed).to_le_bytes();
    (0..bytes / 8).flat_map(word).collect()
}

fn apply(store: &mut Store<RocksEngine>, ops: Vec<Op>) {
    for outcome in store.apply(&[crate::entry(store.applied().index + 1, ops)]) {
        outcome.results.into_iter().for_each(|result| drop(result.unwrap()));
    }
}

fn nested_delete_of_all_keys() -> Op {
    let txn = |request| TxnRequest {
        success: vec![RequestOp { request: Some(request) }],
        ..TxnRequest::default()
    };
    let delete = Request::RequestDeleteRange(DeleteRangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        prev_kv: false,
    });
    Op::Txn(ReplicatedTxn::new(txn(Request::RequestTxn(txn(delete)))).unwrap())
}

#[test]
fn predicted_size_of_a_delete_is_a_close_upper_bound() {
    for case @ (version, key_bytes, value_bytes, lease, is_compacted) in [
        (8, 16, 8, 0, true),
        (8, 256, 8, 0, false),
        (8, 256, 8, i64::MAX, true),
        (8, 16, 2_000, 0, false),
        (8, 16, 2_000, 0, true),
        (8, 16, 10_000, 0, true),
        (7, 16, 10_000, 0, true),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(directory.path(), &RocksOptions::default()).unwrap();
        let options = StoreOptions {
            reference_window_bytes: 0,
            embedded_bytes_max: 0,
            ..StoreOptions::default()
        };
        let mut store = Store::open(engine.clone(), options);
        store.bootstrap(Membership {
            version,
            ..Membership::default()
        });
        let mut delete = nested_delete_of_all_keys();
        if lease != 0 {
            apply(
                &mut store,
                vec![Op::LeaseGrant(LeaseGrantRequest { ttl: 60, id: lease })],
            );
            delete = Op::LeaseRevoke(LeaseRevokeRequest { id: lease });
        }
        let put = |number| PutRequest {
            key: noise(number, key_bytes).into(),
            value: noise(!number, value_bytes).into(),
            lease,
            ..PutRequest::default()
        };
        apply(&mut store, (0..KEYS).map(put).map(Op::Put).collect());
        if is_compacted {
            let (revision, physical) = (store.view().revision(), false);
            apply(&mut store, vec![Op::Compact(CompactionRequest { revision, physical })]);
        }
        let view = store.view();
        let predicted = view.delete_bytes(&Deletion::of(&delete)[0]);
        let bound = || view.delete_all_bytes(engine.latest_row_bytes());
        assert!(bound() >= predicted, "{case:?}: unflushed rows are not counted");
        engine.flush();
        let (bound, before) = (bound(), engine.disk_bytes());
        apply(&mut store, vec![delete]);
        engine.flush();
        let written = engine.disk_bytes() - before;
        // The bound also covers the copies that a compaction would make necessary.
        let after_compaction = written + if is_compacted { 0 } else { KEYS * value_bytes };
        for sizes in [
            [written, predicted, 2 * written],
            [predicted.max(after_compaction), bound, 2 * after_compaction],
        ] {
            assert!(sizes.is_sorted(), "{case:?}: {sizes:?}");
        }
    }
}
