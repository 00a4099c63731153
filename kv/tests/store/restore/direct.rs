//! The restore that clears its store, and loads whole records.

use std::collections::BTreeMap;

use kv::{
    PrevKv, StoreOptions,
    backup::{Export, Gap, LeasePolicy, Loads},
    engine::{Engine, Family, Rows},
};
use proto::{
    Error, KeyRange,
    authpb::User,
    node::{
        EnableAuth, LeaseExpire, MoveStep, PrefixMove, RestoreClear, RestoreLoad, RestoreOpen, RestoreUsers,
        command::Op, move_step, restore::Phase, restore_step::Step,
    },
};

use super::{Dice, LARGE_BYTES, Leader, assert_members_agree, close, contents, grant, op, open, put, range, with};
use crate::transfers;

const RAISED: i64 = 1_000_000_000;

impl Leader {
    fn clear(&mut self, id: u64) {
        let step = clear(id as i64 * RAISED);
        while self.phase() != Phase::Loading {
            self.step(id, step.clone()).unwrap();
        }
    }

    /// Returns the loads of `backup` for a store whose keys are not kept, and the step that opens it.
    fn plan(&self, backup: &Leader) -> (Vec<RestoreLoad>, RestoreOpen) {
        steps_of(self.loads_of(backup, LeasePolicy::default()))
    }

    pub(super) fn loads_of(&self, backup: &Leader, policy: LeasePolicy) -> Loads<kv::MemoryEngine> {
        let view = self.store.view();
        let seed = self.log.len() as u64;
        Loads::into_empty(
            backup.store.view(),
            &view.lease_page(0),
            view.moved().table(),
            policy,
            seed,
        )
    }

    fn restore(&mut self, id: u64, backup: &Leader) {
        self.load(id, self.loads_of(backup, LeasePolicy::default()));
    }

    pub(super) fn load(&mut self, id: u64, loads: Loads<kv::MemoryEngine>) {
        self.close(id);
        let (loads, open) = steps_of(loads);
        self.clear(id);
        for load in loads {
            self.step(id, Step::Load(load)).unwrap();
        }
        self.step(id, Step::Open(open)).unwrap();
    }
}

fn steps_of(mut loads: Loads<kv::MemoryEngine>) -> (Vec<RestoreLoad>, RestoreOpen) {
    let mut steps: Vec<_> = std::iter::from_fn(|| loads.next_leases()).collect();
    steps.extend(std::iter::from_fn(|| loads.next_keys()));
    (steps, loads.into_open())
}

fn clear(revision: i64) -> Step {
    Step::Clear(RestoreClear {
        revision,
        ..RestoreClear::default()
    })
}

#[test]
fn restored_state_equals_the_backup_on_members_that_crash_after_any_write() {
    for seed in 0..40_u64 {
        let mut dice = Dice::new(seed);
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
        }
        dice.write_some(&mut leader);
        assert_members_agree(&leader, &mut dice, seed);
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
    let backup = with(vec![
        grant(1),
        put("pods/a", "1", 0),
        put("pods/leased", "1", 1),
        put("z", "1", 1),
    ]);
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
