//! Endpoint selection: tracks the preferred endpoint, the leader, and unresponsive endpoints.
//!
//! ```text
//! endpoints:     a  b  c                    calls start at `current`, which advances when it fails
//! leader:        none or (endpoint, term)   cleared when it fails or a response carries a newer term
//! unresponsive:  b until 12:00:05           tried last, even if it is the leader
//! drained:       c                          tried after the other responsive endpoints, even if it is the leader
//! fallback:      x  y                       configured endpoints that `auto_sync` has superseded; tried after the rest
//! ```
//!
//! The mutex around this state is held only briefly, and never across an await. See the `retry` module for the retry
//! policy.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, atomic::AtomicBool},
    time::Duration,
};

use tokio::{sync::Notify, time::Instant};
use tonic::Status;

use crate::{
    ConnectOptions, Error,
    error::is_from_server,
    transport::{
        address::Address, health::Health, login::Login, operation_stream::OperationStream, tls::Tls, wire::Wire,
    },
};

/// Minimum interval between leader lookups. An election takes about this long.
const LEADER_LOOKUP_INTERVAL: Duration = Duration::from_millis(200);

/// Duration for which an unresponsive endpoint moves to the end of the endpoint order. A paused or partitioned member
/// does not refuse connections, so every attempt on it would cost a full timeout.
const AVOIDED_FOR: Duration = Duration::from_secs(5);

/// The way in which an endpoint failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// The member returned an error. It is alive, but another one may succeed.
    Refused,
    /// The member has no leader.
    Leaderless,
    /// The member refuses this client's requests until an operator repairs it, even if it is the leader.
    Impaired,
    /// The connection failed or was lost, or the member did not respond.
    Unresponsive,
}

/// Returns the kind of failure that `status` shows.
pub(crate) fn failure_of(status: &Status) -> Failure {
    if status.message() == proto::Error::NoLeader.text() {
        Failure::Leaderless
    } else if status.message() == proto::AUDIT_LOG_FAILS.text() {
        Failure::Impaired
    } else if is_from_server(status) {
        Failure::Refused
    } else {
        Failure::Unresponsive
    }
}

/// One member's client URL and the connection to it.
#[derive(Debug)]
pub(crate) struct Endpoint {
    /// The URL as configured or advertised.
    pub name: String,
    pub wire: Wire,
    /// The stream that multiplexes key-value requests when [`ConnectOptions::streams`] is set.
    pub operations: OperationStream,
    /// Set once the member has returned `Unimplemented` for the operation stream.
    pub streams_unsupported: AtomicBool,
    /// The canonical address, for comparing endpoints.
    address_key: String,
}

impl Endpoint {
    fn new(name: &str, options: &ConnectOptions, credentials: &Credentials) -> Result<Self, Error> {
        let bad = |cause: String| Error::BadEndpoint {
            endpoint: name.to_owned(),
            cause,
        };
        let (address, is_tls) = Address::parse(name, credentials.tls.is_some()).map_err(bad)?;
        let of_this_machine = || Tls::of_this_machine().map_err(|error| bad(error.to_string()));
        let tls = is_tls.then(|| credentials.tls.clone().map_or_else(of_this_machine, Ok));
        Ok(Self {
            name: name.to_owned(),
            address_key: address.key(),
            wire: Wire::new(address, tls.transpose()?, options, credentials.login.clone()),
            operations: OperationStream::default(),
            streams_unsupported: AtomicBool::new(false),
        })
    }

    pub fn health(&self) -> &Health {
        self.wire.health()
    }
}

/// A Raft term, and the cluster that it belongs to.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Term {
    pub cluster_id: u64,
    pub number: u64,
}

/// The reason for a leader lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lookup {
    /// The leader is unknown.
    First,
    /// The last lookup found a leader that the client could not use.
    Repeated,
}

/// The kind of a read, which determines the best member for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Read {
    Linearizable,
    Serializable,
    /// Any other call that is safe to repeat.
    Other,
}

#[derive(Debug)]
struct Leader {
    /// `None` if this client cannot use the leader's URL. Writes then go through another member.
    endpoint: Option<Arc<Endpoint>>,
    term: u64,
}

#[derive(Debug, Default)]
struct RouteState {
    /// The endpoints in use. There is at least one.
    endpoints: Vec<Arc<Endpoint>>,
    /// Index of the first fallback endpoint, or the number of endpoints if there is none.
    fallback_start: usize,
    current: usize,
    leader: Option<Leader>,
    last_lookup: Option<Instant>,
    /// The endpoint for linearizable reads, if it is not the preferred one. See the `nearest` module.
    read_leader: Option<Arc<Endpoint>>,
    last_survey: Option<Instant>,
    /// The term of the last write or probe.
    term: Option<Term>,
    /// Addresses of unresponsive endpoints, and the time until which each is avoided.
    unresponsive: BTreeMap<String, Instant>,
}

/// An endpoint's fitness for calls, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Standing {
    Good,
    Drained,
    Unresponsive,
}

impl RouteState {
    /// Returns the indexes of all endpoints, starting at `current`.
    fn rotation(&self) -> impl Iterator<Item = usize> + use<> {
        (self.current..self.endpoints.len()).chain(0..self.current)
    }

    /// Returns the key by which endpoints are ordered. Lower ranks are tried first.
    fn rank(&self, at: usize) -> (Standing, bool) {
        let is_fallback = at >= self.fallback_start && at != self.current;
        (self.standing(&self.endpoints[at]), is_fallback)
    }

    fn standing(&self, endpoint: &Endpoint) -> Standing {
        if self.avoids(endpoint) {
            Standing::Unresponsive
        } else if endpoint.health().is_drained() {
            Standing::Drained
        } else {
            Standing::Good
        }
    }

    fn order(&self) -> Vec<usize> {
        let mut order: Vec<usize> = self.rotation().collect();
        // The sort is stable, so endpoints of equal rank keep their relative order.
        order.sort_by_key(|at| self.rank(*at));
        order
    }

    fn first(&self) -> usize {
        self.rotation().min_by_key(|at| self.rank(*at)).unwrap_or(self.current)
    }

    fn position(&self, endpoint: &Arc<Endpoint>) -> Option<usize> {
        self.endpoints.iter().position(|each| Arc::ptr_eq(each, endpoint))
    }

    fn avoids(&self, endpoint: &Endpoint) -> bool {
        // The map is almost always empty, so this rarely reads the clock.
        self.unresponsive
            .get(&endpoint.address_key)
            .is_some_and(|until| Instant::now() < *until)
    }
}

/// The endpoints and the routing state learned from their responses.
#[derive(Debug)]
pub(crate) struct Route {
    configured: Vec<String>,
    /// Whether any configured endpoint uses TLS. If so, advertised URLs without TLS are ignored.
    requires_tls: bool,
    credentials: Credentials,
    state: Mutex<RouteState>,
    /// Notified when an endpoint fails.
    pub failure: Notify,
}

/// Authentication and TLS settings, shared by all endpoints.
#[derive(Clone, Debug, Default)]
pub(crate) struct Credentials {
    pub login: Option<Arc<Login>>,
    pub tls: Option<Tls>,
}

impl Route {
    pub fn new<E>(endpoints: E, options: &ConnectOptions, credentials: Credentials) -> Result<Self, Error>
    where
        E: IntoIterator,
        E::Item: AsRef<str>,
    {
        let endpoints = endpoints
            .into_iter()
            .map(|name| Endpoint::new(name.as_ref(), options, &credentials).map(Arc::new))
            .collect::<Result<Vec<_>, _>>()?;
        if endpoints.is_empty() {
            return Err(Error::BadEndpoint {
                endpoint: String::new(),
                cause: "no endpoint given".to_owned(),
            });
        }
        Ok(Self {
            configured: endpoints.iter().map(|endpoint| endpoint.name.clone()).collect(),
            requires_tls: endpoints.iter().any(|endpoint| endpoint.wire.is_tls()),
            credentials,
            state: Mutex::new(RouteState {
                fallback_start: endpoints.len(),
                endpoints,
                ..RouteState::default()
            }),
            failure: Notify::new(),
        })
    }

    /// Drops the cached token if `error` shows that the server rejected it. Returns whether the failed call should be
    /// retried with a new token. `began` is the start time of that call.
    pub fn invalidate_token(&self, error: &Error, began: Instant) -> bool {
        self.credentials
            .login
            .as_ref()
            .is_some_and(|login| login.invalidate(error, began))
    }

    /// Returns the endpoints as they were configured. There is at least one.
    pub fn configured(&self) -> &[String] {
        &self.configured
    }

    /// Returns the endpoints in use, with the fallback endpoints last. There is at least one.
    pub fn endpoints(&self) -> Vec<Arc<Endpoint>> {
        self.state().endpoints.clone()
    }

    pub fn endpoint_count(&self) -> usize {
        self.state().endpoints.len()
    }

    /// Replaces the endpoints in use. `preferred` must not be empty. Calls in flight finish on their old endpoints,
    /// whose connections then close.
    pub fn set_endpoints(&self, preferred: Vec<Arc<Endpoint>>, fallback: Vec<Arc<Endpoint>>) {
        let mut state = self.state();
        state.fallback_start = preferred.len();
        let old = std::mem::replace(&mut state.endpoints, preferred);
        state.endpoints.extend(fallback);
        state.current = state.position(&old[state.current]).unwrap_or(0);
        if !old.iter().map(Arc::as_ptr).eq(state.endpoints.iter().map(Arc::as_ptr)) {
            (state.leader, state.read_leader) = (None, None);
        }
    }

    /// Returns the endpoints in the order to try them, for a call that any member can serve.
    pub fn order(&self, read: Read) -> Vec<Arc<Endpoint>> {
        let state = self.state();
        let mut order = state.order();
        if let (Some(leader), Read::Linearizable) = (&state.read_leader, read)
            && state.standing(leader) == Standing::Good
        {
            order.sort_by_key(|at| !Arc::ptr_eq(&state.endpoints[*at], leader));
        }
        order.into_iter().map(|at| Arc::clone(&state.endpoints[at])).collect()
    }

    /// Returns the first endpoint of [`Self::order`], followed by the others that are not fallbacks.
    pub fn survey_order(&self) -> Vec<Arc<Endpoint>> {
        let state = self.state();
        let first = state.first();
        let order = state.order().into_iter();
        let order = order.filter(|at| *at == first || *at < state.fallback_start);
        order.map(|at| Arc::clone(&state.endpoints[at])).collect()
    }

    /// Returns the first endpoint of [`Self::order`].
    pub fn first(&self) -> Arc<Endpoint> {
        let state = self.state();
        Arc::clone(&state.endpoints[state.first()])
    }

    /// Returns the leader, if it is known, responsive and not drained.
    pub fn leader(&self) -> Option<Arc<Endpoint>> {
        let mut state = self.state();
        let endpoint = Arc::clone(state.leader.as_ref()?.endpoint.as_ref()?);
        // An advertised URL was verified for one connection. The next one may reach another server.
        if state.position(&endpoint).is_none() && !endpoint.wire.is_open() {
            state.leader = None;
            return None;
        }
        (state.standing(&endpoint) == Standing::Good).then_some(endpoint)
    }

    /// Returns whether `endpoint` has recently been unresponsive.
    pub fn avoids(&self, endpoint: &Endpoint) -> bool {
        self.state().avoids(endpoint)
    }

    /// Returns whether `endpoint` is unresponsive or drained, and some other endpoint is in a better state.
    pub fn has_better_than(&self, endpoint: &Endpoint) -> bool {
        let state = self.state();
        state.rank(state.first()).0 < state.standing(endpoint)
    }

    /// Records that `endpoint` failed, so that the next call starts at another one.
    pub fn failed(&self, endpoint: &Arc<Endpoint>, failure: Failure) {
        tracing::debug!(endpoint = endpoint.name, ?failure, "endpoint failed");
        endpoint.wire.refresh_token();
        let mut state = self.state();
        if let Some(at) = state.position(endpoint)
            && (at == state.current || at == state.first())
        {
            // The preferred endpoints rotate among themselves, so that a failover does not wait for dead fallbacks.
            let is_last = [state.fallback_start, state.endpoints.len()].contains(&(at + 1));
            state.current = if is_last { 0 } else { at + 1 };
        }
        let leader = state.leader.as_ref().and_then(|leader| leader.endpoint.as_ref());
        if leader.is_some_and(|leader| Arc::ptr_eq(endpoint, leader)) {
            state.leader = None;
        }
        state.read_leader.take_if(|leader| Arc::ptr_eq(endpoint, leader));
        if matches!(failure, Failure::Leaderless | Failure::Impaired) && state.endpoints.len() == 1 {
            // A sole endpoint may be a load balancer, which would give a new connection to a healthy member.
            endpoint.wire.retire();
        }
        if matches!(failure, Failure::Unresponsive | Failure::Impaired) {
            let now = Instant::now();
            // Prune expired entries. A leader's URL may change on every restart, so the map could otherwise grow.
            state.unresponsive.retain(|_, until| now < *until);
            state
                .unresponsive
                .insert(endpoint.address_key.clone(), now + AVOIDED_FOR);
        }
        self.failure.notify_one();
    }

    /// Records that `endpoint` succeeded on a retry or hedge, and makes it the preferred endpoint.
    pub fn succeeded(&self, endpoint: &Arc<Endpoint>) {
        self.responded(endpoint);
        self.prefer(endpoint);
    }

    /// Stops avoiding `endpoint`.
    pub fn responded(&self, endpoint: &Endpoint) {
        self.state().unresponsive.remove(&endpoint.address_key);
    }

    /// Makes `endpoint` the preferred endpoint.
    pub fn prefer(&self, endpoint: &Arc<Endpoint>) {
        let mut state = self.state();
        if let Some(at) = state.position(endpoint) {
            state.current = at;
        }
    }

    pub fn term(&self) -> Option<Term> {
        self.state().term
    }

    /// Records a response's term. A newer term invalidates the cached leader.
    pub fn record_term(&self, cluster_id: u64, number: u64) {
        let mut state = self.state();
        state.leader.take_if(|leader| leader.term < number);
        let last = state.term.replace(Term { cluster_id, number });
        if last.is_some_and(|last| last.number < number) {
            state.read_leader = None;
        }
    }

    /// Records the leader of `term`, unless that of a later term is known. `None` means that it cannot be used.
    pub fn set_leader(&self, endpoint: Option<Arc<Endpoint>>, term: u64) {
        let mut state = self.state();
        if state.leader.as_ref().is_none_or(|leader| leader.term <= term) {
            state.leader = Some(Leader { endpoint, term });
        }
    }

    pub fn forget_leader(&self) {
        self.state().leader = None;
    }

    pub fn read_leader(&self) -> Option<Arc<Endpoint>> {
        self.state().read_leader.clone()
    }

    pub fn set_read_leader(&self, endpoint: Option<Arc<Endpoint>>) {
        self.state().read_leader = endpoint;
    }

    /// Returns the endpoint in use that matches the advertised `url`, or a new endpoint if there is no match. Returns
    /// `None` if the URL is invalid or would downgrade the client from TLS to plaintext.
    pub fn endpoint_of(&self, url: &str, options: &ConnectOptions) -> Option<Arc<Endpoint>> {
        let (address, is_tls) = Address::parse(url, self.credentials.tls.is_some()).ok()?;
        let key = address.key();
        match self.endpoints().into_iter().find(|each| each.address_key == key) {
            None if is_tls || !self.requires_tls => self.new_endpoint(url, options),
            known => known,
        }
    }

    /// Returns an unconnected endpoint with this client's credentials, or `None` if `name` is invalid.
    pub fn new_endpoint(&self, name: &str, options: &ConnectOptions) -> Option<Arc<Endpoint>> {
        Endpoint::new(name, options, &self.credentials).ok().map(Arc::new)
    }

    /// Returns the lookup that is due while there is no usable leader, if any, and records its start.
    pub fn begin_lookup(&self) -> Option<Lookup> {
        let mut state = self.state();
        let (lookup, interval) = match state.leader {
            None => (Lookup::First, LEADER_LOOKUP_INTERVAL),
            Some(_) => (Lookup::Repeated, AVOIDED_FOR),
        };
        begin_if_due(&mut state.last_lookup, Instant::now(), interval).then_some(lookup)
    }

    /// Returns whether there is a choice of endpoints and a survey is due. If so, records its start.
    pub fn begin_survey(&self, now: Instant, interval: Duration) -> bool {
        let mut state = self.state();
        state.endpoints.len() > 1 && begin_if_due(&mut state.last_survey, now, interval)
    }

    fn state(&self) -> MutexGuard<'_, RouteState> {
        self.state.lock().expect("no code that holds this lock can panic")
    }
}

fn begin_if_due(last: &mut Option<Instant>, now: Instant, interval: Duration) -> bool {
    let is_due = last.is_none_or(|last| now >= last + interval);
    if is_due {
        *last = Some(now);
    }
    is_due
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route(endpoints: &[&str]) -> Route {
        Route::new(endpoints, &ConnectOptions::default(), Credentials::default()).unwrap()
    }

    fn names(route: &Route) -> Vec<String> {
        route
            .order(Read::Other)
            .iter()
            .map(|endpoint| endpoint.name.clone())
            .collect()
    }

    #[tokio::test]
    async fn leader_failure_clears_cached_leader_and_selects_next_endpoint() {
        let route = route(&["127.0.0.1:1", "http://127.0.0.1:2"]);
        let options = ConnectOptions::default();
        route.set_leader(route.endpoint_of("http://127.0.0.1:1", &options), 3);
        let first = route.first();
        assert!(
            Arc::ptr_eq(&route.leader().unwrap(), &first),
            "the leader's URL should match the configured endpoint"
        );
        route.failed(&first, Failure::Refused);
        assert!(route.leader().is_none());
        assert_eq!(names(&route), ["http://127.0.0.1:2", "127.0.0.1:1"]);
        assert_eq!(route.first().name, "http://127.0.0.1:2");
    }

    #[tokio::test]
    async fn unresponsive_endpoint_is_tried_last_until_it_recovers() {
        let route = route(&["a:1", "b:2", "c:3"]);
        let options = ConnectOptions::default();
        let [a, b, c] = [0, 1, 2].map(|at| Arc::clone(&route.endpoints()[at]));
        route.failed(&a, Failure::Unresponsive);
        // The other endpoints return errors, but are still tried before the unresponsive one.
        route.failed(&b, Failure::Refused);
        route.failed(&c, Failure::Refused);
        assert_eq!(names(&route), ["b:2", "c:3", "a:1"]);
        route.set_leader(route.endpoint_of("a:1", &options), 3);
        assert!(route.leader().is_none(), "an unresponsive leader must be skipped");
        route.failed(&b, Failure::Unresponsive);
        route.failed(&c, Failure::Unresponsive);
        assert_eq!(names(&route).len(), 3, "unresponsive endpoints are still tried");
        assert_eq!(route.first().name, "a:1");
        route.succeeded(&c);
        assert_eq!(names(&route), ["c:3", "a:1", "b:2"]);
        assert_eq!(route.first().name, "c:3");
        // Let the avoidance period expire.
        route
            .state()
            .unresponsive
            .values_mut()
            .for_each(|until| *until = Instant::now());
        assert!(route.leader().is_some());
        route.failed(&c, Failure::Refused);
        assert_eq!(route.first().name, "a:1");
    }

    #[tokio::test]
    async fn newer_term_clears_cached_leader() {
        let route = route(&["127.0.0.1:1"]);
        route.set_leader(Some(route.first()), 3);
        route.record_term(1, 3);
        assert_eq!(route.leader().unwrap().name, "127.0.0.1:1");
        route.record_term(1, 4);
        assert!(route.leader().is_none());
    }

    #[tokio::test]
    async fn unusable_leader_is_looked_up_less_often() {
        let route = route(&["a:1"]);
        assert_eq!(route.begin_lookup(), Some(Lookup::First));
        route.set_leader(None, 3);
        route.state().last_lookup = Some(Instant::now() - LEADER_LOOKUP_INTERVAL);
        assert_eq!(route.begin_lookup(), None, "another lookup would find the same URL");
        route.state().last_lookup = Some(Instant::now() - AVOIDED_FOR);
        assert_eq!(route.begin_lookup(), Some(Lookup::Repeated));
    }

    #[tokio::test]
    async fn fallback_is_used_only_when_preferred_endpoints_are_unresponsive() {
        let route = route(&["a:1", "b:2", "x:3", "y:4"]);
        let [a, b, x, y] = <[_; 4]>::try_from(route.endpoints()).unwrap();
        route.set_endpoints(vec![a.clone(), b.clone()], vec![x.clone(), y.clone()]);
        route.failed(&a, Failure::Refused);
        assert_eq!(names(&route), ["b:2", "a:1", "x:3", "y:4"]);
        route.failed(&b, Failure::Unresponsive);
        assert_eq!(names(&route), ["a:1", "x:3", "y:4", "b:2"]);
        route.failed(&a, Failure::Unresponsive);
        assert_eq!(route.first().name, "x:3");
        route.failed(&x, Failure::Refused);
        assert_eq!(route.first().name, "y:4");
        // A fallback that works stays first, also after the avoidance period and another sync.
        route.state().unresponsive.clear();
        route.set_endpoints(vec![a, b], vec![x, y]);
        assert_eq!(names(&route), ["y:4", "a:1", "b:2", "x:3"]);
    }

    #[tokio::test]
    async fn invalid_endpoint_is_named_in_error() {
        for bad in [
            "",
            "ftp://a:1",
            "a",
            "http://",
            "http://a",
            "https://a",
            "unix://",
            "unixs:",
        ] {
            let error = Route::new([bad], &ConnectOptions::default(), Credentials::default()).unwrap_err();
            assert!(
                matches!(&error, Error::BadEndpoint { endpoint, .. } if endpoint == bad),
                "{error}"
            );
        }
    }
}
