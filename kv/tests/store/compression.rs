//! Tests that compressing values changes only the stored bytes, and that large values do not cost unbounded memory.

use bytes::Bytes;
use kv::{
    LogEntry, MemoryEngine, PrevKv, Response, Store, StoreOptions,
    engine::{Engine, Family, Rows},
};
use prost::Message;
use proto::{
    COMPRESSION_FROM, KeyRange, ReplicatedTxn,
    etcdserverpb::{
        Compare, PutRequest, RangeRequest, RequestOp, TxnRequest,
        compare::{CompareTarget, TargetUnion},
        request_op::Request,
    },
    node::{CommandBatch, Follow, Membership, RaiseVersion, command::Op},
};

use crate::{entry, properties::export};

type TestStore = Store<MemoryEngine>;

const VALUE_BYTES: usize = 20_000;

#[test]
fn compressed_puts_and_txns_give_the_same_responses_and_state() {
    assert_equivalent(&table(COMPRESSION_FROM), &writes());
}

#[test]
fn compressed_follow_commands_give_the_same_responses_and_state() {
    let mut source = open(table(COMPRESSION_FROM), StoreOptions::default());
    let origin = source.view().place();
    source.apply(&writes());
    let entries = source.view().changes_after(&origin, usize::MAX).unwrap();
    let follow = Op::Follow(Follow {
        entries,
        ..Follow::default()
    });
    let follower = Membership {
        follows: true,
        ..table(COMPRESSION_FROM)
    };
    let store = assert_equivalent(&follower, &[entry(1, vec![follow])]);
    assert_eq!(store.view().range(&all()), source.view().range(&all()));
}

#[test]
fn value_is_stored_uncompressed_until_the_apply_call_after_the_raise() {
    let mut store = open(table(COMPRESSION_FROM - 1), StoreOptions::default());
    let write = |index, key| compress(&entry(index, vec![Op::Put(put(key, b'v', VALUE_BYTES))]));
    store.apply(&[write(1, "a")]);
    assert_eq!(stored_bytes(&store), VALUE_BYTES);

    // The member raises the format of its data directory only between calls.
    let version = COMPRESSION_FROM;
    store.apply(&[
        entry(2, vec![Op::RaiseVersion(RaiseVersion { version })]),
        write(3, "b"),
    ]);
    assert_eq!(store.membership().version, version);
    assert_eq!(stored_bytes(&store), 2 * VALUE_BYTES);

    store.apply(&[write(4, "c")]);
    assert!((1..100).contains(&(stored_bytes(&store) - 2 * VALUE_BYTES)));
    let kvs = store.view().range(&all()).unwrap().kvs;
    assert!(kvs.len() == 3 && kvs.iter().all(|kv| kv.value == value(b'v', VALUE_BYTES)));
}

#[test]
fn applying_many_small_entries_with_large_values_needs_bounded_memory() {
    const ENTRIES: u64 = 256;
    let write = |index: u64| compress(&entry(index, vec![Op::Put(put(&index.to_string(), b'v', 1 << 20))]));
    let entries: Vec<LogEntry> = (1..=ENTRIES).map(write).collect();
    assert!(
        entries
            .iter()
            .all(|entry| entry.data.len() < 5 << 10 && entry.expanded_bytes() > 1 << 20)
    );
    let mut store = open(table(COMPRESSION_FROM), StoreOptions::default());
    let allocations = allocation_counter::measure(|| drop(store.apply(&entries)));
    assert_eq!(store.view().keys_total(), ENTRIES);
    // The event cache takes 16 MiB.
    assert!(allocations.bytes_max < 48 << 20, "{} bytes", allocations.bytes_max);
}

#[test]
fn event_cache_grows_only_for_small_previous_values() {
    let options = StoreOptions {
        event_cache_bytes: 64 << 20,
        reference_window_bytes: 64 << 20,
        ..StoreOptions::default()
    };
    for (bytes, grows) in [(1_900, true), (64 << 10, false)] {
        let mut store = open(table(COMPRESSION_FROM), options);
        // Each previous value is 24 MiB old. The cache holds 16 MiB unless it grows.
        let keys = (24 << 20) / bytes;
        for number in 0..2 * keys {
            let put = put(&(number % keys).to_string(), b'v', bytes);
            store.apply(&[compress(&entry(number as u64 + 1, vec![Op::Put(put)]))]);
            let (view, range) = (store.view(), KeyRange::From("\0".into()));
            let page = view.events(&range, view.revision(), 1 << 20, PrevKv::With).unwrap();
            let previous_bytes = page.events[0].prev.as_ref().map(|previous| previous.value.len());
            assert_eq!(previous_bytes, (number >= keys).then_some(bytes));
        }
        let view = store.view();
        let is_cached = view.changed_keys(view.revision() - ((20 << 20) / bytes) as i64, |_, _| {});
        assert_eq!(is_cached, grows, "values of {bytes} bytes");
    }
}

/// Applies `entries` with and without compression, and compares the outcomes. Returns the compressed store.
fn assert_equivalent(table: &Membership, entries: &[LogEntry]) -> TestStore {
    let [mut plain, mut small] = [(); 2].map(|()| open(table.clone(), StoreOptions::default()));
    for entry in entries {
        let expected = plain.apply_and_respond(std::slice::from_ref(entry), |_| 0..).remove(0);
        let found = small.apply_and_respond(&[compress(entry)], |_| 0..).remove(0);
        assert!(expected.results.iter().all(Result::is_ok), "entry {}", entry.index);
        assert!(found.results == expected.results, "entry {}", entry.index);
        assert_eq!(found.tally, expected.tally);
        assert_eq!(small.state_hash(), plain.state_hash());
    }
    // A restart empties the caches, so that all values are read from the engine.
    small.flush();
    let small = Store::open(small.engine().crash(), StoreOptions::default());
    assert!(small.view().verify_rows(|| {}));
    assert_eq!(small.view().live_bytes(), plain.view().live_bytes());
    for revision in 2..=plain.view().revision() {
        assert_eq!(
            small.view().hash_kv(revision).unwrap(),
            plain.view().hash_kv(revision).unwrap()
        );
        let request = RangeRequest { revision, ..all() };
        assert!(
            small.view().range(&request) == plain.view().range(&request),
            "revision {revision}"
        );
    }
    let directory = tempfile::tempdir().unwrap();
    let backup = |store: &TestStore| {
        let path = directory.path().join("backup");
        export(store, &path);
        std::fs::read(path).unwrap()
    };
    assert!(backup(&small) == backup(&plain), "the backups differ");
    // A put with `ignore_value` stores its value uncompressed.
    assert!(stored_bytes(&small) < VALUE_BYTES + 1_000 && stored_bytes(&plain) > 6 * VALUE_BYTES);
    small
}

/// Returns entries that write large values in every way. No two values are equal, so a misplaced one is noticed.
fn writes() -> Vec<LogEntry> {
    let large = |key, byte| put(key, byte, VALUE_BYTES);
    let branch = |byte: u8| {
        let nested = |compared| {
            let [success, failure] = [1, 2].map(|more| vec![Request::RequestPut(large("nested", byte + more))]);
            if_a_is(compared, success, failure)
        };
        vec![
            Request::RequestPut(put("small", byte, 10)),
            Request::RequestTxn(nested(byte)),
            Request::RequestPut(large("outer", byte + 3)),
            Request::RequestRange(all()),
        ]
    };
    let txn = |compared, success, failure| {
        Op::Txn(ReplicatedTxn::new(if_a_is(compared, branch(success), branch(failure))).unwrap())
    };
    let keep_value = PutRequest {
        ignore_value: true,
        ..put("a", 0, 0)
    };
    let batches = [
        vec![
            Op::Put(large("a", 1)),
            Op::Put(put("b", 2, 10)),
            Op::Put(large("a", 10)),
        ],
        // Takes both `success` branches, then both `failure` branches.
        vec![txn(10, 10, 20), txn(1, 30, 40)],
        vec![Op::Put(keep_value)],
    ];
    let entries: Vec<LogEntry> = (1..).zip(batches).map(|(index, ops)| entry(index, ops)).collect();
    let outcomes = open(table(COMPRESSION_FROM), StoreOptions::default()).apply_and_respond(&entries, |_| 0..);
    let results = outcomes[1].results.iter();
    let succeeded = results.map(|result| matches!(result, Ok(Response::Txn(txn)) if txn.succeeded));
    assert!(succeeded.eq([true, false]));
    entries
}

/// Returns a transaction that tests whether the value of `a` is a large one made of `byte`.
fn if_a_is(byte: u8, success: Vec<Request>, failure: Vec<Request>) -> TxnRequest {
    let op = |request| RequestOp { request: Some(request) };
    TxnRequest {
        compare: vec![Compare {
            key: "a".into(),
            target: CompareTarget::Value as i32,
            target_union: Some(TargetUnion::Value(value(byte, VALUE_BYTES))),
            ..Compare::default()
        }],
        success: success.into_iter().map(op).collect(),
        failure: failure.into_iter().map(op).collect(),
    }
}

fn compress(entry: &LogEntry) -> LogEntry {
    LogEntry {
        data: crate::compressed(CommandBatch::decode(entry.data.clone()).unwrap()),
        ..entry.clone()
    }
}

fn table(version: u32) -> Membership {
    Membership {
        cluster_id: 5,
        version,
        ..Membership::default()
    }
}

fn open(table: Membership, options: StoreOptions) -> TestStore {
    let mut store = Store::open(MemoryEngine::new(), options);
    store.bootstrap(table);
    store
}

fn value(byte: u8, bytes: usize) -> Bytes {
    vec![byte; bytes].into()
}

fn put(key: &str, byte: u8, bytes: usize) -> PutRequest {
    PutRequest {
        key: key.to_owned().into(),
        value: value(byte, bytes),
        prev_kv: true,
        ..PutRequest::default()
    }
}

fn all() -> RangeRequest {
    RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        ..RangeRequest::default()
    }
}

/// Returns the size of all out-of-line values as they are stored.
fn stored_bytes(store: &TestStore) -> usize {
    let rows = store.engine().snapshot();
    rows.scan(Family::Val, &[], None).map(|(_, value)| value.len()).sum()
}
