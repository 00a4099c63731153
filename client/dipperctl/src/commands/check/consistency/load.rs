//! Runs every workload on every connection, and then collects the final state.

use std::{
    future::pending,
    time::{Duration, Instant},
};

use checkers::{
    history::{Outcome, Put, Reply, Request, WatchRequest},
    rng::Rng,
    shared::final_read,
    workload::{self, Kind, Step},
};
use futures_util::future::{FutureExt, join_all, select_all};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::recorder::{Connection, OPERATIONS_MAX, RETRY_PAUSE, Recorder, WORKLOADS};

/// Prefix of the keys that are attached to leases.
const LEASED: &str = "lease/attached/";
/// Maximum number of past revisions that a workload's watch replays.
const REPLAYED_MAX: u64 = 100;
const BURST_LENGTH: Duration = Duration::from_millis(10);

/// Sends up to `rate` requests per second until the recorder is stopped, and waits for the pending ones.
pub async fn run(recorder: &Recorder, connections: &[Connection], rate: u32, mut rng: Rng) {
    let count = connections.len() * WORKLOADS.len();
    let mut requesters = Vec::new();
    for connection in connections {
        for (kind, _) in WORKLOADS {
            let process = recorder.new_number();
            let requester = Requester {
                recorder,
                connection,
                process,
                workload: workload::Client::new(kind, process),
                rng: rng.fork(),
            };
            requesters.push(requester.run(Duration::from_secs(count as u64) / rate, OPERATIONS_MAX.div_ceil(count)));
        }
    }
    join_all(requesters).await;
}

/// A client with one request in flight, and at most one watch.
struct Requester<'a> {
    recorder: &'a Recorder,
    connection: &'a Connection,
    process: u32,
    workload: workload::Client,
    rng: Rng,
}

impl Requester<'_> {
    async fn run(mut self, period: Duration, steps_max: usize) {
        let (recorder, connection) = (self.recorder, self.connection);
        let mut watching = pending().boxed_local();
        for _ in 0..steps_max {
            // The clients start their requests in bursts, so that even at a low rate they overlap or follow closely.
            let period_ns = period.as_nanos() as u64;
            let offset = self.rng.between(Duration::ZERO, BURST_LENGTH.min(period / 4));
            let pause = Duration::from_nanos(period_ns - recorder.now() % period_ns) + offset;
            if !recorder.pause(pause).await {
                return;
            }
            let requested = tokio::select! {
                requested = self.step() => requested,
                never = &mut watching => match never {},
            };
            if let Some(request) = requested {
                watching = recorder.watch(connection, request, watch::Sender::new(0)).boxed_local();
            }
        }
    }

    /// Executes the workload's next step, or returns the watch that it requests.
    async fn step(&mut self) -> Option<WatchRequest> {
        match self.workload.next(&mut self.rng) {
            Step::Watch(request) => {
                let recent = *self.connection.delivered.borrow() - self.rng.below(REPLAYED_MAX) as i64;
                let start_revision = recent.max(self.recorder.first_revision);
                return Some(WatchRequest {
                    start_revision,
                    ..request
                });
            }
            // Forget the leases, so that they expire.
            Step::Rest => self.workload.continue_as(self.workload.kind),
            Step::Request(request) => {
                let request = self.adapt(request);
                let outcome = self.recorder.send(self.connection, self.process, &request).await;
                self.workload.done(&request, &outcome);
                if matches!(outcome, Outcome::Unknown(_)) {
                    self.process = self.recorder.new_number();
                }
                if self.workload.kind == Kind::Lease && !matches!(outcome, Outcome::Ok(_)) {
                    self.workload.continue_as(Kind::Lease);
                }
            }
        }
        None
    }

    /// Adapts a request that was generated for a dedicated Dipper cluster.
    fn adapt(&mut self, mut request: Request) -> Request {
        match &mut request {
            // A proxy may serve a serializable read from its cache, or from any member.
            Request::Range(range) => range.serializable = false,
            // Lease IDs are shared with other clients. The workload uses one only after a successful grant.
            Request::LeaseGrant { id, .. } => *id = 1 + self.rng.below(1 << 53) as i64,
            // Each lease gets its own keys, which would otherwise be overwritten before it expires.
            Request::Put(put) if put.lease != 0 => put.key = format!("{LEASED}{}/{}", put.lease, self.rng.below(2)),
            // This flag fails on a missing key, which would only clutter the report's errors.
            Request::Put(put) => put.ignore_lease = false,
            // A remaining TTL is only an estimate, so test that the lease exists with a put.
            Request::LeaseTimeToLive { id } => {
                return self.adapt(Request::Put(Put {
                    lease: *id,
                    ..Put::default()
                }));
            }
            _ => {}
        }
        request
    }
}

/// Waits up to `limit` for the leases to expire, and as long for each connection's final read.
pub async fn settle(recorder: &Recorder, connections: &[Connection], limit: Duration) {
    let expiries = connections
        .iter()
        .map(|connection| await_expiry(connection).boxed_local());
    if timeout(limit, select_all(expiries)).await.is_err() {
        recorder.doubt(format!(
            "no endpoint confirmed within {limit:?} that the leases had expired"
        ));
    }
    join_all(
        connections
            .iter()
            .map(|connection| catch_up(recorder, connection, limit)),
    )
    .await;
}

async fn await_expiry(connection: &Connection) {
    let leased = || connection.client.get(LEASED).prefix().count_only();
    while !leased().await.is_ok_and(|found| found.count == 0) {
        sleep(RETRY_PAUSE).await;
    }
}

/// Repeats the final read until the connection's watch has delivered its event.
async fn catch_up(recorder: &Recorder, connection: &Connection, limit: Duration) {
    let (began, mut has_served) = (Instant::now(), false);
    let mut delivered = connection.delivered.subscribe();
    while began.elapsed() < limit {
        let outcome = recorder.send(connection, recorder.new_number(), &final_read()).await;
        if let Outcome::Ok(Reply::Txn { revision, .. }) = outcome {
            let caught_up = delivered.wait_for(|delivered| *delivered >= revision);
            if timeout(connection.client.deadline(), caught_up).await.is_ok() {
                return;
            }
            has_served = true;
        }
        sleep(RETRY_PAUSE).await;
    }
    if has_served {
        let endpoint: String = connection.client.endpoints().collect();
        recorder.doubt(format!(
            "{endpoint} accepts writes, but its watch did not deliver them within {limit:?}"
        ));
    }
}
