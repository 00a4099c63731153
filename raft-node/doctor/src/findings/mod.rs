//! The health checks and their results.
//!
//! Thresholds match the alerts in `deploy/prometheus/dipper.rules.yml`. The fsync threshold is stricter, to warn before
//! a slow disk forces the leader to step down.

mod agreement;
mod machines;
mod upkeep;

use crate::{Cluster, Member, Told};

/// The severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Well,
    /// Nothing is failing, but an improvement is recommended.
    Advice,
    Bad,
}

impl Verdict {
    pub fn word(self) -> &'static str {
        match self {
            Self::Well => "ok",
            Self::Advice => "note",
            Self::Bad => "BAD",
        }
    }
}

/// One result of a check.
#[derive(Debug)]
pub struct Finding {
    pub about: &'static str,
    pub verdict: Verdict,
    pub text: String,
    /// Suggested commands to fix the problem, most likely first.
    pub mend: Vec<String>,
}

fn well(about: &'static str, text: impl Into<String>) -> Finding {
    Finding {
        about,
        verdict: Verdict::Well,
        text: text.into(),
        mend: Vec::new(),
    }
}

fn bad<const N: usize>(about: &'static str, text: impl Into<String>, mend: [String; N]) -> Finding {
    Finding {
        about,
        verdict: Verdict::Bad,
        text: text.into(),
        mend: mend.into(),
    }
}

fn advice(about: &'static str, text: impl Into<String>, mend: String) -> Finding {
    Finding {
        about,
        verdict: Verdict::Advice,
        text: text.into(),
        mend: vec![mend],
    }
}

/// Runs all checks and returns their findings, including those that passed.
pub fn all(cluster: &Cluster) -> Vec<Finding> {
    let checks: [fn(&Cluster) -> Vec<Finding>; 14] = [
        agreement::members,
        agreement::leader,
        agreement::versions,
        agreement::flags,
        agreement::alarms,
        machines::disks,
        machines::network,
        machines::processors,
        machines::load,
        machines::clocks,
        machines::open_files,
        upkeep::space,
        upkeep::certificates,
        upkeep::backups,
    ];
    checks.iter().flat_map(|check| check(cluster)).collect()
}

/// Returns the reachable members and their reports.
fn reachable(cluster: &Cluster) -> impl Iterator<Item = (&Member, &Told)> {
    let members = cluster.members.iter();
    members.filter_map(|member| Some((member, member.told.as_ref().ok()?)))
}

/// Returns the latest value of `series` for each member that reports it.
fn series_values<'a>(cluster: &'a Cluster, series: &'a str) -> impl Iterator<Item = (&'a Member, f64)> {
    reachable(cluster).filter_map(move |(member, told)| Some((member, told.now.get(series)?)))
}
