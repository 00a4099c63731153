//! Two seeded properties of the real store, archiver, restore and verification, on a simulated storage and clock.
//!
//! | module | role |
//! |---|---|
//! | `copies` | every way of copying a cluster gives its whole state at that moment |
//! | `damage` | after damage, `verify`, `list`, the health check and the restore agree |
//! | `cluster`, `commands` | a store that archives a random history, and records its state after every entry |
//!
//! `DIPPER_SEED=7` runs one seed.

mod cluster;
mod commands;
mod copies;
mod damage;

use std::{env::temp_dir, sync::Mutex};

use kv::{
    MemoryEngine,
    engine::{Batch, Engine, Family},
};
use proto::{
    etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction},
    node::command::Op,
};

use self::cluster::{Cluster, Dump, restore_dump, settings};
use super::{
    CLUSTER_ID, Random, START_MS,
    seeds::{fails, run_seeds},
    storage::Storage,
};
use crate::{Progress, Scope, Until};

/// Seeds for which `verify` once panicked, or `list` hid a gap, with the archive's real thresholds. They keep those.
const DAMAGE_REGRESSIONS: [u64; 2] = [245, 957];
/// Number of seeds within which a property must detect each injected bug.
const DETECTION_SEEDS: u64 = 200;

/// Checks that `property` fails with each of the bugs, which `kv::mutants` describes.
fn assert_detects(bugs: &[&'static str], property: impl AsyncFn(u64)) {
    for bug in bugs {
        kv::mutants::choose(bug);
        let seed = (0..DETECTION_SEEDS).find(|seed| fails(*seed, &property));
        let seed = seed.unwrap_or_else(|| panic!("no seed detects {bug}"));
        kv::mutants::choose("none");
        assert!(!fails(seed, &property), "seed {seed} also fails without {bug}");
        eprintln!("seed {seed} detects {bug}");
    }
}

#[test]
fn every_copy_has_the_whole_state() {
    run_seeds(0..20, copies::check);
}

#[test]
#[ignore = "make suite NAME=restores: takes minutes"]
fn every_copy_has_the_whole_state_for_1000_seeds() {
    run_seeds(0..1_000, copies::check);
}

#[test]
fn copy_property_detects_injected_bugs() {
    let bugs = [
        "replay-ends-at-last-revision",
        "alarms-not-archived",
        "members-restore-a-revision",
        "stop-skips-archive",
        "copied-times-trusted",
    ];
    assert_detects(&bugs, copies::check);
}

#[test]
fn verify_list_health_and_restore_agree_after_damage() {
    run_seeds(DAMAGE_REGRESSIONS.into_iter().chain(0..26), damage::check);
}

#[test]
#[ignore = "make suite NAME=restores: takes minutes"]
fn verify_list_health_and_restore_agree_after_damage_for_1000_seeds() {
    run_seeds(0..1_000, damage::check);
}

#[test]
fn damage_property_detects_injected_bugs() {
    let bugs = [
        "replay-ends-at-last-revision",
        "lost-objects-are-gaps",
        "lost-heartbeat-is-a-gap",
        "timelines-need-a-snapshot",
    ];
    assert_detects(&bugs, damage::check);
}

#[tokio::test]
async fn alarms_that_a_forced_cluster_drops_are_not_restored() {
    let (storage, (settings, identities)) = (Storage::default(), settings(&mut Random(0)));
    let mut cluster = Cluster::start(Random(0), &storage, &settings, START_MS).await;
    {
        let mut state = cluster.member.state();
        state.apply(vec![Op::Alarm(AlarmRequest {
            action: AlarmAction::Activate.into(),
            member_id: 7,
            alarm: AlarmType::Nospace.into(),
        })]);
        let (own, now_ms) = (state.store.membership().members[0].clone(), state.now_ms);
        state.store.keep_only(&own, now_ms, None);
        // The first entry of the new term.
        state.apply(Vec::new());
    }
    cluster.stop().await;
    let timeline = storage.archive().timeline(CLUSTER_ID).with_identities(identities);
    let expected = Dump::of(&cluster.member.view());
    assert_eq!(restore_dump(&timeline, Until::End).await, Ok(expected));
}

#[tokio::test]
async fn verify_fails_if_the_restored_state_does_not_open() {
    let (storage, (settings, identities)) = (Storage::default(), settings(&mut Random(0)));
    let mut cluster = Cluster::start(Random(0), &storage, &settings, START_MS).await;
    cluster.run(5).await;
    cluster.stop().await;
    let timeline = storage.archive().timeline(CLUSTER_ID).with_identities(identities);
    let newest = Mutex::new(MemoryEngine::default());
    let new_engine = || {
        let engine = MemoryEngine::default();
        newest.lock().unwrap().clone_from(&engine);
        Ok((engine, ()))
    };
    // A store reads the rows of users only when it opens.
    let damage = |progress: Progress<'_>| {
        if matches!(progress, Progress::Replayed(_)) {
            let mut batch = Batch::default();
            batch.put(Family::Meta, "u?".into(), vec![0xff].into());
            newest.lock().unwrap().write(&batch);
        }
    };
    let verified = timeline.verify(Scope::Latest, (&temp_dir(), new_engine), &damage).await;
    let revision = cluster.member.view().revision();
    let problem = format!("a member that is restored to revision {revision} cannot start");
    assert_eq!(verified.unwrap().problems, [problem]);
}
