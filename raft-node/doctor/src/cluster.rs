//! The input of the checks: the members, their reports, and which of them are running.

use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use proto::{
    LAST_RELEASE, OLDEST_PEER_VERSION,
    etcdserverpb::AlarmMember,
    node::{PrefixMove, Restore, RestoreRecord, Transfers},
};

use crate::{Metrics, Notices};

/// Two status samples of every member.
#[derive(Clone, Debug, Default)]
pub struct Cluster {
    pub members: Vec<Member>,
    pub alarms: Vec<AlarmMember>,
    /// The preferred leader zones, best first.
    pub preferred_zones: Vec<String>,
    pub drained_zones: Vec<String>,
    /// The key prefixes that have moved to other clusters. Empty if they could not be read.
    pub moves: Vec<PrefixMove>,
    /// The receipts of moves, and the departures that have closed keys. Empty if they could not be read.
    pub transfers: Transfers,
    /// The endpoints from which a standby was filled. Empty if they could not be read, or if it follows an archive.
    pub source_endpoints: Vec<String>,
    /// The latest restore into the running cluster. `None` if it could not be read.
    pub restore: Option<Restore>,
    /// The finished restores, oldest first. Empty if they could not be read.
    pub restores: Vec<RestoreRecord>,
    /// The clients that requested moved keys during the observation, by prefix.
    pub clients_of_moved: BTreeMap<Vec<u8>, BTreeSet<String>>,
    /// The endpoints that `dipperctl` was given. They may belong to other clusters.
    pub endpoints: Vec<Endpoint>,
}

/// An endpoint and its report, whose status is empty if the login failed.
#[derive(Clone, Debug)]
pub struct Endpoint {
    pub url: String,
    pub report: Result<MemberReport, NoReport>,
}

/// A member's identity and its report.
#[derive(Clone, Debug)]
pub struct Member {
    pub id: u64,
    pub name: String,
    pub has_started: bool,
    pub is_learner: bool,
    /// Empty if the member has no label.
    pub zone: String,
    /// Client URL.
    pub endpoint: String,
    pub peer_url: String,
    pub report: Result<MemberReport, NoReport>,
    /// Whether the report came through another member, because `dipperctl` cannot reach `endpoint`.
    pub is_relayed: bool,
}

impl Member {
    /// Returns whether the member takes no entries for lack of disk space, so that it counts toward no quorum.
    pub(crate) fn is_paused(&self) -> bool {
        self.report.as_ref().is_ok_and(|report| report.now.is_paused())
    }
}

/// A failed request for a member's report. The member may still be running.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NoReport {
    /// The client or peer URL that was tried.
    pub url: String,
    pub cause: String,
}

impl NoReport {
    /// The start of the cause for a member that waits to start, and of its status page. The reason follows.
    pub const WAITING: &str = "waiting: ";
    /// The reason of a member that waits to start because it cannot open its data.
    pub const FULL_DISK: &str = "its disk is full";
    /// The cause for a URL that leads to another cluster.
    pub const OTHER_CLUSTER: &str = "a member of another cluster responds at this URL";

    /// Returns the reason why the member waits to start, if it does.
    pub(crate) fn waiting_reason(&self) -> Option<&str> {
        self.cause.strip_prefix(Self::WAITING)
    }
}

/// The status, metrics and configuration that a member reported.
#[derive(Clone, Debug, Default)]
pub struct MemberReport {
    pub status: Status,
    /// The member's cluster, or 0 if that is unknown.
    pub cluster_id: u64,
    /// The first metrics sample. Both samples are empty if the member exposes no metrics.
    pub before: Metrics,
    pub now: Metrics,
    /// Time between the two samples.
    pub interval: Duration,
    /// When the second sample arrived, in Unix milliseconds of the local clock.
    pub received_ms: i64,
    pub config: Option<MemberConfig>,
    /// Data that only the console uses. Null unless the report comes from the peer port of a member that has it.
    pub console: serde_json::Value,
}

/// A member's Raft progress and storage usage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// The leader's ID, or 0 if the member knows of no leader.
    pub leader: u64,
    pub term: u64,
    pub applied_index: u64,
    /// The bytes that count against the quota.
    pub used_bytes: u64,
    /// The storage quota, or 0 if there is no quota.
    pub quota_bytes: u64,
}

/// A member's version, flags and clock offset, which should agree across members. etcd members do not report this data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberConfig {
    /// The member's Dipper version. Empty for etcd.
    pub version: String,
    pub flags: BTreeMap<String, String>,
    /// The member's clock offset from the local clock, and its uncertainty, in milliseconds.
    pub clock_offset_ms: Option<(i64, i64)>,
    /// The member's cluster, or 0 if it reports none.
    pub cluster_id: u64,
    pub notices: Notices,
}

/// The evidence that a member is running.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Liveness {
    /// The member sent a report.
    Reported,
    /// The member sent no report, but another member has a Raft connection to it.
    Connected,
    /// The member sent no report, and the members that did have no connection to it.
    Down,
    /// The member sent no report, and no member exposes the state of its connections.
    Unknown,
}

impl Cluster {
    /// Returns the members that sent a report, with their reports.
    pub(crate) fn reports(&self) -> impl Iterator<Item = (&Member, &MemberReport)> {
        let members = self.members.iter();
        members.filter_map(|member| Some((member, member.report.as_ref().ok()?)))
    }

    pub(crate) fn member(&self, id: u64) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }

    pub(crate) fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !member.is_learner)
    }

    pub(crate) fn liveness(&self, member: &Member) -> Liveness {
        let metrics = || self.reports().map(|(_, report)| &report.now);
        if member.report.is_ok() {
            Liveness::Reported
        } else if member
            .report
            .as_ref()
            .is_err_and(|none| none.waiting_reason().is_some())
        {
            Liveness::Down
        } else if metrics().any(|metrics| metrics.connected_peers().any(|id| id == member.id)) {
            Liveness::Connected
        } else if metrics().any(|metrics| metrics.has_leader().is_some()) {
            Liveness::Down
        } else {
            Liveness::Unknown
        }
    }

    /// Returns whether `member` is running. A member of unknown state counts while there is a leader, because a leader
    /// without a quorum steps down.
    pub(crate) fn is_running(&self, member: &Member) -> bool {
        match self.liveness(member) {
            Liveness::Reported | Liveness::Connected => true,
            Liveness::Down => false,
            Liveness::Unknown => self.has_leader(),
        }
    }

    pub(crate) fn running_voters(&self) -> usize {
        self.voters().filter(|voter| self.is_running(voter)).count()
    }

    pub(crate) fn is_drained(&self, member: &Member) -> bool {
        self.drained_zones.contains(&member.zone)
    }

    pub(crate) fn quorum(&self) -> usize {
        self.voters().count() / 2 + 1
    }

    pub(crate) fn has_leader(&self) -> bool {
        self.reports().any(|(_, report)| report.status.leader != 0)
    }

    /// Returns whether the cluster can commit a change, such as a membership change.
    pub(crate) fn can_commit(&self) -> bool {
        let is_active = |voter: &&Member| self.is_running(voter) && !voter.is_paused();
        self.has_leader() && self.voters().filter(is_active).count() >= self.quorum()
    }

    /// Returns whether any member exposes `series`.
    pub(crate) fn exposes(&self, series: &str) -> bool {
        self.reports().any(|(_, report)| report.now.get(series).is_some())
    }

    pub(crate) fn is_dipper(&self) -> bool {
        self.reports().any(|(_, report)| report.is_dipper())
    }

    /// Returns the highest cluster version that a member reports, or 0 if none does.
    pub(crate) fn version(&self) -> u32 {
        let versions = self
            .reports()
            .filter_map(|(_, report)| report.now.get("dipper_cluster_version"));
        versions.fold(0.0, f64::max) as u32
    }

    /// Returns whether other members refuse `member` because of its release.
    pub(crate) fn is_outdated(&self, member: &Member) -> bool {
        let report = member.report.as_ref().ok();
        let order = report.and_then(MemberReport::compare_with_last_release);
        let has_newer = || {
            self.reports()
                .any(|(_, report)| report.compare_with_last_release() == Some(Ordering::Greater))
        };
        match order {
            Some(Ordering::Less) => self.version() >= OLDEST_PEER_VERSION || has_newer(),
            Some(Ordering::Equal) => self.version() > OLDEST_PEER_VERSION,
            Some(Ordering::Greater) | None => false,
        }
    }

    /// Returns the names of the members that most checks skip, because they sent no report or no metrics.
    pub fn unchecked(&self) -> Vec<&str> {
        let has_metrics = |member: &Member| member.report.as_ref().is_ok_and(|report| !report.now.is_empty());
        let unchecked = self.members.iter().filter(|member| !has_metrics(member));
        unchecked.map(|member| member.name.as_str()).collect()
    }

    /// Returns the distinct client URLs of the voters that can forward a change to the leader.
    pub fn serving_endpoints(&self) -> Vec<String> {
        let mut endpoints = Vec::new();
        for (member, report) in self.reports() {
            let is_serving =
                !member.is_learner && !member.is_relayed && !member.is_paused() && report.status.leader != 0;
            if is_serving && !member.endpoint.is_empty() && !endpoints.contains(&member.endpoint) {
                endpoints.push(member.endpoint.clone());
            }
        }
        endpoints
    }
}

impl MemberReport {
    /// Stores the member's configuration, and takes the cluster ID from it unless that is known.
    pub fn set_config(&mut self, config: Option<MemberConfig>) {
        if let (0, Some(config)) = (self.cluster_id, &config) {
            self.cluster_id = config.cluster_id;
        }
        self.config = config;
    }

    pub fn notices(&self) -> Option<&Notices> {
        Some(&self.config.as_ref()?.notices)
    }

    pub(crate) fn flag(&self, name: &str) -> Option<&str> {
        Some(self.config.as_ref()?.flags.get(name)?)
    }

    /// Returns whether the member's disk was rolled back, so that it does not count toward a quorum.
    pub(crate) fn is_fenced(&self) -> bool {
        self.now.get("dipper_rolled_back") > Some(0.0)
    }

    /// Compares the member's release with the last release. Returns `None` if it reports none, as etcd does.
    pub(crate) fn compare_with_last_release(&self) -> Option<Ordering> {
        let major_and_minor = |version: &str| {
            let mut numbers = version.split('.').map(|number| number.parse::<u32>().ok());
            numbers.next()?.zip(numbers.next()?)
        };
        Some(major_and_minor(&self.config.as_ref()?.version)?.cmp(&major_and_minor(LAST_RELEASE)?))
    }

    /// Returns a counter's increase per second between the samples. A missing series counts as 0.
    pub fn rate(&self, series: &str) -> f64 {
        if self.before.is_empty() {
            return 0.0;
        }
        let number = |metrics: &Metrics| metrics.get(series).unwrap_or_default();
        // The counter resets if the member restarted between the samples.
        (number(&self.now) - number(&self.before)).max(0.0) / self.interval.as_secs_f64().max(0.001)
    }

    /// Returns whether the member is known to run Dipper instead of etcd.
    pub fn is_dipper(&self) -> bool {
        self.now.get("dipper_ready").is_some()
    }

    /// Returns the member's clock offset from the local clock, and its uncertainty, in milliseconds.
    pub fn clock_offset_ms(&self) -> Option<(i64, i64)> {
        self.config.as_ref()?.clock_offset_ms
    }

    /// Returns the hours since the member's process started, by the member's own clock.
    pub(crate) fn uptime_hours(&self) -> f64 {
        let now_ms = self.received_ms + self.clock_offset_ms().map_or(0, |(offset, _)| offset);
        let started = self.now.get("process_start_time_seconds");
        started.map_or(0.0, |started| (now_ms as f64 / 1000.0 - started) / 3600.0)
    }
}
