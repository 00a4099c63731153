//! Decides whether a member that is unready admits, holds or refuses a request. The decision is pure: `steering`
//! gathers the facts, carries out the action, and asks again after a hold.

use std::{net::IpAddr, time::Duration};

use tokio::time::Instant;

use super::{
    Link,
    library::{Library, Refusal},
    refusals::{Attempt, Refusals},
    trial::Trial,
};
use crate::{
    limits::{BALANCER_NOTICES_AFTER, ELECTION_WAIT_MAX, EVICTION_INTERVAL_MIN, REFUSAL_PAUSE},
    rpc::table::Rpc,
};

/// Number of refusals of one Go request after which its client seems to have only a load balancer, and must reconnect.
const REFUSALS_BEFORE_RECONNECT: u32 = 4;

/// The member's state at the time of a decision.
#[derive(Clone, Copy)]
pub(super) struct Facts {
    pub now: Instant,
    pub link: Link,
    pub link_since: Instant,
    pub has_leader: bool,
    /// Whether the member has caught up once since its start, and so may serve its keys.
    pub has_served: bool,
    /// Whether the member is drained, and has evicted its clients.
    pub is_drained: bool,
    pub drain_delay: Duration,
    pub request_timeout: Duration,
}

/// The connection that carries a request.
pub(super) struct Connection<'a> {
    pub host: IpAddr,
    pub connected_at: Instant,
    /// `None` unless the client has waited for its handshake. Only then is it known not to be a proxy, which would pass
    /// a reset on as an error.
    pub trial: Option<&'a mut Trial>,
}

/// A request that has not been executed.
pub(super) struct Request {
    pub library: Library,
    pub rpc: Rpc,
    pub timeout: Option<Duration>,
    pub fingerprint: u64,
    /// Whether gRPC keeps the request for a retry.
    pub is_small: bool,
    /// Whether a member without a leader can serve the request.
    pub is_local: bool,
    pub arrived_at: Instant,
    /// When a refusal that has been counted, but postponed, is due.
    pub refusal_due_at: Option<Instant>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Decision {
    pub action: Action,
    /// Whether the connection gets a GOAWAY.
    pub closes: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Admit,
    Refuse(Refusal),
    /// Refuse once the GOAWAY has been sent, so that the retry cannot pick this connection again.
    RefuseAfterClose(Refusal),
    /// Decide again at this time, or when the link changes.
    Hold(Instant),
}

/// Returns what to do with `request`, and records a refusal in `refusals` or in the connection's trial.
pub(super) fn decide(
    request: &mut Request,
    connection: Connection<'_>,
    refusals: &mut Refusals,
    facts: &Facts,
) -> Decision {
    let is_direct = connection.trial.is_some();
    let refusal = request.library.refusal(request.rpc, is_direct && request.is_small);
    // The client's endpoint may be a load balancer that has not noticed the fault yet, and would choose another member
    // for a new connection. Later, it might have none left.
    let may_reconnect = is_direct && (facts.link != Link::CutOff || facts.link_age() < BALANCER_NOTICES_AFTER);

    let Some(refusal) = refusal else {
        let needs_other_member = !facts.link.is_useful() && !can_serve(request, facts);
        return Action::Admit.closing_if(needs_other_member && may_reconnect);
    };
    if let Some(due_at) = request.refusal_due_at {
        return refuse_unless_back(refusal, due_at, facts.link.is_useful(), facts).into();
    }
    if let Some(until) = outcome_known_at(request, refusal, facts).filter(|until| facts.now < *until) {
        return Action::Hold(until).closing_if(facts.link == Link::CutOff && may_reconnect);
    }
    if facts.link.is_useful() {
        let attempt = request.attempt(refusal, &connection);
        let trial = connection
            .trial
            .filter(|_| facts.is_drained && can_be_retried_often(request));
        let action = if trial.is_some_and(|trial| trial.refuses(attempt, facts.now)) {
            Action::Refuse(refusal)
        } else {
            Action::Admit
        };
        return action.into();
    }
    if can_serve(request, facts) {
        return Action::Admit.into();
    }
    if refusal == Refusal::NodeError {
        return hold_node(request, facts).closing_if(may_reconnect);
    }
    turn_away(request, refusal, &connection, refusals, facts, may_reconnect)
}

/// Returns whether a member that cannot serve all requests can serve this one.
fn can_serve(request: &Request, facts: &Facts) -> bool {
    match request.rpc {
        Rpc::MemberList => request.is_local,
        // Renewals need only a leader.
        Rpc::LeaseKeepAlive => facts.has_leader && facts.link == Link::CatchingUp && facts.has_served,
        _ => request.is_local && facts.has_served,
    }
}

/// Returns the time until which it is unclear whether another member would serve the request sooner.
fn outcome_known_at(request: &Request, refusal: Refusal, facts: &Facts) -> Option<Instant> {
    let until = match facts.link {
        _ if request.is_local => return None,
        Link::Electing => request.arrived_at + ELECTION_WAIT_MAX,
        // gRPC retries a reset only once, and a blip may have cut off all members.
        Link::CutOff if refusal == Refusal::Reset => facts.link_since + EVICTION_INTERVAL_MIN,
        _ => return None,
    };
    let latest = request.timeout.map(|timeout| request.held_until(timeout));
    Some(latest.map_or(until, |latest| latest.min(until)))
}

/// Returns whether an application's request survives a refusal by every drained member. Only etcd's Go client retries
/// that often: gRPC itself retries once, and Node's `etcd3` 3 times.
fn can_be_retried_often(request: &Request) -> bool {
    let is_retried = !request.rpc.has_response_stream() || request.library.resumes(request.rpc);
    request.library == Library::EtcdGo && request.rpc.is_client_traffic() && is_retried
}

/// Holds a request of Node's `etcd3` for most of its time. That library stops using even its only host after 3 errors,
/// so it is refused only if the request would fail anyway.
fn hold_node(request: &Request, facts: &Facts) -> Action {
    if facts.link == Link::Learner {
        return Action::Refuse(Refusal::NodeError);
    }
    let timeout = request.timeout.unwrap_or(Duration::MAX).min(facts.request_timeout);
    let may_succeed = facts.link == Link::CatchingUp && facts.has_served;
    refuse_unless_back(Refusal::NodeError, request.held_until(timeout), may_succeed, facts)
}

/// Refuses a request that this member cannot serve, unless it has returned so often that its client has no other member.
fn turn_away(
    request: &mut Request,
    refusal: Refusal,
    connection: &Connection<'_>,
    refusals: &mut Refusals,
    facts: &Facts,
    may_reconnect: bool,
) -> Decision {
    let follows_login = request.library == Library::EtcdGo && request.rpc.has_response_stream();
    if follows_login && refusals.logins.take(connection.host, facts.now) {
        return Action::Admit.into();
    }
    let count = refusals.refuse(request.attempt(refusal, connection), facts.now);
    let is_go = matches!(refusal, Refusal::GoError | Refusal::GoStreamError);
    // This may be a new request with the same content, which a restart must not fail. The pauses make the client's
    // attempts last longer than etcd's request timeout.
    if is_go && count != Some(1) && request.timeout.is_none() && !facts.has_served {
        let due_at = facts.now + REFUSAL_PAUSE;
        request.refusal_due_at = Some(due_at);
        return Action::Hold(due_at).into();
    }
    match (refusal, count) {
        (Refusal::GoError, None) if request.rpc == Rpc::Authenticate => {
            refusals.logins.add(connection.host, facts.now);
            Action::Admit.into()
        }
        (_, None) => Action::Admit.into(),
        (Refusal::Reset, Some(_)) => Action::RefuseAfterClose(refusal).closing_if(true),
        (Refusal::GoError, Some(REFUSALS_BEFORE_RECONNECT)) => {
            Action::Refuse(refusal).closing_if(may_reconnect && facts.link_age() < facts.drain_delay)
        }
        (_, Some(_)) => Action::Refuse(refusal).into(),
    }
}

fn refuse_unless_back(refusal: Refusal, due_at: Instant, is_back: bool, facts: &Facts) -> Action {
    if is_back {
        Action::Admit
    } else if facts.now < due_at {
        Action::Hold(due_at)
    } else {
        Action::Refuse(refusal)
    }
}

impl Facts {
    fn link_age(&self) -> Duration {
        self.now - self.link_since
    }
}

impl Request {
    fn attempt(&self, refusal: Refusal, connection: &Connection<'_>) -> Attempt {
        Attempt {
            fingerprint: self.fingerprint,
            timeout: self.timeout,
            refusal,
            connected_at: connection.connected_at,
        }
    }

    /// Returns the end of the longest hold, which leaves the client 1/3 of `timeout` for a retry.
    fn held_until(&self, timeout: Duration) -> Instant {
        self.arrived_at + timeout * 2 / 3
    }
}

impl Action {
    fn closing_if(self, closes: bool) -> Decision {
        Decision { action: self, closes }
    }
}

impl From<Action> for Decision {
    fn from(action: Action) -> Self {
        action.closing_if(false)
    }
}

#[cfg(test)]
mod tests;
