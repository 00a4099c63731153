//! The retry policy. Reads are hedged across endpoints. Writes go to one endpoint at a time, and are retried only if
//! the `error` module classifies the failure as not executed.
//!
//! ```text
//! read:   a ------150 ms------ no response ......
//!                             b ---- response        (the first response wins, other attempts are dropped)
//! write:  leader -- connection refused -- next endpoint -- response, or unknown outcome
//! ```
//! If the client has several endpoints, its writes set `hasleader`. A member that has no leader then rejects the write
//! immediately, and the client tries the next member.
//!
//! See `route` for endpoint selection, and `silence` for a member that stops responding.
//! Watches and keep-alives have their own reconnection logic.

use std::{
    collections::VecDeque,
    future::Future,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tonic::{Code, Response, Status};

use crate::{
    Error, Writes,
    error::{Disposition, classify_read, classify_write, from_status, with_sources},
    transport::{
        Transport,
        attempt::Attempt,
        hedge::Hedges,
        leader::{self, knows_new_leader},
        login::is_unknown_password,
        nearest,
        route::{Endpoint, Failure, Read, failure_of},
        silence,
    },
};

/// Backoff after every endpoint has failed: long enough to avoid spinning, but short compared to an election.
pub(crate) const ROUND_PAUSE: Duration = Duration::from_millis(25);

/// Maximum backoff for writes, as a multiple of [`ROUND_PAUSE`]. The backoff grows after each pass over all endpoints.
const BACKOFF_FACTOR_MAX: usize = 4;

/// The error that a call reports at its deadline.
#[derive(Default)]
pub(crate) struct LastError {
    pub error: Option<Error>,
    explains_outage: bool,
}

impl LastError {
    /// Keeps a rejected login, or a connected member's reason for being unavailable, because "connection refused" from
    /// another member would hide it. An expired token or a learner's refusal is no such reason.
    pub fn record(&mut self, endpoint: &Endpoint, error: Error) {
        let is_unavailable = match &error {
            Error::Server { code, .. } => *code == Code::Unavailable,
            other => matches!(other, Error::Unavailable { .. }),
        };
        let is_rejected = error.row() == Some(&proto::Error::AuthFailed);
        let explains_outage = is_rejected || (is_unavailable && endpoint.wire.is_open());
        if explains_outage || !self.explains_outage {
            (self.error, self.explains_outage) = (Some(error), explains_outage);
        }
    }
}

/// Retries and hedges `call` until a member responds or the deadline passes. `call` must be safe to repeat. The
/// first attempt goes to the best member for this kind of read.
pub(crate) async fn read<T, C, F>(transport: &Transport, read: Read, call: C) -> Result<T, Error>
where
    C: Fn(Arc<Endpoint>, Attempt) -> F,
    F: Future<Output = Result<Response<T>, Status>>,
{
    let (began, deadline) = (Instant::now(), transport.deadline());
    let (mut may_renew, mut last_error) = (true, LastError::default());
    // The endpoints without an attempt in flight. Read their order only once, because failures of concurrent calls
    // can change it.
    let mut idle = VecDeque::from(transport.route.order(read));
    let (endpoints, first) = (idle.len(), Arc::clone(&idle[0]));
    let checks_leader = read == Read::Serializable && endpoints > 1 && transport.options.writes == Writes::ToLeader;
    let mut in_flight = Hedges::new();
    let (mut attempts, mut failures, mut is_last_round) = (0, 0, false);
    while Instant::now() < deadline && !(idle.is_empty() && in_flight.is_empty()) {
        let mut hedge_after = ROUND_PAUSE;
        if !in_flight.commit(&mut idle)
            && let Some(endpoint) = idle.pop_front()
        {
            hedge_after = hedge_delay(transport, &endpoint, read);
            let attempt = read_attempt(&endpoint, deadline, checks_leader);
            let outcome = call(Arc::clone(&endpoint), attempt);
            in_flight.push(endpoint, async move { (attempt, outcome.await) });
            attempts += 1;
        }
        tokio::select! {
            biased;
            (endpoint, (attempt, outcome)) = in_flight.next() => match outcome {
                Ok(response) => {
                    on_read(transport, read, &first, &endpoint, attempts, began);
                    return Ok(response.into_inner());
                }
                // A serializable read requires a leader only to find out that the member has none. The member
                // still serves it, and later reads move if a survey finds a healthy member.
                Err(status) if attempt.requires_leader && status.message() == proto::Error::NoLeader.text() => {
                    endpoint.health().is_leaderless.store(true, Relaxed);
                    idle.push_front(endpoint);
                }
                Err(status) if may_renew && transport.route.invalidate_token(&from_status(&status), began) => {
                    may_renew = false;
                    idle.push_back(endpoint);
                }
                Err(status) if classify_read(&status) == Disposition::Final => return Err(from_status(&status)),
                Err(_) if is_last_round => {}
                // Each attempt with a wrong password is a denial in the audit log, so no endpoint is retried after one.
                Err(status) if is_unknown_password(&status) => {
                    transport.route.failed(&endpoint, failure_of(&status));
                    last_error.record(&endpoint, Error::from_text(Code::Unavailable, status.message()));
                    is_last_round = true;
                }
                Err(status) => {
                    transport.route.failed(&endpoint, failure_of(&status));
                    last_error.record(&endpoint, from_status(&status));
                    idle.push_back(endpoint);
                    failures += 1;
                    if failures >= idle.len() {
                        failures = 0;
                        pause(ROUND_PAUSE, deadline).await;
                    }
                }
            },
            () = sleep_until(deadline) => break,
            () = sleep(hedge_after), if endpoints > 1 => {
                silence::check_if_silent(transport, &first, transport.route.term());
            }
        }
    }
    Err(transport.deadline_error(last_error.error))
}

fn read_attempt(endpoint: &Endpoint, deadline: Instant, checks_leader: bool) -> Attempt {
    Attempt {
        deadline,
        requires_leader: checks_leader && !endpoint.health().is_leaderless.load(Relaxed),
    }
}

/// Returns how long an attempt on `endpoint` may take before the next endpoint is tried too.
fn hedge_delay(transport: &Transport, endpoint: &Endpoint, read: Read) -> Duration {
    let mut delay = transport.options.hedge_after;
    if !endpoint.wire.is_open() {
        delay = delay.min(transport.options.connect_timeout);
    }
    match read {
        Read::Linearizable => delay + endpoint.health().read_latency(),
        Read::Serializable | Read::Other => delay + endpoint.health().round_trip(),
    }
}

/// Records that `served` responded to a read that began at `first`.
fn on_read(
    transport: &Transport,
    read: Read,
    first: &Arc<Endpoint>,
    served: &Arc<Endpoint>,
    attempts: usize,
    began: Instant,
) {
    if !Arc::ptr_eq(first, served) {
        transport.route.succeeded(served);
        transport.route.set_read_leader(None);
    } else if attempts > 1 {
        transport.route.responded(served);
    }
    if read == Read::Linearizable && Arc::ptr_eq(first, served) {
        served.health().record_read_latency(began.elapsed());
    }
    nearest::survey_if_due(transport, served, began);
}

/// Returns `preferred` once it is connected, or another endpoint that connects first if that takes long. This gives
/// a distant member the time that it needs, without a call waiting that long for an unreachable one.
pub(crate) async fn connected(transport: &Transport, preferred: &Arc<Endpoint>) -> Result<Arc<Endpoint>, Status> {
    if preferred.wire.is_open() {
        return Ok(Arc::clone(preferred));
    }
    let mut others = transport.route.order(Read::Other);
    others.retain(|other| !Arc::ptr_eq(other, preferred));
    let connect_timeout = transport.options.connect_timeout;
    let stagger = connect_timeout.max(preferred.health().round_trip() * 4);
    let others = others.into_iter().zip(1..).map(|(other, turn)| async move {
        sleep(stagger.saturating_mul(turn)).await;
        other.wire.connect().await.map(|()| other)
    });
    let mut others: FuturesUnordered<_> = others.collect();
    let other = async {
        loop {
            if let Ok(other) = others.next().await? {
                return Some(other);
            }
        }
    };
    tokio::select! {
        biased;
        result = preferred.wire.connect() => result.map(|()| Arc::clone(preferred)),
        Some(other) = other => {
            transport.route.failed(preferred, Failure::Unresponsive);
            transport.route.succeeded(&other);
            Ok(other)
        }
    }
}

/// Tries `call` on one endpoint after another. Never retries once the write may have been executed.
pub(crate) async fn write<T, C, F>(transport: &Transport, call: C) -> Result<T, Error>
where
    C: Fn(Arc<Endpoint>, Attempt) -> F,
    F: Future<Output = Result<Response<T>, Status>>,
{
    let (began, deadline) = (Instant::now(), transport.deadline());
    let mut may_renew = true;
    let endpoints = transport.route.endpoint_count();
    let mut attempts = 0;
    let mut last_error = LastError::default();
    let attempt = Attempt {
        deadline,
        requires_leader: endpoints > 1,
    };
    while Instant::now() < deadline {
        let mut endpoint = leader::write_endpoint(transport).await;
        let mut is_sent = false;
        let outcome = timeout_at(deadline, async {
            endpoint = connected(transport, &endpoint).await?;
            // The call would log in too, but a timeout during its login would then count as an unknown outcome.
            if let Some(login) = endpoint.wire.pending_login() {
                Box::pin(silence::supervised(transport, &endpoint, endpoint.wire.log_in(login))).await?;
            }
            is_sent = true;
            silence::supervised(transport, &endpoint, call(Arc::clone(&endpoint), attempt)).await
        });
        match outcome.await {
            Ok(Ok(response)) => {
                if attempts > 0 {
                    transport.route.succeeded(&endpoint);
                }
                // Otherwise the leader lookup notices the end of a drain.
                if transport.options.writes == Writes::ToEndpoints {
                    nearest::survey_if_due(transport, &endpoint, began);
                }
                return Ok(response.into_inner());
            }
            // An unauthenticated request was not executed, so retrying is safe.
            Ok(Err(status)) if may_renew && transport.route.invalidate_token(&from_status(&status), began) => {
                may_renew = false;
                last_error.record(&endpoint, from_status(&status));
            }
            Ok(Err(status)) => last_error.record(&endpoint, on_write_error(transport, &endpoint, &status)?),
            Err(_) => {
                transport.route.failed(&endpoint, Failure::Unresponsive);
                if !is_sent && last_error.explains_outage {
                    break;
                }
                let error = Error::timeout(transport.options.call_deadline).at(&[&endpoint.name]);
                let cause = error.to_string();
                return Err(if is_sent {
                    Error::UnknownOutcome { cause }
                } else {
                    error
                });
            }
        }
        attempts += 1;
        // Back off longer after each pass over all endpoints, so that clients do not flood the cluster during a
        // slow election.
        let rounds = (attempts / endpoints).min(BACKOFF_FACTOR_MAX);
        pause(ROUND_PAUSE * rounds as u32, deadline).await;
    }
    Err(transport.deadline_error(last_error.error))
}

/// Records a failed write attempt. Returns `Ok(error)` if the write may be retried, and `Err(error)` if the call
/// must fail.
fn on_write_error(transport: &Transport, endpoint: &Arc<Endpoint>, status: &Status) -> Result<Error, Error> {
    tracing::debug!(
        endpoint = endpoint.name,
        error = status.message(),
        "write attempt failed"
    );
    match classify_write(status) {
        Disposition::Final => Err(from_status(status)),
        disposition => {
            if !knows_new_leader(status) {
                transport.route.failed(endpoint, failure_of(status));
            }
            leader::follow_hint(transport, status);
            if disposition == Disposition::NotExecuted {
                return Ok(from_status(status));
            }
            Err(Error::UnknownOutcome {
                cause: with_sources(status),
            })
        }
    }
}

async fn pause(length: Duration, deadline: Instant) {
    if !length.is_zero() {
        sleep_until(deadline.min(Instant::now() + length)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::attempt::download;

    /// Returns a transport with three endpoints that hedges immediately. No test connects to them.
    fn eager_transport() -> Transport {
        let options = crate::ConnectOptions {
            call_deadline: Duration::from_secs(30),
            hedge_after: Duration::ZERO,
            writes: Writes::ToEndpoints,
            ..Default::default()
        };
        let client = crate::Client::lazy(["unix:a", "unix:b", "unix:c"], options).unwrap();
        client.transport
    }

    #[tokio::test]
    async fn read_commits_to_the_response_that_is_arriving() {
        let transport = eager_transport();
        let hedges = tokio::sync::watch::Sender::new(());
        let call = async |endpoint: Arc<Endpoint>, _| {
            if endpoint.name != "unix:a" {
                let _running = hedges.subscribe();
                return std::future::pending().await;
            }
            while hedges.receiver_count() < 2 {
                tokio::task::yield_now().await;
            }
            // With this round trip, the download never counts as stalled.
            endpoint.health().record_connection(Duration::from_hours(1));
            download(hedges.closed()).await;
            download(sleep(ROUND_PAUSE * 3)).await;
            Ok(Response::new(hedges.receiver_count()))
        };
        assert_eq!(read(&transport, Read::Other, call).await, Ok(0));
    }

    #[tokio::test]
    async fn stalled_download_is_hedged() {
        let call = async |endpoint: Arc<Endpoint>, _| match &*endpoint.name {
            "unix:a" => download(std::future::pending()).await,
            _ => Ok(Response::new(())),
        };
        read(&eager_transport(), Read::Other, call).await.unwrap();
    }

    #[tokio::test]
    async fn rejected_login_replaces_an_earlier_outage_and_outlasts_a_refused_connection() {
        let client = crate::Client::builder().endpoints(["127.0.0.1:1"]).lazy().unwrap();
        let endpoint = client.transport.route.first();
        let mut last = LastError {
            error: Some(Error::from_text(Code::Unavailable, proto::Error::NoLeader.text())),
            explains_outage: true,
        };
        let rejected = Error::from_text(Code::InvalidArgument, proto::Error::AuthFailed.text());
        last.record(&endpoint, rejected.clone());
        let cause = "connection refused".to_owned();
        last.record(&endpoint, Error::Unavailable { cause });
        assert_eq!(last.error, Some(rejected));
    }
}
