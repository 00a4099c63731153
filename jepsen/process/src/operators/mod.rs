//! `jepsen operators`: random sequences of operator mistakes and accidents, on real members with automatic membership.
//!
//! ```text
//!   plan      the steps that a seed draws             site      the hosts, their supervisor and the write load
//!   steps     performs a step                         host      one member's process, volumes and configuration
//!   settle    waits for a whole cluster, and audits   gateway   reads and writes, through the JSON gateway
//!   advice    follows `dipperctl doctor`              ledger    the acknowledged writes, and when one may be lost
//!   backup    restores the cluster from a file        intrusion changes the volumes of a running member
//!   releases  the hosts that run the last release
//! ```
//! A sequence consists of a few incidents. After each one, doctor's advice alone must lead to a whole cluster. A seed
//! fixes the steps but not their timing, so a failure may need several runs to recur. Root is not required.

mod advice;
mod backup;
mod finding;
mod gateway;
mod host;
mod intrusion;
mod ledger;
mod plan;
mod releases;
mod settle;
mod site;
mod steps;

use std::{
    fs,
    ops::Range,
    path::PathBuf,
    process::{self, ExitCode},
    sync::Mutex,
    thread,
    time::Instant,
};

use clap::Args;

use self::{
    plan::Plan,
    releases::{Program, Programs},
    site::{Site, Totals},
};
use super::os::command::Result;
use checkers::rng::parse_seeds;

/// The arguments of `jepsen operators`.
#[derive(Args)]
pub struct Operators {
    /// Run the seeds A..B.
    #[arg(long, value_parser = parse_seeds)]
    seeds: Range<u64>,
    /// Number of seeds that run concurrently. Each needs up to 3 GB of disk.
    #[arg(long, default_value_t = 1)]
    jobs: usize,
    /// The `dipper` binary.
    #[arg(long)]
    dipper: PathBuf,
    /// The `dipperctl` binary.
    #[arg(long)]
    dipperctl: PathBuf,
    /// The last release's `dipper`. With it, each seed also draws every host's release of both programs.
    #[arg(long, requires = "previous_dipperctl")]
    previous: Option<PathBuf>,
    /// The last release's `dipperctl`.
    #[arg(long, requires = "previous")]
    previous_dipperctl: Option<PathBuf>,
    /// Directory for the members' data. The logs of failed seeds stay there.
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    dir: PathBuf,
    /// Also keep the logs of seeds that pass.
    #[arg(long)]
    keep: bool,
    /// Print the steps of each seed, and run nothing.
    #[arg(long)]
    list: bool,
}

impl Operators {
    /// Runs the seeds, and prints each failure and the totals.
    pub fn run(&self) -> ExitCode {
        if self.list {
            for seed in self.seeds.clone() {
                println!("seed {seed}: {}", self.plan(seed));
            }
            return ExitCode::SUCCESS;
        }
        let previous = self.previous.iter().chain(&self.previous_dipperctl);
        let mut paths = [&self.dipper, &self.dipperctl].into_iter().chain(previous);
        if let Some(missing) = paths.find(|path| !path.is_file()) {
            eprintln!("jepsen: there is no {}", missing.display());
            return ExitCode::from(2);
        }
        let seeds = Mutex::new(self.seeds.clone());
        let next = || seeds.lock().expect("`next` does not panic").next();
        let work = || std::iter::from_fn(next).map(|seed| self.run_seed(seed)).collect();
        let outcomes: Vec<Vec<_>> = thread::scope(|scope| {
            let jobs: Vec<_> = (0..self.jobs.max(1)).map(|_| scope.spawn(work)).collect();
            jobs.into_iter()
                .map(|job| job.join().expect("a job panicked"))
                .collect()
        });
        let (mut totals, mut failed) = (Totals::default(), Vec::new());
        for (failed_seed, of_seed) in outcomes.into_iter().flatten() {
            failed.extend(failed_seed);
            of_seed
                .0
                .into_iter()
                .for_each(|(event, count)| totals.add(event, count));
        }
        for (event, count) in totals.0 {
            println!("{count:>7}  {event}");
        }
        failed.sort_unstable();
        println!(
            "{} seeds, {} failed {failed:?}",
            self.seeds.clone().count(),
            failed.len()
        );
        ExitCode::from(u8::from(!failed.is_empty()))
    }

    fn plan(&self, seed: u64) -> Plan {
        let plan = Plan::draw(seed);
        if self.previous.is_some() {
            plan.with_mixed_releases()
        } else {
            plan
        }
    }

    fn programs(&self) -> Programs {
        let program = |this: &PathBuf, last: Option<&PathBuf>| Program {
            this: this.clone(),
            last: last.unwrap_or(this).clone(),
        };
        Programs {
            dipper: program(&self.dipper, self.previous.as_ref()),
            dipperctl: program(&self.dipperctl, self.previous_dipperctl.as_ref()),
        }
    }

    /// Runs one seed. Returns it if it has failed.
    fn run_seed(&self, seed: u64) -> (Option<u64>, Totals) {
        let (plan, began) = (self.plan(seed), Instant::now());
        let directory = self.dir.join(format!("dipper-operators-{}-{seed}", process::id()));
        let (outcome, totals, journal) = match Site::new(self.programs(), &plan, &directory) {
            Ok(mut site) => {
                let outcome = run_plan(&mut site, &plan);
                (outcome, std::mem::take(&mut site.totals), site.journal.join("\n"))
            }
            Err(error) => (Err(error), Totals::default(), String::new()),
        };
        // The members have been killed by now. Errors are ignored, because they must not hide the outcome.
        if outcome.is_ok() && !self.keep {
            drop(fs::remove_dir_all(&directory));
        } else {
            drop(fs::remove_dir_all(directory.join(site::VOLUMES)));
            drop(fs::write(directory.join("journal"), format!("{plan}\n{journal}\n")));
        }
        match &outcome {
            Ok(()) => println!("seed {seed}: ok in {:.0?}", began.elapsed()),
            Err(error) => println!("seed {seed} {error}\n{plan}\njournal and logs: {}", directory.display()),
        }
        (outcome.is_err().then_some(seed), totals)
    }
}

fn run_plan(site: &mut Site, plan: &Plan) -> Result<()> {
    site.found()?;
    for incident in &plan.incidents {
        for accident in incident {
            site.note(format!("== {}", accident.name));
            site.totals.add(format!("accident: {}", accident.name), 1);
            for step in &accident.steps {
                site.perform(step)?;
            }
        }
        site.settle()?;
    }
    site.check_foreign_files()
}
