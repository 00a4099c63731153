//! `jepsen mutants`: verifies that the simulator and the checkers detect deliberately injected ("seeded") bugs.
//!
//! For each bug, consecutive seeds run until one detects it. The search is repeated from different starting seeds, and
//! the command reports the median number of seeds needed. The command fails if a bug goes undetected.

use crate::results::{Mutant as Caught, ResultLine};
use clap::Args;
use sim::{
    Plan,
    campaign::run_and_check,
    mutant::{Mutant, SEEDED, Seeded, by_number},
};
use std::{
    process::ExitCode,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

/// Arguments of `jepsen mutants`.
#[derive(Args)]
pub struct Mutants {
    /// Number of rounds per bug. Each round runs seeds until one detects the bug.
    #[arg(long, default_value_t = 5)]
    rounds: u64,
    /// Maximum number of seeds per round.
    #[arg(long, default_value_t = 200)]
    seeds_max: u64,
    /// Simulated seconds of faults in each run.
    #[arg(long, default_value_t = 20)]
    seconds: u64,
    /// Number of threads.
    #[arg(long, default_value_t = 1)]
    jobs: usize,
    /// Test only these bugs, by number (for example m1,m4).
    #[arg(long, value_delimiter = ',', value_parser = parse_number)]
    only: Vec<String>,
    /// Instead of the table, print a JSON line per bug as it finishes, in the format of `results.jsonl`.
    #[arg(long)]
    json: bool,
}

fn parse_number(text: &str) -> Result<String, String> {
    if by_number(text).is_some() {
        return Ok(text.to_owned());
    }
    let known: Vec<&str> = SEEDED.iter().map(|seeded| seeded.number).collect();
    Err(format!("no such seeded bug; choose from {}", known.join(", ")))
}

impl Mutants {
    /// Tests the selected bugs and prints the results.
    pub fn run(&self) -> ExitCode {
        let wanted = |seeded: &&Seeded| self.only.is_empty() || self.only.iter().any(|only| only == seeded.number);
        let selected: Vec<&'static Seeded> = SEEDED.iter().filter(wanted).collect();
        let next = AtomicUsize::new(0);
        let caught = Mutex::new(Vec::new());
        std::thread::scope(|scope| {
            for _ in 0..self.jobs.max(1) {
                scope.spawn(|| {
                    while let Some(seeded) = selected.get(next.fetch_add(1, Ordering::Relaxed)) {
                        // The active bug is thread-local state, so use a new thread for each bug.
                        let result = std::thread::scope(|own| own.spawn(|| self.detect(seeded)).join());
                        let result = result.expect("`run_and_check` catches the panics of a run");
                        self.print_json(&result);
                        caught.lock().unwrap_or_else(PoisonError::into_inner).push(result);
                    }
                });
            }
        });
        let caught = caught.into_inner().unwrap_or_else(PoisonError::into_inner);
        let missed = caught.iter().filter(|one| one.median().is_none()).count();
        if !self.json {
            self.print(&caught);
            println!(
                "{} of {} seeded bugs were detected",
                caught.len() - missed,
                caught.len()
            );
        }
        if missed == 0 {
            ExitCode::SUCCESS
        } else {
            ExitCode::FAILURE
        }
    }

    fn print_json(&self, caught: &Caught) {
        if self.json {
            let line = serde_json::to_string(&ResultLine::Mutant(caught.clone()));
            println!("{}", line.expect("a result serializes to JSON"));
        }
    }

    fn detect(&self, seeded: &'static Seeded) -> Caught {
        let began = Instant::now();
        let mut first = None;
        let rounds = 0..self.rounds;
        let seeds = rounds.map(|round| {
            let from = seeded.mutant.first_seed() + round * 10_000;
            (0..self.seeds_max).find_map(|offset| {
                let why = run_and_check(&self.plan(from + offset, seeded.mutant)).err()?;
                first.get_or_insert((from + offset, why));
                Some(offset + 1)
            })
        });
        let seeds = seeds.collect();
        let (first_seed, why) = first.map_or((None, String::new()), |(seed, why): (u64, String)| (Some(seed), why));
        Caught {
            seeds,
            seeds_max: self.seeds_max,
            first_seed,
            found_as: why.lines().next().unwrap_or_default().chars().take(100).collect(),
            elapsed_s: began.elapsed().as_secs_f64(),
            ..Caught::of(seeded)
        }
    }

    fn plan(&self, seed: u64, mutant: Mutant) -> Plan {
        Plan {
            seed,
            faulty: Duration::from_secs(self.seconds),
            mutant,
            world: None,
            prints_trace: false,
        }
    }

    fn print(&self, caught: &[Caught]) {
        println!("| bug | what | layer | median seeds | seconds | seed | found as |");
        println!("|---|---|---|---|---|---|---|");
        for seeded in SEEDED {
            let Seeded {
                number, what, layer, ..
            } = seeded;
            let Some(one) = caught.iter().find(|one| one.number == *number) else {
                continue;
            };
            let took = one.elapsed_s / self.rounds as f64;
            let Some((median, seed)) = one.median().zip(one.first_seed) else {
                let max = self.seeds_max;
                println!("| {number} | {what} | {layer} | not within {max} | {took:.1} | | |");
                continue;
            };
            let why = &one.found_as;
            println!("| {number} | {what} | {layer} | {median} | {took:.1} | {seed} | {why} |");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_bug_number_is_an_error() {
        let parse = |only| {
            let command = Mutants::augment_args(clap::Command::new("mutants"));
            command.try_get_matches_from(["mutants", "--only", only])
        };
        assert!(parse("m1,b4").is_ok());
        let error = parse("m1,m99").unwrap_err().to_string();
        assert!(error.contains("'m99'") && error.contains("choose from m1, "), "{error}");
    }

    #[test]
    fn injected_bug_ids_are_unique_and_include_m1_to_m24() {
        let mut numbers: Vec<_> = SEEDED.iter().map(|seeded| seeded.number).collect();
        numbers.sort_unstable();
        numbers.dedup();
        assert_eq!(numbers.len(), SEEDED.len());
        let of_the_plan = (1..=24).map(|number| format!("m{number}"));
        assert!(of_the_plan.into_iter().all(|number| numbers.contains(&number.as_str())));
    }
}
