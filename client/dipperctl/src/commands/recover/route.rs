//! Delivers a step of a recovery to one particular member, through `--endpoints` or at the member's client URLs.
//!
//! Each request names its member, and any other member only reports who it is. An endpoint may be a load balancer, so
//! one that reaches another member is tried again, on a new connection.

use std::time::Duration;

use dipper_client::{Code, Error};
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use proto::{
    node::RunningMember,
    recovery::{RecoverRequest, RecoverResponse, SurveyedMember, recover_request::Step},
};
use tokio::time::timeout;

use crate::{
    args::global::Global,
    failure::{Exit, Failure},
    support::member_clients::cause,
};

/// Number of connections to an endpoint that reaches other members. A load balancer that picks one of 3 members at
/// random misses the wanted one 20 times in a row in 0.03% of the cases.
const ATTEMPTS_MAX: usize = 20;
/// How long to wait for another endpoint once one has responded. The plan still asks every member at its peer URL.
const LATE_ENDPOINT_TIMEOUT: Duration = Duration::from_secs(3);
/// Default timeout of a step. The member may have to wait for its unreachable peers several times.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
/// Replaces the member's own advice, which is to use another member.
const AUDIT_LOG_FAILS: &str = "it cannot write its audit log. Repair that first: dipperctl doctor shows the cause";

/// The endpoints that respond, all of one cluster.
pub struct Routes<'a> {
    global: &'a Global,
    pub cluster_id: u64,
    /// Each endpoint, and the report of the member that responded there. Never empty.
    responding: Vec<(&'a str, RunningMember)>,
}

impl<'a> Routes<'a> {
    /// Asks each of `--endpoints` for its report.
    pub async fn discover(global: &'a Global) -> Result<Self, Failure> {
        let mut requests = FuturesUnordered::new();
        for endpoint in &global.endpoints {
            let client = global.client_of(&[endpoint])?;
            requests.push(async move { (endpoint.as_str(), client.recover(&RecoverRequest::default()).await) });
        }
        let (mut responding, mut failures) = (Vec::new(), Vec::new());
        let mut wait = Duration::MAX;
        while let Ok(Some((endpoint, response))) = timeout(wait, requests.next()).await {
            match response {
                Ok(response) => {
                    responding.push((endpoint, response.report.unwrap_or_default()));
                    wait = LATE_ENDPOINT_TIMEOUT;
                }
                Err(error) => failures.push(format!("{endpoint}: {}", explain(error))),
            }
        }
        let Some((first, RunningMember { cluster_id, .. })) = responding.first() else {
            let failures = failures.join("; ");
            let advice = if failures.contains(AUDIT_LOG_FAILS) {
                ""
            } else {
                ". Use root's credentials, and the client URL of a member that runs with its data"
            };
            let text = format!("no endpoint can plan a recovery: {failures}{advice}");
            return Err(Failure::new(Exit::Error, text));
        };
        if let Some((other, report)) = responding.iter().find(|(_, report)| report.cluster_id != *cluster_id) {
            return Err(Failure::arguments(format!(
                "{first} belongs to cluster {cluster_id:016x}, but {other} to cluster {:016x}. List only the cluster to \
                 recover in --endpoints",
                report.cluster_id
            )));
        }
        Ok(Self {
            global,
            cluster_id: *cluster_id,
            responding,
        })
    }

    pub fn reports(&self) -> impl Iterator<Item = &RunningMember> {
        self.responding.iter().map(|(_, report)| report)
    }

    /// Sends `step` to the member at the first endpoint that has responded.
    pub async fn send_to_any(&self, step: Step) -> Result<RecoverResponse, String> {
        let member = SurveyedMember {
            id: self.responding[0].1.id,
            ..SurveyedMember::default()
        };
        self.send(&member, Some(step)).await
    }

    /// Sends `step` to `member`, or only asks for its report. The error lists why each URL has failed.
    pub async fn send(&self, member: &SurveyedMember, step: Option<Step>) -> Result<RecoverResponse, String> {
        let request = RecoverRequest {
            cluster_id: self.cluster_id,
            member_id: member.id,
            step,
        };
        let endpoints = |is_own: bool| {
            let matching = self.responding.iter();
            let matching = matching.filter(move |(_, report)| (report.id == member.id) == is_own);
            matching.map(|(endpoint, _)| *endpoint)
        };
        let advertised = member.client_urls.iter().map(String::as_str);
        let advertised = advertised.filter(|url| self.responding.iter().all(|(endpoint, _)| endpoint != url));
        let mut failures = Vec::new();
        for url in endpoints(true).chain(advertised).chain(endpoints(false)) {
            let is_given = self.global.endpoints.iter().any(|endpoint| endpoint == url);
            let result = if is_given || url.starts_with("https://") || !self.global.uses_tls() {
                self.send_at(url, &request).await
            } else {
                Err("it has no TLS, unlike --endpoints".to_owned())
            };
            match result {
                Ok(response) => return Ok(response),
                Err(why) => failures.push(format!("{url}: {why}")),
            }
        }
        Err(failures.join("; "))
    }

    async fn send_at(&self, url: &str, request: &RecoverRequest) -> Result<RecoverResponse, String> {
        for _ in 0..ATTEMPTS_MAX {
            let mut client = self.global.client_of(&[url]).map_err(|failure| failure.message)?;
            if let Some(Step::Plan(_) | Step::ContinueAlone(_)) = request.step {
                client = client.with_deadline(self.global.command_timeout.unwrap_or(STEP_TIMEOUT));
            }
            let response = client.recover(request).await.map_err(explain)?;
            let ids = response.report.as_ref().map(|report| (report.cluster_id, report.id));
            if ids == Some((request.cluster_id, request.member_id)) {
                return Ok(response);
            }
        }
        Err("another member responds there".to_owned())
    }
}

fn explain(error: Error) -> String {
    match error {
        Error::Server {
            code: Code::Unimplemented,
            ..
        } => "it runs etcd, which needs --force-new-cluster".to_owned(),
        other if other.reason() == Some(proto::Reason::AuditLogFails) => AUDIT_LOG_FAILS.to_owned(),
        other => cause(other),
    }
}
