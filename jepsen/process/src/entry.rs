//! The `jepsen process` command: selects the scenarios and the system under test, and saves the results.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    path::{Path, PathBuf},
    process::ExitCode,
    thread,
    time::Duration,
};

use clap::{Args, Subcommand, ValueEnum};

use super::{
    cluster::member::System,
    faultfs::console,
    measurements::{
        failover::{self, Case},
        replacement, steady,
    },
    os::{
        command::{Error, Result, failed},
        footprint,
    },
    scenarios::{
        scenario::{Run, Scenario},
        sets::Set,
    },
};
use checkers::history::{self, Record};

/// Test real processes under real faults.
#[derive(Args, Debug)]
pub struct Process {
    #[command(subcommand)]
    command: Action,
    /// The system under test
    #[arg(long, global = true, value_enum, default_value = "dipper")]
    system: SystemKind,
    /// Its binary [default: dipper beside this program; /usr/bin/etcd]
    #[arg(long, global = true)]
    binary: Option<PathBuf>,
    /// The binary of the previous release, for scenarios with mixed versions
    #[arg(long, global = true)]
    previous: Option<PathBuf>,
    /// Keep histories and measurements in this directory
    #[arg(long, global = true)]
    keep: Option<PathBuf>,
}

#[derive(Subcommand, Debug)]
enum Action {
    /// Run workloads under faults and check the history
    Run {
        /// The scenario set. `make test-faults` runs short and features; `jepsen full` runs full
        #[arg(long, value_enum, default_value = "full")]
        set: Set,
        /// Only scenarios whose name contains this
        #[arg(long, default_value = "")]
        only: String,
        /// Seed of the fault schedule
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// Print the names of the scenarios
        #[arg(long)]
        list: bool,
    },
    /// Measure how long clients wait when the leader fails
    Failover {
        /// Run only this case
        #[arg(long, value_enum)]
        case: Option<Case>,
        /// Number of rounds per case
        #[arg(long, default_value_t = 20)]
        rounds: usize,
    },
    /// Replace every member in turn with a new machine, and report the impact on clients
    Replace {
        /// Kill each member first (kill -9)
        #[arg(long)]
        kill: bool,
    },
    /// Run full load without faults, and fail if there is an election
    Steady {
        /// Duration in minutes
        #[arg(long, default_value_t = 10)]
        minutes: u64,
    },
    /// Mount a fault-injecting disk, controlled from standard input: slow MS, fail COUNT, lose, torn, seen
    Disk {
        /// An empty or new directory for a member's data. The backing directory is created next to it
        #[arg(long)]
        at: PathBuf,
    },
    /// Clean up after runs that were killed
    Sweep,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum SystemKind {
    Dipper,
    Etcd,
}

pub fn main(args: &Process) -> ExitCode {
    remove_worlds_on_signal();
    let done = match &args.command {
        Action::Run { set, only, seed, list } => run(args, *set, only, *seed, *list),
        Action::Failover { case, rounds } => failover(args, *case, *rounds),
        Action::Replace { kill } => replace(args, *kill),
        Action::Steady { minutes } => steady(args, *minutes),
        Action::Disk { at } => console::run(at),
        Action::Sweep => {
            footprint::sweep();
            Ok(())
        }
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

fn run(args: &Process, set: Set, only: &str, seed: u64, list: bool) -> Result<()> {
    let chosen: Vec<Scenario> = set
        .scenarios()
        .filter(|scenario| scenario.name.contains(only))
        .collect();
    if chosen.is_empty() {
        return failed(format!("no scenario's name contains {only:?}"));
    }
    if list {
        for scenario in chosen {
            println!("{}", scenario.name);
        }
        return Ok(());
    }
    let system = system(args)?;
    let mut bad = Vec::new();
    for scenario in chosen {
        match play(&scenario, &system, args, seed) {
            Ok(line) => println!("{:24} {line}", scenario.name),
            Err(error) => {
                println!("{:24} {error}", scenario.name);
                bad.push(scenario.name);
            }
        }
    }
    if bad.is_empty() { Ok(()) } else { failed(bad.join(", ")) }
}

fn failover(args: &Process, case: Option<Case>, rounds: usize) -> Result<()> {
    let system = system(args)?;
    let cases = case.map_or_else(|| Case::value_variants().to_vec(), |case| vec![case]);
    let mut broken = Vec::new();
    let mut measured = BTreeMap::new();
    for case in cases {
        let gaps = failover::measure(case, &system, rounds)?;
        println!("{}", gaps.line(case));
        if let Err(error) = gaps.check(case) {
            broken.push(error.to_string());
        }
        measured.insert(format!("{case:?}"), gaps);
    }
    if let Some(directory) = &args.keep {
        fs::create_dir_all(directory)?;
        let file = File::create(directory.join("failover.json"))?;
        serde_json::to_writer_pretty(file, &measured).map_err(std::io::Error::from)?;
    }
    if broken.is_empty() {
        Ok(())
    } else {
        failed(broken.join("; "))
    }
}

fn replace(args: &Process, is_killed: bool) -> Result<()> {
    let noticed = replacement::measure(&system(args)?, is_killed)?;
    println!("{}", noticed.line());
    noticed.check()
}

fn steady(args: &Process, minutes: u64) -> Result<()> {
    let steady = steady::watch(&system(args)?, Duration::from_secs(minutes * 60))?;
    println!(
        "no election in {minutes} min of full load: term {}, {} writes acknowledged, {} not",
        steady.term, steady.acknowledged, steady.refused
    );
    Ok(())
}

fn system(args: &Process) -> Result<System> {
    let beside = std::env::current_exe()?.with_file_name("dipper");
    let (binary, make): (PathBuf, fn(PathBuf) -> System) = match args.system {
        SystemKind::Dipper => (args.binary.clone().unwrap_or(beside), System::dipper),
        SystemKind::Etcd => (args.binary.clone().unwrap_or("/usr/bin/etcd".into()), System::etcd),
    };
    if !binary.exists() {
        return Err(Error::Skipped(format!("there is no {}", binary.display())));
    }
    Ok(System {
        previous: args.previous.clone(),
        ..make(binary)
    })
}

fn play(scenario: &Scenario, system: &System, args: &Process, seed: u64) -> Result<String> {
    let run = scenario.run(system, seed)?;
    if let Some(directory) = &args.keep {
        keep(directory, scenario.name, &run.history)?;
    }
    let names: BTreeSet<&str> = run.anomalies.iter().map(|anomaly| anomaly.name.as_str()).collect();
    match (run.anomalies.first(), scenario.must_fail) {
        (None, false) => Ok(summary(&run)),
        (Some(_), true) => Ok(format!("{}; caught as expected: {names:?}", summary(&run))),
        (None, true) => failed(format!("{}; a broken workload went unnoticed", summary(&run))),
        (Some(first), false) => failed(format!(
            "{}; {} anomalies {names:?}, the first by {}: {}",
            summary(&run),
            run.anomalies.len(),
            first.checker,
            first.text
        )),
    }
}

fn summary(run: &Run) -> String {
    let counts = run.counts;
    let feature = run
        .feature
        .as_ref()
        .map_or_else(String::new, |summary| format!(", {summary}"));
    format!(
        "{} acknowledged, {} refused, {} not served, {} faults{feature}",
        counts.acknowledged, counts.refused, counts.down, run.faults
    )
}

fn keep(directory: &Path, name: &str, history: &[Record]) -> Result<()> {
    fs::create_dir_all(directory)?;
    Ok(history::write(&directory.join(format!("{name}.jsonl")), history)?)
}

/// Makes SIGINT and SIGTERM clean up this run's resources and then exit.
pub fn remove_worlds_on_signal() {
    thread::spawn(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.expect("a runtime without a network can be made");
        let code = runtime.block_on(async {
            use tokio::signal::unix::{SignalKind, signal};
            let mut terminate = signal(SignalKind::terminate()).expect("SIGTERM can be awaited");
            tokio::select! {
                _ = tokio::signal::ctrl_c() => 130,
                _ = terminate.recv() => 143,
            }
        });
        footprint::remove_own();
        std::process::exit(code);
    });
}
