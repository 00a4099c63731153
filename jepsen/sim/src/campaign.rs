//! `jepsen sim`: runs one simulation seed, or a range of seeds in parallel.
//!
//! ```text
//!   jepsen sim --seed 7 --minutes 1          replays one seed; the last line is `trace <16 hex digits>`
//!   jepsen sim --seed 7 --history 7.jsonl    also writes the client history, for `jepsen check`
//!   jepsen sim --seeds 0..1000 --jobs 2      runs a range; prints each failing seed as a line for regressions.txt
//! ```
//!
//! Seeds that have failed in the past stay in `regressions.txt` and run before every range.

use crate::{
    Counts, Plan, RunResult,
    mutant::Mutant,
    run,
    scenarios::{ALL, FAULTY},
};
use checkers::{
    Anomaly, check_all, expectations_of,
    history::{self, Record},
    rng::parse_seeds,
    tally::by_workload,
};
use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use std::{
    collections::BTreeMap,
    io::IsTerminal as _,
    ops::Range,
    panic::{AssertUnwindSafe, catch_unwind},
    path::PathBuf,
    process::ExitCode,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

/// Seeds that have failed in the past, one per line: `seed seconds description`.
pub const REGRESSIONS: &str = include_str!("../../regressions.txt");

/// Arguments of `jepsen sim`.
#[derive(Args)]
pub struct Sim {
    /// Replay one seed.
    #[arg(long, conflicts_with = "seeds")]
    seed: Option<u64>,
    /// Run the regression seeds, then all seeds in A..B.
    #[arg(long, value_parser = parse_seeds)]
    seeds: Option<Range<u64>>,
    /// Duration of fault injection in each run, in simulated minutes.
    #[arg(long, default_value_t = 1.0)]
    minutes: f64,
    /// Number of threads.
    #[arg(long, default_value_t = 1)]
    jobs: usize,
    /// Print each simulation event.
    #[arg(long)]
    tell: bool,
    /// Write the history of --seed to this file, one record per line.
    #[arg(long)]
    history: Option<PathBuf>,
    /// Enable a seeded bug by its number (see `jepsen mutants`).
    #[arg(long)]
    mutant: Option<String>,
    /// Use the configuration and duration of a named scenario (see `jepsen scenarios`).
    #[arg(long)]
    scenario: Option<String>,
}

impl Sim {
    /// Runs the selected seeds and prints the outcome.
    pub fn run(&self) -> ExitCode {
        let mutant = match self.mutant.as_deref().map(crate::mutant::by_number) {
            Some(None) => {
                eprintln!("jepsen: no such seeded bug; see `jepsen mutants`");
                return ExitCode::from(2);
            }
            Some(Some(mutant)) => mutant,
            None => Mutant::None,
        };
        let named = |name: &String| ALL.iter().find(|scenario| scenario.name == *name);
        let scenario = self.scenario.as_ref().map(named);
        if let Some(None) = scenario {
            eprintln!("jepsen: no such scenario");
            return ExitCode::from(2);
        }
        let world = scenario.flatten().map(|scenario| scenario.world);
        let faulty = match world {
            Some(_) => FAULTY,
            None => Duration::from_secs_f64(self.minutes * 60.0),
        };
        let plan = |seed| Plan {
            seed,
            faulty,
            mutant,
            world,
            prints_trace: self.tell,
        };
        match (&self.seeds, self.seed) {
            (Some(seeds), _) => {
                let mut plans: Vec<Plan> = regressions()
                    .into_iter()
                    .map(|(seed, faulty)| Plan { faulty, ..plan(seed) })
                    .collect();
                plans.extend(seeds.clone().map(plan));
                self.many(&plans)
            }
            (None, seed) => self.one(&plan(seed.unwrap_or(0))),
        }
    }

    fn one(&self, plan: &Plan) -> ExitCode {
        let kept = |ran: &RunResult| match &self.history {
            Some(path) => {
                history::write(path, &ran.history).map_err(|error| format!("cannot write {}: {error}", path.display()))
            }
            None => Ok(()),
        };
        // Write the history before checking it, so that it is also available for a failing run.
        let verdict = run_catching_panics(plan)
            .and_then(|ran| kept(&ran).map(|()| ran))
            .and_then(check_history);
        match verdict {
            Ok(ran) => {
                println!("{:?}", ran.counts);
                println!("trace {:016x}", ran.trace);
                ExitCode::SUCCESS
            }
            Err(why) => {
                println!("seed {}: {why}", plan.seed);
                ExitCode::FAILURE
            }
        }
    }

    fn many(&self, plans: &[Plan]) -> ExitCode {
        let began = Instant::now();
        let bar = progress(plans.len());
        let totals = run_all(plans, self.jobs, &bar);
        bar.finish_and_clear();
        let hours = totals.simulated.as_secs_f64() / 3600.0;
        let elapsed = began.elapsed().as_secs_f64() / 3600.0;
        let cpu = cpu_seconds() / 3600.0;
        println!(
            "{} runs, {hours:.2} simulated hours in {:.1} s: {:.0} cluster-hours per CPU-hour, {:.0} per hour",
            plans.len(),
            elapsed * 3600.0,
            hours / cpu,
            hours / elapsed
        );
        println!("{:?}", totals.counts);
        for (plan, why) in &totals.failures {
            println!("{} {} {why}", plan.seed, plan.faulty.as_secs_f64());
        }
        if totals.failures.is_empty() {
            return ExitCode::SUCCESS;
        }
        println!(
            "{} of {} runs failed; add the lines above to regressions.txt",
            totals.failures.len(),
            plans.len()
        );
        ExitCode::FAILURE
    }
}

/// Totals over many runs.
#[derive(Default)]
pub struct Totals {
    pub counts: Counts,
    pub simulated: Duration,
    /// Number of injected faults, by kind.
    pub faults: BTreeMap<String, u64>,
    /// Operation counts by workload, then by fault kind. A run's operations are counted under every fault kind that the
    /// run injected.
    pub met: BTreeMap<String, BTreeMap<String, u64>>,
    pub failures: Vec<(Plan, String)>,
}

impl Totals {
    fn add(&mut self, ran: &RunResult) {
        self.counts.add(&ran.counts);
        self.simulated += ran.simulated;
        let mut happened: BTreeMap<String, u64> = BTreeMap::new();
        for record in &ran.history {
            if let Record::Fault(fault) = record {
                // The first word of the description is the fault kind.
                let kind = fault.what.split(' ').next().unwrap_or_default();
                *happened.entry(kind.to_owned()).or_default() += 1;
            }
        }
        for (workload, tally) in by_workload(&ran.history) {
            let met = self.met.entry(workload).or_default();
            for fault in happened.keys() {
                *met.entry(fault.clone()).or_default() += tally.operations;
            }
        }
        for (fault, times) in happened {
            *self.faults.entry(fault).or_default() += times;
        }
    }
}

/// Returns a progress bar, which is hidden unless stderr is a terminal.
pub fn progress(seeds: usize) -> ProgressBar {
    if !std::io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let style = ProgressStyle::with_template("{bar:40} {pos}/{len} seeds, {eta} left {msg}");
    ProgressBar::new(seeds as u64).with_style(style.expect("the template is valid"))
}

/// Returns the seed and the fault injection duration of each line in `regressions.txt`.
pub fn regressions() -> Vec<(u64, Duration)> {
    let lines = REGRESSIONS
        .lines()
        .filter(|line| !line.starts_with('#') && !line.is_empty());
    let parsed = lines.map(|line| {
        let mut words = line.split(' ');
        let seed = words.next().and_then(|word| word.parse().ok());
        let seconds = words.next().and_then(|word| word.parse().ok());
        let (seed, seconds) = seed
            .zip(seconds)
            .unwrap_or_else(|| panic!("regressions.txt: `{line}` does not begin with a seed and seconds"));
        (seed, Duration::from_secs_f64(seconds))
    });
    parsed.collect()
}

/// Runs and checks the plans on `jobs` threads.
pub fn run_all(plans: &[Plan], jobs: usize, bar: &ProgressBar) -> Totals {
    let next = AtomicU64::new(0);
    let totals = Mutex::new(Totals::default());
    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(|| {
                while let Some(plan) = plans.get(next.fetch_add(1, Ordering::Relaxed) as usize) {
                    let result = run_and_check(plan);
                    let mut totals = totals.lock().unwrap_or_else(PoisonError::into_inner);
                    match result {
                        Ok(ran) => totals.add(&ran),
                        Err(why) => totals.failures.push((plan.clone(), why)),
                    }
                    if !totals.failures.is_empty() {
                        bar.set_message(format!("{} failed", totals.failures.len()));
                    }
                    bar.inc(1);
                }
            });
        }
    });
    let mut totals = totals.into_inner().unwrap_or_else(PoisonError::into_inner);
    totals.failures.sort_by_key(|(plan, _)| plan.seed);
    totals
}

/// A run that passed all checks, or a description of its failure.
pub type Verdict = Result<RunResult, String>;

/// Runs a plan. Invariants are checked during the run, and the history is checked afterwards.
pub fn run_and_check(plan: &Plan) -> Verdict {
    run_catching_panics(plan).and_then(check_history)
}

/// Runs all checkers on the run's histories, and returns the run if they find no anomaly.
fn check_history(ran: RunResult) -> Verdict {
    let histories = ran.earlier.iter().chain([&ran.history]);
    let anomalies: Vec<Anomaly> = histories
        .flat_map(|history| check_all(history, &expectations_of(history)))
        .collect();
    match anomalies.first() {
        None => Ok(ran),
        Some(first) => Err(format!(
            "{} anomalies, the first: {} ({}): {}",
            anomalies.len(),
            first.name,
            first.checker,
            first.text
        )),
    }
}

/// Runs a plan and returns its history and anomalies, or `None` if the run stopped at a violated invariant.
pub fn history_of(plan: &Plan) -> Option<(Vec<Record>, Vec<Anomaly>)> {
    let history = run_catching_panics(plan).ok()?.history;
    let anomalies = check_all(&history, &expectations_of(&history));
    Some((history, anomalies))
}

fn run_catching_panics(plan: &Plan) -> Verdict {
    // A violated invariant panics, as it does in a real member. This function returns the panic message, so the panic
    // hook stays silent on the simulating thread. Panics on other threads, such as those of concurrent tests, still
    // reach the previous hook.
    thread_local!(static IS_SIMULATING: std::cell::Cell<bool> = const { std::cell::Cell::new(false) });
    static INSTALL_HOOK: std::sync::Once = std::sync::Once::new();
    INSTALL_HOOK.call_once(|| {
        let previous = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            if !IS_SIMULATING.get() {
                previous(panic);
            }
        }));
    });
    IS_SIMULATING.set(true);
    let result = catch_unwind(AssertUnwindSafe(|| run(plan)));
    IS_SIMULATING.set(false);
    result.map_err(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        text.or_else(|| panic.downcast_ref::<&str>().map(ToString::to_string))
            .unwrap_or_default()
    })
}

/// Returns the CPU time that this process has used.
pub fn cpu_seconds() -> f64 {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    let after_name = stat.rsplit(") ").next().unwrap_or_default();
    let ticks: u64 = after_name
        .split(' ')
        .skip(11)
        .take(2)
        .filter_map(|field| field.parse::<u64>().ok())
        .sum();
    ticks as f64 / 100.0
}
