//! The refill of a standby: it has its old state until the commit, and then reaches the new one without the command.

use kv::backup::Loads;
use proto::{
    Prefixes,
    node::{
        ChangedLease, Follow, Heartbeat, RefillCommit, RestoreClear, RestoreLoad, RestoreOpen, RestorePrepare,
        RestoreStage, StagedChunk, Standby,
    },
};

use super::*;

fn close_for_fill(previous_id: u64) -> RestoreClose {
    RestoreClose {
        previous_id,
        standby: Some(Standby::default()),
        ..RestoreClose::default()
    }
}

/// Returns the loads that give `standby` the state of `source`, and their totals.
fn loads(source: &Leader, standby: &Leader) -> (Vec<RestoreLoad>, RestoreOpen) {
    let running: Vec<ChangedLease> = standby.store.view().lease_page(0);
    let mut loads = Loads::of_standby(source.store.view(), &running, &Prefixes::default());
    let all = std::iter::from_fn(|| loads.next_leases().or_else(|| loads.next_keys())).collect();
    (all, loads.into_open())
}

fn standby_of(source: &Leader) -> Leader {
    let mut standby = Leader::new();
    let (loads, open) = loads(source, &standby);
    let clear = RestoreClear {
        revision: source.store.view().revision(),
        ..RestoreClear::default()
    };
    let steps = [Step::Close(close_for_fill(0)), Step::Clear(clear)].into_iter();
    for step in steps.chain(loads.into_iter().map(Step::Load)).chain([Step::Open(open)]) {
        standby.step(1, step).unwrap();
    }
    standby
}

/// Stages `source` as the refill 2, and returns its commit.
fn stage(standby: &mut Leader, source: &Leader) -> RefillCommit {
    let prepare = RestorePrepare {
        refill_revision: source.store.view().revision(),
        ..RestorePrepare::default()
    };
    standby.step(2, Step::Prepare(prepare)).unwrap();
    let (loads, open) = loads(source, standby);
    let chunks = loads.len() as u64;
    for (number, load) in (0..).zip(loads) {
        let chunk = Some(StagedChunk {
            load: Some(load),
            ..StagedChunk::default()
        });
        let step = Step::Stage(Box::new(RestoreStage { number, chunk }));
        // A repeated chunk counts once.
        for _ in 0..2 {
            standby.step(2, step.clone()).unwrap();
        }
    }
    RefillCommit {
        close: Some(close_for_fill(1)),
        chunks,
        open: Some(open),
        mark: None,
    }
}

fn end() -> Op {
    Op::Follow(Follow {
        ends: true,
        ..Follow::default()
    })
}

#[test]
fn refilled_standby_equals_its_source_on_members_that_crash() {
    for seed in 0..20 {
        let mut dice = Dice::new(seed);
        let mut source = with(vec![put("00", "first", 0)]);
        dice.write_some(&mut source);
        let mut standby = standby_of(&source);
        let old = contents(&standby.store.view());
        dice.write_some(&mut source);
        source.apply(put("01", vec![1; LARGE_BYTES], 0)).unwrap();

        let commit = Step::CommitRefill(Box::new(stage(&mut standby, &source)));
        assert_eq!(contents(&standby.store.view()), old, "seed {seed}");
        // The leader's steps may share an entry, even with the commit.
        let swaps = |count| vec![op(2, Step::Swap(true)); count];
        standby.apply_all([vec![op(2, commit.clone())], swaps(dice.below(4))].concat());
        assert_eq!(standby.apply(end()), Err(Error::NoLeader));
        while standby.step(2, Step::Finish(true)).is_err() {
            standby.apply_all(swaps(1 + dice.below(3)));
        }
        standby.step(2, commit).unwrap();

        let (copy, original) = (standby.store.view(), source.store.view());
        assert_eq!(contents(&copy), contents(&original), "seed {seed}");
        assert_eq!(copy.lease_page(0), original.lease_page(0), "seed {seed}");
        assert_eq!(copy.revision(), original.revision(), "seed {seed}");
        assert_members_agree(&standby, &mut dice, seed);
    }
}

#[test]
fn refused_commit_leaves_the_old_state() {
    let mut source = with(vec![put("a", "1", 0)]);
    let mut standby = standby_of(&source);
    let old = contents(&standby.store.view());
    source.apply(put("b", "2", 0)).unwrap();
    let commit = stage(&mut standby, &source);
    let mut other_keys = commit.clone();
    other_keys.open.as_mut().unwrap().rows_hash ^= 1;
    let lacks_a_chunk = RefillCommit {
        chunks: commit.chunks + 1,
        ..commit.clone()
    };
    for wrong in [other_keys, lacks_a_chunk] {
        standby.step(2, Step::CommitRefill(Box::new(wrong))).unwrap_err();
    }
    standby.apply(end()).unwrap();
    standby.step(2, Step::CommitRefill(Box::new(commit))).unwrap_err();
    assert_eq!(contents(&standby.store.view()), old);
    standby.apply(put("open", "1", 0)).unwrap();
}

#[test]
fn heartbeat_is_ignored_until_every_member_can_store_it() {
    let mut store = Store::open(MemoryEngine::new(), StoreOptions::default());
    store.bootstrap(Membership {
        version: proto::STAGED_RESTORES_FROM - 1,
        follows: true,
        ..Membership::default()
    });
    let before = store.membership().clone();
    let mut standby = Leader { store, ..Leader::new() };
    let heartbeat = Heartbeat {
        mark: Some(proto::node::SourceMark::default()),
        ..Heartbeat::default()
    };
    let follow = Follow {
        heartbeat: Some(Box::new(heartbeat)),
        ..Follow::default()
    };
    standby.apply(Op::Follow(follow)).unwrap();
    assert_eq!(*standby.store.membership(), before);
    assert_eq!(before.standby_lag(100_000), None);
}
