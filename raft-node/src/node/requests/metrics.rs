//! Provides a member's status to health checks, Prometheus, the `process` module and the peer port's HTTP endpoints.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
};

use api::{
    client_limits::Limit,
    lifecycle::{Lifecycle, Link},
    member::Member as _,
    metrics::{ClientBytes, MetricsSnapshot, PeerMetrics, RoundTrips, StoreMetrics, WatchMetrics, ZoneMetrics},
    rpc::leaderless::promptly,
    status::Status,
    web::http::HealthSource,
};
use host::{MemberId, audit::AuditLog};
use proto::{
    Error,
    etcdserverpb::{AlarmType, RangeRequest},
};
use serde_json::json;

use super::{status_samples, usage};
use crate::{
    driver::{Published, View},
    node::{
        Node, Running, auto,
        recovery::{lost_files, survey},
        removal,
        space::delete_space,
        tasks::{integrity, token_clocks},
    },
};

/// etcd's name for the data corruption alarm.
const CORRUPT: &str = "CORRUPT";

/// Adapter through which the HTTP endpoints read the node's status.
pub struct Source(pub Arc<Node>);

/// Counters that show a starting member's progress while it catches up with the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    pub applied_index: u64,
    /// Snapshot bytes received.
    pub received_bytes: u64,
    /// Failed snapshot transfers.
    pub broken_off: u64,
}

impl HealthSource for Source {
    fn status(&self) -> Arc<Status> {
        self.0.status()
    }

    fn alarms(&self) -> Vec<&'static str> {
        let view = self.0.latest();
        let alarms = view.alarms();
        let names = alarms.iter().filter_map(|alarm| alarm_name(alarm.alarm));
        // Report CORRUPT only if it stops this member. Another member's corruption must not fail this health check.
        names.filter(|name| *name != CORRUPT || view.is_stopped()).collect()
    }

    fn lifecycle(&self) -> Option<&Lifecycle> {
        Some(&self.0.lifecycle)
    }

    fn audit_log(&self) -> Option<&AuditLog> {
        self.0.audit_log().map(|log| &**log)
    }

    async fn read_local(&self) -> Result<(), Error> {
        let view = self.0.latest();
        self.0.blocking(move || read_one(&view)).await?
    }

    async fn read_linearizable(&self) -> Result<(), Error> {
        const CATCHING_UP: Error = Error::Unavailable("dipper: this member is catching up with the leader");
        lost_files::refuse_if_lost()?;
        // Until the first leader is known, a read would wait for its whole timeout.
        if self.0.lifecycle.link() == Link::Starting && !self.status().has_leader() {
            return Err(Error::NoLeader);
        }
        let read = self.0.read_index(tokio::time::Instant::now() + self.check_time_max());
        let view = tokio::select! {
            biased;
            () = self.0.lifecycle.falls_behind() => return Err(CATCHING_UP),
            view = promptly(&*self.0, read) => view?,
        };
        self.0.blocking(move || read_one(&view)).await??;
        // A member that still sends its clients away is not ready, even if a slow read has succeeded.
        self.0.lifecycle.caught_up().await;
        Ok(())
    }

    fn check_time_max(&self) -> std::time::Duration {
        self.0.limits.request_timeout
    }

    fn flags(&self) -> BTreeMap<&'static str, String> {
        self.0.flags.clone()
    }

    fn metrics(&self) -> MetricsSnapshot {
        self.0.metrics_snapshot()
    }
}

impl Node {
    fn status(&self) -> Arc<Status> {
        let status = self.published.status.load_full();
        let (stopping, is_learner) = (self.lifecycle.is_stopping(), self.is_learner());
        if (stopping, is_learner) == (status.stopping, status.is_learner) {
            return status;
        }
        Arc::new(Status {
            is_learner,
            stopping,
            ..(*status).clone()
        })
    }

    /// Collects the values of the member's metrics.
    pub fn metrics_snapshot(&self) -> MetricsSnapshot {
        let view = self.latest();
        let stats = self.peers.stats();
        let peers = stats.peers.into_iter().map(|(id, counts)| PeerMetrics {
            id,
            connected: counts.connected,
            duplicate: counts.duplicate,
            disconnects: counts.disconnects,
            sent_bytes: counts.sent_bytes,
            received_bytes: counts.received_bytes,
            send_failures: counts.send_failures + counts.drops,
            receive_failures: counts.receive_failures,
            round_trips: Some(round_trips(&counts.round_trips)),
            snapshots_sent: counts.snapshots_sent,
            snapshots_send_failures: counts.snapshots_failed,
            snapshots_received: counts.snapshots_received,
            snapshots_receive_failures: counts.snapshot_receive_failures,
            snapshot_sends: counts.snapshot_sends,
            snapshot_receives: counts.snapshot_receives,
            snapshot_syncs: counts.snapshot_syncs,
        });
        let status = self.status();
        let mut limits = vec![
            (Limit::LEASES, view.leases_total(), self.limits.memory.leases_max()),
            (
                Limit::USERS,
                view.auth().memory_bytes(),
                self.limits.memory.auth_bytes(),
            ),
        ];
        limits.extend(self.traffic.load().iter().flat_map(|traffic| traffic.limit_uses()));
        MetricsSnapshot {
            limits,
            zone: ZoneMetrics::of(view.membership(), &status),
            status,
            store: self.store(&view),
            peers: peers.collect(),
            rpcs: self.counters.per_rpc(),
            requests: self.counters.requests(),
            work: self.published.work(),
            client_bytes: self.traffic.load().as_ref().map(|traffic| ClientBytes {
                received: traffic.received_bytes(),
                sent: traffic.sent_bytes(),
            }),
            watches: Some(WatchMetrics {
                streams: self.published.watchers.streams() as u64,
                watchers: self.published.watchers.watches() as u64,
            }),
            quota_bytes: self.limits.quota_bytes,
            memory_budget_bytes: self.limits.memory.bytes(),
            backups: self.backup_history.facts(),
            archive: self.archive_progress.metrics(),
            membership: self.auto.as_ref().map(|auto| auto.metrics()),
            audit: self.audit_log().map(|log| log.report()),
            diverged_copies: self.diverged_copies.borrow().clone(),
            has_lost_files: host::lost_files::found().is_some(),
            is_catching_up: self.lifecycle.link() == Link::CatchingUp,
            is_standby: view.membership().follows,
            postponed_leases: self.delete_space.postponed_leases.load(Ordering::Relaxed),
            disk_headroom: *self.disk_headroom.borrow(),
            certificates: self
                .certificates
                .iter()
                .map(|tls| (tls.side().name(), tls.expires_at()))
                .collect(),
        }
    }
}

impl Running {
    /// Returns the member's id.
    pub fn member(&self) -> MemberId {
        MemberId(self.node.identity.member_id)
    }

    /// Returns the state that the member's threads publish.
    pub fn published(&self) -> &Published {
        &self.node.published
    }

    /// Returns the member's catch-up progress.
    pub fn progress(&self) -> Progress {
        let stats = self.node.peers.stats();
        Progress {
            applied_index: self.node.published.status.load().raft.applied,
            received_bytes: stats.peers.values().map(|peer| peer.snapshot_received_bytes).sum(),
            broken_off: stats.peers.values().map(|peer| peer.snapshot_receive_failures).sum(),
        }
    }
}

impl Node {
    fn store(&self, view: &View) -> StoreMetrics {
        let alarms = view.alarms();
        StoreMetrics {
            revision: view.revision(),
            compact_revision: view.compact_revision(),
            keys: view.keys_total(),
            live_bytes: view.live_bytes(),
            disk_bytes: self.disk_bytes.load(Ordering::Relaxed),
            leases: view.leases_total() as u64,
            cluster_version: view.membership().version.max(1),
            auth_revision: view.auth().revision(),
            alarms: alarms
                .iter()
                .filter_map(|row| Some((row.member_id, alarm_name(row.alarm)?)))
                .collect(),
        }
    }
}

/// Serves `GET` requests on the peer port. `node` is `None` until the member has started.
pub fn peer_page(path: &str, view: &View, node: Option<Arc<Node>>) -> Option<String> {
    match path {
        page if page.starts_with(usage::PAGE) => usage::page(&*node?, view, page),
        page if page.starts_with(token_clocks::PAGE) => token_clocks::page(&*node?, page),
        page if page.starts_with(auto::PAGE) => auto::running::page(&*node?, page),
        page if page.starts_with(removal::DELAY_PAGE) => node?.delay_page(page),
        status_samples::PAGE => node.map(|node| node.status_page()),
        delete_space::PAGE => Some(node?.delete_space.own_room.load(Ordering::Relaxed).to_string()),
        // Peers must not count on a copy that is on no disk.
        survey::PAGE if host::lost_files::check().is_some() => None,
        survey::PAGE => node.map(|node| survey::page(&node.recovery_report())),
        "/version" => Some(
            json!({"etcdserver": proto::ETCD_VERSION, "etcdcluster": proto::ETCD_CLUSTER_VERSION,
                "storage": proto::ETCD_CLUSTER_VERSION})
            .to_string(),
        ),
        integrity::PAGE => Some(integrity::page(view)),
        "/members" => {
            let member = |member: &proto::node::Member| {
                json!({"id": member.id, "peerURLs": member.peer_urls, "name": member.name,
                    "clientURLs": member.client_urls, "isLearner": member.is_learner})
            };
            let members: Vec<_> = view.membership().members.iter().map(member).collect();
            Some(serde_json::Value::from(members).to_string())
        }
        _ => None,
    }
}

fn round_trips(counts: &crate::peer::RoundTrips) -> RoundTrips {
    let mut bounded = [0; 16];
    let (within, above) = counts.buckets.split_at(bounded.len());
    bounded.copy_from_slice(within);
    RoundTrips::from_counts(bounded, above.iter().sum(), counts.sum)
}

fn read_one(view: &View) -> Result<(), Error> {
    let request = RangeRequest {
        key: vec![0].into(),
        limit: 1,
        keys_only: true,
        ..RangeRequest::default()
    };
    view.range(&request).map(drop)
}

fn alarm_name(alarm: i32) -> Option<&'static str> {
    match AlarmType::try_from(alarm) {
        Ok(AlarmType::Nospace) => Some("NOSPACE"),
        Ok(AlarmType::Corrupt) => Some(CORRUPT),
        _ => None,
    }
}
