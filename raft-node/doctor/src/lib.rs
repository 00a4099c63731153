//! Diagnoses a cluster from its members' status and metrics.
//!
//! This crate does no I/O. `dipperctl doctor` collects the data through the client API, and the console collects it
//! through the peer ports.

mod findings;
mod metrics;
mod status_report;
mod units;

use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use proto::etcdserverpb::AlarmMember;

pub use findings::{Finding, Verdict, all as findings};
pub use metrics::{Metrics, P99Bounds};
pub use status_report::StatusReport;
pub use units::bytes;

/// Two status samples of every member.
#[derive(Debug, Default)]
pub struct Cluster {
    pub members: Vec<Member>,
    pub alarms: Vec<AlarmMember>,
    /// Time between the two samples.
    pub sample_interval: Duration,
}

/// A member's identity and its report.
#[derive(Debug)]
pub struct Member {
    pub id: u64,
    pub name: String,
    pub has_started: bool,
    pub is_learner: bool,
    /// Client URL.
    pub endpoint: String,
    /// The member's report, or the reason it is unreachable.
    pub report: Result<MemberReport, String>,
}

/// The status, metrics and configuration that a member reported.
#[derive(Clone, Debug, Default)]
pub struct MemberReport {
    pub status: Status,
    /// The first metrics sample. Both samples are empty if the member exposes no metrics.
    pub before: Metrics,
    pub now: Metrics,
    pub config: Option<MemberConfig>,
}

/// A member's Raft progress and storage usage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// The leader's ID, or 0 if the member knows of no leader.
    pub leader: u64,
    pub term: u64,
    pub applied_index: u64,
    pub used_bytes: u64,
    /// The storage quota, or 0 if there is no quota.
    pub quota_bytes: u64,
}

/// A member's version, flags and clock offset, which should agree across members. etcd members do not report this data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberConfig {
    /// The member's Dipper version. Empty for releases that do not report it.
    pub version: String,
    pub flags: BTreeMap<String, String>,
    /// The member's clock offset from the local clock, and its uncertainty, in milliseconds.
    pub clock_offset_ms: Option<(i64, i64)>,
}

impl MemberReport {
    /// Returns a counter's increase between the samples. A missing series counts as 0.
    pub fn increase(&self, series: &str) -> f64 {
        if self.before.is_empty() {
            return 0.0;
        }
        let number = |metrics: &Metrics| metrics.get(series).unwrap_or_default();
        // The counter resets if the member restarted between the samples.
        (number(&self.now) - number(&self.before)).max(0.0)
    }
}

/// Returns the local Unix time in milliseconds.
pub fn unix_ms() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    now.as_millis() as i64
}
