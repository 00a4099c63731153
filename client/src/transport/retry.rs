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
use tonic::{Response, Status};

use crate::{
    Client, Error, Writes,
    client::Attempt,
    error::{Disposition, classify_read, classify_write, from_status, is_from_server, with_sources},
    transport::{
        leader::knows_new_leader,
        route::{Endpoint, Failure, Read},
    },
};

/// Backoff after every endpoint has failed: long enough to avoid spinning, but short compared to an election.
pub(crate) const ROUND_PAUSE: Duration = Duration::from_millis(25);

/// Maximum backoff for writes, as a multiple of [`ROUND_PAUSE`]. The backoff grows after each pass over all endpoints.
const BACKOFF_FACTOR_MAX: usize = 4;

impl Client {
    /// Retries and hedges `call` until a member responds or the deadline passes. `call` must be safe to repeat.
    pub(crate) async fn read<T, C, F>(&self, call: C) -> Result<T, Error>
    where
        C: Fn(Arc<Endpoint>, Attempt) -> F,
        F: Future<Output = Result<Response<T>, Status>>,
    {
        self.read_as(Read::Other, call).await
    }

    /// Like [`Client::read`], but starts at the best member for this kind of read.
    pub(crate) async fn read_as<T, C, F>(&self, read: Read, call: C) -> Result<T, Error>
    where
        C: Fn(Arc<Endpoint>, Attempt) -> F,
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let (began, deadline) = (Instant::now(), self.deadline());
        let mut may_renew = true;
        // The endpoints without an attempt in flight. Read their order only once, because failures of concurrent calls
        // can change it.
        let mut idle = VecDeque::from(self.route.order(read));
        let (endpoints, first) = (idle.len(), Arc::clone(&idle[0]));
        let checks_leader = read == Read::Serializable && endpoints > 1 && self.options.writes == Writes::ToLeader;
        let mut in_flight = FuturesUnordered::new();
        let mut last_error = None;
        let (mut attempts, mut failures) = (0, 0);
        loop {
            let mut hedge_after = self.options.hedge_after;
            if let Some(endpoint) = idle.pop_front() {
                if self.options.connect_timeout < hedge_after && !endpoint.wire.is_open() {
                    hedge_after = self.options.connect_timeout;
                }
                hedge_after += match read {
                    Read::Linearizable => endpoint.health().read_latency(),
                    Read::Serializable | Read::Other => endpoint.health().round_trip(),
                };
                let attempt = Attempt {
                    deadline,
                    requires_leader: checks_leader && !endpoint.health().is_leaderless.load(Relaxed),
                };
                let outcome = call(Arc::clone(&endpoint), attempt);
                in_flight.push(async move { (endpoint, attempt, outcome.await) });
                attempts += 1;
            }
            tokio::select! {
                biased;
                Some((endpoint, attempt, outcome)) = in_flight.next() => match outcome {
                    Ok(response) => {
                        self.on_read(read, &first, &endpoint, attempts, began);
                        return Ok(response.into_inner());
                    }
                    // A serializable read requires a leader only to find out that the member has none. The member
                    // still serves it, and later reads move if a survey finds a healthy member.
                    Err(status) if attempt.requires_leader && status.message() == proto::Error::NoLeader.text() => {
                        endpoint.health().is_leaderless.store(true, Relaxed);
                        idle.push_front(endpoint);
                    }
                    Err(status) if may_renew && self.route.invalidate_token(&from_status(&status), began) => {
                        may_renew = false;
                        idle.push_back(endpoint);
                    }
                    Err(status) if classify_read(&status) == Disposition::Final => return Err(from_status(&status)),
                    Err(status) => {
                        self.route.failed(&endpoint, failure_of(&status));
                        last_error = Some(from_status(&status));
                        idle.push_back(endpoint);
                        failures += 1;
                        if failures >= idle.len() {
                            failures = 0;
                            pause(ROUND_PAUSE, deadline).await;
                        }
                    }
                },
                () = sleep_until(deadline) => return Err(self.deadline_error(last_error)),
                () = sleep(hedge_after), if !idle.is_empty() => self.check_if_silent(&first, self.route.term()),
            }
        }
    }

    /// Records that `served` responded to a read that began at `first`.
    fn on_read(&self, read: Read, first: &Arc<Endpoint>, served: &Arc<Endpoint>, attempts: usize, began: Instant) {
        if !Arc::ptr_eq(first, served) {
            self.route.succeeded(served);
            self.route.set_read_leader(None);
        } else if attempts > 1 {
            self.route.responded(served);
        }
        if read == Read::Linearizable && Arc::ptr_eq(first, served) {
            served.health().record_read_latency(began.elapsed());
        }
        self.survey_if_due(served, began);
    }

    /// Returns `preferred` once it is connected, or another endpoint that connects first if that takes long. This gives
    /// a distant member the time that it needs, without a call waiting that long for an unreachable one.
    pub(crate) async fn connected(&self, preferred: &Arc<Endpoint>) -> Result<Arc<Endpoint>, Status> {
        if preferred.wire.is_open() {
            return Ok(Arc::clone(preferred));
        }
        let mut others = self.route.order(Read::Other);
        others.retain(|other| !Arc::ptr_eq(other, preferred));
        let stagger = self.options.connect_timeout.max(preferred.health().round_trip() * 4);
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
                self.route.failed(preferred, Failure::Unresponsive);
                self.route.succeeded(&other);
                Ok(other)
            }
        }
    }

    /// Tries `call` on one endpoint after another. Never retries once the write may have been executed.
    pub(crate) async fn write<T, C, F>(&self, call: C) -> Result<T, Error>
    where
        C: Fn(Arc<Endpoint>, Attempt) -> F,
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let (began, deadline) = (Instant::now(), self.deadline());
        let mut may_renew = true;
        let endpoints = self.route.endpoint_count();
        let mut attempts = 0;
        let mut last_error = None;
        let attempt = Attempt {
            deadline,
            requires_leader: endpoints > 1,
        };
        while Instant::now() < deadline {
            let mut endpoint = self.write_endpoint().await;
            let mut is_sent = false;
            let outcome = timeout_at(deadline, async {
                endpoint = self.connected(&endpoint).await?;
                is_sent = true;
                self.supervised(&endpoint, call(Arc::clone(&endpoint), attempt)).await
            });
            match outcome.await {
                Ok(Ok(response)) => {
                    if attempts > 0 {
                        self.route.succeeded(&endpoint);
                    }
                    // Otherwise the leader lookup notices the end of a drain.
                    if self.options.writes == Writes::ToEndpoints {
                        self.survey_if_due(&endpoint, began);
                    }
                    return Ok(response.into_inner());
                }
                // An unauthenticated request was not executed, so retrying is safe.
                Ok(Err(status)) if may_renew && self.route.invalidate_token(&from_status(&status), began) => {
                    may_renew = false;
                    last_error = Some(from_status(&status));
                }
                Ok(Err(status)) => last_error = Some(self.on_write_error(&endpoint, &status)?),
                Err(_) => {
                    self.route.failed(&endpoint, Failure::Unresponsive);
                    let error = Error::timeout(self.options.call_deadline).at(&[&endpoint.name]);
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
        Err(self.deadline_error(last_error))
    }

    /// Records a failed write attempt. Returns `Ok(error)` if the write may be retried, and `Err(error)` if the call
    /// must fail.
    fn on_write_error(&self, endpoint: &Arc<Endpoint>, status: &Status) -> Result<Error, Error> {
        match classify_write(status) {
            Disposition::Final => Err(from_status(status)),
            disposition => {
                if !knows_new_leader(status) {
                    self.route.failed(endpoint, failure_of(status));
                }
                self.follow_hint(status);
                if disposition == Disposition::NotExecuted {
                    return Ok(from_status(status));
                }
                Err(Error::UnknownOutcome {
                    cause: with_sources(status),
                })
            }
        }
    }
}

async fn pause(length: Duration, deadline: Instant) {
    if !length.is_zero() {
        sleep_until(deadline.min(Instant::now() + length)).await;
    }
}

pub(crate) fn failure_of(status: &Status) -> Failure {
    if is_from_server(status) {
        Failure::Refused
    } else {
        Failure::Unresponsive
    }
}
