//! Tests that applying a committed entry never crashes a member, and that the size of the response does not decide
//! whether the entry takes effect.

use bytes::Bytes;
use kv::{EntryOutcome, MemoryEngine, Response, Store, StoreOptions};
use proto::{
    Error, ReplicatedTxn,
    etcdserverpb::{
        Compare, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
        request_op::Request,
    },
    node::{ArchivedEntry, ChangeAuth, Follow, Journal, Membership, Place, command::Op},
};

fn store(follows: bool) -> Store<MemoryEngine> {
    let mut store = Store::open(MemoryEngine::new(), StoreOptions::default());
    store.bootstrap(Membership {
        version: proto::CLUSTER_VERSION,
        follows,
        ..Membership::default()
    });
    store
}

/// Applies one entry, and responds to the commands at the `awaited` positions.
fn apply(store: &mut Store<MemoryEngine>, ops: Vec<Op>, awaited: &[usize]) -> EntryOutcome {
    let entry = crate::entry(store.applied().index + 1, ops);
    store.apply_and_respond(&[entry], |_| awaited.to_vec()).remove(0)
}

fn put(key: impl Into<Bytes>, value_bytes: usize) -> PutRequest {
    PutRequest {
        key: key.into(),
        value: vec![b'v'; value_bytes].into(),
        prev_kv: true,
        ..PutRequest::default()
    }
}

fn get(key: &'static str) -> Request {
    Request::RequestRange(RangeRequest {
        key: key.into(),
        ..RangeRequest::default()
    })
}

fn txn(requests: impl IntoIterator<Item = Request>) -> TxnRequest {
    let ops = requests.into_iter().map(|request| RequestOp { request: Some(request) });
    TxnRequest {
        success: ops.collect(),
        ..TxnRequest::default()
    }
}

fn replicated(txn: TxnRequest) -> Op {
    Op::Txn(ReplicatedTxn::new(txn).unwrap())
}

#[test]
fn prev_kv_is_returned_only_for_commands_that_a_client_is_waiting_for() {
    let outcome = apply(&mut store(false), vec![Op::Put(put("k", 10)); 4], &[2]);
    let has_pair = |result: &Result<Response, Error>| matches!(result, Ok(Response::Put(put)) if put.prev_kv.is_some());
    let found: Vec<bool> = outcome.results.iter().map(has_pair).collect();
    assert_eq!(found, [false, false, true, false]);
}

#[test]
fn txn_is_fully_applied_even_if_reading_back_its_own_put_exceeds_the_response_limit() {
    let requests = [
        vec![Request::RequestPut(put("k", 1 << 20))],
        vec![get("k"); 600],
        vec![Request::RequestPut(put("last", 1))],
    ];
    let ops = vec![replicated(txn(requests.concat()))];
    let (mut responder, mut follower) = (store(false), store(false));
    let responded = apply(&mut responder, ops.clone(), &[0]);
    let followed = apply(&mut follower, ops, &[]);

    let error = responded.results[0].as_ref().map(drop).unwrap_err();
    assert!(error.text().contains("applied (revision=2, succeeded=true)"), "{error}");
    assert!(responded.response_bytes <= kv::REPLY_BYTES_MAX);
    assert_eq!((followed.response_bytes, followed.tally), (0, responded.tally));
    assert_eq!(responder.view().keys_total(), 2);
    assert_eq!(responder.state_hash(), follower.state_hash());
}

#[test]
fn responses_that_are_applied_together_share_one_limit_and_small_ones_still_fit() {
    let options = StoreOptions {
        response_bytes_max: 250_000,
        ..StoreOptions::default()
    };
    let mut store = Store::open(MemoryEngine::new(), options);
    store.bootstrap(Membership::default());
    let (large, small) = (Op::Put(put("large", 120_000)), Op::Put(put("small", 15_000)));
    apply(&mut store, vec![large.clone(), small.clone()], &[]);
    let (read, small_read) = (replicated(txn([get("large")])), replicated(txn([get("small")])));
    let ops = [vec![&read; 3], vec![&large; 5], vec![&small, &small_read]].concat();
    let entries: Vec<_> = (2..)
        .zip(ops)
        .map(|(index, op)| crate::entry(index, vec![op.clone()]))
        .collect();
    let outcomes = store.apply_and_respond(&entries, |_| [0]);
    let failed: Vec<_> = (0..outcomes.len())
        .filter(|at| outcomes[*at].results[0].is_err())
        .collect();
    assert_eq!(failed, [2, 7]);
    // Reads take only a third of the limit, and can be retried.
    assert_eq!(outcomes[2].results[0], Err(Error::RequestTooManyRequests));
    let error = outcomes[7].results[0].as_ref().map(drop).unwrap_err();
    assert!(error.text().contains("applied (revision=8)"), "{error}");
}

#[test]
fn oversized_txn_response_fails_without_collecting_key_values() {
    let mut store = store(false);
    apply(&mut store, vec![Op::Put(put("k", 1 << 20))], &[]);
    let reads = txn(vec![get("k"); 600]);
    let error = store.view().txn_read_only(&reads).map(drop).unwrap_err();
    assert!(matches!(error, Error::ResourceExhausted(_)), "{error}");
    let outcome = apply(&mut store, vec![replicated(txn([Request::RequestTxn(reads)]))], &[0]);
    assert!(outcome.results[0].is_err());
    assert_eq!(outcome.response_bytes, 0);
}

#[test]
fn nested_txn_with_too_many_scans_is_rejected_before_proposal() {
    let compare = Compare {
        key: "a".into(),
        range_end: "z".into(),
        ..Compare::default()
    };
    let inner = TxnRequest {
        compare: vec![compare; 64],
        ..TxnRequest::default()
    };
    let nested = |count| txn(vec![Request::RequestTxn(inner.clone()); count]);
    assert_eq!(kv::check_txn(&nested(16), 128), Ok(()));
    assert_eq!(kv::check_txn(&nested(17), 128), Err(Error::TooManyOps));
    // Apply must still accept this transaction, because an earlier release may have proposed it.
    assert!(apply(&mut store(false), vec![replicated(nested(17))], &[]).results[0].is_ok());
}

#[test]
fn lease_revoke_deletes_all_keys_when_they_span_several_pages() {
    let mut store = store(false);
    let attached = |number: u8| {
        let put = put(vec![number; 1 << 20], 0);
        Op::Put(PutRequest { lease: 7, ..put })
    };
    apply(
        &mut store,
        vec![Op::LeaseGrant(LeaseGrantRequest { id: 7, ttl: 60 })],
        &[],
    );
    apply(&mut store, (1..=10).map(attached).collect(), &[]);
    assert_eq!(store.view().keys_total(), 10);
    apply(&mut store, vec![Op::LeaseRevoke(LeaseRevokeRequest { id: 7 })], &[]);
    assert_eq!(store.view().keys_total(), 0);
}

#[test]
fn replaying_auth_change_of_unknown_kind_returns_an_error() {
    let entry = ArchivedEntry {
        place: Some(Place { index: 1, revision: 1 }),
        journal: Some(Journal {
            first: 2,
            users: vec![ChangeAuth::default()],
            ..Journal::default()
        }),
        ..ArchivedEntry::default()
    };
    let follow = Op::Follow(Follow {
        entries: vec![entry],
        ..Follow::default()
    });
    let outcome = apply(&mut store(true), vec![follow], &[0]);
    assert!(matches!(outcome.results[0], Err(Error::InvalidArgument(_))));
}
