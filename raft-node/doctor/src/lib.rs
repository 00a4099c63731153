//! Diagnoses a cluster from its members' status and metrics.
//!
//! This crate does no I/O. `dipperctl doctor` collects the data through the client API, and a member collects it
//! through the peer ports, for the console and for the members that `dipperctl` cannot reach.

mod cluster;
mod findings;
mod fix;
mod metrics;
mod notices;
mod status_report;

use std::time::Duration;

pub use cluster::{Cluster, Endpoint, Member, MemberConfig, MemberReport, NoReport, Status};
pub use findings::{
    Finding, Verdict, all as findings, describe_record as describe_restore, without_members as findings_without_members,
};
pub use fix::{Command, Connection, Fix, prefix_flags};
pub use metrics::{Metrics, P99Bounds};
pub use notices::{AuditState, KeptCopy, Notices};
pub use status_report::{MEMBERS_PAGE, STATUS_PAGE, StatusReport, members_page, parse_members_page};

/// How long a member reuses its sample of all members, regardless of the number of clients.
pub const SAMPLE_REUSED_FOR: Duration = Duration::from_secs(2);

/// Highest revision that a Lua client, such as Apache APISIX, prints exactly. Its JSON encoder keeps 14 digits.
pub const LUA_REVISION_MAX: i64 = 99_999_999_999_999;
