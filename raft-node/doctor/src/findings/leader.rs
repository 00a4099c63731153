//! Checks that every member has a leader and keeps up with it, and that elections are rare.

use super::{Finding, advice, bad, members::give_up, ok, quoted_name};
use crate::{Cluster, Member, MemberReport};

const CHECK: &str = "leader";
const ELECTIONS_MAX_PER_HOUR: f64 = 4.0;
/// Maximum acceptable lag in log entries. A member that lags more has been down or is too slow.
const LAG_ENTRIES_MAX: u64 = 10_000;
/// A report is not compared with one that is more than this much newer, because the cluster has advanced meanwhile.
const REPORT_SKEW_MS_MAX: i64 = 100;

pub fn leader(cluster: &Cluster) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (member, report) in cluster.reports().filter(|(member, _)| !cluster.is_outdated(member)) {
        findings.extend(leaderless(cluster, member, report));
        findings.extend(lag(cluster, member, report));
    }
    findings.extend(elections(cluster));
    if findings.is_empty() {
        let statuses = cluster.reports().map(|(_, report)| report.status);
        findings.extend(statuses.max_by_key(|status| status.term).and_then(|status| {
            let name = &cluster.member(status.leader)?.name;
            Some(ok(CHECK, format!("{name} is the leader (term {})", status.term)))
        }));
    }
    findings
}

fn leaderless(cluster: &Cluster, member: &Member, report: &MemberReport) -> Option<Finding> {
    if report.status.leader != 0 {
        return None;
    }
    let name = &member.name;
    // Even a planned transfer leaves a member without a leader for a moment.
    if report.before.has_leader() == Some(true) {
        let text = format!("{name} has just lost its leader. An election or a leader transfer may be in progress");
        return Some(advice(CHECK, text).step("Check again in a few seconds."));
    }
    let text = format!("{name} has no leader, so it cannot serve writes or linearizable reads");
    let finding = bad(CHECK, text).step(format!(
        "Check that a quorum is running, and that {} and the other members can reach all peer URLs.",
        quoted_name(member)
    ));
    let last_resort = may_be_deadlocked(cluster).then(|| give_up(true, "If no member has a leader a minute later"));
    Some(finding.steps(last_resort.into_iter().flatten()))
}

/// Returns whether a quorum runs without a leader, and no other check knows why. After an undetected rollback, the only
/// member with the newest log may be one that has applied its own removal, and so cannot be elected.
fn may_be_deadlocked(cluster: &Cluster) -> bool {
    let is_explained = cluster.running_voters() < cluster.quorum()
        || cluster
            .reports()
            .any(|(_, report)| report.is_fenced() || report.now.is_paused());
    // Unlike etcd's `--force-new-cluster`, `dipperctl recover` refuses to split a quorum that can still elect a leader.
    cluster.is_dipper() && !cluster.has_leader() && !is_explained
}

fn lag(cluster: &Cluster, member: &Member, report: &MemberReport) -> Option<Finding> {
    let others = cluster.reports().map(|(_, other)| other);
    let comparable = others.filter(|other| other.received_ms <= report.received_ms + REPORT_SKEW_MS_MAX);
    let highest = comparable.map(|other| other.status.applied_index).max()?;
    let lag = highest.saturating_sub(report.status.applied_index);
    let catching_up = format!("{} is catching up, and sends its clients to other members", member.name);
    let finding = match (report.before.is_catching_up(), report.now.is_catching_up()) {
        // The check of the disk space explains this.
        _ if report.now.is_paused() => return None,
        _ if lag > LAG_ENTRIES_MAX => bad(CHECK, format!("{} lags by {lag} Raft entries", member.name)),
        (true, true) => bad(CHECK, catching_up),
        (false, true) => advice(CHECK, catching_up),
        (_, false) => return None,
    };
    Some(finding.step("This is normal after a restart. If the lag does not shrink, check its disk, CPU and network."))
}

/// Reports frequent leader changes other than transfers, as seen by the voter that has seen the most.
fn elections(cluster: &Cluster) -> Option<Finding> {
    // Learners receive no vote requests, so they cannot recognize a transfer.
    let voters = cluster.reports().filter(|(member, _)| !member.is_learner);
    let counts = voters.filter_map(|(member, report)| {
        let transfers = report.now.get("dipper_leader_transfers_seen_total");
        // The first leader that a member sees is not a change.
        let changes = report.now.get("etcd_server_leader_changes_seen_total")? - 1.0;
        let count = changes - transfers.unwrap_or_default();
        is_frequent(count, report).then_some((member, count, transfers.is_some()))
    });
    let (member, count, excludes_transfers) =
        counts.max_by_key(|(_, count, excludes_transfers)| (*excludes_transfers, *count as u64))?;
    let name = &member.name;
    let finding = if excludes_transfers {
        let text = format!("{name} has seen {count} unplanned leader elections since it started. Each pauses writes");
        bad(CHECK, text)
    } else {
        let text = format!("{name} has seen {count} leader changes since it started, including any planned transfers");
        advice(CHECK, text)
    };
    Some(finding.step("Look for crashes in the logs of the members, and for disk, network or CPU problems."))
}

/// Returns whether `count` losses of a leader are too many for the member's uptime.
pub(super) fn is_frequent(count: f64, report: &MemberReport) -> bool {
    count >= ELECTIONS_MAX_PER_HOUR && count > report.uptime_hours() * ELECTIONS_MAX_PER_HOUR
}
