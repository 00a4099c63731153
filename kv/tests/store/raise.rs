//! The command that raises the revision. The property tests compare the reads and events after it with the model.

use kv::{HistoryHold, LeaseChange, MemoryEngine, PrevKv, Response, Store, StoreOptions, backup::Gap};
use proto::{
    Error, KeyRange,
    etcdserverpb::{LeaseGrantRequest, PutRequest},
    node::{
        CheckpointLeases, Membership, MoveStep, PrefixMove, RaiseRevision, command::Op, move_step::Step,
        raise_revision::Cause,
    },
};

use crate::entry;

const AMOUNT: i64 = 1 << 40;

fn store(follows: bool) -> Store<MemoryEngine> {
    let mut store = Store::open(MemoryEngine::default(), StoreOptions::default());
    store.hold_history(&HistoryHold::new(1 << 20));
    store.bootstrap(Membership {
        version: proto::CLUSTER_VERSION,
        follows,
        ..Membership::default()
    });
    store
}

fn apply(store: &mut Store<MemoryEngine>, ops: Vec<Op>) -> kv::EntryOutcome {
    store.apply(&[entry(store.applied().index + 1, ops)]).remove(0)
}

fn raise(cause: Option<Cause>) -> Op {
    Op::RaiseRevision(RaiseRevision { amount: AMOUNT, cause })
}

fn put(value: &'static str) -> Op {
    Op::Put(PutRequest {
        key: "k".into(),
        value: value.into(),
        ..PutRequest::default()
    })
}

#[test]
fn standby_is_raised_only_when_it_opens_and_only_once() {
    let (mut store, end) = (store(true), raise(Some(Cause::EndsFollowing(true))));
    let results = apply(&mut store, vec![raise(None), end.clone(), end]).results;
    let revisions = [1, 1 + AMOUNT, 1 + AMOUNT];
    assert_eq!(results, revisions.map(|revision| Ok(Response::RaiseRevision(revision))));
    assert!(!store.membership().follows);
}

#[test]
fn move_is_taken_back_with_one_raise() {
    let mut store = store(false);
    let moved = PrefixMove {
        id: 1,
        prefixes: vec!["k".into()],
        ..PrefixMove::default()
    };
    let steps = [Step::Close(moved.clone()), Step::Confirm(moved.clone())];
    apply(
        &mut store,
        steps.map(|step| Op::MoveStep(MoveStep { step: Some(step) })).into(),
    );
    let abandon = raise(Some(Cause::Abandons(moved)));
    let results = apply(&mut store, vec![put("refused"), abandon.clone(), put("1"), abandon]).results;
    assert_eq!(
        results.iter().map(Result::is_ok).collect::<Vec<_>>(),
        [false, true, true, true]
    );
    // The confirmation and the put take one revision each.
    assert_eq!(store.view().revision(), 3 + AMOUNT);
}

#[test]
fn no_reader_of_changes_continues_across_a_raise() {
    for ops in [vec![raise(None)], vec![put("2"), raise(None), put("3")]] {
        let mut store = store(false);
        apply(&mut store, vec![put("1")]);
        let before = store.view().place();
        apply(&mut store, ops);
        let raised = store.view().place();
        apply(&mut store, vec![put("last")]);
        let (view, range) = (store.view(), KeyRange::Key("k".into()));
        assert_eq!(view.changes_after(&before, usize::MAX), Err(Gap));
        assert_eq!(view.changes_after(&raised, usize::MAX).unwrap().len(), 1);
        assert!(view.cached_events(before.revision + 1, |_| true).is_none());
        assert!(view.events(&range, before.revision + 1, 1, PrevKv::With).is_err());
        let page = view.events(&range, view.compact_revision(), usize::MAX, PrevKv::With);
        assert!(page.unwrap().events.iter().all(|event| event.prev.is_some()));
    }
}

#[test]
fn rollback_restarts_the_ttl_of_long_leases() {
    let mut store = store(false);
    let checkpoint = CheckpointLeases {
        clock_ms: 9,
        start_ms: 5,
        ids: vec![7],
    };
    let grant = LeaseGrantRequest { id: 7, ttl: 600 };
    apply(
        &mut store,
        vec![Op::LeaseGrant(grant), Op::CheckpointLeases(checkpoint)],
    );
    let changes = apply(&mut store, vec![raise(None)]).lease_changes;
    assert_eq!(changes, [LeaseChange::Granted { id: 7, ttl: 600 }]);
    let stored = store.view().leases_as_changes();
    assert!(
        !stored
            .iter()
            .any(|change| matches!(change, LeaseChange::Started { .. }))
    );
}

#[test]
fn amount_must_raise_the_revision_without_overflowing_it() {
    for amount in [-1, 0, i64::MAX] {
        let op = Op::RaiseRevision(RaiseRevision { amount, cause: None });
        let results = apply(&mut store(false), vec![op]).results;
        assert!(matches!(results[..], [Err(Error::InvalidArgument(_))]), "{amount}");
    }
}
