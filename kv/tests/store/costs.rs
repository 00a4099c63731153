//! Tests that a request reads a value only to return or compare it, and does not pay for keys outside its range. Each
//! test runs on young and aged stores of two sizes.

use bytes::Bytes;
use kv::{
    MemoryEngine, PrevKv, Store, StoreOptions,
    auth::KeyRanges,
    engine::{Batch, Engine, Family},
};
use proto::{
    KeyRange, ReplicatedTxn,
    etcdserverpb::{
        CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RequestOp,
        TxnRequest,
        compare::{CompareResult, CompareTarget},
        range_request::{SortOrder, SortTarget},
        request_op::Request,
    },
    node::{Membership, command::Op},
};

use crate::counting::{Counting, WORK, Work};

const VALUE_BYTES: usize = 9_000;
/// Upper bound for a row without its value.
const ROW_BYTES: usize = 120;
/// Upper bound for the rows that a count scans: one gap of the count index at each end.
const COUNT_ROWS: usize = 2 * 512;
const CHANGED: usize = 100;

type TestStore = Store<Counting<MemoryEngine>>;

struct Pods {
    store: TestStore,
    keys: usize,
    /// The revision before the last `CHANGED` puts.
    old: i64,
}

#[test]
fn ranges_read_only_the_values_that_they_return() {
    for mut pods in stores() {
        for revision in [0, pods.old] {
            let with = |change: &dyn Fn(&mut RangeRequest)| {
                let mut request = RangeRequest { revision, ..all() };
                change(&mut request);
                request
            };
            let newest = |request: &mut RangeRequest| {
                request.limit = 3;
                request.set_sort_target(SortTarget::Mod);
                request.set_sort_order(SortOrder::Descend);
            };
            for (request, values, scanned) in [
                (with(&|request| request.count_only = true), 0, COUNT_ROWS),
                (with(&|request| request.limit = 10), 10, COUNT_ROWS),
                (with(&|request| request.keys_only = true), 0, pods.keys),
                (with(&|request| request.max_create_revision = 6), 5, pods.keys),
                (with(&newest), 3, pods.keys),
            ] {
                let view = pods.store.view();
                let built = work(|| assert_eq!(view.range(&request).unwrap().count, pods.keys as i64));
                let encoded = work(|| drop(view.range_encoded(&request, &mut |_| Ok(())).unwrap()));
                for work in [built, encoded] {
                    assert_eq!(work.blobs, values, "{request:?}");
                    assert!(work.rows <= scanned + 3 * CHANGED, "{request:?}: {work:?}");
                    assert!(
                        work.read_bytes <= values * VALUE_BYTES + work.rows * ROW_BYTES,
                        "{work:?}"
                    );
                }
                assert_eq!(
                    apply(&mut pods.store, [guarded(request.clone())]).blobs,
                    values,
                    "{request:?}"
                );
            }
        }
    }
}

#[test]
fn historical_count_reads_a_large_revision_instead_of_the_range() {
    const DELETED: usize = 1_500;
    let Pods { mut store, keys, .. } = stores().last().unwrap();
    let request = RangeRequest {
        revision: store.view().revision(),
        count_only: true,
        ..all()
    };
    let delete = DeleteRangeRequest {
        key: key(keys / 3),
        range_end: key(keys / 3 + DELETED),
        prev_kv: false,
    };
    apply(&mut store, [Op::DeleteRange(delete)]);
    let view = restarted(store).view();
    let work = work(|| assert_eq!(view.range(&request).unwrap().count, keys as i64));
    assert!(work.rows <= DELETED + COUNT_ROWS, "{work:?}");
}

#[test]
fn historical_range_is_streamed_and_outlasts_one_compaction() {
    for compactions in [1, 2] {
        let Pods { mut store, keys, old } = stores().next().unwrap();
        let request = RangeRequest { revision: old, ..all() };
        let (view, mut reserved) = (store.view(), 0);
        let expected = view.range(&request).unwrap();
        let encoded = view.range_encoded(&request, &mut |bytes| {
            reserved = bytes;
            Ok(())
        });
        assert!(reserved < 3 << 20, "{reserved} bytes");
        let kv::EncodedRange { mut pieces, tail, .. } = encoded.unwrap();
        let mut tail = tail.unwrap();
        for _ in 0..compactions {
            apply(&mut store, (0..keys).map(put));
            let (revision, physical) = (store.view().revision(), true);
            apply(&mut store, [Op::Compact(CompactionRequest { revision, physical })]);
            while store.sweep() {}
            store.flush();
        }
        let late = view.range_encoded(&request, &mut |_| Ok(()));
        assert_eq!(late.map(drop), Err(proto::Error::Compacted));
        if compactions == 2 {
            assert_eq!(tail.next_pieces(), Err(proto::Error::Compacted));
            continue;
        }
        while tail.bytes() > 0 {
            pieces.extend(tail.next_pieces().unwrap());
        }
        let received: proto::etcdserverpb::RangeResponse = prost::Message::decode(&*pieces.concat()).unwrap();
        assert!(received.kvs == expected.kvs);
        drop(tail);
        assert!(store.has_obsolete_files(), "the next flush reclaims the events");
    }
}

#[test]
fn unsent_responses_reduce_the_steps_of_later_ones() {
    let pods = stores().next().unwrap();
    let (view, request) = (pods.store.view(), RangeRequest { limit: 60, ..all() });
    let read = || view.range_encoded(&request, &mut |_| Ok(())).unwrap();
    let whole = (0..400).map(|_| read()).take_while(|range| range.tail.is_none());
    let unsent: Vec<_> = whole.map(|mut range| range.pieces.pop()).collect();
    assert!((1..400).contains(&unsent.len()), "{} whole responses", unsent.len());
    drop(unsent);
    assert!(read().tail.is_none());
}

#[test]
fn a_resumed_watch_does_not_pay_for_the_events_of_other_keys() {
    for Pods { mut store, keys, old } in stores() {
        apply(&mut store, (0..keys).map(put));
        let view = restarted(store).view();
        let range = KeyRange::new(key(1), key(3));
        let work = work(|| {
            let page = view.events(&range, old + 1, usize::MAX, PrevKv::With).unwrap();
            assert_eq!((page.events.len(), page.next_revision), (2, view.revision() + 1));
            assert!(page.events.iter().all(|event| event.prev.is_some()));
        });
        assert!(work.blobs == 4 && work.rows < 300, "{work:?}");
    }
}

#[test]
fn a_narrow_watch_does_not_scan_the_cached_events_of_others() {
    let options = StoreOptions {
        page_events_max: 1_000,
        ..StoreOptions::default()
    };
    let mut store = Store::open(Counting(MemoryEngine::new()), options);
    store.bootstrap(Membership::default());
    apply(&mut store, (0..1_500).map(put));
    apply(&mut store, [delete_all(), put(1_300)]);
    let view = store.view();
    let of_key = view.events_in_memory(&KeyRange::Key(key(1_300)), 2, usize::MAX, PrevKv::Without);
    let range = KeyRange::new(key(1_300), key(1_301));
    assert!(view.events_in_memory(&range, 2, usize::MAX, PrevKv::Without).is_none());
    let of_range = view.events(&range, 2, usize::MAX, PrevKv::Without);
    for page in [of_key.unwrap().unwrap(), of_range.unwrap()] {
        // A scan would have ended the page after 1,000 events.
        let revisions: Vec<i64> = page.events.iter().map(|event| event.revision).collect();
        assert_eq!(revisions, [1_302, 1_502, 1_503]);
        assert_eq!(page.next_revision, 1_504);
    }
}

#[test]
fn a_watch_does_not_read_the_values_of_filtered_events() {
    let Pods { mut store, keys, old } = stores().next().unwrap();
    apply(&mut store, [delete_all()]);
    let view = restarted(store).view();
    let filter = kv::EventFilter {
        puts: false,
        deletes: true,
        prev_kv: PrevKv::Without,
    };
    let range = KeyRange::From(Bytes::new());
    let work = work(|| {
        assert_eq!(
            view.events(&range, old + 1, usize::MAX, filter).unwrap().events.len(),
            keys
        );
    });
    assert_eq!(work.blobs, 0);
}

#[test]
fn a_page_of_the_history_of_a_key_does_not_read_the_later_pages() {
    let mut store = stores().next().unwrap().store;
    let first = store.view().revision() + 1;
    apply(&mut store, (0..1_000).map(|_| put(1)));
    let work = work(|| {
        let (events, more) = store.view().last_events(&key(1), first + 20, 10, usize::MAX);
        assert!(
            events
                .iter()
                .map(|event| event.revision)
                .eq((first + 10..first + 20).rev())
                && more
        );
    });
    assert!(work.rows < 100, "{work:?}");
}

#[test]
fn checking_a_lease_does_not_seek_for_every_permission() {
    let mut store = stores().next().unwrap().store;
    let grant = Op::LeaseGrant(LeaseGrantRequest { id: 7, ttl: 60 });
    let attach = |number| {
        Op::Put(PutRequest {
            key: key(number),
            lease: 7,
            ..PutRequest::default()
        })
    };
    apply(&mut store, [grant, attach(10), attach(500)]);
    for (lacking, is_within) in [(9, true), (10, false), (500, false), (501, true)] {
        let permitted = (0..1_000).filter(|number| *number != lacking);
        let ranges = KeyRanges::new(permitted.map(|number| KeyRange::Key(key(number))));
        let work = work(|| assert_eq!(store.view().is_attached_within(7, &ranges), is_within));
        assert!(work.calls <= 3, "{work:?}");
    }
}

#[test]
fn overwrites_and_deletes_neither_read_nor_copy_large_values() {
    for Pods { mut store, keys, .. } in stores() {
        let overwrite = apply(&mut store, [put(1)]);
        assert!(
            overwrite.blobs == 0 && overwrite.written_bytes < VALUE_BYTES + 6 * ROW_BYTES,
            "{overwrite:?}"
        );
        let delete = apply(&mut store, [delete_all()]);
        assert!(
            delete.blobs == 0 && delete.written_bytes < keys * 2 * ROW_BYTES,
            "{delete:?}"
        );
        assert_eq!(store.view().hash_kv(0).unwrap(), store.view().hash_kv_maintained());
    }
}

#[test]
fn a_rollback_neither_reads_nor_copies_large_values() {
    for Pods { mut store, keys, .. } in stores() {
        let (engine, before) = (store.engine().clone(), store.view().range(&all()).unwrap());
        // With the earlier state row, the delete looks like the first part of a batch.
        let mut unpublish = Batch::default();
        unpublish.put(Family::Meta, "s".into(), engine.get(Family::Meta, b"s").unwrap());
        apply(&mut store, [delete_all()]);
        engine.write(&unpublish);
        let work = work(|| store = Store::open(engine, StoreOptions::default()));
        assert!(work.blobs == 0 && work.written_bytes < keys * ROW_BYTES, "{work:?}");
        assert!(store.view().range(&all()).unwrap() == before);
    }
}

fn stores() -> impl Iterator<Item = Pods> {
    let kinds = [(500, false), (500, true), (5_000, false), (5_000, true)];
    kinds.into_iter().map(|(keys, is_aged)| {
        let mut store = Store::open(Counting(MemoryEngine::new()), StoreOptions::default());
        store.bootstrap(Membership {
            version: proto::CLUSTER_VERSION,
            ..Membership::default()
        });
        apply(&mut store, (0..keys).map(put));
        let old = store.view().revision();
        apply(&mut store, (0..keys).step_by(keys / CHANGED).map(put));
        if is_aged {
            let (revision, physical) = (old, false);
            apply(&mut store, [Op::Compact(CompactionRequest { revision, physical })]);
            store = restarted(store);
        }
        Pods { store, keys, old }
    })
}

fn restarted(mut store: TestStore) -> TestStore {
    store.flush();
    Store::open(Counting(store.engine().0.crash()), StoreOptions::default())
}

fn work(run: impl FnOnce()) -> Work {
    WORK.take();
    run();
    WORK.take()
}

fn apply(store: &mut TestStore, ops: impl IntoIterator<Item = Op>) -> Work {
    let entry = crate::entry(store.applied().index + 1, ops.into_iter().collect());
    work(|| {
        for result in store.apply_and_respond(&[entry], |_| 0..).remove(0).results {
            result.unwrap();
        }
    })
}

fn key(number: usize) -> Bytes {
    format!("/pods/{number:05}").into()
}

fn put(number: usize) -> Op {
    Op::Put(PutRequest {
        key: key(number),
        value: vec![number as u8; VALUE_BYTES].into(),
        ..PutRequest::default()
    })
}

fn all() -> RangeRequest {
    RangeRequest {
        key: "/pods/".into(),
        range_end: "/pods0".into(),
        ..RangeRequest::default()
    }
}

fn delete_all() -> Op {
    Op::DeleteRange(DeleteRangeRequest {
        key: all().key,
        range_end: all().range_end,
        prev_kv: false,
    })
}

/// Returns a transaction that compares the versions of all keys, and then reads `range`.
fn guarded(range: RangeRequest) -> Op {
    let exist = Compare {
        key: all().key,
        range_end: all().range_end,
        target: CompareTarget::Version as i32,
        result: CompareResult::Greater as i32,
        target_union: None,
    };
    let request = Some(Request::RequestRange(range));
    let txn = TxnRequest {
        compare: vec![exist],
        success: vec![RequestOp { request }],
        failure: Vec::new(),
    };
    Op::Txn(ReplicatedTxn::new(txn).unwrap())
}
