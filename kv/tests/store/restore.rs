//! A restore into a running store: its result, its refusals, and members that crash or batch differently.

use std::collections::BTreeMap;

use bytes::Bytes;
use kv::{
    HistoryHold, LeaseChange, LogEntry, MemoryEngine, PrevKv, Response, Store, StoreOptions, View,
    backup::{Export, Gap, Loads},
    engine::{Engine, Family, Rows},
};
use proptest::{
    prelude::Rng as _,
    test_runner::{RngAlgorithm, TestRng},
};
use proto::{
    Error, KeyRange,
    authpb::User,
    etcdserverpb::{CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest},
    mvccpb::KeyValue,
    node::{
        Command, CommandBatch, EnableAuth, LeaseExpire, Membership, MoveStep, PrefixMove, RestoreClear, RestoreClose,
        RestoreLoad, RestoreOpen, RestoreStep, RestoreUsers, command::Op, move_step, restore::Phase,
        restore_step::Step,
    },
};

use crate::{compressed, properties::Recorder, transfers};

const RAISED: i64 = 1_000_000_000;
const LARGE_BYTES: usize = 9_000;

/// A store and its log.
struct Leader {
    store: Store<MemoryEngine>,
    log: Vec<LogEntry>,
    lease_changes: Vec<LeaseChange>,
}

fn open<E: Engine>(engine: E, options: StoreOptions) -> Store<E> {
    let mut store = Store::open(engine, options);
    store.hold_history(&HistoryHold::new(1 << 30));
    if store.is_empty() {
        store.bootstrap(Membership {
            version: proto::CLUSTER_VERSION,
            ..Membership::default()
        });
    }
    store
}

impl Leader {
    fn new() -> Self {
        Self {
            store: open(MemoryEngine::new(), StoreOptions::default()),
            log: Vec::new(),
            lease_changes: Vec::new(),
        }
    }

    fn apply_all(&mut self, ops: Vec<Op>) -> Vec<Result<Response, Error>> {
        let command = |op| Command {
            user: "root".into(),
            auth_revision: u64::MAX - 1,
            ..Command::from(op)
        };
        let entry = LogEntry {
            index: self.log.len() as u64 + 1,
            term: 1,
            data: compressed(CommandBatch {
                version: proto::COMMAND_VERSION,
                commands: ops.into_iter().map(command).collect(),
                ..CommandBatch::default()
            }),
            changes_members: false,
        };
        let outcome = self.store.apply(std::slice::from_ref(&entry)).remove(0);
        self.log.push(entry);
        self.lease_changes.extend(outcome.lease_changes);
        outcome.results
    }

    fn apply(&mut self, op: Op) -> Result<Response, Error> {
        self.apply_all(vec![op]).remove(0)
    }

    fn step(&mut self, id: u64, step: Step) -> Result<Response, Error> {
        self.apply(op(id, step))
    }

    fn phase(&self) -> Phase {
        self.store.membership().restore.as_ref().unwrap().phase()
    }

    fn close(&mut self, id: u64) {
        self.step(id, close(id - 1)).unwrap();
    }

    fn clear(&mut self, id: u64) {
        let step = clear(id as i64 * RAISED);
        while self.phase() != Phase::Loading {
            self.step(id, step.clone()).unwrap();
        }
    }

    /// Returns the loads of `backup` for the store as it is now, and the step that opens it.
    fn plan(&self, backup: &Leader) -> (Vec<RestoreLoad>, RestoreOpen) {
        let view = self.store.view();
        let mut next_id = 1_000 * self.log.len() as u64;
        let random = || {
            next_id += 2;
            next_id
        };
        let mut loads = Loads::new(
            backup.store.view(),
            &view.lease_digests(0),
            view.moved().table(),
            random,
        );
        let mut steps: Vec<_> = std::iter::from_fn(|| loads.next_leases()).collect();
        steps.extend(std::iter::from_fn(|| loads.next_keys()));
        (steps, loads.into_open())
    }

    fn restore(&mut self, id: u64, backup: &Leader) {
        self.close(id);
        let (loads, open) = self.plan(backup);
        self.clear(id);
        for load in loads {
            self.step(id, Step::Load(load)).unwrap();
        }
        self.step(id, Step::Open(open)).unwrap();
    }
}

fn op(id: u64, step: Step) -> Op {
    let step = Some(step);
    Op::RestoreStep(RestoreStep { id, step })
}

fn close(previous_id: u64) -> Step {
    Step::Close(RestoreClose {
        previous_id,
        ..RestoreClose::default()
    })
}

fn clear(revision: i64) -> Step {
    Step::Clear(RestoreClear {
        revision,
        ..RestoreClear::default()
    })
}

fn put(key: &str, value: impl Into<Bytes>, lease: i64) -> Op {
    Op::Put(PutRequest {
        key: key.to_owned().into(),
        value: value.into(),
        lease,
        ..PutRequest::default()
    })
}

fn grant(id: i64) -> Op {
    Op::LeaseGrant(LeaseGrantRequest { id, ttl: 60 + id })
}

fn with(ops: Vec<Op>) -> Leader {
    let mut leader = Leader::new();
    for op in ops {
        leader.apply(op).unwrap();
    }
    leader
}

fn range(from: &str, to: &str) -> RangeRequest {
    RangeRequest {
        key: from.to_owned().into(),
        range_end: to.to_owned().into(),
        ..RangeRequest::default()
    }
}

/// Returns all keys, with the TTL and the keys of each lease in place of its ID.
fn contents<E: Engine>(view: &View<E>) -> Vec<(KeyValue, Vec<Bytes>)> {
    let kvs = view.range(&range("\0", "\0")).unwrap().kvs.into_iter();
    kvs.map(|kv| {
        let peers = view.lease_keys(kv.lease);
        let lease = view.lease(kv.lease).map_or(0, |lease| lease.ttl);
        (KeyValue { lease, ..kv }, peers)
    })
    .collect()
}

struct Dice(TestRng);

impl Dice {
    fn below(&mut self, end: usize) -> usize {
        self.0.next_u64() as usize % end
    }

    /// Returns a write. Large values have one length, so those of two histories collide in `val`.
    fn write(&mut self, revision: i64) -> Op {
        let key = format!("{:02}", self.below(25));
        match self.below(12) {
            0 => grant(1 + self.below(3) as i64),
            1 => Op::DeleteRange(DeleteRangeRequest {
                key: key.into(),
                ..DeleteRangeRequest::default()
            }),
            2 => Op::Compact(CompactionRequest {
                revision,
                physical: false,
            }),
            3..7 => put(&key, vec![self.below(256) as u8; LARGE_BYTES], 0),
            _ => put(&key, key.repeat(self.below(4)), self.below(4) as i64),
        }
    }

    fn write_some(&mut self, leader: &mut Leader) {
        for _ in 0..self.below(60) {
            // Some writes name a lease or a revision that does not exist.
            drop(leader.apply(self.write(leader.store.view().revision())));
        }
    }
}

/// Checks everything that a member derives locally.
fn assert_consistent<E: Engine>(store: &Store<E>) {
    let view = store.view();
    assert!(view.verify_rows(|| {}));
    if view.membership().recorded_custody().is_partial() {
        return assert_eq!(view.range(&range("00", "")), Err(Error::NoLeader));
    }
    for (from, to) in [("00", "12"), ("05", "20"), ("12", "99")] {
        let kvs = view.range(&range(from, to)).unwrap().kvs;
        let count = RangeRequest {
            count_only: true,
            ..range(from, to)
        };
        assert_eq!(view.range(&count).unwrap().count, kvs.len() as i64);
    }
    let all = KeyRange::new("\0".into(), "\0".into());
    let events = view.events(&all, view.compact_revision().max(1), usize::MAX, PrevKv::With);
    assert!(events.is_ok());
}

#[test]
fn restored_state_equals_the_backup_on_members_that_crash_after_any_write() {
    for seed in 0..40_u64 {
        let mut dice = Dice(TestRng::from_seed(
            RngAlgorithm::ChaCha,
            &[seed.to_be_bytes(); 4].concat(),
        ));
        let mut leader = Leader::new();
        for id in [2, 4] {
            let mut backup = Leader::new();
            dice.write_some(&mut backup);
            dice.write_some(&mut leader);
            // The first attempt stops at some step, and the second replaces it.
            leader.close(id - 1);
            let (loads, _) = leader.plan(&backup);
            if dice.below(3) > 0 {
                leader.clear(id - 1);
                for load in loads.into_iter().take(dice.below(3)) {
                    leader.step(id - 1, Step::Load(load)).unwrap();
                }
            }
            leader.restore(id, &backup);
            assert_eq!(
                contents(&leader.store.view()),
                contents(&backup.store.view()),
                "seed {seed}"
            );
            assert_eq!(leader.store.view().leases_total(), backup.store.view().leases_total());
        }
        dice.write_some(&mut leader);
        let options = StoreOptions {
            write_bytes_max: 300,
            ..StoreOptions::default().shrunk(seed)
        };
        let recorder = Recorder::default();
        let mut member = open(recorder.clone(), options);
        let mut rest = &leader.log[..];
        while !rest.is_empty() {
            let batch = rest.split_off(..rest.len().min(1 + dice.below(12))).unwrap();
            member.apply(batch);
            if dice.below(3) == 0 {
                member.flush();
            }
            assert_consistent(&member);
        }
        assert_eq!(member.state_hash(), leader.store.state_hash(), "seed {seed}");
        let images = std::mem::take(&mut *recorder.images.lock().unwrap());
        for image in images {
            let mut member = open(image, options);
            assert_consistent(&member);
            if member.membership().unfinished_restore().is_none() && dice.below(10) > 0 {
                continue;
            }
            member.apply(&leader.log[member.applied().index as usize..]);
            while member.sweep() {}
            assert_consistent(&member);
            assert_eq!(member.state_hash(), leader.store.state_hash(), "seed {seed}");
            assert_eq!(contents(&member.view()), contents(&leader.store.view()), "seed {seed}");
        }
    }
}

#[test]
fn clear_takes_several_steps_and_leaves_no_old_value() {
    let mut leader = Leader::new();
    let puts = (0..20_000).map(|number| put(&format!("{number}"), "v", 0));
    leader.apply_all(puts.collect());
    for fill in 0..3 {
        leader.apply(put("large", vec![fill; LARGE_BYTES], 0)).unwrap();
    }
    let before = leader.log.len();
    leader.restore(1, &with(vec![put("a", "1", 0)]));
    // One close, 3 clears, one load and the open.
    assert_eq!(leader.log.len() - before, 6);
    let rows = leader.store.engine().snapshot();
    let counts = [Family::Cur, Family::Val, Family::Gone].map(|family| rows.count(family, &[], None));
    assert_eq!(counts, [1, 0, 0]);
}

#[test]
fn no_client_sees_a_partial_state_or_continues_across_the_restore() {
    let mut leader = with(vec![grant(1), put("old", "1", 1)]);
    let backup = with(vec![put("new", "1", 0)]);
    let before = leader.store.view();
    leader.close(1);
    let expire = Op::LeaseExpire(LeaseExpire { term: 1, ids: vec![1] });
    for write in [put("old", "2", 0), grant(2), expire] {
        assert_eq!(leader.apply(write), Err(Error::NoLeader));
    }
    assert_eq!(contents(&leader.store.view()), contents(&before));
    let (loads, open) = leader.plan(&backup);
    leader.clear(1);
    for load in loads {
        leader.step(1, Step::Load(load)).unwrap();
        let view = leader.store.view();
        assert_eq!(view.range(&range("new", "")), Err(Error::NoLeader));
        assert_eq!(view.range_cached(&range("new", "")), Some(Err(Error::NoLeader)));
        assert_eq!(view.hash_kv(0), Err(Error::NoLeader));
        assert!(Export::begin(|| view.clone(), &std::env::temp_dir(), &mut |_| Ok(())).is_err());
    }
    let results = leader.apply_all(vec![op(1, Step::Open(open)), put("new", "2", 0)]);
    assert!(results.iter().all(Result::is_ok));
    let view = leader.store.view();
    let all = KeyRange::new("\0".into(), "\0".into());
    assert!(view.events(&all, before.revision() + 1, 1, PrevKv::With).is_err());
    assert_eq!(view.changes_after(&before.place(), usize::MAX), Err(Gap));
    let events = view.events(&all, RAISED, usize::MAX, PrevKv::With).unwrap().events;
    let seen: Vec<_> = events
        .iter()
        .map(|event| (event.revision, event.prev.clone().unwrap().value))
        .collect();
    assert_eq!(seen, [(RAISED + 1, "1".into())]);
    // A read that began earlier still gets the old state.
    assert_eq!(before.range(&range("a", "z")).unwrap().count, 1);
}

#[test]
fn only_a_lease_with_the_same_records_keeps_its_id() {
    let history = || {
        let leases = (1..=4).map(|id| [grant(id), put(&format!("{id}"), "v", id)]);
        with(leases.flatten().collect())
    };
    let mut leader = history();
    let changes = [
        put("2", "changed", 2),
        put("lock", "taken since", 3),
        put("4", "released", 0),
        grant(5),
    ];
    leader.apply_all(changes.into());
    leader.lease_changes.clear();
    leader.restore(1, &history());
    let ended = leader.lease_changes.iter().filter_map(|change| match change {
        LeaseChange::Revoked { id } => Some(*id),
        _ => None,
    });
    assert_eq!(ended.collect::<Vec<_>>(), [2, 3, 4, 5]);
    let view = leader.store.view();
    let kvs = view.range(&range("1", "z")).unwrap().kvs;
    let is_kept: Vec<bool> = kvs.iter().map(|kv| (1..=5).contains(&kv.lease)).collect();
    assert_eq!(is_kept, [true, false, false, false]);
    assert_eq!(contents(&view), contents(&history().store.view()));
}

#[test]
fn holder_loses_its_lease_if_an_earlier_holder_returns() {
    let history = || {
        let places = [("first/1", 1), ("first/2", 2), ("other/3", 3)];
        with(
            places
                .into_iter()
                .flat_map(|(key, id)| [grant(id), put(key, "", id)])
                .collect(),
        )
    };
    let mut leader = history();
    let resign = DeleteRangeRequest {
        key: "first/1".into(),
        ..DeleteRangeRequest::default()
    };
    leader.apply(Op::DeleteRange(resign)).unwrap();
    leader.restore(1, &history());
    let view = leader.store.view();
    assert_eq!([1, 2, 3].map(|id| view.lease(id).is_some()), [false, false, true]);
    assert_eq!(contents(&view), contents(&history().store.view()));
}

#[test]
fn repeated_delayed_and_misplaced_steps_change_nothing() {
    let mut leader = with(vec![put("old", "1", 0)]);
    let backup = with(vec![put("new", "1", 0)]);
    let (loads, open) = leader.plan(&backup);
    let (load, open) = (Step::Load(loads[0].clone()), Step::Open(open));
    let abandon = Step::Abandon(true);
    for (id, step, result) in [
        (1, clear(RAISED), None),
        (1, close(0), Some(Phase::Closed)),
        (1, load.clone(), None),
        (1, open.clone(), None),
        (1, clear(2), None),
        (1, abandon.clone(), Some(Phase::Abandoned)),
        (1, abandon.clone(), Some(Phase::Abandoned)),
        (1, close(0), None),
        (1, clear(RAISED), None),
        (2, close(0), None),
        (2, close(1), Some(Phase::Closed)),
        (2, clear(RAISED), Some(Phase::Loading)),
        (2, abandon.clone(), None),
        (2, open.clone(), None),
        (3, close(2), Some(Phase::Clearing)),
        (2, load.clone(), None),
        (3, abandon.clone(), None),
        (3, clear(2 * RAISED), Some(Phase::Loading)),
        (3, load.clone(), Some(Phase::Loading)),
        (3, clear(2 * RAISED), Some(Phase::Loading)),
        (3, load, Some(Phase::Loading)),
        (3, open.clone(), Some(Phase::Finished)),
        (3, open, Some(Phase::Finished)),
        (3, close(2), Some(Phase::Finished)),
        (3, clear(3 * RAISED), Some(Phase::Finished)),
        (3, abandon, None),
    ] {
        let case = format!("{id} {step:?}");
        let phase = leader.step(id, step).ok().map(|_| leader.phase());
        assert_eq!(phase, result, "{case}");
    }
    assert_eq!(leader.store.view().revision(), 2 * RAISED);
    assert_eq!(contents(&leader.store.view()), contents(&backup.store.view()));
}

#[test]
fn load_is_refused_in_the_entry_that_discards_the_history() {
    let mut leader = with(vec![put("old", "1", 0)]);
    let (loads, _) = leader.plan(&with(vec![put("new", "1", 0)]));
    let steps = [close(0), clear(RAISED), Step::Load(loads[0].clone())];
    let results = leader.apply_all(steps.map(|step| op(1, step)).into());
    assert_eq!(
        results.iter().map(Result::is_ok).collect::<Vec<_>>(),
        [true, true, false]
    );
}

#[test]
fn moved_prefix_stays_moved() {
    let moved = PrefixMove {
        id: 1,
        prefixes: vec!["pods/".into()],
        ..PrefixMove::default()
    };
    let step = |step: fn(PrefixMove) -> move_step::Step| {
        let step = Some(step(moved.clone()));
        Op::MoveStep(MoveStep { step })
    };
    let backup = with(vec![grant(1), put("pods/a", "1", 1), put("z", "1", 1)]);
    for (last, keys) in [
        (step(move_step::Step::Finish), 2),
        (step(move_step::Step::RemoveCopy), 1),
    ] {
        let mut leader = with(vec![put("pods/b", "1", 0), step(move_step::Step::Close)]);
        assert!(leader.step(1, close(0)).is_err(), "the move is unfinished");
        leader.apply_all(vec![step(move_step::Step::Confirm), last]);
        leader.restore(1, &backup);
        let view = leader.store.view();
        assert!(matches!(view.range(&range("pods/a", "")), Err(Error::Moved(_))));
        assert_eq!(view.keys_total(), keys);
        // The lease of the key outside the prefix can still expire.
        let ids = vec![view.range(&range("z", "")).unwrap().kvs[0].lease];
        leader.apply(Op::LeaseExpire(LeaseExpire { term: 1, ids })).unwrap();
        assert_eq!(leader.store.view().keys_total(), keys - 1);
        // A new cluster learns of the move from the backup.
        let mut new = Leader::new();
        new.restore(1, &leader);
        assert_eq!(new.store.view().moved(), leader.store.view().moved());
    }
}

#[test]
fn users_are_replaced_unless_that_locks_root_out() {
    let user = |name: &'static str, password: &'static str, role: &str| User {
        name: name.into(),
        password: password.into(),
        roles: vec![role.to_owned()],
        options: None,
    };
    let set = |users| {
        Step::Users(RestoreUsers {
            users,
            ..RestoreUsers::default()
        })
    };
    let remove = |name: &'static str| {
        Step::Users(RestoreUsers {
            removed_users: vec![name.into()],
            ..RestoreUsers::default()
        })
    };
    let mut leader = Leader::new();
    leader.close(1);
    leader.clear(1);
    let first = ["root", "kept", "changed", "removed"].map(|name| user(name, "1", "root"));
    leader.step(1, set(first.into())).unwrap();
    let enable_auth = Some(EnableAuth { token_key: "k".into() });
    let open_with_auth = RestoreOpen {
        enable_auth,
        ..RestoreOpen::default()
    };
    leader.step(1, Step::Open(open_with_auth)).unwrap();
    leader.close(2);
    leader.clear(2);
    for locks_out in [remove("root"), set(vec![user("root", "1", "other")])] {
        assert!(leader.step(2, locks_out).is_err());
    }
    let second = set(vec![user("kept", "1", "other"), user("changed", "2", "other")]);
    for step in [second.clone(), second, remove("removed")] {
        leader.step(2, step).unwrap();
    }
    leader.store.flush();
    let reopened = open(leader.store.engine().crash(), StoreOptions::default());
    for view in [leader.store.view(), reopened.view()] {
        let auth = view.auth();
        let users = auth.users().map(|name| {
            let user = auth.user(name).unwrap();
            (str::from_utf8(name).unwrap(), (user.changed_at(), user.is_root()))
        });
        // Tokens of any earlier history have lower auth revisions.
        let [first, second] = [RAISED as u64, 2 * RAISED as u64];
        let expected = [
            ("changed", (second, false)),
            ("kept", (first, false)),
            ("root", (first, true)),
        ];
        assert_eq!(users.collect::<BTreeMap<_, _>>(), expected.into());
        assert_eq!((auth.is_enabled(), auth.revision()), (true, second + 1));
    }
}

#[test]
fn clear_deletes_the_receipts_of_moves() {
    let mut leader = with(transfers::arrival());
    leader.apply(transfers::receive(transfers::SOURCE_MOVE_ID)).unwrap();
    leader.close(1);
    assert_eq!(leader.store.view().transfers().receipts.len(), 1);
    leader.clear(1);
    assert_eq!(leader.store.view().transfers().receipts, []);
}

#[test]
fn restored_move_has_no_timeout() {
    let backup = with(vec![transfers::step(move_step::Step::Close(PrefixMove {
        timeout_ms: 5000,
        source_id: 7,
        ..transfers::first_move()
    }))]);
    let mut leader = Leader::new();
    leader.restore(1, &backup);
    let view = leader.store.view();
    let moved = &view.moved().table().moves[0];
    assert_eq!((moved.timeout_ms, moved.source_id), (0, 0));
}

#[test]
fn restored_arrival_has_its_keys() {
    let mut leader = Leader::new();
    leader.restore(1, &with(transfers::arrival()));
    leader.apply(transfers::receive(transfers::SOURCE_MOVE_ID)).unwrap();
    assert_eq!(leader.store.view().range(&range("k1", "")).unwrap().kvs.len(), 1);
}
