//! Collects a member's status and metrics from its parts.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
};

use api::{
    client_limits::Limit,
    lifecycle::{Lifecycle, Link},
    member::Role,
    metrics::{ClientBytes, MetricsSnapshot, PeerMetrics, RoundTrips, StoreMetrics, WatchMetrics, ZoneMetrics},
    rpc::RpcCounters,
    status::Status,
    transport::Traffic,
};
use arc_swap::ArcSwapOption;
use proto::etcdserverpb::AlarmType;

use crate::{
    driver::View,
    node::{
        Node, audit,
        auto::Automatic,
        certificates::Certificates,
        space::Space,
        tasks::{archive, backups, verdicts::Verdicts},
    },
};

/// etcd's name for the data corruption alarm.
pub const CORRUPT: &str = "CORRUPT";

/// The parts of the member that have metrics.
pub struct MetricsSource {
    pub node: Arc<Node>,
    pub flags: BTreeMap<&'static str, String>,
    pub lifecycle: Arc<Lifecycle>,
    pub space: Arc<Space>,
    pub counters: Arc<RpcCounters>,
    /// The gRPC server's traffic counters. `None` until the server is running.
    pub traffic: ArcSwapOption<Traffic>,
    pub backup_history: Arc<backups::History>,
    pub archive_progress: Arc<archive::Progress>,
    pub verdicts: Arc<Verdicts>,
    pub auto: Option<Arc<Automatic>>,
    pub certificates: Certificates,
}

impl MetricsSource {
    pub fn status(&self) -> Arc<Status> {
        let status = self.node.published.status.load_full();
        let (stopping, is_learner) = (self.lifecycle.is_stopping(), self.node.role() == Role::Learner);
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
    pub fn snapshot(&self) -> MetricsSnapshot {
        let view = self.node.latest();
        let stats = self.node.peers.stats();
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
            (Limit::LEASES, view.leases_total(), self.node.limits.memory.leases_max()),
            (
                Limit::USERS,
                view.auth().memory_bytes(),
                self.node.limits.memory.auth_bytes(),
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
            work: self.node.published.work(),
            client_bytes: self.traffic.load().as_ref().map(|traffic| ClientBytes {
                received: traffic.received_bytes(),
                sent: traffic.sent_bytes(),
            }),
            watches: Some(WatchMetrics {
                streams: self.node.published.watchers.streams() as u64,
                watchers: self.node.published.watchers.watches() as u64,
            }),
            quota_bytes: self.node.limits.quota_bytes,
            memory_budget_bytes: self.node.limits.memory.bytes(),
            backups: self.backup_history.facts(),
            archive: self.archive_progress.metrics(),
            archive_shared_with: self.archive_progress.shared_with(),
            verifications: self.verdicts.metrics(),
            membership: self.auto.as_ref().map(|auto| auto.metrics()),
            audit: audit::log().map(|log| log.report()),
            diverged_copies: self.space.diverged_copies.borrow().clone(),
            has_lost_files: self.node.published.ending.loss().is_some(),
            is_catching_up: self.lifecycle.link() == Link::CatchingUp,
            holds_version: self.node.peers.held_version().is_some(),
            is_standby: view.membership().follows,
            standby_lag_seconds: (view.membership().standby_lag(host::unix_ms().cast_unsigned()))
                .map(|lag| lag.as_secs()),
            restore_phase: view.membership().unfinished_restore().map(proto::node::Restore::phase),
            restored_ms: view
                .membership()
                .finished_restores()
                .next_back()
                .map_or(0, |record| record.time_ms),
            moves: view.moved().table().moves.clone(),
            postponed_leases: self.space.deletes.postponed_leases.load(Ordering::Relaxed),
            disk_headroom: *self.space.disk_headroom.borrow(),
            certificates: self
                .certificates
                .iter()
                .map(|tls| (tls.side().name(), tls.expiry().at))
                .collect(),
        }
    }

    fn store(&self, view: &View) -> StoreMetrics {
        let alarms = view.alarms();
        let history_age_ms = match self.space.oldest_change_ms.load(Ordering::Relaxed) {
            0 => 0,
            oldest_ms => host::unix_ms().cast_unsigned().saturating_sub(oldest_ms),
        };
        StoreMetrics {
            revision: view.revision(),
            compact_revision: view.compact_revision(),
            keys: view.keys_total(),
            live_bytes: view.live_bytes(),
            disk_bytes: self.space.disk_bytes.load(Ordering::Relaxed),
            history_age_seconds: history_age_ms / 1000,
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

fn round_trips(counts: &crate::peer::RoundTrips) -> RoundTrips {
    let mut bounded = [0; 16];
    let (within, above) = counts.buckets.split_at(bounded.len());
    bounded.copy_from_slice(within);
    RoundTrips::from_counts(bounded, above.iter().sum(), counts.sum)
}

pub fn alarm_name(alarm: i32) -> Option<&'static str> {
    match AlarmType::try_from(alarm) {
        Ok(AlarmType::Nospace) => Some("NOSPACE"),
        Ok(AlarmType::Corrupt) => Some(CORRUPT),
        _ => None,
    }
}
