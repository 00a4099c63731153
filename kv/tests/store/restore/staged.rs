//! The restore that stages its difference while the store serves, and writes it after a commit.

use bytes::Bytes;
use kv::{
    MemoryEngine, PrevKv, View,
    backup::{Difference, Export, Gap, LeasePolicy, Summary},
    engine::{Engine, Family, Rows},
};
use prost::Message as _;
use proto::{
    Error, KeyRange,
    mvccpb::KeyValue,
    node::{
        RestoreCommit, RestorePrepare, RestoreStage, StagedChange, StagedChunk, command::Op, restore::Phase,
        restore_step::Step,
    },
};

use super::{Dice, Leader, assert_members_agree, close, contents, delete, grant, put, range, with};

impl Leader {
    /// Begins the restore `id`, in place of any other. Returns its first round.
    pub(super) fn prepare(&mut self, id: u64, backup: &Leader, policy: LeasePolicy) -> Difference<MemoryEngine> {
        let previous_id = self.store.membership().staging.as_ref().map_or(0, |staging| staging.id);
        self.step(id, prepare(previous_id)).unwrap();
        Difference::new(backup.store.view(), self.store.view(), policy, id)
    }

    pub(super) fn upload(&mut self, id: u64, difference: &mut Difference<MemoryEngine>) {
        while let Some(chunk) = difference.next_chunk() {
            assert!(chunk.encoded_len() < 512 << 10);
            self.step(id, stage(chunk)).unwrap();
        }
    }

    /// Closes the store, and stages the last round. Returns the commit.
    fn last_round(&mut self, id: u64, difference: &mut Difference<MemoryEngine>) -> RestoreCommit {
        let previous_id = self.store.membership().restore.as_ref().map_or(0, |restore| restore.id);
        self.step(id, close(previous_id)).unwrap();
        difference.advance(self.store.view()).unwrap();
        self.upload(id, difference);
        difference.add_final_chunks(Vec::new());
        self.upload(id, difference);
        difference.commit(self.store.view().revision())
    }

    /// Takes the leader's steps after a commit.
    fn swap_all(&mut self, id: u64) {
        while self.step(id, Step::Finish(true)).is_err() {
            self.step(id, Step::Swap(true)).unwrap();
        }
    }

    pub(super) fn restore_staged(&mut self, id: u64, backup: &Leader, policy: LeasePolicy) {
        let mut difference = self.prepare(id, backup, policy);
        self.upload(id, &mut difference);
        self.complete(id, &mut difference);
    }

    /// Takes all steps after the first round.
    pub(super) fn complete(&mut self, id: u64, difference: &mut Difference<MemoryEngine>) {
        let commit = self.last_round(id, difference);
        let last_revision = commit.revision + difference.revisions();
        self.step(id, Step::Commit(commit)).unwrap();
        self.swap_all(id);
        assert_eq!(self.store.view().revision(), last_revision);
    }

    fn values_total(&mut self) -> usize {
        while self.store.sweep() {}
        self.store.engine().snapshot().count(Family::Val, &[], None)
    }
}

fn prepare(previous_id: u64) -> Step {
    Step::Prepare(RestorePrepare {
        previous_id,
        ..RestorePrepare::default()
    })
}

fn stage(chunk: RestoreStage) -> Step {
    Step::Stage(Box::new(chunk))
}

/// Returns [`contents`] without the revisions of the last changes, which a staged restore does not keep.
fn restored(view: &View<MemoryEngine>) -> Vec<(KeyValue, Vec<Bytes>)> {
    let mut keys = contents(view);
    for (kv, _) in &mut keys {
        kv.mod_revision = 0;
    }
    keys
}

#[test]
fn restored_state_equals_the_backup_while_clients_write_and_members_crash() {
    for seed in 0..40_u64 {
        let mut dice = Dice::new(seed);
        let mut leader = Leader::new();
        for id in [2, 4] {
            let mut backup = Leader::new();
            dice.write_some(&mut backup);
            dice.write_some(&mut leader);
            // The first attempt stops after its first round, and the second replaces it.
            let mut first = leader.prepare(id - 1, &backup, LeasePolicy::default());
            leader.upload(id - 1, &mut first);
            let mut difference = leader.prepare(id, &backup, LeasePolicy::default());
            for _ in 0..3 {
                leader.upload(id, &mut difference);
                for _ in 0..dice.below(20) {
                    let write = dice.write(0);
                    // A mirror keeps its own history.
                    if !matches!(write, Op::Compact(_)) {
                        drop(leader.apply(write));
                    }
                }
                difference.advance(leader.store.view()).unwrap();
            }
            let mut commit = leader.last_round(id, &mut difference);
            commit.revision = commit.revision.max(backup.store.view().revision());
            leader.step(id, Step::Commit(commit)).unwrap();
            leader.swap_all(id);
            let [restored, saved] = [&leader, &backup].map(|leader| restored(&leader.store.view()));
            assert_eq!(restored, saved, "seed {seed}");
        }
        dice.write_some(&mut leader);
        assert_members_agree(&leader, &mut dice, seed);
    }
}

#[test]
fn only_the_difference_is_written_and_the_plan_counts_it() {
    let history = || {
        with(
            ["deleted", "same", "value", "version"]
                .map(|key| put(key, "1", 0))
                .into(),
        )
    };
    let mut leader = history();
    leader.apply_all(vec![
        delete("deleted"),
        put("new", "1", 0),
        put("value", "2", 0),
        put("version", "1", 0),
    ]);
    let (backup, before) = (history(), leader.store.view());
    let summary = Summary::of(&backup.store.view(), Some(&before), LeasePolicy::default(), || {});
    let counts = [&summary.deleted, &summary.reverted, &summary.recreated].map(|tally| tally.count);
    assert_eq!((counts, summary.has_other_history), ([1, 2, 1], false));
    leader.restore_staged(1, &backup, LeasePolicy::default());
    let view = leader.store.view();
    assert_eq!(view.revision(), before.revision() + 4 + 2);
    assert_eq!(view.live_bytes(), summary.live_bytes);
    assert_eq!(restored(&view), restored(&backup.store.view()));
    let kvs = view.range(&range("a", "z")).unwrap().kvs;
    let is_new = kvs.iter().map(|kv| kv.mod_revision > before.revision());
    assert_eq!(Vec::from_iter(is_new), [true, false, true, true]);
}

#[test]
fn plan_notices_equal_revisions_of_another_history() {
    let [backup, cluster] = ["1", "2"].map(|value| with(vec![put("k", value, 0)]).store.view());
    let summary = Summary::of(&backup, Some(&cluster), LeasePolicy::default(), || {});
    assert_eq!((summary.reverted.count, summary.has_other_history), (1, true));
}

#[test]
fn large_values_travel_in_small_chunks_which_are_swept_afterwards() {
    let value = |bytes: usize| Vec::from_iter((0..bytes).map(|at| (at % 251) as u8));
    let sizes = [10, 448 << 10, (448 << 10) - 12, 3 << 20, 10];
    let puts = sizes
        .iter()
        .enumerate()
        .map(|(key, bytes)| put(&key.to_string(), value(*bytes), 0));
    let backup = with(puts.collect());
    let mut leader = with(vec![put("old", "1", 0); 8]);
    leader.restore_staged(1, &backup, LeasePolicy::default());
    assert!(restored(&leader.store.view()) == restored(&backup.store.view()));
    assert_eq!(leader.values_total(), 3);
}

#[test]
fn nothing_changes_before_the_commit() {
    let mut leader = with(vec![put("old", "1", 0)]);
    let before = leader.store.view();
    let mut difference = leader.prepare(1, &with(vec![put("new", "1", 0)]), LeasePolicy::default());
    leader.upload(1, &mut difference);
    let commit = leader.last_round(1, &mut difference);
    assert_eq!(leader.values_total(), 1);
    leader.step(1, Step::Abandon(true)).unwrap();
    assert!(leader.step(1, Step::Commit(commit)).is_err());
    let view = leader.store.view();
    assert!(view.has_same_content(&before));
    assert_eq!(view.hash_kv(0), before.hash_kv(0));
    assert_eq!((leader.values_total(), view.membership().restores.len()), (0, 0));
    leader.apply(put("old", "2", 0)).unwrap();
}

#[test]
fn commit_is_refused_unless_the_chunks_and_the_way_back_are_complete() {
    let backup = with(vec![put("new", "1", 0)]);
    // The command has missed one of these, or none of them and a chunk.
    for missed in [Some(put("old", "2", 0)), Some(grant(1)), None] {
        let mut leader = with(vec![put("old", "1", 0)]);
        let mut difference = leader.prepare(1, &backup, LeasePolicy::default());
        if let Some(write) = missed {
            leader.upload(1, &mut difference);
            leader.apply(write).unwrap();
        } else {
            let mut other = difference.next_chunk().unwrap();
            other.chunk.as_mut().unwrap().changes.pop();
            leader.step(1, stage(other)).unwrap();
        }
        leader.close(1);
        let refused = leader.step(1, Step::Commit(difference.commit(10)));
        assert!(matches!(refused, Err(Error::FailedPrecondition(text)) if text.contains("differ")));
        assert_eq!(leader.phase(), Phase::Closed);
    }
}

#[test]
fn repeated_delayed_and_misplaced_steps_change_nothing() {
    let mut leader = with(vec![put("old", "1", 0); 3]);
    let backup = with(vec![put("a", vec![1; 400_000], 0), put("b", vec![2; 400_000], 0)]);
    let mut difference = Difference::new(backup.store.view(), leader.store.view(), LeasePolicy::default(), 0);
    let [first, second] = [(); 2].map(|()| stage(difference.next_chunk().unwrap()));
    let commit = Step::Commit(difference.commit(4));
    let chunk = |number, key: &'static str| {
        let changes = vec![StagedChange {
            key: key.into(),
            ..StagedChange::default()
        }];
        let chunk = Some(StagedChunk {
            changes,
            ..StagedChunk::default()
        });
        stage(RestoreStage { number, chunk })
    };
    let (swap, finish, abandon) = (Step::Swap(true), Step::Finish(true), Step::Abandon(true));
    for (id, step, is_ok) in [
        (1, first.clone(), false),
        (1, prepare(0), true),
        (1, first.clone(), true),
        (2, prepare(0), false),
        (2, prepare(1), true),
        (1, prepare(0), false),
        (1, second.clone(), false),
        (1, abandon.clone(), false),
        (2, chunk(100, "far ahead"), false),
        (2, chunk(0, ""), false),
        (2, second.clone(), true),
        (2, second.clone(), true),
        (2, prepare(1), true),
        (2, commit.clone(), false),
        (2, close(0), true),
        (2, commit.clone(), false),
        (2, swap.clone(), false),
        (2, first.clone(), true),
        (2, chunk(0, "a repeated number"), true),
        (2, commit.clone(), true),
        (2, commit.clone(), true),
        (2, abandon.clone(), false),
        (3, prepare(2), false),
        (3, close(2), false),
        (2, finish.clone(), false),
        (2, swap.clone(), true),
        (2, chunk(2, "late"), true),
        (2, swap.clone(), true),
        (2, swap.clone(), true),
        (2, finish.clone(), true),
        (2, finish, true),
        (2, commit, true),
        (2, swap, true),
        (2, prepare(0), true),
        (2, abandon, false),
    ] {
        let case = format!("{id} {:.60}", format!("{step:?}"));
        assert_eq!(leader.step(id, step).is_ok(), is_ok, "{case}");
    }
    let view = leader.store.view();
    assert_eq!((view.revision(), &view.membership().staging), (4 + 3 + 2, &None));
    assert!(restored(&view) == restored(&backup.store.view()));
    assert_eq!(view.membership().restores.len(), 1);
}

#[test]
fn no_client_sees_a_partial_state_or_continues_across_the_restore() {
    let mut leader = with(vec![put("old", "1", 0)]);
    let archived = leader.store.view().place();
    leader.apply(put("old", "2", 0)).unwrap();
    let before = leader.store.view();
    let mut difference = leader.prepare(1, &with(vec![put("new", "1", 0)]), LeasePolicy::default());
    leader.upload(1, &mut difference);
    let commit = leader.last_round(1, &mut difference);
    for step in [Step::Commit(commit), Step::Swap(true)] {
        leader.step(1, step).unwrap();
        let view = leader.store.view();
        assert_eq!(leader.apply(put("old", "3", 0)), Err(Error::NoLeader));
        assert_eq!(view.range(&range("new", "")), Err(Error::NoLeader));
        assert_eq!(view.range_cached(&range("new", "")), Some(Err(Error::NoLeader)));
        assert_eq!(view.hash_kv(0), Err(Error::NoLeader));
        assert!(Export::begin(|| view.clone(), &std::env::temp_dir(), &mut |_| Ok(())).is_err());
        // The archive gets the last write, and nothing of the swap.
        let entries = view.changes_after(&archived, usize::MAX).unwrap();
        assert_eq!(
            Vec::from_iter(entries.iter().map(|entry| entry.place)),
            [Some(before.place())]
        );
        assert_eq!(view.changes_after(&before.place(), usize::MAX), Ok(Vec::new()));
    }
    leader.swap_all(1);
    let view = leader.store.view();
    let all = KeyRange::new("\0".into(), "\0".into());
    for revision in before.revision()..view.revision() {
        assert!(view.events(&all, revision, 1, PrevKv::With).is_err(), "{revision}");
    }
    assert_eq!(view.changes_after(&before.place(), usize::MAX), Err(Gap));
}

#[test]
fn watch_ends_even_if_the_restore_changes_nothing() {
    let mut leader = with(vec![put("k", "1", 0)]);
    let next = leader.store.view().revision() + 1;
    leader.restore_staged(1, &with(vec![put("k", "1", 0)]), LeasePolicy::default());
    let all = KeyRange::new("\0".into(), "\0".into());
    assert!(leader.store.view().events(&all, next, 1, PrevKv::With).is_err());
}

#[test]
fn record_keeps_the_last_restores() {
    let mut leader = with(vec![put("k", "1", 0)]);
    for id in 1..=12 {
        leader.restore_staged(id, &with(vec![put("k", "1", 0)]), LeasePolicy::default());
    }
    let records = &leader.store.membership().restores;
    assert_eq!(
        Vec::from_iter(records.iter().map(|record| record.id)),
        Vec::from_iter(3..=12)
    );
    let last = records.last().unwrap();
    assert_eq!(
        (last.replaced_revision, last.revision, &last.user[..]),
        (24, 26, &b"root"[..])
    );
}
