//! Samples the status of all members over their peer ports, so that a client needs to reach only one member.
//!
//! The `doctor` crate runs its health checks on these samples.

use std::{
    collections::VecDeque,
    sync::{Arc, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use api::{
    metrics::{
        exposition,
        process::Process,
        recent::{self, RecentLoad, Totals},
        render,
    },
    web::http::variables,
};
use doctor::{Cluster, MemberReport, Metrics, NoReport, Status};
use host::unix_ms;
use proto::node::Member;
use replica::MemberId;
use serde_json::json;
use tokio::{sync::Mutex, time::sleep};

use super::metrics::MetricsSource;
use crate::{
    limits,
    node::{Node, others::Peer},
    peer::NOT_A_MEMBER,
};

/// Path of the status page on the peer port.
pub const PAGE: &str = doctor::STATUS_PAGE;

pub struct StatusSamples {
    node: Arc<Node>,
    metrics: Arc<MetricsSource>,
    /// The latest samples of all members, oldest first.
    cluster: Mutex<VecDeque<Sample>>,
    own_load: std::sync::Mutex<RecentLoad>,
}

struct Sample {
    at: Instant,
    cluster: Arc<Cluster>,
}

impl StatusSamples {
    pub fn new(node: Arc<Node>, metrics: Arc<MetricsSource>) -> Self {
        Self {
            node,
            metrics,
            cluster: Mutex::default(),
            own_load: std::sync::Mutex::default(),
        }
    }

    fn own_load(&self) -> MutexGuard<'_, RecentLoad> {
        self.own_load.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the metrics of `member` from the oldest sample. They are the baseline for computing rates.
    fn before(samples: &VecDeque<Sample>, member: u64) -> Metrics {
        let first = samples.front().and_then(|sample| {
            let known = sample.cluster.members.iter().find(|known| known.id == member)?;
            known.report.as_ref().ok()
        });
        first.map_or_default(|member_report| member_report.now.clone())
    }

    /// Returns the status of all members, now and a few seconds ago. Concurrent callers share one sample.
    pub async fn cluster_sample(&self) -> Arc<Cluster> {
        let mut samples = self.cluster.lock().await;
        if let Some(last) = samples
            .back()
            .filter(|last| last.at.elapsed() < limits::STATUS_SAMPLE_EVERY)
        {
            return Arc::clone(&last.cluster);
        }
        while samples
            .front()
            .is_some_and(|first| first.at.elapsed() > limits::STATUS_SAMPLE_AGE_MAX)
        {
            samples.pop_front();
        }
        if samples.is_empty() {
            let first = self.sample_all(&samples).await;
            samples.push_back(first);
            sleep(limits::FIRST_SAMPLE_INTERVAL).await;
        }
        let last = self.sample_all(&samples).await;
        let cluster = Arc::clone(&last.cluster);
        samples.push_back(last);
        if samples.len() > limits::STATUS_SAMPLES_MAX {
            samples.pop_front();
        }
        cluster
    }

    async fn sample_all(&self, samples: &VecDeque<Sample>) -> Sample {
        let (view, at) = (self.node.latest(), Instant::now());
        let cluster_id = self.node.identity.cluster_id;
        let mut reports = self
            .node
            .request_from_peers(move |peer| sample_peer(peer, cluster_id))
            .await;
        // Sample this member last, so that its peer connections reflect a peer that has just timed out.
        let sent_ms = unix_ms();
        reports.insert(self.node.identity.member_id, read(&self.status_page(), sent_ms));
        let interval = samples.front().map_or(Duration::ZERO, |first| at - first.at);
        let described = |member: Member| {
            let peer_url = member.peer_urls.first().cloned().unwrap_or_default();
            let report = reports.remove(&member.id);
            let report = match report.unwrap_or_else(|| Err("it was not sampled".to_owned())) {
                Ok(report) => Ok(MemberReport {
                    before: Self::before(samples, member.id),
                    interval,
                    ..report
                }),
                Err(cause) => Err(NoReport {
                    url: peer_url.clone(),
                    cause,
                }),
            };
            doctor::Member {
                id: member.id,
                has_started: member.has_served(),
                name: if member.name.is_empty() {
                    format!("{:x}", member.id)
                } else {
                    member.name
                },
                is_learner: member.is_learner,
                zone: member.zone,
                endpoint: member.client_urls.into_iter().next().unwrap_or_default(),
                peer_url,
                report,
                is_relayed: false,
            }
        };
        let mut members: Vec<_> = view.membership().members.iter().cloned().map(described).collect();
        members.sort_by(|a, b| a.name.cmp(&b.name));
        let cluster = Cluster {
            members,
            alarms: view.alarms().clone(),
            preferred_zones: view.membership().preferred_zones.clone(),
            drained_zones: view.membership().drained_zones.clone(),
            // Only root sees the moves and the restore, so they are added for each request.
            ..Cluster::default()
        };
        Sample {
            at,
            cluster: Arc::new(cluster),
        }
    }

    /// Returns this member's status page.
    pub fn status_page(&self) -> String {
        let snapshot = self.metrics.snapshot();
        let status = Status {
            leader: MemberId::to_raw(snapshot.status.raft.leader),
            term: snapshot.status.raft.term,
            applied_index: snapshot.status.raft.applied,
            used_bytes: snapshot.store.live_bytes,
            quota_bytes: snapshot.quota_bytes.unwrap_or_default(),
        };
        let mut metrics = exposition::Page::default();
        render(&mut metrics, &snapshot, &Process::this());
        let load = self.own_load().to_json(Instant::now());
        doctor::StatusReport {
            console: json!({"load": load, "has_backup": self.metrics.backup_history.has_backup()}),
            status,
            metrics: &metrics.into_text(),
            variables: variables(&self.metrics.flags, &snapshot),
        }
        .into_json()
    }
}

/// Samples this member's load as long as it runs, so that the console's charts are filled when it opens.
pub async fn record_load(samples: Arc<StatusSamples>) {
    loop {
        let totals = Totals::read(&samples.node.published.status.load(), &samples.metrics.counters);
        samples.own_load().record(Instant::now(), totals);
        sleep(recent::SAMPLE_EVERY).await;
    }
}

fn sample_peer(other: &Peer<'_>, cluster_id: u64) -> Result<MemberReport, String> {
    let sent = unix_ms();
    let report = match other.page(PAGE) {
        Ok(page) if page.starts_with(NoReport::WAITING) => return Err(page),
        Ok(page) => read(&page, sent)?,
        Err(why) if why == NOT_A_MEMBER => {
            return Err("it is starting or stopping, or another program listens at this URL".to_owned());
        }
        Err(why) => return Err(why),
    };
    if ![0, cluster_id].contains(&report.cluster_id) {
        return Err(NoReport::OTHER_CLUSTER.to_owned());
    }
    // A replacement can listen on the peer URL of the member that it replaces.
    if report.now.member_id() != Some(other.member.id) {
        return Err("a different member responds at this URL".to_owned());
    }
    Ok(report)
}

fn read(page: &str, sent_ms: i64) -> Result<MemberReport, String> {
    MemberReport::parse(page, sent_ms, unix_ms())
        .ok_or_else(|| "it runs a different release, and its response cannot be parsed".to_owned())
}
