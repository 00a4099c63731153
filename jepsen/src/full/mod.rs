//! `jepsen full`: runs the full test suite, sized to finish within 3 hours on 2 cores.
//!
//! ```text
//!   steady  ->  failover  ->  process  ->  mutants  ->  sim        each result is printed
//!   one at a time, on an idle machine      in the remaining time   and appended to DIR/results.jsonl
//! ```
//!
//! The timing-sensitive parts run first. Simulation seeds then run until they reach their targets or the time limit.
//! The command succeeds only if every target of the selected parts is met, so anything that was skipped or cut short
//! fails it. `jepsen report` reads the results, and `report::targets` defines the targets.

mod keep;
mod machine;
mod real;
mod simulated;

use crate::{
    report::targets::{self, Verdict},
    results::{Broken, Part, ResultLine, ResultsFile},
};
use clap::Args;
use dipper_process::entry;
use indicatif::{ProgressBar, ProgressStyle};
use std::{
    io::IsTerminal as _,
    path::PathBuf,
    process::ExitCode,
    time::{Duration, Instant},
};

/// Arguments of `jepsen full`.
#[derive(Args)]
pub struct Full {
    /// Directory for results and counter-examples.
    #[arg(long, default_value = "judge-results")]
    dir: PathBuf,
    /// Run only these parts (comma-separated).
    #[arg(long, value_enum, value_delimiter = ',')]
    part: Vec<Part>,
    /// Resume from the existing results, skipping everything that has already run.
    #[arg(long)]
    resume: bool,
    /// Time limit. Nothing new starts after it, and unfinished targets are missed.
    #[arg(long, default_value_t = 180.0)]
    minutes_cap: f64,
    /// Path of the dipper binary [default: dipper next to this program]
    #[arg(long)]
    dipper: Option<PathBuf>,
    /// Commit to record in the results [default: git HEAD of the current directory]
    #[arg(long)]
    commit: Option<String>,
    /// Number of simulation threads [default: number of cores]
    #[arg(long)]
    jobs: Option<usize>,
    #[command(flatten)]
    sizes: Sizes,
}

/// Size of each part. Values below the defaults miss their targets and are meant for trial runs.
#[derive(Args)]
#[command(next_help_heading = "Sizes (for trial runs)")]
struct Sizes {
    /// Minimum number of simulation seeds of 60 s.
    #[arg(long, default_value_t = targets::SEEDS)]
    seeds: u64,
    /// Minimum number of simulated operations.
    #[arg(long, default_value_t = targets::SIMULATED_OPERATIONS)]
    operations: u64,
    /// Number of seeds of 20 s that are also checked by the linearizability search.
    #[arg(long, default_value_t = targets::SEARCHED_SEEDS)]
    searched_seeds: u64,
    /// Number of seeds per simulation scenario.
    #[arg(long, default_value_t = 20)]
    scenario_seeds: u64,
    /// Number of rounds per seeded bug.
    #[arg(long, default_value_t = 3)]
    mutant_rounds: u64,
    /// Duration of each real-process scenario.
    #[arg(long, default_value_t = 20)]
    scenario_seconds: u64,
    /// Minimum number of real operations under faults. Until it is reached, scenarios run a second time.
    #[arg(long, default_value_t = targets::REAL_OPERATIONS)]
    real_operations: u64,
    /// Run only real-process scenarios whose name contains this text.
    #[arg(long, default_value = "")]
    only: String,
    /// Number of rounds per failover case.
    #[arg(long, default_value_t = targets::FAILOVER_ROUNDS)]
    rounds: u64,
    /// Duration of the fault-free load test.
    #[arg(long, default_value_t = targets::STEADY_SECONDS as f64 / 60.0)]
    steady_minutes: f64,
}

/// The state of a running `jepsen full`.
struct Session<'a> {
    full: &'a Full,
    results: ResultsFile,
    deadline: Instant,
}

impl Full {
    /// Runs the selected parts and prints the missed targets.
    pub fn run(&self) -> ExitCode {
        match self.run_parts() {
            Ok(true) => ExitCode::SUCCESS,
            Ok(false) => ExitCode::FAILURE,
            Err(why) => {
                eprintln!("jepsen full: {why}");
                ExitCode::from(2)
            }
        }
    }

    fn run_parts(&self) -> Result<bool, String> {
        let parts: Vec<Part> = Part::ALL.into_iter().filter(|part| self.wants(*part)).collect();
        let mut results = ResultsFile::open(&self.dir)?;
        let done = parts
            .iter()
            .find(|part| results.lines.iter().any(|line| line.part() == Some(**part)));
        if let Some(done) = done.filter(|_| !self.resume) {
            return Err(format!(
                "{} already has results for part {}; continue with --resume or choose another --dir",
                self.dir.display(),
                done.name()
            ));
        }
        let began = machine::begin(self.commit.clone(), &parts);
        println!("dipper {} at {}, {} cores", began.version, began.commit, began.cores);
        results.append(ResultLine::Began(began))?;
        self.print_plan(&parts);
        entry::remove_worlds_on_signal();
        let mut session = Session {
            full: self,
            results,
            deadline: Instant::now() + Duration::from_secs_f64(self.minutes_cap * 60.0),
        };
        for part in &parts {
            let began = Instant::now();
            match part {
                Part::Steady => session.steady()?,
                Part::Failover => session.failover()?,
                Part::Process => session.process()?,
                Part::Mutants => session.mutants()?,
                Part::Sim => session.sim()?,
            }
            println!("{} took {:.1} min", part.name(), began.elapsed().as_secs_f64() / 60.0);
        }
        Ok(conclude(&session.results.lines, &parts))
    }

    fn wants(&self, part: Part) -> bool {
        self.part.is_empty() || self.part.contains(&part)
    }

    fn jobs(&self) -> usize {
        let cores = || std::thread::available_parallelism().map_or(1, usize::from);
        self.jobs.unwrap_or_else(cores)
    }

    /// Estimates the duration of a part, based on measurements on 2 cores at 2.1 GHz.
    fn minutes(&self, part: Part) -> f64 {
        let sizes = &self.sizes;
        let seconds = match part {
            Part::Steady => sizes.steady_minutes * 60.0 + 10.0,
            Part::Failover => 6.0 * (sizes.rounds as f64 * real::SECONDS_PER_FAILOVER + 5.0),
            Part::Process => real::chosen(sizes).len() as f64 * (sizes.scenario_seconds as f64 + real::SECONDS_AROUND),
            Part::Mutants => sizes.mutant_rounds as f64 * 60.0 / self.jobs() as f64,
            Part::Sim => simulated::seconds(sizes, self.jobs()),
        };
        seconds / 60.0
    }

    fn print_plan(&self, parts: &[Part]) {
        let sum: f64 = parts.iter().map(|part| self.minutes(*part)).sum();
        for part in parts {
            println!("  {:10} about {:5.1} min", part.name(), self.minutes(*part));
        }
        println!(
            "  {:10} about {sum:5.1} min; time limit {:.1} min",
            "total", self.minutes_cap
        );
    }
}

/// Prints the targets of these parts that are not met, and returns whether all are met.
fn conclude(lines: &[ResultLine], parts: &[Part]) -> bool {
    let mut all_met = true;
    for target in targets::of(lines) {
        if parts.contains(&target.part) && target.verdict != Verdict::Met {
            all_met = false;
            let (what, wanted, measured) = (&target.what, &target.wanted, &target.measured);
            println!(
                "{}: {what}: {measured}; wanted: {wanted}",
                target.verdict.name().to_uppercase()
            );
        }
    }
    if all_met {
        println!(
            "every target of {} is met",
            parts.iter().map(|part| part.name()).collect::<Vec<_>>().join(", ")
        );
    }
    all_met
}

impl Session<'_> {
    fn is_out_of_time(&self, part: Part) -> bool {
        let is_out_of_time = Instant::now() >= self.deadline;
        if is_out_of_time {
            println!("{}: time limit reached; continue with --resume", part.name());
        }
        is_out_of_time
    }

    fn broken(&mut self, part: Part, name: &str, why: String) -> Result<(), String> {
        println!("{name}: FAILED: {why}");
        self.results.append(ResultLine::Broken(Broken {
            part,
            name: name.to_owned(),
            why,
        }))
    }

    /// Returns whether the results file records that the item `name` of `part` failed without a result. A resumed run
    /// skips such an item.
    fn is_broken(&self, part: Part, name: &str) -> bool {
        let is_match =
            |line: &ResultLine| matches!(line, ResultLine::Broken(item) if item.part == part && item.name == name);
        self.results.lines.iter().any(is_match)
    }
}

/// Returns a progress bar, which is hidden unless stderr is a terminal.
fn bar(part: Part, steps: u64) -> ProgressBar {
    if !std::io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let style = ProgressStyle::with_template("{prefix:9} {bar:30} {pos}/{len} after {elapsed}, {eta} left {msg}");
    let bar = ProgressBar::new(steps).with_style(style.expect("the template is valid"));
    bar.set_prefix(part.name());
    bar.enable_steady_tick(Duration::from_secs(1));
    bar
}
