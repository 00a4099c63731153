//! Explains the active alarms.

use display::bytes;
use proto::{
    etcdserverpb::{AlarmMember, AlarmType},
    move_alarm,
};

use super::{
    Finding, bad,
    maintenance::{FREE_INODES, free_space, lacks_inodes},
    members::replace,
    membership::is_automatic,
    quoted_name,
};
use crate::{Cluster, Command, Fix, Member, MemberReport};

const CHECK: &str = "alarm";
const REJECTED: &str = "Writes that add data are rejected";
/// The share of the quota down to which a member keeps its NOSPACE alarm.
const QUOTA_ALARM_PERCENT: u64 = 95;

pub fn alarms(cluster: &Cluster) -> Vec<Finding> {
    let mut findings = Vec::new();
    for alarm in &cluster.alarms {
        if is_stale(cluster, alarm) {
            findings.push(stale(cluster, alarm));
        } else if alarm.alarm() == AlarmType::Corrupt {
            findings.push(corrupt(cluster, alarm));
        } else {
            findings.extend(no_space(cluster, cluster.member(alarm.member_id)));
        }
    }
    findings
}

/// Returns whether a CORRUPT alarm names the member `id`.
pub(super) fn is_corrupt(cluster: &Cluster, id: u64) -> bool {
    let mut alarms = cluster.alarms.iter();
    alarms.any(|alarm| alarm.member_id == id && alarm.alarm() == AlarmType::Corrupt)
}

fn corrupt(cluster: &Cluster, alarm: &AlarmMember) -> Finding {
    match cluster.member(alarm.member_id) {
        Some(member) => {
            let text = format!("CORRUPT alarm: the data of {} is corrupt", member.name);
            let name = quoted_name(member);
            if is_automatic(cluster) && cluster.can_commit() {
                let step = format!("The cluster replaces {name} automatically. Check its disk and memory.");
                return bad(CHECK, text).step(step);
            }
            let finding = bad(CHECK, text).step(format!(
                "Stop {name}, move its data directory aside, and check its disk and memory."
            ));
            // The replacement gets its data from the leader, which is only safe if a quorum is intact.
            let intact = cluster.voters().filter(|voter| !is_corrupt(cluster, voter.id));
            if intact.count() < cluster.quorum() || is_corrupt(cluster, 0) {
                return finding.step("No quorum has intact data, so restore the cluster from a backup.");
            }
            if !cluster.is_dipper() {
                return finding.step("Then replace the member and disarm the alarm.");
            }
            finding
                .steps(replace(cluster, member, "Once it is stopped"))
                .step("After the member is replaced, run doctor again to clear the alarm.")
        }
        None if move_alarm::is_of_move(alarm.member_id) => bad(
            CHECK,
            "CORRUPT alarm of dipperctl move: it has closed this cluster, which rejects writes",
        )
        .step(
            "If the move has finished, use the new cluster. Otherwise repeat that command with --resume or --abandon.",
        )
        .step("Do not disarm the alarm, because the new cluster may be open."),
        None => bad(
            CHECK,
            "CORRUPT alarm on the whole cluster: reads and writes are rejected",
        )
        .step("If dipperctl move has migrated this cluster, that is intended. Use the new cluster.")
        .step("Otherwise the members have different data. Do not disarm the alarm, and restore from a backup."),
    }
}

/// Returns a finding for each cause of a NOSPACE alarm: a full disk, the quota, or both. The alarm does not record it.
fn no_space(cluster: &Cluster, member: Option<&Member>) -> Vec<Finding> {
    let name = member.map_or("the cluster", |member| &member.name);
    let mut findings = Vec::new();
    let own = member.and_then(|member| Some((member, member.report.as_ref().ok()?)));
    if let Some((member, report)) = own.filter(|(_, report)| !report.now.is_empty()) {
        // One large write can exceed the quota from far below, so the limit that is nearer counts.
        let is_disk = is_disk_nearer_than_quota(report);
        if is_disk {
            findings.push(full_disk(member, report));
        }
        if is_at_quota(report) || (!is_disk && report.status.quota_bytes > 0) {
            findings.push(full_quota(cluster, name, report));
        }
    } else if let Some((_, report)) = cluster.reports().find(|(_, report)| is_at_quota(report)) {
        // All members store the same keys.
        findings.push(full_quota(cluster, name, report));
    }
    if findings.is_empty() {
        let text =
            format!("NOSPACE alarm: {name} is out of quota or disk space, and does not report which. {REJECTED}");
        let finding = bad(CHECK, text).step("If a disk is full, free space on it or enlarge it.");
        findings.push(free_space(cluster, finding));
    }
    let last_step = if !cluster.is_dipper() {
        "Then disarm the alarm."
    } else if findings.len() > 1 {
        "The alarm clears automatically once both the disk and the quota have room."
    } else {
        "The alarm then clears automatically."
    };
    findings.into_iter().map(|finding| finding.step(last_step)).collect()
}

fn is_at_quota(report: &MemberReport) -> bool {
    let status = report.status;
    status.quota_bytes > 0 && status.used_bytes >= status.quota_bytes / 100 * QUOTA_ALARM_PERCENT
}

/// Returns whether a member's disk has no more room than its quota. etcd raises the alarm only for its quota.
fn is_disk_nearer_than_quota(report: &MemberReport) -> bool {
    let status = report.status;
    let quota_room = status.quota_bytes.saturating_sub(status.used_bytes);
    let headroom = report.now.get("dipper_disk_headroom_bytes");
    headroom.is_some_and(|headroom| status.quota_bytes == 0 || headroom as u64 <= quota_room)
}

fn full_disk(member: &Member, report: &MemberReport) -> Finding {
    let text = format!("NOSPACE alarm: a disk of {} is full. {REJECTED}", member.name);
    let finding = bad(CHECK, text);
    if lacks_inodes(report) {
        return finding.step(FREE_INODES);
    }
    finding
        .step(format!(
            "Free space on the disk of {}, or enlarge it.",
            quoted_name(member)
        ))
        .step("Alternatively, delete unused keys and then compact. A higher quota frees no disk space.")
}

fn full_quota(cluster: &Cluster, name: &str, report: &MemberReport) -> Finding {
    let (used, quota) = (bytes(report.status.used_bytes), bytes(report.status.quota_bytes));
    let text = format!("NOSPACE alarm: {name} is out of quota, with {used} of {quota} in use. {REJECTED}");
    free_space(cluster, bad(CHECK, text))
}

/// Returns whether the alarm names a member that has been removed, and therefore can never clear it.
fn is_stale(cluster: &Cluster, alarm: &AlarmMember) -> bool {
    alarm.member_id != 0 && !move_alarm::is_of_move(alarm.member_id) && cluster.member(alarm.member_id).is_none()
}

fn stale(cluster: &Cluster, alarm: &AlarmMember) -> Finding {
    let (kind, id) = (alarm.alarm().as_str_name(), alarm.member_id);
    let finding = bad(
        CHECK,
        format!("{kind} alarm is still active for the removed member {id:x}"),
    );
    // `alarm disarm` clears every alarm, including those that still protect the data.
    if cluster.can_commit() && cluster.alarms.iter().all(|alarm| is_stale(cluster, alarm)) {
        finding.step("Clear it:").steps([Fix::Run(Command::DisarmAlarms)])
    } else {
        finding.step("Fix the other problems first, and then run doctor again.")
    }
}
