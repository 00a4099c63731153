//! Checks the archive (`--backup-to`), from the metrics that members derive from its storage, and the encryption and
//! verification of all backups.

use display::seconds;
use jiff::Timestamp;

use super::{Finding, ROLLING_RESTART, advice, bad, ok, quoted_name, restore, series_values};
use crate::{Cluster, MemberReport, Metrics};

const CHECK: &str = "backups";
const AGE: &str = "dipper_archive_age_seconds";
/// Maximum archive lag, which allows for brief storage slowdowns.
const AGE_MAX_SECONDS: f64 = 60.0;
/// Maximum time between two verifications, which allows a nightly one to be late and slow.
const VERIFICATION_AGE_MAX_SECONDS: f64 = 36.0 * 3600.0;

/// Returns the findings about the archive. There are none unless a member has `--backup-to`.
pub fn findings(cluster: &Cluster) -> Vec<Finding> {
    if !is_configured(cluster) {
        return Vec::new();
    }
    let mut findings = Vec::from_iter(cluster.reports().find_map(|(_, report)| lost_writes(report)));
    findings.extend(shared(cluster));
    for (member, report) in cluster.reports() {
        if !report.now.is_empty() && !has_archive(report) {
            let name = &member.name;
            let text = format!("{name} has no --backup-to, so continuous backup stops whenever it is the leader");
            let step = format!(
                "Give {} the same --backup-to as the other members.",
                quoted_name(member)
            );
            findings.push(bad(CHECK, text).step(step).step(ROLLING_RESTART));
        }
    }
    if cluster.exposes(AGE) {
        findings.extend(freshness(cluster));
    } else if restore::is_cleared(cluster) {
        let text = "The continuous backup (--backup-to) waits until the restore has finished";
        findings.push(advice(CHECK, text).step("It then starts with a snapshot. Earlier times stay restorable."));
    } else {
        // Otherwise only the members of a following cluster have the flag without the metrics.
        let text = "The continuous backup (--backup-to) starts once this cluster stops following and accepts writes";
        findings.push(advice(CHECK, text).step("Until then, check the backups of the cluster that it follows."));
    }
    findings
}

fn lost_writes(report: &MemberReport) -> Option<Finding> {
    let mut series = report.now.with_prefix("dipper_archive_lost_writes{timeline=\"");
    let (labels, _) = series.find(|(_, value)| *value > 0.0)?;
    let id = u64::from_str_radix(labels.split('"').next()?, 16).ok()?;
    let text = format!("The archive holds writes that the cluster lacks, in the timeline {id:016x}");
    let restore = format!("dipperctl snapshot restore --from LOCATION --cluster {id:016x} --data-dir lost");
    let finding = bad(CHECK, text)
        .shell_step("To read them, restore a separate member:", restore)
        .step("Copy the keys that you need, or restore the cluster from that timeline. See docs/operate/restore.md.");
    Some(finding.step(format!(
        "Then delete {id:016x}/lost-writes from the archive, which ends this finding."
    )))
}

fn shared(cluster: &Cluster) -> Option<Finding> {
    let id = cluster
        .reports()
        .find_map(|(_, report)| report.now.archive_shared_with())?;
    // A standby may share the archive of a source that it replaces only after that is lost.
    if !cluster.exposes(AGE) {
        let text =
            format!("Another cluster writes the timeline {id:016x} to this standby's archive, so move refuses it");
        let finding = advice(CHECK, text).step("Give the standby its own --backup-to.");
        return Some(finding.step(ROLLING_RESTART));
    }
    let text = format!(
        "The archive is shared with another cluster, which has written the timeline {id:016x}, so --auto-restore \
         refuses it"
    );
    let finding = bad(CHECK, text).step("Give each running cluster its own --backup-to.");
    Some(finding.step("Then move the directory of each cluster's timeline to that cluster's location, or elsewhere."))
}

/// Returns whether any member has `--backup-to`.
pub fn is_configured(cluster: &Cluster) -> bool {
    cluster.reports().any(|(_, report)| has_archive(report))
}

fn is_set(report: &MemberReport, flag: &str) -> bool {
    report.flag(flag).is_some_and(|value| !value.is_empty())
}

fn has_archive(report: &MemberReport) -> bool {
    report.now.get(AGE).is_some() || is_set(report, "backup-to")
}

impl MemberReport {
    /// Returns whether the member has public keys to encrypt its backups to.
    pub fn has_recipients(&self) -> bool {
        is_set(self, "backup-recipients") || is_set(self, "backup-recipients-file")
    }
}

/// Reports whether the members that write backups encrypt them.
pub fn encryption(cluster: &Cluster) -> Vec<Finding> {
    let check = "encryption";
    let (mut is_any_encrypted, mut plaintext) = (false, Vec::new());
    for (member, report) in cluster.reports() {
        if !is_set(report, "backup-to") && report.now.get("dipper_backup_age_seconds").is_none() {
            continue;
        }
        if report.has_recipients() {
            is_any_encrypted = true;
        } else if is_set(report, "name") {
            // Only a member that reports its flags is known to lack the keys.
            plaintext.push(member.name.as_str());
        }
    }
    let finding = match (is_any_encrypted, &plaintext[..]) {
        (false, []) => return Vec::new(),
        (true, []) => ok(check, "New backups are encrypted"),
        (false, _) => advice(check, "Backups are not encrypted: --backup-recipients is not set")
            .step("They hold all values and password hashes. Restrict access to them, or see docs/operate/backup.md."),
        (true, names) => bad(check, format!("Backups are not encrypted on {}", names.join(", ")))
            .step("Set the same --backup-recipients on every member.")
            .step(ROLLING_RESTART),
    };
    vec![finding]
}

/// Reports the results of `snapshot verify --record`.
pub fn verifications(cluster: &Cluster) -> Vec<Finding> {
    let finding = |(of, subject): (&str, &str)| {
        let highest = |name: &str| {
            let series = format!("dipper_backup_verification_{name}{{of=\"{of}\"}}");
            let (member, value) = series_values(cluster, &series).max_by(|(_, a), (_, b)| a.total_cmp(b))?;
            Some((member.name.clone(), value))
        };
        let ((failed_on, failed), (oldest_on, age)) = (highest("failed")?, highest("age_seconds")?);
        let time = seconds(age.max(1.0));
        let text = if failed > 0.0 {
            format!("The last verification of {subject} of {failed_on} has failed")
        } else if age > VERIFICATION_AGE_MAX_SECONDS {
            format!("No verification of {subject} of {oldest_on} has finished for {time}")
        } else {
            return Some(ok(CHECK, format!("The verification of {subject} passed {time} ago")));
        };
        let step = "Read `journalctl -u dipper-verify`, or the log of the chart's CronJob. Then run it again, see \
                    docs/operate/backup.md#verify-every-night.";
        Some(bad(CHECK, text).step(step))
    };
    let subjects = [("archive", "the archive"), ("scheduled", "the scheduled backups")];
    subjects.into_iter().filter_map(finding).collect()
}

fn freshness(cluster: &Cluster) -> Option<Finding> {
    let newest = |series| series_values(cluster, series).map(|(_, value)| value).reduce(f64::max);
    let revision = newest("dipper_archive_restorable_revision");
    // A member that lags behind the archive cannot compare itself with it, so its age only grows.
    let is_behind = |metrics: &Metrics| metrics.is_catching_up() || metrics.get("dipper_ready") == Some(0.0);
    let current = cluster.reports().filter(|(_, report)| {
        let own = report.now.get("etcd_debugging_mvcc_current_revision");
        !is_behind(&report.before) && !is_behind(&report.now) && (own.is_none() || own >= revision)
    });
    let ages = current.filter_map(|(member, report)| Some((member, report.now.get(AGE)?)));
    let (member, age) = ages.max_by(|(_, a), (_, b)| a.total_cmp(b))?;
    let step = format!(
        "Search the logs of {} and of the leader for \"archive\" to find the storage error.",
        quoted_name(member)
    );
    let seconds = newest("dipper_archive_restorable_timestamp_seconds");
    let time = seconds.and_then(|seconds| Timestamp::from_second(seconds as i64).ok());
    let state = match revision.zip(time)? {
        // A member reads the archive only while the cluster has a leader.
        (0.0, _) if !cluster.has_leader() => return None,
        (0.0, _) => return Some(not_restorable(cluster, age, &step)),
        (revision, time) => format!("can restore up to {time} (revision {revision})"),
    };
    Some(if age > AGE_MAX_SECONDS {
        let name = &member.name;
        bad(
            CHECK,
            format!("The continuous backup {state}, but is {age:.0} s behind {name}"),
        )
        .step(step)
    } else {
        ok(CHECK, format!("The continuous backup {state}"))
    })
}

/// Explains why no member knows a restorable point. The archive may still hold snapshots of earlier states.
fn not_restorable(cluster: &Cluster, age: f64, search_logs: &str) -> Finding {
    let failures = series_values(cluster, "dipper_archive_failures_total").map(|(_, count)| count);
    let is_starting = age <= AGE_MAX_SECONDS && failures.reduce(f64::max) == Some(0.0);
    let leader = cluster
        .reports()
        .find(|(member, report)| report.status.leader == member.id);
    let (cause, step) = match leader.filter(|(_, report)| !report.now.is_empty()) {
        Some((leader, report)) if !has_archive(report) => (
            format!("the leader, {}, has no --backup-to", leader.name),
            "Set the flag there, or move the leadership to a member that has it.".to_owned(),
        ),
        Some((leader, report))
            if is_set(report, "name")
                && !report.has_recipients()
                && cluster.reports().any(|(_, other)| other.has_recipients()) =>
        {
            (
                format!("the leader, {}, has no --backup-recipients", leader.name),
                "Set the flag there. A member adds no plaintext to an encrypted archive.".to_owned(),
            )
        }
        _ if is_starting => {
            let text =
                "The continuous backup is starting, and can restore this data once its first snapshot is written";
            return advice(CHECK, text).step("Check again in a minute.");
        }
        _ => (
            "no member has found a snapshot there that the current data continues".to_owned(),
            format!("{search_logs} An encrypted archive also needs --backup-recipients."),
        ),
    };
    let text = format!("The continuous backup is not working, so recent changes cannot be restored: {cause}");
    let list = "dipperctl snapshot list --from LOCATION";
    bad(CHECK, text)
        .step(step)
        .shell_step("Earlier states may still be restorable. To list them:", list)
}
