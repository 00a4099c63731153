//! Renders `/metrics`. Wherever Dipper has an equivalent of an etcd metric, it uses etcd's name, type and buckets, so
//! that etcd's dashboards and alert rules work unchanged.
//!
//! This module only formats values that are collected elsewhere ([`MetricsSnapshot`]). Metrics without an equivalent,
//! such as `go_*` and bbolt page counts, are omitted rather than reported as 0. Dipper's own metrics are named
//! `dipper_*`. `web/http/metrics_page.rs` adds the health check counters.
//!
//! ```text
//!   mod          server, disk, store and watch metrics
//!   requests     gRPC calls and their latency
//!   network      peer traffic and snapshot transfers
//!   work         applies, flushes and log writes
//!   dipper       metrics that etcd does not have
//!   client_limits   use and refusals of the limits on clients
//!   process      CPU, memory and file descriptors
//!   recent       the last 15 minutes of load, for the console
//!   exposition   the Prometheus text format
//! ```

mod client_limits;
mod dipper;
pub mod exposition;
mod network;
pub mod process;
pub mod recent;
mod requests;
mod work;

use std::sync::Arc;

use exposition::Page;
use host::data_dir::DivergedCopy;
use process::Process;
use proto::node::Membership;

use crate::{client_limits::LimitUse, status::Status, work::Work};

pub use network::{ClientBytes, PeerMetrics, RoundTrips};
pub use requests::{Handling, RequestMetrics, RpcMetrics};

/// The data for one scrape, sampled at about the same time.
#[derive(Clone, Debug, Default)]
#[allow(clippy::struct_excessive_bools, reason = "each is an independent gauge")]
pub struct MetricsSnapshot {
    /// The status that the driver published last.
    pub status: Arc<Status>,
    /// Statistics from the latest `View`.
    pub store: StoreMetrics,
    /// Statistics for each peer.
    pub peers: Vec<PeerMetrics>,
    /// Statistics for each RPC method.
    pub rpcs: Vec<RpcMetrics>,
    /// Statistics aggregated over all RPCs.
    pub requests: RequestMetrics,
    /// Statistics of applies, flushes and log writes.
    pub work: Work,
    /// Client traffic, if it is measured.
    pub client_bytes: Option<ClientBytes>,
    /// Watch counts, if they are measured.
    pub watches: Option<WatchMetrics>,
    /// Empty until the member serves clients.
    pub limits: Vec<LimitUse>,
    /// The storage quota, if any. Writes that would exceed it are rejected.
    pub quota_bytes: Option<u64>,
    pub memory_budget_bytes: u64,
    /// Certificate expiry time in Unix seconds for each side (client, peer) that uses TLS.
    pub certificates: Vec<(&'static str, i64)>,
    /// Automatic backups, if they are configured.
    pub backups: Option<BackupMetrics>,
    /// The archive, if it is configured.
    pub archive: Option<ArchiveMetrics>,
    /// A timeline of another cluster in the archive. A standby reports it too, although it has no `archive`.
    pub archive_shared_with: Option<u64>,
    /// The recorded verifications of the archive and of the scheduled backups.
    pub verifications: Vec<VerificationMetrics>,
    /// Automatic membership, if it is configured.
    pub membership: Option<MembershipMetrics>,
    /// The member's former data directories that may hold acknowledged writes which the cluster lacks.
    pub diverged_copies: Vec<DivergedCopy>,
    pub has_lost_files: bool,
    pub is_catching_up: bool,
    pub is_standby: bool,
    /// Whether the member has `--hold-cluster-version`.
    pub holds_version: bool,
    /// The phase of the restore that has closed the cluster, if there is one.
    pub restore_phase: Option<proto::node::restore::Phase>,
    /// Unix time in milliseconds at which the latest restore reopened the cluster, or 0.
    pub restored_ms: u64,
    /// How long ago a standby had all changes of its source.
    pub standby_lag_seconds: Option<u64>,
    /// The key prefixes that have moved to other clusters.
    pub moves: Vec<proto::node::PrefixMove>,
    pub postponed_leases: u64,
    pub disk_headroom: Option<host::resources::disks::Headroom>,
    /// The audit log, if it is enabled.
    pub audit: Option<host::audit::Report>,
    /// The member's zone and the leader's placement.
    pub zone: ZoneMetrics,
}

/// The member's zone and the leader's placement, according to the member's copy of the membership.
#[derive(Clone, Debug, Default)]
pub struct ZoneMetrics {
    /// The replicated label, or an empty string if the member has none.
    pub label: String,
    /// Whether the member's zone is drained.
    pub is_drained: bool,
    /// Whether no voter is in a better zone than the leader. `None` if no leader is known.
    pub is_leader_in_best_zone: Option<bool>,
}

impl ZoneMetrics {
    /// Returns the values of the member that has `status`.
    pub fn of(membership: &Membership, status: &Status) -> Self {
        let own = membership.member(status.member_id);
        let is_best = |id| {
            let rank = membership.leader_rank(id);
            membership
                .voters()
                .all(|voter| membership.leader_rank(voter.id) >= rank)
        };
        let leader = status.raft.leader.and_then(|leader| membership.member(leader.0));
        Self {
            label: own.map_or_default(|own| own.zone.clone()),
            is_drained: membership.is_drained(status.member_id),
            is_leader_in_best_zone: leader.map(|leader| is_best(leader.id)),
        }
    }
}

/// Statistics of automatic membership.
#[derive(Clone, Debug, Default)]
pub struct MembershipMetrics {
    /// Number of members that this member's configuration declares.
    pub declared: usize,
    /// Number of automatic steps of each kind.
    pub steps: Vec<(&'static str, u64)>,
    /// The current problems: one of [`Self::PROBLEMS`], and its reason.
    pub problems: Vec<(&'static str, String)>,
}

impl MembershipMetrics {
    /// The values of the `kind` label of `dipper_membership_problem`.
    pub const PROBLEMS: [&str; 5] = ["invalid_list", "join_secret", "stuck", "not_as_declared", "waiting"];
}

/// The health of the archive, as this member last read it from the storage.
#[derive(Clone, Copy, Debug, Default)]
pub struct ArchiveMetrics {
    /// 0 if this member's current state can be restored; otherwise the age of the newest restorable state.
    pub age_seconds: u64,
    /// The newest restorable revision, or 0 if there is none.
    pub restorable_revision: i64,
    /// The newest restorable moment as Unix time, or 0 if there is none.
    pub restorable_seconds: u64,
    /// A timeline with writes that the cluster lacks.
    pub lost_writes_in: Option<u64>,
    /// Number of failed attempts to write, read or clean up.
    pub failures: u64,
}

/// Statistics of scheduled backups.
#[derive(Clone, Copy, Debug, Default)]
pub struct BackupMetrics {
    pub interval_seconds: u64,
    pub exists: bool,
    /// Whether the last attempt has failed.
    pub is_failing: bool,
    /// The time since the last successful backup, or since startup if there is none.
    pub age_seconds: u64,
    /// Number of attempts that failed to write or to verify.
    pub failures: u64,
    /// Number of old backups in the directory that `--backup-keep` has not deleted.
    pub unpruned_files: u64,
}

/// The result of the last `dipperctl snapshot verify --record`.
#[derive(Clone, Copy, Debug)]
pub struct VerificationMetrics {
    /// The backups that it has verified: `archive` or `scheduled`.
    pub of: &'static str,
    pub has_failed: bool,
    pub age_seconds: u64,
}

/// Statistics of the state machine.
#[derive(Clone, Debug, Default)]
pub struct StoreMetrics {
    /// The newest revision.
    pub revision: i64,
    /// History below this revision is compacted. Negative before the first compaction.
    pub compact_revision: i64,
    /// Number of live keys.
    pub keys: u64,
    /// Size of the live keys and values, which counts against the quota.
    pub live_bytes: u64,
    /// Size of the state machine's files.
    pub disk_bytes: u64,
    /// Age of the oldest change that is not compacted, or 0 if that is unknown.
    pub history_age_seconds: u64,
    /// Number of active leases.
    pub leases: u64,
    /// The cluster version, which determines the formats that all members can read.
    pub cluster_version: u32,
    /// Incremented by every change to users or roles.
    pub auth_revision: u64,
    /// Active alarms, as member ID and etcd's alarm name.
    pub alarms: Vec<(u64, &'static str)>,
}

/// Counts of open watches.
#[derive(Clone, Copy, Debug, Default)]
pub struct WatchMetrics {
    /// Number of gRPC watch streams.
    pub streams: u64,
    /// Number of watches on those streams.
    pub watchers: u64,
}

/// Writes all metrics to `page`, except the HTTP server's health check counters.
pub fn render(page: &mut Page, snapshot: &MetricsSnapshot, process: &Process) {
    server(page, &snapshot.status, snapshot.quota_bytes);
    page.gauge(
        "dipper_memory_budget_bytes",
        "Memory that the member divides among its caches, memtables and queues.",
        snapshot.memory_budget_bytes,
    );
    if !snapshot.limits.is_empty() {
        client_limits::render(page, &snapshot.limits);
    }
    outcomes(page, &snapshot.status);
    disk(page, &snapshot.status);
    store(page, &snapshot.store, snapshot.status.member_id);
    if let Some(watches) = &snapshot.watches {
        watch(page, watches);
    }
    network::peers(page, &snapshot.status, &snapshot.peers);
    requests::render(page, &snapshot.rpcs, &snapshot.requests, snapshot.client_bytes.as_ref());
    let [failed, read] = &snapshot.requests.ranges;
    work::render(
        page,
        &snapshot.work,
        failed.count() + read.count() + snapshot.requests.other_ranges,
    );
    dipper::render(page, &snapshot.status);
    dipper::certificates(page, &snapshot.certificates);
    dipper::backups(page, snapshot.backups, snapshot.archive);
    dipper::shared_archive(page, snapshot.archive_shared_with);
    dipper::verifications(page, &snapshot.verifications);
    dipper::conditions(page, snapshot);
    dipper::membership(page, snapshot.membership.as_ref(), snapshot.diverged_copies.len());
    dipper::audit(page, snapshot.audit.as_ref());
    dipper::zone(page, &snapshot.zone);
    process::render(page, process);
}

/// Formats an ID in hexadecimal, as etcd does in labels.
fn hex(id: u64) -> String {
    format!("{id:x}")
}

fn server(page: &mut Page, status: &Status, quota_bytes: Option<u64>) {
    let id = hex(status.member_id);
    page.family(
        "etcd_server_id",
        "gauge",
        "Server or member ID in hexadecimal format. 1 for 'server_id' label with current ID.",
    )
    .series(&[("server_id", &id)], 1);
    page.family(
        "etcd_server_version",
        "gauge",
        "Which version is running. 1 for 'server_version' label with current version.",
    )
    .series(&[("server_version", proto::ETCD_VERSION)], 1);
    if status.raft.serving {
        // This is the only metric in which etcd omits the patch version.
        let version = proto::ETCD_CLUSTER_VERSION;
        let version = version.rsplit_once('.').map_or(version, |(minor, _patch)| minor);
        page.family(
            "etcd_cluster_version",
            "gauge",
            "Which version is running. 1 for 'cluster_version' label with current cluster version.",
        )
        .series(&[("cluster_version", version)], 1);
    }
    page.gauge(
        "etcd_server_has_leader",
        "Whether or not a leader exists. 1 is existence, 0 is not.",
        u8::from(status.has_leader()),
    );
    page.gauge(
        "etcd_server_is_leader",
        "Whether or not this member is a leader. 1 if is, 0 otherwise.",
        u8::from(status.is_leader()),
    );
    page.gauge(
        "etcd_server_is_learner",
        "Whether or not this member is a learner. 1 if is, 0 otherwise.",
        u8::from(status.is_learner),
    );
    page.counter(
        "etcd_server_leader_changes_seen_total",
        "The number of leader changes seen.",
        status.raft.leader_changes,
    );
    if let Some(bytes) = quota_bytes {
        page.gauge(
            "etcd_server_quota_backend_bytes",
            "Current backend storage quota size in bytes.",
            bytes,
        );
    }
}

fn outcomes(page: &mut Page, status: &Status) {
    // Despite their `_total` suffix, the committed and applied proposal counts are gauges in etcd.
    page.gauge(
        "etcd_server_proposals_committed_total",
        "The total number of consensus proposals committed.",
        status.raft.committed,
    );
    page.gauge(
        "etcd_server_proposals_applied_total",
        "The total number of consensus proposals applied.",
        status.raft.applied,
    );
    page.gauge(
        "etcd_server_proposals_pending",
        "The current number of pending proposals to commit.",
        status.raft.proposals_pending(),
    );
    page.counter(
        "etcd_server_proposals_failed_total",
        "The total number of failed proposals seen.",
        status.raft.proposals_failed,
    );
    page.counter(
        "etcd_server_slow_apply_total",
        "The total number of slow apply requests (likely overloaded from slow disk).",
        status.slow_applies,
    );
    page.counter(
        "etcd_server_heartbeat_send_failures_total",
        "The total number of leader heartbeat send failures (likely overloaded from slow disk).",
        status.heartbeat_send_failures,
    );
    page.gauge(
        "etcd_server_snapshot_apply_in_progress_total",
        "1 if the server is applying the incoming snapshot. 0 if none.",
        u8::from(status.snapshot_installing),
    );
}

fn disk(page: &mut Page, status: &Status) {
    let timings = &status.timings;
    page.histogram(
        "etcd_disk_wal_fsync_duration_seconds",
        "The latency distributions of fsynced writes to the Raft log, which is the only WAL.",
        &timings.log_sync,
    );
    page.histogram(
        "etcd_disk_wal_write_duration_seconds",
        "The latency distributions of writes to the Raft log, including their fsync.",
        &timings.log_sync,
    );
    page.histogram(
        "etcd_disk_backend_commit_duration_seconds",
        "The latency distributions of the state machine's write batches.",
        &timings.backend_commit,
    );
}

fn store(page: &mut Page, store: &StoreMetrics, member_id: u64) {
    // Both size metrics report live bytes. etcd's quota alert compares the total size with the quota, and Dipper's
    // quota counts live bytes. etcd's fragmentation alert divides the size in use by the total size, and must not fire
    // because Dipper never needs defragmenting. The actual file size is in `dipper_store_disk_bytes`.
    for (name, help) in [
        (
            "etcd_mvcc_db_total_size_in_bytes",
            "Size of the live keys and values in bytes, which counts against the quota.",
        ),
        (
            "etcd_mvcc_db_total_size_in_use_in_bytes",
            "Size of the live keys and values in bytes. Always equal to the total size.",
        ),
    ] {
        page.gauge(name, help, store.live_bytes);
    }
    page.gauge(
        "etcd_debugging_auth_revision",
        "The current revision of auth store.",
        store.auth_revision,
    );
    page.gauge("etcd_debugging_mvcc_keys_total", "Total number of keys.", store.keys);
    page.gauge(
        "etcd_debugging_mvcc_current_revision",
        "The current revision of store.",
        store.revision,
    );
    page.gauge(
        "etcd_debugging_mvcc_compact_revision",
        "The revision of the last compaction in store, -1 before the first.",
        store.compact_revision,
    );
    if !store.alarms.is_empty() {
        let mut family = page.family("etcd_debugging_server_alarms", "gauge", "Alarms for every member in cluster. 1 for 'server_id' label with current ID. 2 for 'alarm_type' label with type of this alarm");
        for (member, alarm) in &store.alarms {
            let id = hex(if *member == 0 { member_id } else { *member });
            family.series(&[("server_id", &id), ("alarm_type", alarm)], 1);
        }
    }
    page.gauge(
        "dipper_store_disk_bytes",
        "Size of the state machine's files in bytes.",
        store.disk_bytes,
    );
    page.gauge(
        "dipper_history_age_seconds",
        "Age of the oldest change that is not compacted; 0 if there is none, or its time is unknown.",
        store.history_age_seconds,
    );
    page.gauge("dipper_leases", "Number of active leases.", store.leases);
    page.gauge(
        "dipper_cluster_version",
        "Cluster version. It increases once all members run a release that supports the next version.",
        store.cluster_version,
    );
    page.gauge(
        "dipper_cluster_version_supported",
        "Newest cluster version that the member's release supports.",
        proto::CLUSTER_VERSION,
    );
}

fn watch(page: &mut Page, watches: &WatchMetrics) {
    page.gauge(
        "etcd_debugging_mvcc_watch_stream_total",
        "Total number of watch streams.",
        watches.streams,
    );
    page.gauge(
        "etcd_debugging_mvcc_watcher_total",
        "Total number of watchers.",
        watches.watchers,
    );
}

#[cfg(test)]
mod tests;
