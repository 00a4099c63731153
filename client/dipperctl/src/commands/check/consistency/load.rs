//! Runs every workload on every connection, and then collects the final state.

use std::time::{Duration, Instant};

use checkers::{
    history::{Outcome, Put, Reply, Request, WatchRequest},
    rng::Rng,
    shared::final_read,
    workload::{self, Kind, Step},
};
use futures_util::future::{FutureExt, join_all, select_all};
use requests::{Connection, Driver, RecordedWatch, Requester, Service, Watching};
use tokio::time::{sleep, timeout};

use super::{
    session::{OPERATIONS_MAX, RETRY_PAUSE, Session, WORKLOADS},
    watcher,
};

/// Prefix of the keys that are attached to leases.
const LEASED: &str = "lease/attached/";
/// Maximum number of past revisions that a workload's watch replays.
const REPLAYED_MAX: u64 = 100;
const BURST_LENGTH: Duration = Duration::from_millis(10);

/// Sends up to `rate` requests per second until the session is stopped, and waits for the pending ones.
pub async fn run(session: &Session, connections: &[Connection], rate: u32, mut rng: Rng) {
    let count = connections.len() * WORKLOADS.len();
    let mut requesters = Vec::new();
    for connection in connections {
        for (kind, _) in WORKLOADS {
            let driver = Paced {
                session,
                connection,
                period: Duration::from_secs(count as u64) / rate,
                steps_left: OPERATIONS_MAX.div_ceil(count),
                rng: rng.fork(),
            };
            requesters.push(Requester::new(&session.recorder, connection, kind, driver));
        }
    }
    requests::run_all(requesters).await;
}

/// Drives a workload at a fixed rate, on a cluster that it shares with other clients.
struct Paced<'a> {
    session: &'a Session,
    connection: &'a Connection,
    period: Duration,
    steps_left: usize,
    rng: Rng,
}

impl<'a> Driver<'a> for Paced<'a> {
    const WATCHES_MAX: usize = 1;

    async fn next(&mut self, workload: &mut workload::Client) -> Option<Step> {
        self.steps_left = self.steps_left.checked_sub(1)?;
        // The clients start their requests in bursts, so that even at a low rate they overlap or follow closely.
        let period_ns = self.period.as_nanos() as u64;
        let offset = self.rng.between(Duration::ZERO, BURST_LENGTH.min(self.period / 4));
        let pause = Duration::from_nanos(period_ns - self.session.now() % period_ns) + offset;
        if !self.session.pause(pause).await {
            return None;
        }
        Some(match workload.next(&mut self.rng) {
            Step::Watch(request) => {
                let recent = *self.connection.delivered.borrow() - self.rng.below(REPLAYED_MAX) as i64;
                Step::Watch(WatchRequest {
                    start_revision: recent.max(self.session.first_revision),
                    ..request
                })
            }
            Step::Rest => {
                // Forget the leases, so that they expire.
                workload.continue_as(workload.kind);
                Step::Rest
            }
            Step::Request(request) => Step::Request(self.adapt(request)),
        })
    }

    fn done(&mut self, workload: &mut workload::Client, outcome: &Outcome, _: Service) {
        if workload.kind == Kind::Lease && !matches!(outcome, Outcome::Ok(_)) {
            workload.continue_as(Kind::Lease);
        }
    }

    fn follow(&self, watch: RecordedWatch<'a>) -> Watching<'a> {
        watcher::follow(watch)
    }
}

impl Paced<'_> {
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
pub async fn settle(session: &Session, connections: &[Connection], limit: Duration) {
    let expiries = connections
        .iter()
        .map(|connection| await_expiry(connection).boxed_local());
    if timeout(limit, select_all(expiries)).await.is_err() {
        session.doubt(format!(
            "no endpoint confirmed within {limit:?} that the leases had expired"
        ));
    }
    join_all(
        connections
            .iter()
            .map(|connection| catch_up(session, connection, limit)),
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
async fn catch_up(session: &Session, connection: &Connection, limit: Duration) {
    let began = Instant::now();
    let mut has_served = false;
    while began.elapsed() < limit {
        let process = session.recorder.new_process();
        let (outcome, _) = session.recorder.send(connection, process, &final_read()).await;
        if let Outcome::Ok(Reply::Txn { revision, .. }) = outcome {
            let caught_up = connection.delivers(revision);
            if timeout(connection.client.deadline(), caught_up).await.is_ok() {
                return;
            }
            has_served = true;
        }
        sleep(RETRY_PAUSE).await;
    }
    if has_served {
        let endpoint: String = connection.client.endpoints().collect();
        session.doubt(format!(
            "{endpoint} accepts writes, but its watch did not deliver them within {limit:?}"
        ));
    }
}
