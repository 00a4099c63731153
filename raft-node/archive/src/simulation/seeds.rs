//! Random runs with elections, restarts, compactions, clock jumps, storage faults and damage.
//!
//! Every restore is exact or refused; [`World::restore`] checks that. Whatever a member or a listing reports as
//! restorable restores. Once the faults stop, the archive becomes current. `DIPPER_SEED=7` runs one seed.

use std::time::Duration;

use super::{CLUSTER_ID, DAY_MS, START_MS, World, cluster::MEMBERS, storage::Request};
use crate::{Event, Until};

/// Seeds that once restored a wrong state, or refused a reported one, with the real thresholds. They keep those.
const REGRESSIONS: [u64; 9] = [98, 427, 559, 587, 748, 852, 861, 916, 5_180];
const FAULTY_SECONDS: u64 = 600;
/// Covers an audit and the longest snapshot backoff.
const HEALING_SECONDS: u64 = 660;
const RETENTION: Duration = Duration::from_mins(5);
/// Time within which every member notices damage.
const DAMAGE_NOTICED_MS: u64 = 320_000;

/// The kinds of faults that a seed uses. Each one weakens what the run can assert.
#[derive(Clone, Copy, Debug)]
struct Faults {
    clocks: bool,
    damage: bool,
    lost_history: bool,
}

/// The states in which everything that a listing shows must restore.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Listing {
    UntilDamaged,
    /// Also after lost objects and truncated change objects. That does not hold for every seed: a deposed leader can write
    /// another object in place of a lost one, as in seed 130, and only reading all objects finds that.
    DespiteDamage,
}

struct Run {
    world: World,
    faults: Faults,
    listing: Listing,
    damaged_ms: Option<u64>,
    has_truncated_snapshot: bool,
    /// Real time from which every moment was restorable.
    first_restorable_ms: Option<u64>,
}

impl Run {
    fn inject(&mut self) {
        let world = &mut self.world;
        let member = world.random.below(MEMBERS as u64) as usize;
        match world.random.below(200) {
            0..4 => world.restart(member),
            4 => world.restart_all(),
            5..9 => {
                let mut cluster = world.cluster.state();
                if let Some(deposed) = cluster.leader.replace(member) {
                    cluster.members[deposed].is_stale_leader = world.random.below(2) == 0;
                }
            }
            9 => world.cluster.state().leader = None,
            10..30 => world.cluster.state().members[member].is_stale_leader = false,
            30..40 => {
                let mut cluster = world.cluster.state();
                cluster.compacted = cluster.revision();
            }
            40..42 if self.faults.lost_history => {
                let mut cluster = world.cluster.state();
                cluster.dropped = cluster.revision();
            }
            42..45 => {
                let kinds = [Request::Read, Request::Put, Request::Upload, Request::Delete];
                world
                    .storage
                    .state()
                    .refused
                    .push(kinds[world.random.below(4) as usize]);
            }
            45..47 => world.storage.state().failure_percent = 10,
            47..57 => self.heal_storage(),
            57..59 => {
                let mut cluster = world.cluster.state();
                cluster.exports_stall_until_ms = cluster.now_ms + 20_000;
            }
            59 => {
                let incarnation = u128::from(world.random.below(u64::MAX)).to_be_bytes();
                // One member stays, because replacing all of them during one outage starts a new timeline.
                world.cluster.state().members[member.max(1)].incarnation = incarnation;
                world.restart(member.max(1));
            }
            60..63 if self.faults.clocks => {
                // One clock at a time is wrong.
                self.set_clocks_right();
                let world = &mut self.world;
                let offset_ms = [-60 * DAY_MS, -DAY_MS / 24, DAY_MS / 24, 400 * DAY_MS][world.random.below(4) as usize];
                world.cluster.state().members[member].clock_offset_ms = offset_ms;
            }
            63..66 => self.set_clocks_right(),
            66 if self.faults.damage => self.damage(),
            _ => {}
        }
    }

    fn heal_storage(&self) {
        let mut storage = self.world.storage.state();
        (storage.refused, storage.failure_percent) = (Vec::new(), 0);
    }

    fn set_clocks_right(&self) {
        for member in &mut self.world.cluster.state().members {
            member.clock_offset_ms = 0;
        }
    }

    fn damage(&mut self) {
        let world = &mut self.world;
        let kind = ["/changes/", "/snapshots/"][world.random.below(2) as usize];
        let paths = world.paths(kind);
        let Some(path) = paths.iter().rev().nth(world.random.below(3).pow(3) as usize) else {
            return;
        };
        if world.random.below(2) == 0 {
            world.truncate(path);
            self.has_truncated_snapshot |= kind == "/snapshots/";
        } else {
            world.storage.state().objects.remove(path);
        }
        self.damaged_ms = Some(world.now_ms());
    }

    /// Restores what the members report, and random times and revisions.
    async fn check(&mut self) {
        let (timeline, now_ms) = (self.world.timeline(), self.world.now_ms());
        let may_be_damaged = self.damaged_ms.is_some_and(|at| now_ms < at + DAMAGE_NOTICED_MS);
        // A listing reads no snapshot.
        if self.damaged_ms.is_none() || (self.listing == Listing::DespiteDamage && !self.has_truncated_snapshot) {
            self.world.assert_spans_restore().await;
            if !self.faults.clocks {
                self.world.assert_span_times_restore().await;
            }
        }
        let mut newest_ms = 0;
        for member in 0..MEMBERS {
            let health = self.world.health(member).expect("all members run");
            // A member that cannot reach the storage keeps its last point, and reports a growing age.
            let Some(point) = health.restorable.filter(|_| self.world.age_seconds(member) < 30) else {
                continue;
            };
            let restored = self.world.restore_revision(&timeline, point.revision).await;
            assert!(
                may_be_damaged || restored.is_ok(),
                "{point:?} was reported: {restored:?}"
            );
            if !self.faults.clocks {
                let restored = self.world.restore_from(&timeline, Until::Time(point.time_ms)).await;
                assert!(
                    may_be_damaged || restored.is_ok(),
                    "{point:?} was reported: {restored:?}"
                );
                newest_ms = newest_ms.max(point.time_ms);
            }
            self.first_restorable_ms.get_or_insert(now_ms);
        }
        let Some(first_ms) = self.first_restorable_ms else {
            return;
        };
        let retention_ms = self
            .world
            .settings
            .retention
            .map_or(u64::MAX, |age| age.as_millis() as u64);
        let oldest_ms = first_ms.max(now_ms.saturating_sub(retention_ms));
        let is_complete = !self.faults.damage && !self.faults.lost_history;
        for _ in 0..4 {
            let time_ms = START_MS + self.world.random.below(now_ms - START_MS + 20_000);
            let restored = self.world.restore_from(&timeline, Until::Time(time_ms)).await;
            let is_promised = is_complete && (oldest_ms..=newest_ms).contains(&time_ms);
            assert!(!is_promised || restored.is_ok(), "time {time_ms}: {restored:?}");
            // Revisions do not depend on any clock.
            let revision = self.world.cluster.state().at_time(time_ms).position().revision;
            let restored = self.world.restore_revision(&timeline, revision).await;
            let end = timeline.resolve(Until::End).await.map_or(0, |end| end.revision);
            let is_promised = is_complete && time_ms >= oldest_ms && revision <= end;
            assert!(!is_promised || restored.is_ok(), "revision {revision}: {restored:?}");
        }
        drop(self.world.restore_from(&timeline, Until::End).await);
    }
}

async fn run_seed(seed: u64) {
    run_with(seed, Listing::UntilDamaged).await;
}

async fn run_with(seed: u64, listing: Listing) {
    let faults = Faults {
        clocks: seed & 1 != 0,
        damage: seed & 6 == 2,
        lost_history: seed & 6 == 4,
    };
    let world = World::new(seed, |settings| {
        settings.retention = (seed & 8 != 0).then_some(RETENTION);
        settings.snapshot_bytes_min = if seed & 16 == 0 { 4_000 } else { 1 << 20 };
    });
    // The archivers get these thresholds when they restart. A regression needs the requests that it was found with.
    world.storage.state().thresholds_seed = (!REGRESSIONS.contains(&seed)).then_some(seed);
    let mut run = Run {
        world,
        faults,
        listing,
        damaged_ms: None,
        has_truncated_snapshot: false,
        first_restorable_ms: None,
    };
    let mut is_writing = true;
    for second in 0..FAULTY_SECONDS {
        run.inject();
        is_writing ^= run.world.random.below(20) == 0;
        run.world.tick(is_writing).await;
        if second % 20 == 0 {
            run.check().await;
        }
    }
    run.heal_storage();
    run.set_clocks_right();
    {
        let mut cluster = run.world.cluster.state();
        cluster.leader = Some(0);
        cluster
            .members
            .iter_mut()
            .for_each(|member| member.is_stale_leader = false);
    }
    run.world.run(10, true).await;
    run.world.run(HEALING_SECONDS, false).await;
    run.check().await;
    let (world, revision) = (&run.world, run.world.cluster.state().revision());
    assert_eq!([0, 1, 2].map(|member| world.age_seconds(member)), [0; 3]);
    assert_eq!(world.restore(Until::End).await, Ok(revision));
    assert_eq!(world.restore(Until::Time(world.now_ms() - 15_000)).await, Ok(revision));
    assert_eq!(world.timeline().archive.timeline_ids().await, Ok(vec![CLUSTER_ID]));
    if !faults.damage && !faults.lost_history && run.first_restorable_ms.is_some() {
        let is_gap = |event: &&Event| matches!(event, Event::HistoryCompacted { .. } | Event::Damaged(_));
        assert_eq!(world.cluster.state().events.iter().find(is_gap), None);
    }
}

/// Returns whether `property` panics for `seed`.
pub fn fails(seed: u64, property: &impl AsyncFn(u64)) -> bool {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    let run = || runtime.expect("a runtime").block_on(property(seed));
    let has_failed = std::panic::catch_unwind(std::panic::AssertUnwindSafe(run)).is_err();
    if has_failed {
        eprintln!("that was seed {seed}");
    }
    has_failed
}

pub fn run_seeds(seeds: impl Iterator<Item = u64>, property: impl AsyncFn(u64)) {
    let only = std::env::var("DIPPER_SEED").ok().and_then(|seed| seed.parse().ok());
    let failed: Vec<u64> = only
        .map_or_else(|| seeds.collect(), |seed| vec![seed])
        .into_iter()
        .filter(|seed| fails(*seed, &property))
        .collect();
    assert!(failed.is_empty(), "failed seeds: {failed:?}");
}

#[test]
fn every_point_reported_as_restorable_restores_the_expected_state() {
    run_seeds(
        REGRESSIONS
            .into_iter()
            .chain(0..32)
            .chain([1_573, 4_076, 5_184, 9_716, 335_660, 718_025]),
        run_seed,
    );
}

#[test]
fn listing_omits_what_lost_or_truncated_objects_make_unrestorable() {
    let damaging = (0..32).filter(|seed| seed & 6 == 2);
    run_seeds(damaging.chain([154]), async |seed| {
        run_with(seed, Listing::DespiteDamage).await;
    });
}

#[test]
#[ignore = "make test-full: runs 1,000 seeds"]
fn every_point_reported_as_restorable_restores_the_expected_state_for_1000_seeds() {
    run_seeds(0..1_000, run_seed);
}

#[test]
#[ignore = "make test-faults: runs a range of seeds that the commit selects"]
fn rotating_archive_seeds_restore_the_expected_state() {
    let first = number_from_env("DIPPER_FIRST_SEED", 0);
    let count = number_from_env("DIPPER_SEEDS", 200);
    assert!(count > 0, "DIPPER_SEEDS must be at least 1");
    let seeds = first..first + count;
    println!("seeds {seeds:?}; repeat with DIPPER_FIRST_SEED={first} DIPPER_SEEDS={count}");
    println!("to repeat one failed seed, run this test with DIPPER_SEED set to it");
    run_seeds(seeds, run_seed);
}

/// Returns the number in the environment variable `name`, or `default` if it is not set.
fn number_from_env(name: &str, default: u32) -> u64 {
    let number = std::env::var_os(name).map_or(default, |text| {
        let text = text.to_string_lossy();
        text.parse().unwrap_or_else(|error| panic!("{name}={text}: {error}"))
    });
    number.into()
}
