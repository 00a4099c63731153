//! The background task that keeps a client's endpoints in step with the cluster's member list.
//!
//! ```text
//! read      a linearizable member list from the first endpoint that has one for this cluster
//! select    the voters that have started
//! verify    each URL that is not in use yet, by asking the server there for its cluster ID, member ID and term ID
//! install   one endpoint per voter, followed by the remaining configured endpoints
//! ```
//!
//! An advertised URL is meant for the members' own network. From the client's network it may lead nowhere, or to
//! another cluster, as `localhost:2379` does behind a port-forward. That is why new URLs are verified.
//!
//! An offline restore changes the cluster ID. The client follows the new cluster if a configured endpoint leads to it,
//! and no endpoint leads to the old one any more.

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt, future::join_all, stream::FuturesUnordered};
use proto::etcdserverpb::{Member, MemberListRequest, MemberListResponse, cluster_client::ClusterClient};
use tokio::{
    task::AbortHandle,
    time::{Instant, sleep, timeout, timeout_at},
};
use tonic::{Response, Status};

use crate::{
    ConnectOptions,
    error::{Disposition, classify_read, from_status},
    transport::{
        attempt::{Attempt, request_under},
        probe::term_id,
        route::{Endpoint, Failure, Read, Route, failure_of},
    },
};

/// Shortest sync interval, so that a mistaken unit does not flood the cluster.
const INTERVAL_MIN: Duration = Duration::from_millis(100);
/// Minimum pause before a sync that an endpoint failure triggers.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(1);
/// Limits on the voters followed and the URLs considered for each, which bound the number of connections.
const VOTERS_MAX: usize = 32;
const URLS_PER_VOTER_MAX: usize = 8;

/// The handle of the task, which all clones of a client share. Dropping it ends the task.
#[derive(Debug)]
pub(crate) struct AutoSync(AbortHandle);

impl AutoSync {
    pub fn start(route: &Arc<Route>, options: &Arc<ConnectOptions>, interval: Duration) -> Self {
        let syncer = Syncer {
            route: Arc::clone(route),
            options: Arc::clone(options),
            cluster_id: None,
            adopted: Vec::new(),
        };
        Self(tokio::spawn(syncer.run(interval.max(INTERVAL_MIN))).abort_handle())
    }
}

impl Drop for AutoSync {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The task's state. It holds no `Transport`, which would keep the task alive forever.
struct Syncer {
    route: Arc<Route>,
    options: Arc<ConnectOptions>,
    /// The cluster ID of the last list.
    cluster_id: Option<u64>,
    /// The endpoints of the voters in the last list.
    adopted: Vec<Arc<Endpoint>>,
}

impl Syncer {
    async fn run(mut self, interval: Duration) {
        let pause = interval.min(PAUSE_AFTER_FAILURE);
        loop {
            if let Some(list) = self.read_list().await {
                self.adopt(&list).await;
            }
            sleep(pause).await;
            // A failure may be the first sign of a membership change, so it cuts the interval short.
            let _ = timeout(interval.saturating_sub(pause), self.route.failure.notified()).await;
        }
    }

    /// Asks each endpoint in turn, and returns the first list that is current and belongs to this cluster.
    async fn read_list(&mut self) -> Option<Response<MemberListResponse>> {
        for endpoint in self.route.order(Read::Other) {
            let began = Instant::now();
            let read = || self.member_list(&endpoint, MemberListRequest { linearizable: true });
            let result = match read().await {
                Err(status) if self.route.invalidate_token(&from_status(&status), began) => read().await,
                result => result,
            };
            match result {
                Ok(list) if self.accepts(&endpoint, list.get_ref()).await => {
                    self.cluster_id = list.get_ref().header.map(|header| header.cluster_id);
                    self.route.succeeded(&endpoint);
                    return Some(list);
                }
                Ok(_) => self.route.failed(&endpoint, Failure::Refused),
                // An error such as a wrong password says nothing about the endpoint's health.
                Err(status) if classify_read(&status) == Disposition::Final => {}
                Err(status) => self.route.failed(&endpoint, failure_of(&status)),
            }
        }
        None
    }

    /// Returns whether `list` comes from a voter of this cluster, or of the one that has replaced it.
    async fn accepts(&self, from: &Arc<Endpoint>, list: &MemberListResponse) -> bool {
        if !is_from_voter(list, &list.members) {
            return false;
        }
        if self.is_from_this_cluster(list) {
            return true;
        }
        if !self.route.configured().contains(&from.name) {
            return false;
        }
        let endpoints = self.route.endpoints();
        let others = endpoints.iter().filter(|other| !Arc::ptr_eq(other, from));
        let probes = others.map(|other| self.member_list(other, MemberListRequest { linearizable: false }));
        let mut responses = join_all(probes).await.into_iter().flatten();
        !responses.any(|response| self.is_from_this_cluster(response.get_ref()))
    }

    /// Replaces the client's endpoints with those of the voters in `list` and the configured ones.
    async fn adopt(&mut self, list: &Response<MemberListResponse>) {
        let voters = list.get_ref().members.iter().filter(|member| is_started_voter(member));
        let lookups = voters.take(VOTERS_MAX).map(|voter| self.endpoint_for(voter, list));
        let found = join_all(lookups).await;
        let voter_count = found.len();
        let mut adopted: Vec<Arc<Endpoint>> = Vec::new();
        for endpoint in found.into_iter().flatten() {
            // Several members may advertise the same URL.
            if !adopted.iter().any(|other| other.name == endpoint.name) {
                adopted.push(endpoint);
            }
        }
        let configured = self.other_configured(&adopted);
        if !adopted.is_empty() && adopted.len() == voter_count {
            self.route.set_endpoints(adopted.clone(), configured);
        } else {
            // A configured endpoint may be the only way to reach some voter, so none is demoted to a fallback.
            self.route
                .set_endpoints([adopted.clone(), configured].concat(), Vec::new());
        }
        self.adopted = adopted;
    }

    /// Returns an endpoint in use that `voter` advertises, or else the first of its URLs to be verified.
    async fn endpoint_for(&self, voter: &Member, list: &Response<MemberListResponse>) -> Option<Arc<Endpoint>> {
        let urls = voter.client_ur_ls.iter().take(URLS_PER_VOTER_MAX);
        let candidates: Vec<_> = urls
            .filter_map(|url| self.route.endpoint_of(url, &self.options))
            .collect();
        let in_use = self.route.endpoints();
        if let Some(known) = candidates.iter().find(|candidate| contains(&in_use, candidate)) {
            return Some(Arc::clone(known));
        }
        let mut probes = FuturesUnordered::new();
        for candidate in candidates {
            probes.push(async move {
                // Only the response's header matters, so a local read is enough.
                let response = self.member_list(&candidate, MemberListRequest { linearizable: false });
                (response.await, candidate)
            });
        }
        while let Some((response, candidate)) = probes.next().await {
            let response = response.ok().filter(|response| term_id(response) == term_id(list));
            if let Some(response) = response.map(Response::into_inner)
                && self.is_from_this_cluster(&response)
                && is_from_voter(&response, &list.get_ref().members)
            {
                return Some(candidate);
            }
        }
        None
    }

    /// Returns the configured endpoints that are not among `adopted`. One whose member has left the list is replaced
    /// with an unconnected copy, which closes the connection to that member.
    fn other_configured(&self, adopted: &[Arc<Endpoint>]) -> Vec<Arc<Endpoint>> {
        let mut endpoints = self.route.endpoints();
        endpoints.retain(|endpoint| self.route.configured().contains(&endpoint.name) && !contains(adopted, endpoint));
        for endpoint in &mut endpoints {
            if contains(&self.adopted, endpoint)
                && let Some(unconnected) = self.route.new_endpoint(&endpoint.name, &self.options)
            {
                *endpoint = unconnected;
            }
        }
        endpoints
    }

    fn is_from_this_cluster(&self, response: &MemberListResponse) -> bool {
        let cluster_id = response.header.map(|header| header.cluster_id);
        self.cluster_id.is_none() || self.cluster_id == cluster_id
    }

    /// Sends one `MemberList` request, without retries.
    async fn member_list(
        &self,
        endpoint: &Endpoint,
        request: MemberListRequest,
    ) -> Result<Response<MemberListResponse>, Status> {
        let attempt = Attempt {
            deadline: Instant::now() + self.options.call_deadline,
            // etcd 3.4 ignores `linearizable`, but honours this flag.
            requires_leader: request.linearizable,
        };
        let mut client = ClusterClient::new(endpoint.wire.clone());
        match timeout_at(attempt.deadline, client.member_list(request_under(request, attempt))).await {
            Ok(response) => response,
            Err(elapsed) => {
                // The source marks the status as local, so the endpoint counts as unresponsive.
                let mut status = Status::unavailable("no response to a member list request");
                status.set_source(Arc::new(elapsed));
                Err(status)
            }
        }
    }
}

/// Returns whether `response` comes from one of the voters in `members`.
fn is_from_voter(response: &MemberListResponse, members: &[Member]) -> bool {
    let sender = response.header.map(|header| header.member_id);
    members
        .iter()
        .any(|member| Some(member.id) == sender && !member.is_learner)
}

/// Returns whether `member` votes and has started. A member publishes its name and client URLs on its first start.
fn is_started_voter(member: &Member) -> bool {
    !member.is_learner && !member.name.is_empty() && !member.client_ur_ls.is_empty()
}

fn contains(endpoints: &[Arc<Endpoint>], wanted: &Arc<Endpoint>) -> bool {
    endpoints.iter().any(|endpoint| Arc::ptr_eq(endpoint, wanted))
}
