//! The records of moves: receipts on the destination, and departures on the source.

use kv::{MemoryEngine, Response, Store, StoreOptions};
use proto::{
    CLUSTER_VERSION, Error, Reason, TRANSFERS_FROM,
    etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction},
    move_alarm,
    mvccpb::{Event, KeyValue},
    node::{
        Arrival, ArrivalLoad, Custody, Follow, Membership, MoveStep, Opening, PrefixMove, RaiseRevision, Receive,
        Transfer, command::Op, move_step::Step, raise_revision::Cause,
    },
};

use crate::entry;

/// The ID of the arriving move in its source's table.
pub const SOURCE_MOVE_ID: u64 = 3;
const AMOUNT: i64 = 1000;

fn store(version: u32, custody: Custody) -> Store<MemoryEngine> {
    let mut store = Store::open(MemoryEngine::default(), StoreOptions::default());
    store.bootstrap(Membership {
        version,
        follows: custody.is_standby(),
        ..Membership::default()
    });
    store
}

fn apply(store: &mut Store<MemoryEngine>, op: Op) -> Result<Response, Error> {
    let mut outcomes = store.apply(&[entry(store.applied().index + 1, vec![op])]);
    outcomes.remove(0).results.remove(0)
}

pub fn step(step: Step) -> Op {
    Op::MoveStep(MoveStep { step: Some(step) })
}

/// Returns the first move of the prefix `k`.
pub fn first_move() -> PrefixMove {
    PrefixMove {
        id: 1,
        prefixes: vec!["k".into()],
        ..PrefixMove::default()
    }
}

/// Returns the steps of a complete arrival of the key `k1`.
pub fn arrival() -> Vec<Op> {
    let expected = PrefixMove {
        arrival: Some(Box::new(Arrival {
            attempt: 5,
            ..Arrival::default()
        })),
        ..first_move()
    };
    let pair = KeyValue {
        key: "k1".into(),
        create_revision: 2,
        mod_revision: 2,
        version: 1,
        ..KeyValue::default()
    };
    let load = ArrivalLoad {
        attempt: 5,
        number: 1,
        source_revision: 10,
        changes: vec![Event {
            kv: Some(pair),
            ..Event::default()
        }],
        source_move_id: SOURCE_MOVE_ID,
        ..ArrivalLoad::default()
    };
    vec![step(Step::Expect(expected)), step(Step::Load(load))]
}

pub fn receive(move_id: u64) -> Op {
    step(Step::Receive(Box::new(Receive {
        arrival: Some(first_move()),
        receipt: Some(of_prefix(move_id)),
    })))
}

fn of_prefix(move_id: u64) -> Transfer {
    Transfer {
        prefixes: first_move().prefixes,
        ..of_all_keys(move_id, 0)
    }
}

fn of_all_keys(move_id: u64, revision: i64) -> Transfer {
    Transfer {
        move_id,
        revision,
        other_endpoints: "http://other:2379".to_owned(),
        ..Transfer::default()
    }
}

fn open(fill_id: u64, receipt: Transfer) -> Op {
    Op::Follow(Follow {
        ends: true,
        opening: Some(Box::new(Opening {
            receipt: Some(receipt),
            fill_id,
            lease_grace_ms: 500,
        })),
        ..Follow::default()
    })
}

fn close(member_id: u64) -> Op {
    Op::Alarm(AlarmRequest {
        action: AlarmAction::Activate.into(),
        member_id,
        alarm: AlarmType::Corrupt.into(),
    })
}

fn reopen(member_id: u64) -> Op {
    Op::RaiseRevision(RaiseRevision {
        amount: AMOUNT,
        cause: Some(Cause::ClearsAlarm(member_id)),
    })
}

#[test]
fn standby_opens_with_a_receipt_only_in_the_state_that_was_verified() {
    let mut store = store(CLUSTER_VERSION, Custody::Standby);
    let other_prefixes = Transfer {
        revision: 1,
        ..of_prefix(7)
    };
    for refused in [
        open(9, of_all_keys(7, 1)),
        open(0, of_all_keys(7, 2)),
        open(0, other_prefixes),
    ] {
        assert_eq!(apply(&mut store, refused), Err(Reason::MoveAbandoned.error()));
        assert_eq!(store.view().custody(), Custody::Standby);
        assert_eq!(store.view().transfers().receipts, []);
    }
    apply(&mut store, open(0, of_all_keys(7, 1))).unwrap();
    assert_eq!(store.view().custody(), Custody::Open);
    assert_eq!(store.view().transfers().receipts, [of_all_keys(7, 1)]);
    assert_eq!(store.membership().lease_grace().as_millis(), 500);
    apply(&mut store, step(Step::EndLeaseGrace(true))).unwrap();
    assert!(store.membership().lease_grace().is_zero());
}

#[test]
fn arrival_opens_only_with_the_receipt_of_the_move_that_completed_it() {
    let mut store = store(CLUSTER_VERSION, Custody::Open);
    for op in arrival() {
        apply(&mut store, op).unwrap();
    }
    apply(&mut store, receive(SOURCE_MOVE_ID + 1)).unwrap_err();
    assert_eq!(store.view().transfers().receipts, []);
    assert_eq!(store.view().moved().table().moves.len(), 1);
    for _ in 0..2 {
        apply(&mut store, receive(SOURCE_MOVE_ID)).unwrap();
        assert_eq!(store.view().transfers().receipts, [of_prefix(SOURCE_MOVE_ID)]);
        assert_eq!(store.view().moved().table().moves, []);
    }
}

#[test]
fn records_of_moves_need_their_cluster_version() {
    for (custody, op) in [
        (Custody::Standby, open(0, of_all_keys(7, 1))),
        (Custody::Open, receive(SOURCE_MOVE_ID)),
        (Custody::Open, step(Step::Announce(of_prefix(1)))),
        (Custody::Open, step(Step::EndLeaseGrace(true))),
        (Custody::Open, reopen(move_alarm::id(7, 0))),
    ] {
        let mut store = store(TRANSFERS_FROM - 1, custody);
        assert_eq!(apply(&mut store, op.clone()), Err(Error::NotCapable), "{op:?}");
        assert_eq!(store.membership().transfers, None);
    }
}

#[test]
fn departure_of_a_prefix_counts_only_while_its_move_has_closed_the_keys() {
    let mut store = store(CLUSTER_VERSION, Custody::Open);
    let closed = Transfer {
        revision: 1,
        ..of_prefix(1)
    };
    for (next, expected) in [
        (Step::Announce(of_prefix(1)), vec![]),
        (Step::Close(first_move()), vec![closed]),
        (Step::Abandon(first_move()), vec![]),
    ] {
        apply(&mut store, step(next)).unwrap();
        assert_eq!(store.view().transfers().departures, expected);
    }
}

#[test]
fn moved_cluster_names_its_departure_and_is_reopened_with_one_raise() {
    let mut store = store(CLUSTER_VERSION, Custody::Open);
    let id = move_alarm::id(7, 0);
    apply(&mut store, step(Step::Announce(of_all_keys(id, 0)))).unwrap();
    assert_eq!(store.view().departure(), None);
    apply(&mut store, close(id)).unwrap();
    assert_eq!(store.view().departure(), Some(of_all_keys(id, 1)));
    assert_eq!(apply(&mut store, reopen(id + 1)), Ok(Response::RaiseRevision(1)));
    assert_eq!(store.view().custody(), Custody::Moved);
    for _ in 0..2 {
        assert_eq!(apply(&mut store, reopen(id)), Ok(Response::RaiseRevision(1 + AMOUNT)));
    }
    assert_eq!(store.view().custody(), Custody::Open);
    assert_eq!(store.view().departure(), None);
}
