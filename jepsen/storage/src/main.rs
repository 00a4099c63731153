//! A crash test of the store and the Raft log on real RocksDB, after RocksDB's `db_stress`.
//!
//! ```text
//!   plan entries -> a child applies them -> children recover -> open, compare, flush -> open, clean up, compare, measure
//!   (workload)      SIGKILL (child, trap)   SIGKILL             (parent, model, check)
//! ```
//! One directory lives through all generations, on a tmpfs in a private mount namespace, which needs root. The seed
//! determines workloads, options and kill points, but not the timing of threads, so a failure may not repeat exactly.
//! A kill keeps the page cache: power failures are the simulator's subject.
#![allow(clippy::unwrap_used, reason = "any error is a finding, which the panic reports")]

mod check;
mod child;
mod files;
mod generation;
mod hooked;
mod model;
mod parent;
mod trap;
mod workload;

use std::{
    env,
    panic::{self, AssertUnwindSafe},
    path::PathBuf,
    process::{self, Command, ExitCode},
    sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel},
    thread,
    time::{Duration, Instant},
};

use clap::Parser;
use rustix::process::{Signal, set_parent_process_death_signal};

use crate::{
    generation::{Generation, ROTATION},
    parent::Parent,
};

/// Time after which a generation counts as hung.
const GENERATION_TIMEOUT: Duration = Duration::from_mins(10);

/// Kill a store at random points, and compare its directory with a model (needs root)
#[derive(Parser)]
struct Arguments {
    /// Duration of the run. From 60 on, every kind of event must happen
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Run this many generations instead
    #[arg(long, conflicts_with = "seconds")]
    generations: Option<u64>,
    /// Seed of the workloads, options and kill points
    #[arg(long, default_value_t = 0)]
    seed: u64,
    /// Copy the data directory to this path after a failure
    #[arg(long)]
    keep: Option<PathBuf>,
    /// The temporary directory, which is set inside the mount namespace
    #[arg(long, hide = true)]
    root: Option<PathBuf>,
    /// The generation of a child
    #[arg(long, hide = true)]
    child: Option<u64>,
    /// The number of a child that only recovers
    #[arg(long, hide = true, default_value_t = 0)]
    recovery: u64,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let Some(root) = arguments.root.clone() else {
        return run_in_namespace();
    };
    set_parent_process_death_signal(Some(Signal::KILL)).unwrap();
    let (seed, number) = (arguments.seed, arguments.child.unwrap_or(0));
    let generation = Generation { seed, number, root };
    if arguments.child.is_none() {
        return run(&arguments, Parent::new(generation));
    }
    // The kill would otherwise hide a panic of another thread.
    let report = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        println!("panicked");
        report(panic);
        process::abort();
    }));
    match arguments.recovery {
        0 => child::work(&generation),
        attempt => child::recover(&generation, attempt),
    }
}

fn run_in_namespace() -> ExitCode {
    let root = tempfile::tempdir().unwrap();
    let status = Command::new("unshare")
        .args(["--mount", "--propagation=private"])
        .arg(env::current_exe().unwrap())
        .args(env::args_os().skip(1))
        .arg("--root")
        .arg(root.path())
        .status();
    ExitCode::from(u8::from(!status.expect("unshare is installed").success()))
}

fn run(arguments: &Arguments, mut parent: Parent) -> ExitCode {
    let (generations, seconds) = match arguments.generations {
        Some(generations) => (generations, 0),
        None if arguments.seconds >= 60 => (ROTATION, arguments.seconds),
        None => (0, arguments.seconds),
    };
    let start = Instant::now();
    while parent.generation.number < generations || start.elapsed().as_secs() < seconds {
        let Generation { seed, number, .. } = parent.generation;
        let name = format!("seed {seed}, generation {number} ({:?})", parent.generation.kind());
        let _watchdog = watchdog(name.clone());
        let Ok(summary) = panic::catch_unwind(AssertUnwindSafe(|| parent.run())) else {
            eprintln!("FAILED: {name}");
            if let Some(keep) = &arguments.keep {
                Command::new("cp")
                    .arg("-a")
                    .args([&parent.generation.data_dir(), keep])
                    .status()
                    .unwrap();
            }
            return ExitCode::FAILURE;
        };
        println!("{:5} s  {name}: {summary}", start.elapsed().as_secs());
        parent.generation.number += 1;
    }
    for (event, count) in &parent.counts {
        println!("{count:7}  {event}");
    }
    if generations >= ROTATION && parent.counts.values().any(|count| *count == 0) {
        eprintln!("FAILED: seed {}: a kind of event never happened", arguments.seed);
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

/// Ends the process unless the returned value is dropped in time.
fn watchdog(name: String) -> SyncSender<()> {
    let (sender, receiver) = sync_channel(0);
    thread::spawn(move || {
        if receiver.recv_timeout(GENERATION_TIMEOUT) == Err(RecvTimeoutError::Timeout) {
            eprintln!("FAILED: {name} hangs");
            process::abort();
        }
    });
    sender
}
