//! `check perf` tests whether the cluster sustains a load for 1 minute, and `check datascale` measures a member's
//! memory use for a data set. Both use etcdctl's workloads and thresholds. `check consistency` has its own module.
//!
//! The `bench` module generates the load. To compare the performance of two systems, use `dipperctl bench` instead.

mod consistency;

use std::{sync::atomic::Ordering, time::Duration};

use clap::{Args, Subcommand};
use doctor::Metrics;

use super::{
    bench::{self, Kind, Outcome, Plan},
    defrag,
};
use crate::{
    args::{global::Global, program::print_remark},
    failure::{Exit, Failure},
    output::{print_line, print_note},
    support::{endpoints::EndpointSelection, obstacles::probe_write},
};

const PERF_DURATION: Duration = Duration::from_mins(1);
/// Fraction of the requested rate that the cluster must exceed to pass.
const RATE_FRACTION_MIN: f64 = 0.9;
const LATENCY_MAX_SECONDS: f64 = 0.5;
const STDDEV_MAX_SECONDS: f64 = 0.1;
/// Maximum number of connections. Clients share connections, because 1,000 clients with one connection each could
/// exceed the open-file limit.
const CONNECTIONS_MAX: usize = 50;

#[derive(Debug, Subcommand)]
pub enum Check {
    /// Check the performance of the cluster
    Perf(Perf),
    /// Check the memory usage of the first endpoint for a large number of keys
    Datascale(Datascale),
    /// Check for lost writes, stale reads and skipped watch events, optionally under faults
    Consistency(consistency::Consistency),
}

#[derive(Debug, Args)]
pub struct Perf {
    /// Workload size: s(small), m(medium), l(large) or xl(xLarge) for 150, 1,000, 8,000 or 15,000 puts/s
    #[arg(long, default_value = "s")]
    load: String,
    /// Prefix for the test keys; it must not contain any keys yet
    #[arg(long, default_value = "/etcdctl-check-perf/")]
    prefix: String,
    #[command(flatten)]
    cleanup: Cleanup,
}

#[derive(Debug, Args)]
pub struct Datascale {
    /// Workload size: s(small), m(medium), l(large) or xl(xLarge) for 10,000, 100,000, 1,000,000 or 3,000,000 keys
    #[arg(long, default_value = "s")]
    load: String,
    /// Prefix for the test keys; it must not contain any keys yet
    #[arg(long, default_value = "/etcdctl-check-datascale/")]
    prefix: String,
    #[command(flatten)]
    cleanup: Cleanup,
}

/// Optional cleanup after a check, in addition to deleting its keys.
#[derive(Clone, Copy, Debug, Args)]
struct Cleanup {
    /// Compact the history of all keys, not only the test keys, after the check
    #[arg(long)]
    auto_compact: bool,
    /// Defragment the members after the check
    #[arg(long)]
    auto_defrag: bool,
}

impl Check {
    pub async fn run(self, global: &Global) -> Result<(), Failure> {
        match self {
            Self::Perf(perf) => perf.run(global).await,
            Self::Datascale(datascale) => datascale.run(global).await,
            Self::Consistency(consistency) => consistency.run(global).await,
        }
    }
}

/// Maps a `--load` value to an index from 0 (small) to 3 (extra large).
fn load_index(load: &str) -> Result<usize, Failure> {
    let names = [["s", "small"], ["m", "medium"], ["l", "large"], ["xl", "xLarge"]];
    let index = names.iter().position(|names| names.contains(&load));
    index.ok_or_else(|| Failure::new(Exit::BadFeature, format!("unknown load option {load}")))
}

impl Perf {
    async fn run(self, global: &Global) -> Result<(), Failure> {
        let (rate, clients) = [(150, 50), (1_000, 200), (8_000, 500), (15_000, 1_000)][load_index(&self.load)?];
        ensure_unused(&self.prefix, global).await?;
        let settings = bench::Settings {
            clients,
            seconds: Some(PERF_DURATION),
            rate,
            key_size: 256,
            val_size: 1024,
            key_space_size: u64::MAX,
            ..bench::Settings::default()
        };
        let outcome = measure(settings, &self.prefix, self.cleanup, global, async || ())
            .await?
            .0;
        print_verdict(&outcome, rate)
    }
}

impl Datascale {
    async fn run(self, global: &Global) -> Result<(), Failure> {
        let (keys, clients) =
            [(10_000, 50), (100_000, 200), (1_000_000, 500), (3_000_000, 1_000)][load_index(&self.load)?];
        ensure_unused(&self.prefix, global).await?;
        let first = global.client_of(&global.endpoints[..1])?;
        let memory = async || {
            let page = first.page("/metrics").await;
            page.ok()
                .and_then(|page| Metrics::parse(&page).get("process_resident_memory_bytes"))
        };
        let unreadable = |when| {
            let text = format!("FAIL: Could not read process_resident_memory_bytes {when} the put operations.");
            print_line(&text).err().unwrap_or_else(|| Failure::new(Exit::Error, ""))
        };
        let before = memory().await.ok_or_else(|| unreadable("before"))?;
        let settings = bench::Settings {
            clients,
            total: keys,
            key_size: 512,
            val_size: 512,
            key_space_size: u64::MAX,
            ..bench::Settings::default()
        };
        let text = format!("[{keys} key-value pairs, 1024 bytes per key-value, {clients} concurrent clients]");
        print_line(&format!("Start data scale check for work load {text}."))?;
        let (outcome, after) = measure(settings, &self.prefix, self.cleanup, global, memory).await?;
        let after = after.ok_or_else(|| unreadable("after"))?;
        if !outcome.errors.is_empty() {
            print_errors(&outcome)?;
            return Err(Failure::new(Exit::Error, ""));
        }
        let used = (after - before) / f64::from(1 << 20);
        print_line(&format!("PASS: Approximate system memory used : {used:.2} MB."))
    }
}

/// Fails if `prefix` contains keys, because a check deletes all keys under its prefix, or if it cannot be written.
async fn ensure_unused(prefix: &str, global: &Global) -> Result<(), Failure> {
    let client = global.client()?;
    let found = client.get(prefix.to_owned()).prefix().limit(1).send().await?;
    if !found.kvs.is_empty() {
        let why = format!("prefix {prefix:?} has keys. Delete with 'dipperctl del --prefix {prefix}' first");
        return Err(Failure::input(why));
    }
    probe_write(&client, &format!("{prefix}probe")).await?;
    Ok(())
}

/// Runs the put workload under `prefix`, calls `sample`, and then deletes the keys under `prefix`. Call
/// [`ensure_unused`] first.
async fn measure<T>(
    settings: bench::Settings,
    prefix: &str,
    cleanup: Cleanup,
    global: &Global,
    sample: impl AsyncFn() -> T,
) -> Result<(Outcome, T), Failure> {
    let settings = bench::Settings {
        conns: settings.clients.min(CONNECTIONS_MAX),
        threads: 1,
        key_prefix: prefix.to_owned(),
        ..settings
    };
    let plan = Plan::new(settings, Kind::Put, global)?;
    let stop_flag = plan.stop_flag();
    let mut load = tokio::task::spawn_blocking(|| plan.run(|| ()));
    let (done, interrupted) = tokio::select! {
        done = &mut load => (done, false),
        _ = tokio::signal::ctrl_c() => {
            stop_flag.store(true, Ordering::Relaxed);
            (load.await, true)
        }
    };
    let sampled = sample().await;
    cleanup.clean_up(prefix, global).await;
    if interrupted {
        return Err(Failure::new(Exit::Interrupted, "interrupted"));
    }
    let outcome = done.map_err(|error| Failure::new(Exit::Error, error.to_string()))??;
    Ok((outcome, sampled))
}

impl Cleanup {
    async fn clean_up(self, prefix: &str, global: &Global) {
        let cleaned = async {
            let client = global.client()?;
            let deleted = client.delete(prefix.to_owned()).prefix().send().await?;
            if self.auto_compact {
                let revision = deleted.header.map_or(0, |header| header.revision);
                print_remark(&format!(
                    "Compacting the history of all keys before revision {revision}"
                ));
                client.compact(revision).await?;
            }
            Ok::<_, Failure>(())
        };
        if let Err(failure) = cleaned.await {
            print_note(&format!("FAIL: Cleanup failed: {}", failure.message));
        }
        if self.auto_defrag {
            drop(defrag::defragment(&EndpointSelection::default(), global).await);
        }
    }
}

fn print_errors(outcome: &Outcome) -> Result<(), Failure> {
    print_line("FAIL: too many errors")?;
    for (text, count) in &outcome.errors {
        print_line(&format!("FAIL: ERROR({text}) -> {count}"))?;
    }
    Ok(())
}

/// Prints PASS or FAIL for each threshold. Returns an error if a threshold was missed or a request failed.
fn print_verdict(outcome: &Outcome, rate: u64) -> Result<(), Failure> {
    let per_second = outcome.done() as f64 / outcome.elapsed.as_secs_f64();
    let (slowest, deviation) = (outcome.latency.max() as f64 / 1e6, outcome.latency.stdev() / 1e6);
    let throughput_ok = per_second > RATE_FRACTION_MIN * rate as f64;
    let (latency_ok, stddev_ok) = (slowest <= LATENCY_MAX_SECONDS, deviation <= STDDEV_MAX_SECONDS);
    if !outcome.errors.is_empty() {
        print_errors(outcome)?;
    }
    for (passes, good, bad) in [
        (
            throughput_ok,
            format!("Throughput is {per_second:.0} writes/s"),
            format!("FAIL: Throughput too low: {per_second:.0} writes/s"),
        ),
        (
            latency_ok,
            format!("Slowest request took {slowest:.6}s"),
            format!("Slowest request took too long: {slowest:.6}s"),
        ),
        (
            stddev_ok,
            format!("Stddev is {deviation:.6}s"),
            format!("Stddev too high: {deviation:.6}s"),
        ),
    ] {
        print_line(&if passes { format!("PASS: {good}") } else { bad })?;
    }
    if outcome.errors.is_empty() && throughput_ok && latency_ok && stddev_ok {
        return print_line("PASS");
    }
    print_line("FAIL")?;
    Err(Failure::new(Exit::Error, ""))
}
