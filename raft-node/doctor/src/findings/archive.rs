//! Checks the archive (`--backup-to`), from the metrics that members derive from its storage, and the encryption of all
//! backups.

use jiff::Timestamp;

use super::{Finding, ROLLING_RESTART, bad, ok, quoted_name, series_values};
use crate::Cluster;

const CHECK: &str = "backups";
/// Maximum archive lag, which allows for brief storage slowdowns.
const AGE_MAX_SECONDS: f64 = 60.0;

/// Returns the findings for a cluster in which at least one member has `--backup-to`.
pub fn findings(cluster: &Cluster) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (member, report) in cluster.reports() {
        if !report.now.is_empty() && report.now.get("dipper_archive_age_seconds").is_none() {
            let name = &member.name;
            let text = format!("{name} has no --backup-to, so continuous backup stops whenever it is the leader");
            let step = format!(
                "Give {} the same --backup-to as the other members.",
                quoted_name(member)
            );
            findings.push(bad(CHECK, text).step(step).step(ROLLING_RESTART));
        }
    }
    findings.extend(freshness(cluster));
    findings
}

/// Reports whether the members that write backups encrypt them.
pub fn encryption(cluster: &Cluster) -> Vec<Finding> {
    let check = "encryption";
    let (mut is_any_encrypted, mut plaintext) = (false, Vec::new());
    for (member, report) in cluster.reports() {
        let is_set = |flag| report.flag(flag).is_some_and(|value| !value.is_empty());
        if !is_set("backup-to") && report.now.get("dipper_backup_age_seconds").is_none() {
            continue;
        }
        if is_set("backup-recipients") || is_set("backup-recipients-file") {
            is_any_encrypted = true;
        } else if is_set("name") {
            // Only a member that reports its flags is known to lack the keys.
            plaintext.push(member.name.as_str());
        }
    }
    let finding = match (is_any_encrypted, &plaintext[..]) {
        (false, []) => return Vec::new(),
        (true, []) => ok(check, "New backups are encrypted"),
        (false, _) => ok(check, "Backups are not encrypted: --backup-recipients is not set"),
        (true, names) => bad(check, format!("Backups are not encrypted on {}", names.join(", ")))
            .step("Set the same --backup-recipients on every member.")
            .step(ROLLING_RESTART),
    };
    vec![finding]
}

fn freshness(cluster: &Cluster) -> Option<Finding> {
    let ages = series_values(cluster, "dipper_archive_age_seconds");
    let (member, age) = ages.max_by(|(_, a), (_, b)| a.total_cmp(b))?;
    let step = format!(
        "Search the logs of {} and of the leader for \"archive\" to find the storage error.",
        quoted_name(member)
    );
    let newest = |series| series_values(cluster, series).map(|(_, value)| value).reduce(f64::max);
    let revision = newest("dipper_archive_restorable_revision");
    let seconds = newest("dipper_archive_restorable_timestamp_seconds");
    let time = seconds.and_then(|seconds| Timestamp::from_second(seconds as i64).ok());
    let state = match revision.zip(time) {
        // A member reads the archive only while the cluster has a leader.
        Some((0.0, _)) if !cluster.has_leader() => return None,
        Some((0.0, _)) => {
            let text = "The continuous backup (--backup-to) has no usable snapshot: recent changes cannot be restored";
            return Some(bad(CHECK, text).step(step));
        }
        Some((revision, time)) => format!("can restore up to {time} (revision {revision})"),
        // Earlier releases report only the age.
        None => "is enabled".to_owned(),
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
