//! The parts of `jepsen full` that use the simulator: scenarios, searched seeds, long seeds and seeded bugs.

use super::{Session, Sizes, bar, keep};
use crate::{
    report::targets::{LONG_SECONDS, SEARCHED_SECONDS},
    results::{Failure, Part, ResultLine, Scenario, Seeds},
};
use checkers::rng::Rng;
use indicatif::ProgressBar;
use sim::{
    Plan,
    campaign::{cpu_seconds, regressions, run_all},
    scenarios::ALL,
    swarm::Swarm,
};
use std::{
    io::{BufRead as _, BufReader},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

/// Number of seeds summarized in one line of the results file.
const BATCH: u64 = 250;
/// Measured averages per seed, used only to estimate the run time.
const OPERATIONS_PER_SEED: u64 = 2_500;
const CPU_SECONDS_PER_SEED: f64 = 0.5;

/// Estimates the duration of the `sim` part.
pub fn seconds(sizes: &Sizes, jobs: usize) -> f64 {
    let seeds = sizes.seeds.max(sizes.operations / OPERATIONS_PER_SEED);
    let short = sizes.searched_seeds + sizes.scenario_seeds * ALL.len() as u64;
    (seeds as f64 + short as f64 / 3.0) * CPU_SECONDS_PER_SEED / jobs as f64
}

impl Session<'_> {
    pub(super) fn sim(&mut self) -> Result<(), String> {
        self.scenarios()?;
        let searched = self.seeds_of(true).last().map_or(0, |last| last.until);
        let wanted = self.full.sizes.searched_seeds;
        if searched < wanted && !self.is_out_of_time(Part::Sim) {
            let bar = bar(Part::Sim, wanted - searched);
            self.batch(true, searched, wanted, &bar)?;
            bar.finish_and_clear();
        }
        self.long_seeds()
    }

    fn scenarios(&mut self) -> Result<(), String> {
        let is_done = |line: &ResultLine, name| matches!(line, ResultLine::Scenario(scenario) if scenario.name == name);
        for scenario in ALL {
            if self.results.lines.iter().any(|line| is_done(line, scenario.name)) {
                continue;
            }
            if self.is_out_of_time(Part::Sim) {
                return Ok(());
            }
            let began = Instant::now();
            let verdict = scenario.check(self.full.sizes.scenario_seeds);
            let well = verdict.is_ok();
            let what = verdict.unwrap_or_else(|why| why);
            println!("{:24} {}, {what}", scenario.name, if well { "ok" } else { "FAILED" });
            if !well {
                println!("  replay: jepsen scenarios --only {}", scenario.name);
            }
            self.results.append(ResultLine::Scenario(Scenario {
                name: scenario.name.to_owned(),
                shows: format!("{:?}", scenario.shows),
                seeds: self.full.sizes.scenario_seeds,
                well,
                what,
                elapsed_s: began.elapsed().as_secs_f64(),
            }))?;
        }
        Ok(())
    }

    /// Runs seeds with the long fault phase until the numbers of seeds and operations reach their targets.
    fn long_seeds(&mut self) -> Result<(), String> {
        let sizes = &self.full.sizes;
        let (seeds, operations) = (sizes.seeds, sizes.operations);
        let expected = seeds.max(operations / OPERATIONS_PER_SEED);
        let bar = bar(Part::Sim, expected);
        loop {
            let done = self.seeds_of(false);
            let next = done.last().map_or(0, |last| last.until);
            let operations_done: u64 = done.iter().map(|seeds| seeds.counts.operations).sum();
            if next >= seeds && operations_done >= operations {
                break;
            }
            if self.is_out_of_time(Part::Sim) {
                break;
            }
            bar.set_length(expected.max(next + BATCH));
            bar.set_position(next);
            let batch = if next < seeds { BATCH.min(seeds - next) } else { BATCH };
            self.batch(false, next, next + batch, &bar)?;
        }
        bar.finish_and_clear();
        Ok(())
    }

    fn seeds_of(&self, searched: bool) -> Vec<&Seeds> {
        let seeds = self.results.lines.iter().filter_map(|line| match line {
            ResultLine::Seeds(seeds) if seeds.searched == searched => Some(seeds),
            _ => None,
        });
        seeds.collect()
    }

    fn batch(&mut self, searched: bool, from: u64, until: u64, bar: &ProgressBar) -> Result<(), String> {
        let seconds = if searched { SEARCHED_SECONDS } else { LONG_SECONDS };
        let faulty = Duration::from_secs_f64(seconds);
        let mut plans: Vec<Plan> = (from..until).map(|seed| Plan::new(seed, faulty)).collect();
        if !searched && from == 0 {
            let once_failed = regressions().into_iter().map(|(seed, faulty)| Plan::new(seed, faulty));
            plans.splice(0..0, once_failed);
        }
        let (began, cpu) = (Instant::now(), cpu_seconds());
        let sum = run_all(&plans, self.full.jobs(), bar);
        let (elapsed_s, cpu_s) = (began.elapsed().as_secs_f64(), cpu_seconds() - cpu);
        let mut failures = Vec::new();
        for (plan, why) in &sum.failures {
            let failure = self.failure(plan, why)?;
            bar.suspend(|| println!("seed {}: FAILED: {why}\n  replay: {}", plan.seed, failure.replay));
            failures.push(failure);
        }
        let seeds = Seeds {
            searched,
            from,
            until,
            seconds,
            counts: sum.counts,
            simulated_s: sum.simulated.as_secs_f64(),
            cpu_s,
            elapsed_s,
            faults: sum.faults,
            met: sum.met,
            failures,
        };
        bar.suspend(|| {
            println!(
                "seeds {from}..{until} of {seconds} s{}: {} operations, {} faults, {:.1} simulated hours in {elapsed_s:.0} s, {} failed",
                if searched { ", searched" } else { "" },
                seeds.counts.operations,
                seeds.counts.faults,
                seeds.simulated_s / 3600.0,
                seeds.failures.len()
            );
        });
        self.results.append(ResultLine::Seeds(seeds))
    }

    fn failure(&self, plan: &Plan, why: &str) -> Result<Failure, String> {
        let kept = keep::seed(self.results.directory(), plan, why).map_err(|error| error.to_string())?;
        let mut faults: Vec<String> = Swarm::of(&mut Rng::new(plan.seed))
            .harms
            .iter()
            .map(|harm| format!("{harm:?}"))
            .collect();
        faults.sort_unstable();
        faults.dedup();
        let seconds = plan.faulty.as_secs_f64();
        Ok(Failure {
            seed: plan.seed,
            seconds,
            why: why.to_owned(),
            replay: format!("jepsen sim --seed {} --minutes {}", plan.seed, seconds / 60.0),
            faults,
            kept: Some(kept),
        })
    }

    /// Runs `jepsen mutants`, which prints a line for each seeded bug.
    pub(super) fn mutants(&mut self) -> Result<(), String> {
        let path = std::env::current_exe().map_err(|error| error.to_string())?;
        let done: Vec<String> = self.results.lines.iter().filter_map(number).collect();
        let mut left = sim::mutant::SEEDED
            .iter()
            .filter(|seeded| !done.iter().any(|done| done == seeded.number))
            .map(|seeded| seeded.number)
            .peekable();
        if left.peek().is_none() || self.is_out_of_time(Part::Mutants) {
            return Ok(());
        }
        let mut child = Command::new(&path)
            .args(["mutants", "--json", "--only", &left.collect::<Vec<_>>().join(",")])
            .args(["--rounds", &self.full.sizes.mutant_rounds.to_string()])
            .args(["--jobs", &self.full.jobs().to_string()])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .map_err(|error| format!("{}: {error}", path.display()))?;
        let output = child.stdout.take().expect("stdout is piped");
        for line in BufReader::new(output).lines() {
            let line = line.map_err(|error| error.to_string())?;
            let line: ResultLine =
                serde_json::from_str(&line).map_err(|error| format!("{}: {error}", path.display()))?;
            if let ResultLine::Mutant(mutant) = &line {
                let seen = mutant
                    .median()
                    .map_or("NOT DETECTED".to_owned(), |median| format!("detected, median {median}"));
                println!("{:4} {:50} {seen}", mutant.number, mutant.what);
            }
            self.results.append(line)?;
        }
        // The output lists the detected bugs, but only the exit status shows whether the child process crashed.
        let status = child.wait().map_err(|error| error.to_string())?;
        if status.code().is_none_or(|code| code > 1) {
            return self.broken(Part::Mutants, "mutants", format!("{status}"));
        }
        Ok(())
    }
}

fn number(line: &ResultLine) -> Option<String> {
    match line {
        ResultLine::Mutant(mutant) => Some(mutant.number.clone()),
        _ => None,
    }
}
