//! Simulator tests: the regression seeds, 1,000 further seeds, every named scenario, and determinism.
//!
//! `make test` runs the regression seeds and the first 40 seeds, `make test-faults` a few hundred more, and
//! `make test-full` the 1,000. `DIPPER_FIRST_SEED` and `DIPPER_SEEDS` select the rotating range. For more seeds:
//!
//! ```sh
//! JEPSEN_SEEDS=10000 scripts/cargo test --workspace --test sim sim::every_seed -- --ignored
//! ```

use sim::{
    AUTO_SEEDS, Counts, DISK_SEEDS, LEASE_SEEDS, Plan, SLOW_SEEDS, STALL_SEEDS, ZONE_SEEDS,
    campaign::{progress, regressions, run_all, run_and_check},
    mutant::by_number,
    scenarios::ALL,
};
use std::time::Duration;

const QUICK_SEEDS: u64 = 40;
const SEEDS: u64 = 1_000;
const SEARCHED_SEEDS: u64 = 300;
const FAULTY: Duration = Duration::from_mins(1);
/// Number of seeds per scenario. The unguarded lock scenario needs several seeds to produce its anomaly.
const SCENARIO_SEEDS: u64 = 20;

#[test]
fn regression_seeds_and_a_small_seed_range_satisfy_all_invariants() {
    check_seeds(QUICK_SEEDS);
}

#[test]
#[ignore = "make test-full: runs 1,000 seeds"]
fn every_seed_satisfies_all_invariants() {
    let seeds = std::env::var("JEPSEN_SEEDS").ok().and_then(|seeds| seeds.parse().ok());
    check_seeds(seeds.unwrap_or(SEEDS));
}

#[test]
#[ignore = "make test-faults: runs a range of seeds that the commit selects"]
fn rotating_simulator_seeds_satisfy_all_invariants() {
    let first = number_from_env("DIPPER_FIRST_SEED", 0);
    let count = number_from_env("DIPPER_SEEDS", 200);
    assert!(count > 0, "DIPPER_SEEDS must be at least 1");
    let seeds = first..first + count;
    println!("seeds {seeds:?}; repeat with DIPPER_FIRST_SEED={first} DIPPER_SEEDS={count}");
    assert!(seeds.end <= AUTO_SEEDS, "plain seeds end at {AUTO_SEEDS}");
    let plans: Vec<Plan> = seeds.map(|seed| Plan::new(seed, FAULTY)).collect();
    // A seed may draw no crash or lease, but every run ends with requests to a leader.
    let counts = check_plans(&plans);
    assert!(
        counts.elections >= count && counts.operations >= count,
        "too few elections or operations"
    );
}

/// Returns the number in the environment variable `name`, or `default` if it is not set.
fn number_from_env(name: &str, default: u32) -> u64 {
    let number = std::env::var_os(name).map_or(default, |text| {
        let text = text.to_string_lossy();
        text.parse().unwrap_or_else(|error| panic!("{name}={text}: {error}"))
    });
    number.into()
}

#[test]
fn automatic_membership_heals_in_a_small_seed_range() {
    // Few seeds keep a copy for an operator.
    check_auto_seeds(QUICK_SEEDS + 12);
}

#[test]
#[ignore = "make test-faults: runs 300 seeds with automatic membership"]
fn automatic_membership_heals_in_every_seed() {
    check_auto_seeds(SEARCHED_SEEDS);
}

fn check_auto_seeds(seeds: u64) {
    let plans: Vec<Plan> = (0..seeds).map(|seed| Plan::new(AUTO_SEEDS + seed, FAULTY)).collect();
    let counts = check_plans(&plans);
    assert!(
        counts.wipes > seeds / 2 && counts.repairs > seeds / 4 && counts.rollbacks > seeds / 4,
        "too few wiped, repaired or rolled-back disks"
    );
    let restores = counts.restores;
    for (what, count, minimum) in [
        ("rollbacks of a quorum", restores.quorum_rollbacks, seeds / 5),
        ("restores", restores.restores, seeds / 5),
        ("unanimous elections", restores.unanimous_elections, seeds / 5),
        ("forks", restores.forks, seeds / 10),
        ("diverged members", restores.divergences, seeds / 40),
        ("copies kept for an operator", restores.kept_copies, seeds / 20),
        ("recoveries by an operator", restores.recoveries, seeds / 20),
    ] {
        assert!(count >= minimum, "too few {what}: {count} in {seeds} seeds");
    }
}

#[test]
fn leadership_settles_in_the_best_zone_in_a_small_seed_range() {
    // Only about 1 seed in 15 has a period with slow disks.
    check_zone_seeds(QUICK_SEEDS + 16);
}

#[test]
#[ignore = "make test-faults: runs 200 seeds with zones"]
fn leadership_settles_in_the_best_zone_in_every_seed() {
    check_zone_seeds(200);
}

fn check_zone_seeds(seeds: u64) {
    let plans: Vec<Plan> = (0..seeds).map(|seed| Plan::new(ZONE_SEEDS + seed, FAULTY)).collect();
    let zones = check_plans(&plans).zones;
    for (what, count, minimum) in [
        ("faults of whole zones", zones.faults, 3 * seeds),
        ("changes of preferred or drained zones", zones.changes, seeds),
        ("placement transfers", zones.transfers, seeds),
        ("failed placements", zones.failures, seeds / 4),
        ("moves to a better zone", zones.moves, seeds / 4),
        ("placements without a zone", zones.settled_without_zone, seeds / 2),
        ("quiet periods with a far zone", zones.far_quiet_periods, seeds / 2),
        ("losses of the leader's zone", zones.failovers, seeds / 2),
        ("drains of the leader's zone", zones.drains, seeds / 10),
        ("periods with a flapping zone", zones.flapping_periods, seeds / 20),
        ("periods with slow disks", zones.slow_disk_periods, seeds / 20),
    ] {
        assert!(count >= minimum, "too few {what}: {count} in {seeds} seeds");
    }
}

#[test]
fn slow_members_cause_bounded_transfers_in_a_small_seed_range() {
    // These seeds cover the first 6 faults with every victim.
    check_slow_seeds(24);
}

#[test]
#[ignore = "make test-full: runs 1,000 seeds with slow members"]
fn slow_members_cause_bounded_transfers_in_every_seed() {
    check_slow_seeds(number_from_env("JEPSEN_SEEDS", 1_000));
}

#[test]
fn full_disks_stop_only_their_members_in_a_small_seed_range() {
    check_disk_seeds(20);
}

#[test]
#[ignore = "make test-full: runs 1,000 seeds with disks that fill up"]
fn full_disks_stop_only_their_members_in_every_seed() {
    check_disk_seeds(number_from_env("JEPSEN_SEEDS", 1_000));
}

fn check_disk_seeds(seeds: u64) {
    let plans: Vec<Plan> = (0..seeds).map(|seed| Plan::new(DISK_SEEDS + seed, FAULTY)).collect();
    let counts = check_plans(&plans);
    assert!(counts.zones.pauses >= seeds, "too few pauses: {counts:?}");
    assert!(
        counts.zones.discards > 0 && counts.zones.changes_while_paused > 0,
        "no discarded state, or no membership change beside a paused member: {counts:?}"
    );
    assert!(
        counts.snapshots > 0 && counts.expiries >= seeds,
        "too few snapshots or expiries: {counts:?}"
    );
}

fn check_slow_seeds(seeds: u64) {
    let plans: Vec<Plan> = (0..seeds).map(|seed| Plan::new(SLOW_SEEDS + seed, FAULTY)).collect();
    assert_eq!(
        check_plans(&plans).faults,
        seeds,
        "each seed has one period with slow members"
    );
}

#[test]
fn long_leases_end_on_time_in_a_small_seed_range() {
    check_lease_seeds(8);
}

#[test]
#[ignore = "make test-full: runs 1,000 seeds with long leases"]
fn long_leases_end_on_time_in_every_seed() {
    check_lease_seeds(number_from_env("JEPSEN_SEEDS", 1_000));
}

fn check_lease_seeds(seeds: u64) {
    let plans: Vec<Plan> = (0..seeds).map(|seed| Plan::new(LEASE_SEEDS + seed, FAULTY)).collect();
    let counts = check_plans(&plans);
    assert!(
        counts.expiries >= 8 * seeds
            && counts.elections >= 4 * seeds
            && counts.crashes >= seeds
            && counts.snapshots > 0,
        "too few events: {counts:?}"
    );
}

#[test]
fn recurring_stalls_and_slow_apply_allow_progress_in_a_small_seed_range() {
    check_stall_seeds(12);
}

#[test]
#[ignore = "make test-full: runs 1,000 seeds with recurring stalls"]
fn recurring_stalls_and_slow_apply_allow_progress_in_every_seed() {
    check_stall_seeds(number_from_env("JEPSEN_SEEDS", 1_000));
}

fn check_stall_seeds(seeds: u64) {
    let plans: Vec<Plan> = (0..seeds).map(|seed| Plan::new(STALL_SEEDS + seed, FAULTY)).collect();
    let counts = check_plans(&plans);
    assert!(
        counts.elections >= 2 * seeds && counts.changes >= seeds && counts.renewals >= seeds,
        "too few events: {counts:?}"
    );
}

#[test]
fn stall_seeds_detect_endless_elections_and_renewals() {
    for (bug, symptom) in [
        ("m35", "does not complete Put"),
        ("m36", "does not complete LeaseKeepAlive"),
    ] {
        let plan = |seed| Plan {
            mutant: by_number(bug).unwrap(),
            ..Plan::new(seed, FAULTY)
        };
        let failure = (STALL_SEEDS..STALL_SEEDS + 20).find_map(|seed| run_and_check(&plan(seed)).err());
        assert!(
            failure.as_ref().is_some_and(|why| why.contains(symptom)),
            "{bug}: {failure:?}"
        );
    }
}

/// Runs the regression seeds and the seeds `0..seeds`.
fn check_seeds(seeds: u64) {
    let mut plans: Vec<Plan> = regressions()
        .into_iter()
        .map(|(seed, faulty)| Plan::new(seed, faulty))
        .collect();
    plans.extend((0..seeds).map(|seed| Plan::new(seed, FAULTY)));
    // Check that the runs had enough activity, because an idle simulation would pass trivially.
    let (counts, each) = (check_plans(&plans), seeds);
    assert!(
        counts.elections > 10 * each && counts.crashes > 10 * each && counts.snapshots > each,
        "too few elections, crashes or snapshots"
    );
    assert!(
        counts.operations > 1_500 * each && counts.reads > 300 * each,
        "too few operations or reads"
    );
    assert!(
        counts.renewals > 10 * each && counts.expiries > each && counts.refusals > each / 10,
        "too few renewals, expiries or refused starts"
    );
}

/// Asserts that all plans pass, and returns their statistics.
fn check_plans(plans: &[Plan]) -> Counts {
    let jobs = std::thread::available_parallelism().map_or(1, usize::from);
    let sum = run_all(plans, jobs, &progress(plans.len()));
    let hours = sum.simulated.as_secs_f64() / 3600.0;
    println!("{} runs, {hours:.1} simulated hours: {:?}", plans.len(), sum.counts);
    for (plan, why) in &sum.failures {
        println!("{} {} {why}", plan.seed, plan.faulty.as_secs_f64());
        println!("  replay: jepsen sim --seed {} --minutes 1", plan.seed);
    }
    assert!(
        sum.failures.is_empty(),
        "{} of {} runs failed",
        sum.failures.len(),
        plans.len()
    );
    sum.counts
}

/// Runs the first seeds again with a shorter fault phase, so that the faults end at a different point in each run.
#[test]
#[ignore = "make test-faults: runs 300 seeds"]
fn short_runs_pass_all_checkers() {
    let plans: Vec<Plan> = (0..SEARCHED_SEEDS)
        .map(|seed| Plan::new(seed, Duration::from_secs(20)))
        .collect();
    let jobs = std::thread::available_parallelism().map_or(1, usize::from);
    let sum = run_all(&plans, jobs, &progress(plans.len()));
    let failures: Vec<_> = sum.failures.iter().map(|(plan, why)| (plan.seed, why)).collect();
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
#[ignore = "make test-faults: runs 20 seeds of each scenario"]
fn every_scenario_has_its_expected_result() {
    let failed = ALL.iter().filter_map(|scenario| {
        let verdict = scenario.check(SCENARIO_SEEDS);
        println!("{}: {verdict:?}", scenario.name);
        Some((scenario.name, verdict.err()?))
    });
    let failed: Vec<_> = failed.collect();
    assert!(failed.is_empty(), "{failed:#?}");
}

#[test]
fn same_seed_gives_the_same_run() {
    let trace = |seed| run_and_check(&Plan::new(seed, Duration::from_secs(20))).map(|ran| (ran.trace, ran.history));
    for seed in [1, 2, 3, ZONE_SEEDS] {
        assert!(trace(seed).is_ok() && trace(seed) == trace(seed), "seed {seed}");
    }
    assert_ne!(trace(1), trace(2));
}
