//! Tells a member that has vanished, as in a zone that drops all packets, from one that is only slow.
//!
//! ```text
//! a call waits, and no byte has arrived for 100 ms      probe the member
//! 100 ms later                                          open a second connection, and poll the other members
//! 200 ms later                                          avoid the member, and move its watches and keep-alives
//! another member reports a new leader                   close the connection
//! ```
//! Each wait grows with the round-trip time, and any byte from the member ends the check. The second connection shows
//! that a member is alive even if the probe is queued behind a large request.
//!
//! Only the last step can fail a call: the writes in flight get an unknown outcome. It needs the cluster's own verdict,
//! an election, so a stall that the cluster tolerates causes no error.

use std::{
    future::Future,
    pin::pin,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use futures_util::future::join_all;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use crate::transport::{
    Transport,
    health::Eviction,
    probe::{Job, Report, probe},
    route::{Endpoint, Failure, Route, Term},
};

/// The unit of the waits in the diagram.
const PATIENCE: Duration = Duration::from_millis(100);
/// Shortest interval between polls of another member. It grows to 10% of the duration of the check.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(40);
/// Maximum duration of a check. With default options, the keepalive has closed a silent connection by then.
pub(super) const CHECK_DURATION_MAX: Duration = Duration::from_secs(10);
/// Pause after a member has proved to be alive on a second connection, which limits the rate of such connections.
const PAUSE_AFTER_DIAL: Duration = Duration::from_secs(1);

/// Awaits `call`, and checks on `endpoint` for as long as the call is slow.
pub(crate) async fn supervised<F: Future>(transport: &Transport, endpoint: &Arc<Endpoint>, call: F) -> F::Output {
    let (mut call, term) = (pin!(call), transport.route.term());
    loop {
        match timeout(quiet_limit(endpoint), &mut call).await {
            Ok(output) => return output,
            Err(_) => check_if_silent(transport, endpoint, term),
        }
    }
}

/// Starts a check if `endpoint` has sent nothing for a while. `term` is the term known when the slow call began.
pub(crate) fn check_if_silent(transport: &Transport, endpoint: &Arc<Endpoint>, term: Option<Term>) {
    if !endpoint.wire.is_open() || endpoint.health().last_heard().elapsed() < quiet_limit(endpoint) {
        return;
    }
    let job = Job::SilenceCheck(endpoint.name.clone());
    let task = check(Arc::clone(&transport.route), Arc::clone(endpoint), term);
    transport.probes.start(job, task);
}

/// Takes the steps of the diagram, if there is another endpoint. Without a `term`, only a later election counts.
pub(super) async fn check(route: Arc<Route>, endpoint: Arc<Endpoint>, term: Option<Term>) {
    let mut others = route.endpoints();
    others.retain(|other| !Arc::ptr_eq(other, &endpoint));
    if !others.is_empty() {
        let check = Check {
            route,
            endpoint,
            others,
            began: Instant::now(),
        };
        drop(timeout(CHECK_DURATION_MAX, check.run(term)).await);
    }
}

/// Returns once a stream should leave `endpoint`, because that member is silent or drained and another is not.
/// `evictions` must come from the endpoint's health, from before the stream was opened. This is cancel safe.
pub(crate) async fn evicted(
    transport: &Transport,
    endpoint: &Arc<Endpoint>,
    evictions: &mut watch::Receiver<Eviction>,
) {
    loop {
        evictions.changed().await.expect("the endpoint owns the sender");
        let eviction = *evictions.borrow();
        if eviction == Eviction::ToNewConnection || transport.route.has_better_than(endpoint) {
            return;
        }
    }
}

fn quiet_limit(endpoint: &Endpoint) -> Duration {
    PATIENCE + endpoint.health().round_trip()
}

/// Returns the time for a new connection: 3 round trips with TLS 1.3, and a margin.
pub(super) fn dial_limit(endpoint: &Endpoint) -> Duration {
    PATIENCE * 2 + endpoint.health().round_trip() * 7 / 2
}

struct Check {
    route: Arc<Route>,
    endpoint: Arc<Endpoint>,
    others: Vec<Arc<Endpoint>>,
    began: Instant,
}

impl Check {
    async fn run(&self, term: Option<Term>) {
        let mut first_probe = pin!(probe(&self.endpoint));
        if timeout(quiet_limit(&self.endpoint), &mut first_probe).await.is_ok() || self.has_heard(&self.endpoint) {
            return;
        }
        let (term, election) = (watch::Sender::new(term), watch::Sender::new(None));
        let polls = join_all(self.others.iter().map(|other| self.poll(other, &term, &election)));
        let second_connection = async {
            if !self.endpoint.wire.is_host_alive().await {
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            biased;
            () = second_connection => {
                self.route.responded(&self.endpoint);
                sleep(PAUSE_AFTER_DIAL).await;
            }
            () = self.judge(election.subscribe()) => {}
            _ = polls => {}
        }
    }

    /// Takes the last two steps of the diagram, unless the member responds first.
    async fn judge(&self, mut election: watch::Receiver<Option<Report>>) {
        let (endpoint, dialled) = (&self.endpoint, Instant::now());
        let mut avoided: Vec<&Arc<Endpoint>> = Vec::new();
        while !self.has_heard(endpoint) {
            // A zone takes all its members with it, so the other connected ones are judged too.
            for each in self.others.iter().chain([endpoint]) {
                let is_silent = each.wire.is_open() && !self.has_heard(each) && dialled.elapsed() >= dial_limit(each);
                if is_silent && !avoided.iter().any(|other| Arc::ptr_eq(other, each)) {
                    self.route.failed(each, Failure::Unresponsive);
                    each.health().evict_streams(Eviction::ToBetterEndpoint);
                    avoided.push(each);
                }
            }
            if dialled.elapsed() >= dial_limit(endpoint) && election.borrow_and_update().is_some() {
                self.route.failed(endpoint, Failure::Unresponsive);
                return endpoint.wire.close();
            }
            drop(timeout(POLL_INTERVAL_MIN, election.changed()).await);
        }
        if avoided.iter().any(|each| Arc::ptr_eq(each, endpoint)) {
            self.route.responded(endpoint);
        }
    }

    /// Probes `other` repeatedly, and publishes a report that names a leader elected after `term`. If no term is known,
    /// the first report sets it.
    async fn poll(
        &self,
        other: &Arc<Endpoint>,
        term: &watch::Sender<Option<Term>>,
        election: &watch::Sender<Option<Report>>,
    ) {
        loop {
            if let Some(report) = probe(other).await {
                let reported = Term {
                    cluster_id: report.cluster_id,
                    number: report.term,
                };
                let mut known = reported;
                term.send_modify(|term| known = *term.get_or_insert(reported));
                if reported.cluster_id == known.cluster_id {
                    self.route.responded(other);
                    let silent_member = self.endpoint.health().member_id.load(Relaxed);
                    if reported.number > known.number && ![0, silent_member].contains(&report.leader) {
                        self.route.record_term(report.cluster_id, report.term);
                        // The check may end with this report, so do not wait for the leader's own. A later lookup
                        // could be slow: "no leader" errors move the client to the member that notices the failure
                        // last, which is the most distant one.
                        let leads = |each: &&Arc<Endpoint>| each.health().member_id.load(Relaxed) == report.leader;
                        if let Some(leader) = self.others.iter().find(leads) {
                            self.route.set_leader(Some(Arc::clone(leader)), report.term);
                        }
                        election.send_replace(Some(report));
                    }
                }
            }
            sleep(POLL_INTERVAL_MIN.max(self.began.elapsed() / 10)).await;
        }
    }

    fn has_heard(&self, endpoint: &Endpoint) -> bool {
        endpoint.health().last_heard() >= self.began
    }
}
