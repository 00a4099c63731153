//! Mass lease expiry benchmark: measures the delay from the last lease's deadline until the last key is deleted.
//!
//! Each lease has one key. Leases are granted as fast as the cluster allows, so one TTL later they expire at the same
//! high rate.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use clap::Args;
use dipper_client::Client;
use tokio::task::JoinSet;

use super::{load::Outcome, processes::Usage, report::Measured};
use crate::{
    args::global::Global,
    failure::{Exit, Failure},
};

const KEY_PREFIX: &str = "bench-lease-";
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Debug, Args)]
pub struct Settings {
    /// Number of leases, each with one key
    #[arg(long, default_value_t = 10_000)]
    pub leases: u64,
    /// Lease TTL in seconds; must be longer than it takes to grant all leases
    #[arg(long, default_value_t = 60)]
    pub ttl: i64,
    /// Number of clients granting leases
    #[arg(long, default_value_t = 64)]
    pub clients: usize,
    /// Fail if keys remain this many seconds after the last lease's deadline
    #[arg(long, default_value_t = 300)]
    pub patience: u64,
    /// Server process IDs, for measuring their CPU time per lease from the first deadline to the last deletion
    #[arg(long, value_delimiter = ',')]
    pub server_pids: Vec<u32>,
}

pub fn run(settings: &Settings, global: &Global) -> Result<Measured, Failure> {
    if settings.leases == 0 || settings.clients == 0 {
        return Err(Failure::arguments("--leases and --clients must not be 0"));
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let client = global.client()?;
        let ttl = Duration::from_secs(settings.ttl.unsigned_abs());
        let began = Instant::now();
        grant_all(&client, settings).await?;
        let granted = Instant::now();
        if granted - began > ttl {
            let text = format!(
                "granting took {:?}, longer than --ttl {}",
                granted - began,
                settings.ttl
            );
            return Err(Failure::new(Exit::Error, text));
        }
        tokio::time::sleep_until((began + ttl).into()).await;
        let servers = &settings.server_pids;
        let before = (Usage::of_self()?, Usage::of_all(servers)?);
        tokio::time::sleep_until((granted + ttl).into()).await;
        let late = wait_for_expiry(&client, granted + ttl, settings.patience).await?;
        let mut outcome = Outcome::new();
        outcome.elapsed = granted - began + late;
        let record = outcome.latency.record_n(late.as_micros() as u64, settings.leases);
        record.map_err(|error| Failure::new(Exit::Error, error.to_string()))?;
        Ok((
            outcome,
            Usage::of_self()?.since(before.0),
            Usage::of_all(servers)?.since(before.1),
        ))
    })
}

async fn grant_all(client: &Client, settings: &Settings) -> Result<(), Failure> {
    let next = Arc::new(AtomicU64::new(0));
    let mut clients = JoinSet::new();
    for _ in 0..settings.clients {
        let (client, next, (leases, ttl)) = (client.clone(), Arc::clone(&next), (settings.leases, settings.ttl));
        clients.spawn(async move {
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= leases {
                    return Ok(());
                }
                let lease = client.lease_grant(ttl).await?.id;
                client
                    .put(format!("{KEY_PREFIX}{number:08}"), "")
                    .lease(lease)
                    .send()
                    .await?;
            }
        });
    }
    while let Some(done) = clients.join_next().await {
        let done: Result<(), dipper_client::Error> =
            done.map_err(|error| Failure::new(Exit::Error, error.to_string()))?;
        done.map_err(|error| Failure::new(Exit::Error, error.to_string()))?;
    }
    Ok(())
}

/// Waits until all benchmark keys are deleted, and returns the time elapsed since `due`. Fails if keys remain
/// `patience` seconds after `due`.
async fn wait_for_expiry(client: &Client, due: Instant, patience: u64) -> Result<Duration, Failure> {
    loop {
        let found = client.get(KEY_PREFIX).prefix().count_only().send().await;
        let left = found
            .map_err(|error| Failure::new(Exit::Error, error.to_string()))?
            .count;
        if left == 0 {
            return Ok(due.elapsed());
        }
        if due.elapsed() > Duration::from_secs(patience) {
            let text = format!("{left} keys still exist {patience} s after their leases should have expired");
            return Err(Failure::new(Exit::Error, text));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
