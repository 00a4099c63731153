//! The `jepsen zones` command: measures five members in three zones, for each store and each delay to the far zone.
//!
//! ```text
//!   wan          the zones, their delays and their loss    trial    the steps of one measurement
//!   application  the clients of one zone                   report   the tables, and the conditions for passing
//! ```
//! jepsen/process/README.md describes the method.

mod application;
mod report;
mod trial;
mod wan;

use std::{
    fmt,
    path::PathBuf,
    process::ExitCode,
    sync::atomic::{AtomicUsize, Ordering},
    thread,
    time::Duration,
};

use clap::{Args, ValueEnum, value_parser};

use super::{
    cluster::member::System,
    entry::remove_worlds_on_signal,
    os::command::{Error, Result, failed},
};
use report::Measurement;
use trial::Plan;

/// The options of `jepsen zones`.
#[derive(Args, Debug)]
pub struct Zones {
    /// The stores to measure
    #[arg(long, value_enum, value_delimiter = ',', default_value = "dipper,etcd")]
    stores: Vec<Store>,
    /// One-way delays to the far zone, in milliseconds
    #[arg(long, value_delimiter = ',', default_value = "15,100,200", value_parser = value_parser!(u64).range(1..=400))]
    delays: Vec<u64>,
    /// Number of losses of the leader's zone, per store and delay
    #[arg(long, default_value_t = 20, value_parser = value_parser!(u32).range(1..))]
    losses: u32,
    /// Duration of the period without requests
    #[arg(long, default_value_t = 30)]
    idle_seconds: u64,
    /// Duration of the latency measurement
    #[arg(long, default_value_t = 20, value_parser = value_parser!(u64).range(1..))]
    latency_seconds: u64,
    /// Number of clusters that run concurrently
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(1..))]
    jobs: u32,
    /// Dipper's binary [default: dipper beside this program]
    #[arg(long)]
    dipper: Option<PathBuf>,
    /// etcd's binary. scripts/etcd-3.7 builds one and prints its path
    #[arg(long)]
    etcd: Option<PathBuf>,
    /// Keep the members' logs in this directory
    #[arg(long)]
    keep: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Store {
    Dipper,
    Etcd,
}

impl fmt::Display for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Dipper => "Dipper",
            Self::Etcd => "etcd",
        })
    }
}

impl Zones {
    /// Prints progress to standard error, and the results as Markdown to standard output.
    pub fn run(&self) -> ExitCode {
        remove_worlds_on_signal();
        match self.measure() {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                eprintln!("{error}");
                ExitCode::FAILURE
            }
        }
    }

    fn measure(&self) -> Result<()> {
        let plans = self.plans()?;
        let mut measurements = Vec::new();
        let mut problems = Vec::new();
        for (plan, outcome) in run_all(&plans, self.jobs) {
            match outcome {
                Ok(measurement) => {
                    problems.extend(measurement.violations().iter().map(|text| format!("{plan}: {text}")));
                    measurements.push(measurement);
                }
                Err(error) => problems.push(format!("{plan}: {error}")),
            }
        }
        if !measurements.is_empty() {
            measurements.sort_by_key(|measurement| measurement.far_delay);
            print!("{}", report::markdown(&measurements));
        }
        if problems.is_empty() {
            Ok(())
        } else {
            failed(problems.join("\n"))
        }
    }

    fn plans(&self) -> Result<Vec<Plan>> {
        let mut plans = Vec::new();
        for store in &self.stores {
            let system = self.system(*store)?;
            plans.extend(self.delays.iter().map(|delay_ms| Plan {
                store: *store,
                system: system.clone(),
                far_delay: Duration::from_millis(*delay_ms),
                idle_time: Duration::from_secs(self.idle_seconds),
                latency_time: Duration::from_secs(self.latency_seconds),
                losses: self.losses,
                keep: self.keep.clone(),
            }));
        }
        Ok(plans)
    }

    /// Returns the store's binary without any flags, so that it runs with its defaults.
    fn system(&self, store: Store) -> Result<System> {
        let binary = match (store, &self.dipper, &self.etcd) {
            (Store::Dipper, Some(binary), _) | (Store::Etcd, _, Some(binary)) => binary.clone(),
            (Store::Dipper, None, _) => std::env::current_exe()?.with_file_name("dipper"),
            (Store::Etcd, _, None) => {
                return failed("etcd's binary is not set: pass --etcd \"$(scripts/etcd-3.7)\", or --stores dipper");
            }
        };
        if !binary.is_file() {
            return Err(Error::Skipped(format!("there is no {}", binary.display())));
        }
        Ok(System {
            binary,
            previous: None,
            is_etcd: store == Store::Etcd,
            flags: Vec::new(),
        })
    }
}

/// Runs the plans on `jobs` threads, and returns the outcomes in the order of the plans.
fn run_all(plans: &[Plan], jobs: u32) -> Vec<(&Plan, Result<Measurement>)> {
    let next = AtomicUsize::new(0);
    let work = || {
        let indexes = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        let outcomes = indexes.map_while(|index| Some((index, trial::measure(plans.get(index)?))));
        outcomes.collect::<Vec<_>>()
    };
    let mut outcomes: Vec<_> = thread::scope(|scope| {
        let workers: Vec<_> = (0..jobs).take(plans.len()).map(|_| scope.spawn(work)).collect();
        let joined = workers.into_iter().map(thread::ScopedJoinHandle::join);
        joined
            .flat_map(|outcomes| outcomes.expect("a trial reports its panic as an error"))
            .collect()
    });
    outcomes.sort_by_key(|(index, _)| *index);
    let with_plan = |(index, outcome)| (&plans[index], outcome);
    outcomes.into_iter().map(with_plan).collect()
}
