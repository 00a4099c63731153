//! Maintenance checks: storage quota, disk space, history, certificate expiry and backups.

use display::{bytes, seconds};

use super::{Finding, ROLLING_RESTART, advice, bad, ok, quoted_name, series_values};
use crate::{Cluster, Member, MemberReport};

const QUOTA_RATIO_MAX: f64 = 0.9;
const CERTIFICATE_LEFT_MIN_DAYS: f64 = 14.0;
/// A disk with less headroom than this share of its size gets a note. It is a problem below the number of bytes too.
const HEADROOM_RATIO_MIN: f64 = 0.1;
const HEADROOM_BYTES_MIN: f64 = 1e9;
const BACKUP_AGE: &str = "dipper_backup_age_seconds";
/// Time that a scheduled backup may take beyond its interval.
const BACKUP_DELAY_MAX_SECONDS: f64 = 2.0 * 3600.0;

pub fn space(cluster: &Cluster) -> Vec<Finding> {
    let check = "space";
    let limited = cluster.reports().filter(|(_, report)| report.status.quota_bytes > 0);
    let ratios = limited.map(|(member, report)| {
        let status = report.status;
        (member, status, status.used_bytes as f64 / status.quota_bytes as f64)
    });
    let Some((member, status, ratio)) = ratios.max_by(|(.., a), (.., b)| a.total_cmp(b)) else {
        return Vec::new();
    };
    let (used, quota) = (bytes(status.used_bytes), bytes(status.quota_bytes));
    let text = format!(
        "{} uses {used} of its {quota} quota ({:.0}%)",
        member.name,
        ratio * 100.0
    );
    if ratio <= QUOTA_RATIO_MAX {
        return vec![ok(check, text)];
    }
    let text = format!("{text}. At the quota, writes that add data are rejected");
    vec![free_space(cluster, bad(check, text))]
}

pub(super) const FREE_INODES: &str =
    "The disk has free bytes, but too few inodes (df -i). Delete files on it, or enlarge it.";

pub fn disk_space(cluster: &Cluster) -> Vec<Finding> {
    let (check, step) = (
        "space",
        "Free space on the disk or enlarge it. See docs/reference/failures.md.",
    );
    let low = cluster.reports().filter_map(|(member, report)| {
        if report.now.is_paused() {
            return Some(paused(cluster, member, report));
        }
        let headroom = report.now.get("dipper_disk_headroom_bytes")?;
        let is_low = headroom < report.now.get("dipper_disk_size_bytes")? * HEADROOM_RATIO_MIN;
        let (name, left) = (&member.name, bytes(headroom as u64));
        let text = format!("A disk of {name} is nearly full: {left} remain for writes that add data");
        let step = if lacks_inodes(report) { FREE_INODES } else { step };
        let finding = if headroom < HEADROOM_BYTES_MIN { bad } else { advice };
        is_low.then(|| finding(check, text).step(step))
    });
    let postponed = series_values(cluster, "dipper_leases_postponed").find(|(_, count)| *count > 0.0);
    let postponed = postponed.map(|(_, count)| {
        let text = format!("Leases cannot expire ({count}), because no quorum has the disk space to delete their keys");
        bad(check, text).step(step)
    });
    low.chain(postponed).collect()
}

pub(super) fn lacks_inodes(report: &MemberReport) -> bool {
    report.now.get("dipper_disk_lacks_inodes") > Some(0.0)
}

fn paused(cluster: &Cluster, member: &Member, report: &MemberReport) -> Finding {
    let is_active = |(member, report): &(&Member, &MemberReport)| !member.is_learner && !report.now.is_paused();
    let spare_voters = cluster
        .reports()
        .filter(is_active)
        .count()
        .checked_sub(cluster.quorum());
    let consequence = match spare_voters {
        _ if member.is_learner => "",
        None => ". No quorum can accept writes",
        Some(0) => ". The cluster has lost its redundancy: another failure would stop the writes",
        Some(_) => ". The cluster tolerates one failure fewer",
    };
    let text = format!("{} is paused, because its disk is full{consequence}", member.name);
    let step = match report.now.get("dipper_disk_missing_bytes").unwrap_or(0.0) as u64 {
        _ if lacks_inodes(report) => format!("{FREE_INODES} The member then resumes automatically."),
        0 if report.status.leader == 0 => {
            "It has enough space now, and resumes once it reaches a leader. Start the other members.".to_owned()
        }
        0 => "It has enough space now, and is about to resume.".to_owned(),
        missing => {
            let otherwise = if spare_voters.is_some() {
                ", or delete keys and compact"
            } else {
                ""
            };
            let missing = bytes(missing);
            format!(
                "Free at least {missing} on the disk or enlarge it{otherwise}. The member then resumes automatically."
            )
        }
    };
    bad("space", text).step(step)
}

/// Appends the steps that bring a cluster below its quota.
pub(super) fn free_space(cluster: &Cluster, finding: Finding) -> Finding {
    let reclaim = if cluster.is_dipper() {
        "To get below the quota, delete unused keys. No defragmentation is needed."
    } else {
        "To get below the quota, delete unused keys, compact, and defragment one member at a time."
    };
    finding
        .step(reclaim)
        .step("Alternatively, raise --quota-backend-bytes on every member.")
        .step(ROLLING_RESTART)
}

/// Describes the history, which takes disk space but does not count against the quota.
pub fn history(cluster: &Cluster) -> Vec<Finding> {
    let newest = cluster.reports().max_by_key(|(_, report)| report.status.applied_index);
    let text = newest.and_then(|(member, report)| describe_history(member, report));
    Vec::from_iter(text.map(|text| ok("history", text)))
}

fn describe_history(member: &Member, report: &MemberReport) -> Option<String> {
    let files = bytes(report.now.get("dipper_store_disk_bytes")? as u64);
    let compacted = report.now.get("etcd_debugging_mvcc_compact_revision")?.max(1.0);
    let revisions = (report.now.get("etcd_debugging_mvcc_current_revision")? - compacted).max(0.0);
    let age = report.now.get("dipper_history_age_seconds").filter(|age| *age > 0.0);
    let age = age.map_or(String::new(), |age| format!(", the oldest from {} ago", seconds(age)));
    Some(format!(
        "Revisions kept: {revisions}{age}. With them, the files of {} take {files} for {} of live data",
        member.name,
        bytes(report.status.used_bytes)
    ))
}

pub fn certificates(cluster: &Cluster) -> Vec<Finding> {
    let check = "certificates";
    let now = jiff::Timestamp::now().as_millisecond() as f64 / 1000.0;
    let mut soonest = None::<f64>;
    let mut findings = Vec::new();
    for (side, prefix) in [("client", "--"), ("peer", "--peer-")] {
        let series = format!("dipper_certificate_ends_seconds{{side=\"{side}\"}}");
        for (member, expires_at) in series_values(cluster, &series) {
            let days = (expires_at - now) / 86400.0;
            soonest = Some(soonest.map_or(days, |soonest| soonest.min(days)));
            if days >= CERTIFICATE_LEFT_MIN_DAYS {
                continue;
            }
            let when = match days {
                ..0.0 => "has expired".to_owned(),
                0.0..2.0 => format!("expires in {:.0} h", days * 24.0),
                _ => format!("expires in {days:.0} days"),
            };
            let text = format!(
                "The TLS certificate of {} for its {side} port, or its CA, {when}",
                member.name
            );
            findings.push(bad(check, text).step(format!(
                "On {}, the log line `a certificate expires soon` names it. Replace the files of {prefix}cert-file and \
                 {prefix}key-file, and for a CA first add a new one to {prefix}trusted-ca-file. No restart is needed.",
                quoted_name(member)
            )));
        }
    }
    if findings.is_empty() {
        findings.extend(soonest.map(|days| ok(check, format!("The next TLS certificate expires in {days:.0} days"))));
    }
    findings
}

pub fn backups(cluster: &Cluster) -> Vec<Finding> {
    let mut findings = super::archive::findings(cluster);
    findings.extend(scheduled_backups(cluster));
    findings.extend(unpruned_backups(cluster));
    findings.extend(super::archive::verifications(cluster));
    // An archive can have no findings while the cluster has no leader.
    let has_none = findings.is_empty() && !super::archive::is_configured(cluster);
    // A member that was not checked may be the one that writes the backups.
    if has_none && cluster.is_dipper() && cluster.unchecked().is_empty() {
        let step = "Set --backup-to for continuous backup, or --backup-interval and --backup-dir for snapshots.";
        findings.push(advice("backups", "No automatic backup is configured").step(step));
    }
    findings
}

fn scheduled_backups(cluster: &Cluster) -> Vec<Finding> {
    let problems: Vec<_> = cluster.reports().filter_map(backup_problem).collect();
    let names: Vec<_> = series_values(cluster, BACKUP_AGE)
        .map(|(member, _)| member.name.as_str())
        .collect();
    if !problems.is_empty() || names.is_empty() {
        return problems;
    }
    let text = format!("Scheduled backups are enabled on {}", names.join(", "));
    // Without a backup, the age counts from the member's start.
    let written = cluster
        .reports()
        .filter(|(_, report)| report.now.get("dipper_backup_exists") > Some(0.0));
    let ages = written.filter_map(|(_, report)| report.now.get(BACKUP_AGE));
    vec![match ages.reduce(f64::min) {
        Some(age) => ok(
            "backups",
            format!("{text}. The newest is {} old", seconds(age.max(1.0))),
        ),
        None => advice("backups", format!("{text}, but the first has not finished")),
    }]
}

fn unpruned_backups(cluster: &Cluster) -> impl Iterator<Item = Finding> {
    let counts = series_values(cluster, "dipper_backup_unpruned_files").filter(|(_, count)| *count > 0.0);
    counts.map(|(member, count)| {
        let text = format!(
            "The backup directory of {} holds old backups ({count}) that --backup-keep has not deleted",
            member.name
        );
        let name = quoted_name(member);
        advice("backups", text)
            .step(format!(
                "Search the log of {name} for \"old backups\" to find an example and any error."
            ))
            .step(
                "Backups of another cluster, from before a wipe, restore or recovery, or written by Dipper 0.6 or \
                 earlier are kept. Delete or move them yourself.",
            )
    })
}

fn backup_problem((member, report): (&Member, &MemberReport)) -> Option<Finding> {
    let (name, age) = (&member.name, report.now.get(BACKUP_AGE)?);
    let interval = report.now.get("dipper_backup_interval_seconds")?;
    let text = if age > interval + BACKUP_DELAY_MAX_SECONDS {
        format!("No scheduled backup has succeeded for {} on {name}", seconds(age))
    } else if report.now.get("dipper_backup_failing") > Some(0.0) {
        format!("The last scheduled backup of {name} has failed")
    } else {
        return None;
    };
    let name = quoted_name(member);
    Some(bad("backups", text).step(format!("Search the log of {name} for \"backup\" to find the error.")))
}
