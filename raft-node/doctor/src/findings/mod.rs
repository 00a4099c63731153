//! The health checks and their results. The crate's README lists them for operators.
//!
//! Thresholds match the alerts in `deploy/prometheus/dipper.rules.yml`. The fsync threshold is stricter, to warn before
//! a slow disk forces the leader to step down.

mod alarms;
mod archive;
mod audit;
mod hosts;
mod identity;
mod leader;
mod limits;
mod maintenance;
mod members;
mod membership;
mod moves;
mod network;
mod recovery;
mod restore;
mod settings;
#[cfg(test)]
mod tests;
mod zones;

pub use members::without_members;
pub use restore::describe_record;

use display::{escape, quote};
use jiff::Timestamp;

use crate::{Cluster, Fix, Member};

/// The step that applies a new setting without losing the quorum.
const ROLLING_RESTART: &str = "Restart one member at a time, and only while the others are healthy.";

/// Age up to which a finished restore or move is a note, instead of a check that passed.
const RECENT_MS: i64 = 86_400_000;

/// The checks whose `ok` is a statement about every member.
const CHECKS_OF_EVERY_MEMBER: [&str; 13] = [
    "zones",
    "version",
    "flags",
    "disk",
    "network",
    "processor",
    "load",
    "clocks",
    "files",
    "space",
    "certificates",
    "encryption",
    "audit",
];

/// The severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Ok,
    /// Nothing is known to be failing, but the operator should know.
    Advice,
    Bad,
}

impl Verdict {
    pub fn label(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Advice => "note",
            Self::Bad => "BAD",
        }
    }
}

/// One result of a check.
#[derive(Debug)]
pub struct Finding {
    /// The name of the check, such as `disk`.
    pub check: &'static str,
    pub verdict: Verdict,
    /// One line without control characters.
    pub text: String,
    /// The suggested steps, in order.
    pub fixes: Vec<Fix>,
}

impl Finding {
    fn new(check: &'static str, verdict: Verdict, text: &str) -> Self {
        Self {
            check,
            verdict,
            text: escape(text),
            fixes: Vec::new(),
        }
    }

    /// Appends an instruction for the operator.
    fn step(self, text: impl Into<String>) -> Self {
        self.steps([Fix::Manual(text.into())])
    }

    /// Appends an instruction, and the shell command that it introduces.
    fn shell_step(self, text: impl Into<String>, command: impl Into<String>) -> Self {
        self.step(text).steps([Fix::Shell(command.into())])
    }

    fn steps(mut self, fixes: impl IntoIterator<Item = Fix>) -> Self {
        self.fixes.extend(fixes);
        self
    }
}

fn ok(check: &'static str, text: impl AsRef<str>) -> Finding {
    Finding::new(check, Verdict::Ok, text.as_ref())
}

fn advice(check: &'static str, text: impl AsRef<str>) -> Finding {
    Finding::new(check, Verdict::Advice, text.as_ref())
}

fn bad(check: &'static str, text: impl AsRef<str>) -> Finding {
    Finding::new(check, Verdict::Bad, text.as_ref())
}

/// Reports an operation that finished at `time_ms`.
fn event(cluster: &Cluster, check: &'static str, time_ms: u64, text: String) -> Finding {
    let now_ms = cluster.reports().map(|(_, report)| report.received_ms).max();
    if now_ms.is_some_and(|now_ms| now_ms.saturating_sub_unsigned(time_ms) <= RECENT_MS) {
        advice(check, text)
    } else {
        ok(check, text)
    }
}

/// Converts Unix milliseconds to a time in whole seconds.
fn time(ms: u64) -> Timestamp {
    Timestamp::from_second((ms / 1000).cast_signed()).unwrap_or_default()
}

/// Runs all checks and returns their findings, including those that passed. Such a finding names the members that its
/// check had to skip.
pub fn all(cluster: &Cluster) -> Vec<Finding> {
    let checks: [fn(&Cluster) -> Vec<Finding>; 29] = [
        identity::identity,
        restore::restore,
        members::availability,
        members::fault_tolerance,
        members::standby,
        moves::moves,
        membership::membership,
        recovery::recovery,
        leader::leader,
        zones::zones,
        settings::versions,
        settings::version_hold,
        settings::flags,
        settings::initial_cluster,
        alarms::alarms,
        hosts::disks,
        network::network,
        hosts::cpu,
        hosts::load,
        limits::limits,
        hosts::clocks,
        hosts::open_files,
        maintenance::space,
        maintenance::disk_space,
        maintenance::history,
        maintenance::certificates,
        maintenance::backups,
        archive::encryption,
        audit::audit,
    ];
    let mut findings: Vec<_> = checks.iter().flat_map(|run| run(cluster)).collect();
    let unchecked = escape(&cluster.unchecked().join(", "));
    for finding in &mut findings {
        if finding.verdict == Verdict::Ok && CHECKS_OF_EVERY_MEMBER.contains(&finding.check) && !unchecked.is_empty() {
            finding.text = format!("{} (not checked: {unchecked})", finding.text);
        }
    }
    findings
}

/// Returns the latest value of `series` for each member that reports it.
fn series_values<'a>(cluster: &'a Cluster, series: &'a str) -> impl Iterator<Item = (&'a Member, f64)> {
    let reports = cluster.reports();
    reports.filter_map(move |(member, report)| Some((member, report.now.get(series)?)))
}

/// Returns the member's name for use in a fix. It is quoted because an interactive zsh does not recognize comments.
fn quoted_name(member: &Member) -> String {
    quote(&member.name)
}
