//! The parts of `jepsen full` that use real processes. They run one at a time because they are timing-sensitive.

use super::{Session, Sizes, bar, keep};
use crate::{
    report::targets::Results,
    results::{Failover, Part, Real, ResultLine, Steady},
};
use checkers::{Anomaly, tally};
use clap::ValueEnum as _;
use dipper_process::{
    cluster::member::System,
    faults::fault::Fault,
    measurements::{
        failover::{self, Case, Gaps},
        steady,
    },
    os::command::{self, Error},
    scenarios::{
        scenario::{Run, Scenario},
        sets::Set,
    },
};
use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

/// Measured durations, used only to estimate the run time. `SECONDS_PER_FAILOVER` covers one failover with its
/// recovery, and `SECONDS_AROUND` covers a scenario's setup and teardown.
pub const SECONDS_PER_FAILOVER: f64 = 4.0;
pub const SECONDS_AROUND: f64 = 4.0;
/// Maximum number of anomaly kinds described in a result. All anomalies are counted.
const FIRST_MAX: usize = 5;
/// Seed of a scenario's first run. `SEED_AGAIN` is the seed of its second run.
const SEED: u64 = 1;
const SEED_AGAIN: u64 = 2;

/// Returns the selected scenarios from the full set, plus the unguarded lock scenario, which must fail.
pub fn chosen(sizes: &Sizes) -> Vec<Scenario> {
    let scenarios = Set::Full.scenarios().chain(Set::Unguarded.scenarios());
    let chosen = scenarios.filter(|scenario| scenario.name.contains(&sizes.only));
    chosen
        .map(|scenario| Scenario {
            seconds: sizes.scenario_seconds,
            ..scenario
        })
        .collect()
}

impl Session<'_> {
    /// Returns the system under test after checking that its binary runs. A build with seeded bugs refuses to start.
    fn system(&self) -> Result<System, String> {
        let beside = || Some(std::env::current_exe().ok()?.with_file_name("dipper"));
        let path = self.full.dipper.clone().or_else(beside).unwrap_or_default();
        let line = format!("{} --version", path.display());
        command::run(&line).map_err(|error| format!("{error}; use `--dipper` to select another binary"))?;
        Ok(System::dipper(path))
    }

    pub(super) fn steady(&mut self) -> Result<(), String> {
        let is_done = |line: &ResultLine| line.part() == Some(Part::Steady);
        if self.results.lines.iter().any(is_done) || self.is_out_of_time(Part::Steady) {
            return Ok(());
        }
        let system = self.system()?;
        let time = Duration::from_secs_f64(self.full.sizes.steady_minutes * 60.0);
        let bar = bar(Part::Steady, 1);
        let watched = steady::watch(&system, time);
        bar.finish_and_clear();
        match watched {
            Ok(steady) => {
                println!(
                    "no election in {time:?} of full load: term {}, {} writes acknowledged, {} not",
                    steady.term, steady.acknowledged, steady.refused
                );
                self.results.append(ResultLine::Steady(Steady {
                    seconds: time.as_secs(),
                    term: steady.term,
                    acknowledged: steady.acknowledged as u64,
                    refused: steady.refused as u64,
                }))
            }
            Err(error) => self.broken(Part::Steady, "steady", error.to_string()),
        }
    }

    pub(super) fn failover(&mut self) -> Result<(), String> {
        let system = self.system()?;
        let cases = Case::value_variants();
        let bar = bar(Part::Failover, cases.len() as u64);
        for case in cases {
            let name = format!("{case:?}");
            let is_done = |line: &ResultLine| matches!(line, ResultLine::Failover(round) if round.case == name);
            let is_done = self.results.lines.iter().any(is_done) || self.is_broken(Part::Failover, &name);
            if is_done || self.is_out_of_time(Part::Failover) {
                continue;
            }
            bar.set_message(name.clone());
            match failover::measure(*case, &system, self.full.sizes.rounds as usize) {
                Ok(gaps) => {
                    bar.suspend(|| println!("{}", gaps.line(*case)));
                    for round in rounds(*case, &gaps) {
                        self.results.append(ResultLine::Failover(round))?;
                    }
                }
                Err(error) => bar.suspend(|| self.broken(Part::Failover, &name, error.to_string()))?,
            }
            bar.inc(1);
        }
        bar.finish_and_clear();
        Ok(())
    }

    pub(super) fn process(&mut self) -> Result<(), String> {
        let system = self.system()?;
        let scenarios = chosen(&self.full.sizes);
        let bar = bar(Part::Process, scenarios.len() as u64);
        // The number of operations depends on disk speed. If it is below the target, rerun the scenarios that inject
        // faults, each at most once, until the target is reached.
        let has_faults = |scenario: &&Scenario| scenario.fault != Fault::None && !scenario.must_fail;
        let again = scenarios
            .iter()
            .filter(has_faults)
            .map(|scenario| (scenario, SEED_AGAIN));
        for (scenario, seed) in scenarios.iter().map(|scenario| (scenario, SEED)).chain(again) {
            let results = Results::of(&self.results.lines);
            if seed == SEED_AGAIN && results.operations_under_faults() >= self.full.sizes.real_operations {
                break;
            }
            bar.inc_length(u64::from(seed == SEED_AGAIN));
            let is_match = |real: &&Real| real.name == scenario.name && real.seed == seed;
            if results.real.iter().any(is_match) {
                bar.inc(1);
                continue;
            }
            if self.is_out_of_time(Part::Process) {
                break;
            }
            bar.set_message(scenario.name);
            let real = self.scenario(scenario, &system, seed)?;
            bar.suspend(|| println!("{:28} {}", real.name, summary(&real)));
            self.results.append(ResultLine::Real(Box::new(real)))?;
            bar.inc(1);
        }
        bar.finish_and_clear();
        Ok(())
    }

    fn scenario(&self, scenario: &Scenario, system: &System, seed: u64) -> Result<Real, String> {
        let began = Instant::now();
        let real = Real {
            name: scenario.name.to_owned(),
            workloads: scenario.workloads.iter().map(|kind| format!("{kind:?}")).collect(),
            fault: format!("{:?}", scenario.fault),
            members: scenario.members as u64,
            seconds: scenario.seconds,
            seed,
            must_fail: scenario.must_fail,
            ..Real::default()
        };
        let real = match scenario.run(system, seed) {
            Ok(run) => {
                let missed_fault = run.faults == 0 && scenario.fault != Fault::None;
                Real {
                    error: missed_fault.then(|| "no fault happened".to_owned()),
                    ..self.ran(real, &run)?
                }
            }
            Err(Error::Skipped(why)) => Real {
                skipped: Some(why),
                ..real
            },
            Err(Error::Failed(why)) => Real {
                error: Some(why),
                ..real
            },
        };
        Ok(Real {
            elapsed_s: began.elapsed().as_secs_f64(),
            ..real
        })
    }

    fn ran(&self, real: Real, run: &Run) -> Result<Real, String> {
        let kept = match run.anomalies.first() {
            Some(first) if !real.must_fail => {
                let name = format!("{}-seed-{}", real.name, real.seed);
                let kept = keep::real(self.results.directory(), &name, &run.history, first);
                Some(kept.map_err(|error| error.to_string())?)
            }
            _ => None,
        };
        Ok(Real {
            faults: run.faults as u64,
            total: tally::total(&run.history),
            by_workload: tally::by_workload(&run.history),
            anomalies: run.anomalies.len() as u64,
            first: first_of_each(&run.anomalies),
            kept,
            ..real
        })
    }
}

fn first_of_each(anomalies: &[Anomaly]) -> Vec<String> {
    let mut named: BTreeMap<&str, &Anomaly> = BTreeMap::new();
    for anomaly in anomalies {
        named.entry(&anomaly.name).or_insert(anomaly);
    }
    let summary = named.values().take(FIRST_MAX);
    summary
        .map(|anomaly| format!("{} ({}): {}", anomaly.name, anomaly.checker, anomaly.text))
        .collect()
}

fn summary(real: &Real) -> String {
    let total = &real.total;
    let counts = format!(
        "{} operations, {} refused, {} unknown, {} faults",
        total.operations, total.refused, total.unknown, real.faults
    );
    match (&real.error, &real.skipped) {
        (Some(why), _) => format!("FAILED: {why}"),
        (_, Some(why)) => format!("SKIPPED: {why}"),
        _ if real.must_fail && real.anomalies == 0 => {
            format!("FAILED: the expected anomaly was not detected; {counts}")
        }
        _ if real.must_fail => format!("{counts}; failure detected as expected"),
        _ if real.anomalies > 0 => format!("FAILED: {} anomalies: {:?}; {counts}", real.anomalies, real.first),
        _ => counts,
    }
}

fn rounds(case: Case, gaps: &Gaps) -> Vec<Failover> {
    let measured = gaps
        .cluster_ms
        .iter()
        .zip(&gaps.worst_client_ms)
        .zip(&gaps.not_acknowledged);
    let rounds = measured
        .enumerate()
        .map(|(number, ((cluster_ms, client_ms), refused))| Failover {
            case: format!("{case:?}"),
            round: number as u64 + 1,
            rounds: gaps.cluster_ms.len() as u64,
            cluster_ms: *cluster_ms,
            client_ms: *client_ms,
            not_acknowledged: *refused as u64,
            limit_ms: case.gap_max().as_secs_f64() * 1000.0,
            limits_writes: case == Case::Stop,
        });
    rounds.collect()
}
