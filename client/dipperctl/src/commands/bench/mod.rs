//! `bench`: load generators that report throughput, latency percentiles, and client and server CPU time per operation.
//!
//! `load` runs closed-loop clients, `kubernetes` imitates an API server's writes, `list` streams a prefix, `watch`
//! measures event fan-out, `lease` measures lease expiry, and `keep_alive` measures lease renewal. `processes` reads
//! resource usage from `/proc`, and `report` prints the results.
//!
//! A run fails only if all of its requests do. To compare two systems, alternate between them on the same machine.

mod channel;
mod keep_alive;
mod kubernetes;
mod lease;
mod list;
mod load;
mod processes;
mod report;
mod settings;
mod watch;

use clap::{Args, Subcommand};

pub use self::{
    load::{Outcome, Plan},
    settings::{Kind, Settings},
};
use self::{
    processes::Usage,
    report::{Measured, Report},
};
use crate::{
    args::global::Global,
    failure::{Exit, Failure},
    output::print_note,
};

#[derive(Debug, Args)]
pub struct Bench {
    #[command(subcommand)]
    operation: Operation,
}

#[derive(Clone, Debug, Subcommand)]
pub enum Operation {
    /// Write keys
    Put(Settings),
    /// Read the keys written by `bench put`, or a given range
    Range(Settings),
    /// Mix reads and writes, with --reads percent reads
    Mix(Settings),
    /// Run compare-and-swap transactions, like Kubernetes
    Txn(Settings),
    /// Update all keys round-robin, like Kubernetes node lease renewals
    Renew(Settings),
    /// Create, update and delete keys, like the Kubernetes pod lifecycle; each step counts as one operation
    Pods(Settings),
    /// Read a prefix with RangeStream, like a starting Kubernetes API server; each key counts as one operation
    List(list::Settings),
    /// Grant leases with one key each and wait for them to expire; latency is measured from the last lease's deadline
    Lease(lease::Settings),
    /// Renew leases, with one lease and one stream per client
    KeepAlive(keep_alive::Settings),
    /// Write one key that has many watches; each event delivered to a watch counts as one operation
    Watch(watch::Settings),
}

impl Bench {
    pub fn run(self, global: &Global) -> Result<(), Failure> {
        let output = global.output()?;
        let report = |(outcome, client, servers): Measured, pids: &[u32]| {
            let servers = (!pids.is_empty()).then_some(servers);
            let report = Report {
                outcome,
                client,
                servers,
            };
            report.print(output.format)?;
            if report.outcome.done() == 0 && !report.outcome.errors.is_empty() {
                return Err(Failure::new(Exit::Error, "every request has failed"));
            }
            Ok(())
        };
        let (settings, kind) = match &self.operation {
            Operation::Put(settings) => (settings.clone(), Kind::Put),
            Operation::Range(settings) => (settings.clone(), Kind::Range),
            Operation::Mix(settings) => (settings.clone(), Kind::Mix),
            Operation::Txn(settings) => (settings.clone(), Kind::Txn),
            Operation::Renew(settings) => (settings.clone(), Kind::Renew),
            Operation::Pods(settings) => (settings.clone(), Kind::Pods),
            Operation::List(settings) => return report(list::run(settings, global)?, &settings.server_pids),
            Operation::Watch(settings) => return report(watch::run(settings.clone(), global)?, &settings.server_pids),
            Operation::Lease(settings) => return report(lease::run(settings, global)?, &settings.server_pids),
            Operation::KeepAlive(settings) => {
                return report(keep_alive::run(settings, global)?, &settings.server_pids);
            }
        };
        if settings.clients == 0 || settings.conns == 0 || settings.threads == 0 || settings.key_space_size == 0 {
            return Err(Failure::arguments(
                "--clients, --conns, --threads and --key-space-size must not be 0",
            ));
        }
        if kind != Kind::Range && !settings.range.is_empty() {
            return Err(Failure::arguments(
                "only bench range takes a key argument; use --key-prefix, --key-size and --key-space-size instead",
            ));
        }
        for flag in settings.unused_flags(kind) {
            print_note(&format!("Warning: this workload ignores {flag}"));
        }
        let servers = settings.server_pids.clone();
        let usage = || Ok::<_, Failure>((Usage::of_self()?, Usage::of_all(&servers)?));
        let mut before = usage();
        let outcome = Plan::new(settings, kind, global)?.run(|| before = usage())?;
        let (before, after) = (before?, usage()?);
        let cost = (after.0.since(before.0), after.1.since(before.1));
        report((outcome, cost.0, cost.1), &servers)
    }
}
