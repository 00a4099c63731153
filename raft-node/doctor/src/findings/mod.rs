//! The health checks and their results.
//!
//! Thresholds match the alerts in `deploy/prometheus/dipper.rules.yml`. The fsync threshold is stricter, to warn before
//! a slow disk forces the leader to step down.

mod archive;
mod consensus;
mod hosts;
mod maintenance;

use crate::{Cluster, Member, MemberReport};

/// The severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Ok,
    /// Nothing is failing, but an improvement is recommended.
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
    pub text: String,
    /// Suggested commands to fix the problem, most likely first.
    pub fixes: Vec<String>,
}

fn ok(check: &'static str, text: impl Into<String>) -> Finding {
    Finding {
        check,
        verdict: Verdict::Ok,
        text: text.into(),
        fixes: Vec::new(),
    }
}

fn bad<const N: usize>(check: &'static str, text: impl Into<String>, fixes: [String; N]) -> Finding {
    Finding {
        check,
        verdict: Verdict::Bad,
        text: text.into(),
        fixes: fixes.into(),
    }
}

fn advice(check: &'static str, text: impl Into<String>, fix: String) -> Finding {
    Finding {
        check,
        verdict: Verdict::Advice,
        text: text.into(),
        fixes: vec![fix],
    }
}

/// Runs all checks and returns their findings, including those that passed.
pub fn all(cluster: &Cluster) -> Vec<Finding> {
    let checks: [fn(&Cluster) -> Vec<Finding>; 14] = [
        consensus::members,
        consensus::leader,
        consensus::versions,
        consensus::flags,
        consensus::alarms,
        hosts::disks,
        hosts::network,
        hosts::cpu,
        hosts::load,
        hosts::clocks,
        hosts::open_files,
        maintenance::space,
        maintenance::certificates,
        maintenance::backups,
    ];
    checks.iter().flat_map(|run| run(cluster)).collect()
}

/// Returns the reachable members and their reports.
fn reachable(cluster: &Cluster) -> impl Iterator<Item = (&Member, &MemberReport)> {
    let members = cluster.members.iter();
    members.filter_map(|member| Some((member, member.report.as_ref().ok()?)))
}

/// Returns the latest value of `series` for each member that reports it.
fn series_values<'a>(cluster: &'a Cluster, series: &'a str) -> impl Iterator<Item = (&'a Member, f64)> {
    reachable(cluster).filter_map(move |(member, report)| Some((member, report.now.get(series)?)))
}
