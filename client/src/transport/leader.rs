//! Finds the leader, so that writes save one network hop.
//!
//! ```text
//! ask       the preferred endpoint for the leader's ID
//! locate    the endpoint that is known to lead to that member, or else the member's advertised URL
//! verify    that the server there is that member of the same cluster
//! ```
//!
//! An advertised URL is meant for the members' own network. From the client's network it may lead to another cluster,
//! as `localhost:2379` does behind a port-forward. Even that cluster's IDs may be the same, so a URL that is not in
//! use must also show the same term ID. Until a lookup succeeds, writes go through another member.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use proto::etcdserverpb::{MemberListRequest, cluster_client::ClusterClient};
use tokio::time::timeout;
use tonic::Status;

use crate::{
    ConnectOptions, Writes,
    error::LEADER_HINT,
    transport::{
        Transport,
        probe::{Job, PROBE_TIMEOUT, Report, probe},
        route::{Endpoint, Lookup, Route},
    },
};

/// Maximum time that a write waits for the lookup that it started. A longer lookup continues in the background.
const LOOKUP_WAIT_MAX: Duration = Duration::from_millis(150);

/// The source of the endpoint that a client uses for the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeaderUrl {
    /// Any URL that the leader advertises.
    Advertised,
    /// Only an endpoint that is already in use. With auto-sync, that task alone adds endpoints.
    Known,
}

/// Returns the endpoint for the next attempt of a write.
pub(crate) async fn write_endpoint(transport: &Transport) -> Arc<Endpoint> {
    if transport.options.writes == Writes::ToEndpoints {
        return transport.route.first();
    }
    if let Some(leader) = transport.route.leader() {
        return leader;
    }
    learn(transport).await;
    transport.route.leader().unwrap_or_else(|| transport.route.first())
}

/// Starts a lookup if one is due. Failures are ignored, because any member accepts writes.
pub(crate) async fn learn(transport: &Transport) {
    if transport.options.writes == Writes::ToEndpoints {
        return;
    }
    let Some(lookup) = transport.route.begin_lookup() else {
        return;
    };
    let allowed = match transport.auto_sync {
        Some(_) => LeaderUrl::Known,
        None => LeaderUrl::Advertised,
    };
    let task = look_up(Arc::clone(&transport.route), Arc::clone(&transport.options), allowed);
    if let (Some(task), Lookup::First) = (transport.probes.start(Job::LeaderLookup, task), lookup) {
        drop(timeout(LOOKUP_WAIT_MAX, task).await);
    }
}

/// Follows the hint that a Dipper member attaches to an error. A URL that is not in use needs a lookup first.
pub(crate) fn follow_hint(transport: &Transport, status: &Status) {
    let hint = status.metadata().get(LEADER_HINT).and_then(|value| value.to_str().ok());
    if let (Some(url), Writes::ToLeader) = (hint, transport.options.writes) {
        transport.route.forget_leader();
        if let Some(known) = endpoint_at(&transport.route, url, &transport.options, LeaderUrl::Known) {
            transport.route.set_leader(Some(known), 0);
        }
    }
}

/// Returns whether `status` reports a leader failure and also names the new leader. The client keeps using a member
/// that sends such an error, because that member is healthy and the next endpoint could be the failed leader.
pub(crate) fn knows_new_leader(status: &Status) -> bool {
    status.message() == proto::Error::TimeoutDueToLeaderFail.text() && status.metadata().contains_key(LEADER_HINT)
}

async fn look_up(route: Arc<Route>, options: Arc<ConnectOptions>, allowed: LeaderUrl) {
    let asked = route.first();
    let Some(report) = probe(&asked).await else { return };
    route.record_term(report.cluster_id, report.term);
    if report.is_from_leader() {
        route.set_leader(Some(asked), report.term);
    } else if report.leader != 0 {
        let mut known = route.endpoints().into_iter();
        let mut found = known.find(|each| each.health().member_id.load(Relaxed) == report.leader);
        if found.is_none() {
            let Some(url) = advertised_url(&asked, report.leader).await else {
                return;
            };
            found = endpoint_at(&route, &url, &options, allowed);
        }
        route.set_leader(verified(&route, found, report).await, report.term);
    }
}

/// Returns `endpoint` if the server there is the leader that `report` names.
async fn verified(route: &Route, endpoint: Option<Arc<Endpoint>>, report: Report) -> Option<Arc<Endpoint>> {
    // A probe of an unresponsive leader would hold up the lookup of its successor.
    let endpoint = endpoint.filter(|endpoint| !route.avoids(endpoint))?;
    let found = probe(&endpoint).await?;
    let is_in_use = route.endpoints().iter().any(|each| Arc::ptr_eq(each, &endpoint));
    let is_same_cluster = is_in_use || found.term_id == report.term_id;
    (is_same_cluster && (found.cluster_id, found.member_id) == (report.cluster_id, report.leader)).then_some(endpoint)
}

async fn advertised_url(asked: &Endpoint, member_id: u64) -> Option<String> {
    // The member list may be stale. That is acceptable, because the URL is verified.
    let request = MemberListRequest { linearizable: false };
    let mut client = ClusterClient::new(asked.wire.clone());
    let list = timeout(PROBE_TIMEOUT, client.member_list(request)).await.ok()?.ok()?;
    let mut members = list.into_inner().members.into_iter();
    let member = members.find(|member| member.id == member_id)?;
    member.client_ur_ls.into_iter().next()
}

fn endpoint_at(route: &Route, url: &str, options: &ConnectOptions, allowed: LeaderUrl) -> Option<Arc<Endpoint>> {
    let endpoint = route.endpoint_of(url, options)?;
    let is_known = route.endpoints().iter().any(|each| Arc::ptr_eq(each, &endpoint));
    (is_known || allowed == LeaderUrl::Advertised).then_some(endpoint)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Tls, transport::route::Credentials};

    #[tokio::test]
    async fn leader_url_is_not_used_if_it_drops_tls_or_must_be_verified_first() {
        let credentials = Credentials {
            login: None,
            tls: Some(Tls::trusting_anyone().unwrap()),
        };
        let options = ConnectOptions::default();
        let route = Route::new(["a:1"], &options, credentials).unwrap();
        for (url, allowed, expected) in [
            ("https://b:1", LeaderUrl::Advertised, Some("https://b:1")),
            ("http://b:1", LeaderUrl::Advertised, None),
            ("unix:///b", LeaderUrl::Advertised, None),
            ("http://a:1", LeaderUrl::Advertised, Some("a:1")),
            ("https://b:1", LeaderUrl::Known, None),
            ("https://a:1", LeaderUrl::Known, Some("a:1")),
        ] {
            let leader = endpoint_at(&route, url, &options, allowed);
            assert_eq!(leader.as_ref().map(|leader| leader.name.as_str()), expected, "{url}");
        }
    }

    #[test]
    fn member_is_assumed_to_know_new_leader_only_if_its_leader_failure_error_has_a_leader_hint() {
        let mut status = Status::unavailable(proto::Error::TimeoutDueToLeaderFail.text());
        assert!(
            !knows_new_leader(&status),
            "without a hint the member may be partitioned"
        );
        status.metadata_mut().insert(LEADER_HINT, "http://b:1".parse().unwrap());
        assert!(knows_new_leader(&status));
        let mut other = Status::unavailable(proto::Error::Timeout.text());
        other.metadata_mut().insert(LEADER_HINT, "http://b:1".parse().unwrap());
        assert!(!knows_new_leader(&other));
    }
}
