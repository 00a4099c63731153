//! Lease renewal benchmark. Each client has one lease and one stream, and waits for each response before renewing
//! again.

use std::time::{Duration, Instant};

use clap::Args;
use dipper_client::{Client, ConnectOptions, Writes};
use proto::etcdserverpb::{LeaseKeepAliveRequest, lease_client::LeaseClient};
use tokio::{sync::mpsc, task::JoinSet};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, transport::Channel};

use super::{channel::connect, load::Outcome, processes::Usage, report::Measured, settings::seconds};
use crate::{
    args::global::Global,
    failure::{Exit, Failure},
};

/// Lease TTL in seconds, long enough that no lease expires during a benchmark run.
const TTL: i64 = 3600;

#[derive(Clone, Debug, Args)]
pub struct Settings {
    /// Number of clients, each with one lease and one stream
    #[arg(long, default_value_t = 100)]
    pub clients: usize,
    /// Number of connections shared by the streams, spread over the endpoints
    #[arg(long, default_value_t = 10)]
    pub conns: usize,
    /// Duration of the run
    #[arg(long, default_value = "10", value_parser = seconds)]
    pub seconds: Duration,
    /// Server process IDs, for measuring their CPU time per renewal
    #[arg(long, value_delimiter = ',')]
    pub server_pids: Vec<u32>,
}

pub fn run(settings: &Settings, global: &Global) -> Result<Measured, Failure> {
    if settings.clients == 0 || settings.conns == 0 {
        return Err(Failure::arguments("--clients and --conns must not be 0"));
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let options = ConnectOptions {
            writes: Writes::ToEndpoints,
            ..global.options()
        };
        let client = Client::lazy(&global.endpoints, options).map_err(|error| Failure::arguments(error.to_string()))?;
        let failed = |error: &dyn std::fmt::Display| Failure::new(Exit::Error, error.to_string());
        let mut channels = Vec::new();
        for number in 0..settings.conns {
            channels.push(connect(&global.endpoints, number)?);
        }
        let mut leases = Vec::new();
        for _ in 0..settings.clients {
            leases.push(client.lease_grant(TTL).await.map_err(|error| failed(&error))?.id);
        }
        let before = (Usage::of_self()?, Usage::of_all(&settings.server_pids)?);
        let began = Instant::now();
        let mut renewing = JoinSet::new();
        for (number, lease) in leases.iter().enumerate() {
            let channel = channels[number % channels.len()].clone();
            renewing.spawn(renew(*lease, channel, began + settings.seconds));
        }
        let mut total = Outcome::new();
        while let Some(one) = renewing.join_next().await {
            total.add(&one.map_err(|error| failed(&error))?);
        }
        total.elapsed = began.elapsed();
        let cost = (Usage::of_self()?, Usage::of_all(&settings.server_pids)?);
        for lease in leases {
            client.lease_revoke(lease).await.map_err(|error| failed(&error))?;
        }
        Ok((total, cost.0.since(before.0), cost.1.since(before.1)))
    })
}

async fn renew(lease: i64, channel: Channel, until: Instant) -> Outcome {
    let mut outcome = Outcome::new();
    if let Err(status) = renew_until(lease, channel, until, &mut outcome).await {
        outcome.count_error(&status.to_string(), 1);
    }
    outcome
}

async fn renew_until(lease: i64, channel: Channel, until: Instant, outcome: &mut Outcome) -> Result<(), Status> {
    let (requests, outgoing) = mpsc::channel(1);
    let ended = || Status::unavailable("the stream ended early");
    let request = LeaseKeepAliveRequest { id: lease };
    // Queue the first request before waiting for the response stream to open.
    requests.send(request).await.map_err(|_| ended())?;
    let mut client = LeaseClient::new(channel);
    let mut sent = Instant::now();
    let mut responses = client
        .lease_keep_alive(ReceiverStream::new(outgoing))
        .await?
        .into_inner();
    loop {
        let response = responses.message().await?.ok_or_else(ended)?;
        if response.ttl <= 0 {
            return Err(Status::not_found(format!("lease {lease:x} expired or was revoked")));
        }
        outcome.latency.saturating_record(sent.elapsed().as_micros() as u64);
        if Instant::now() >= until {
            return Ok(());
        }
        sent = Instant::now();
        requests.send(request).await.map_err(|_| ended())?;
    }
}
