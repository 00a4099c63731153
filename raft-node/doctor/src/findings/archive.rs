//! Checks the archive (`--backup-to`), from the metrics that members derive from its storage.

use jiff::Timestamp;

use super::{Finding, bad, ok, reachable, series_values};
use crate::Cluster;

const CHECK: &str = "backups";
/// Maximum archive lag, which allows for brief storage slowdowns.
const AGE_MAX_SECONDS: f64 = 60.0;

/// Returns the findings for a cluster in which at least one member has `--backup-to`.
pub fn findings(cluster: &Cluster) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (member, report) in reachable(cluster) {
        if !report.now.is_empty() && report.now.get("dipper_archive_age_seconds").is_none() {
            let text = format!("{} has no --backup-to: nothing is archived while it leads", member.name);
            let fix = format!(
                "sudoedit /etc/default/dipper  # on {}: set ETCD_BACKUP_TO, then restart it",
                member.name
            );
            findings.push(bad(CHECK, text, [fix]));
        }
    }
    let ages = series_values(cluster, "dipper_archive_age_seconds");
    let Some((member, age)) = ages.max_by(|(_, a), (_, b)| a.total_cmp(b)) else {
        return findings;
    };
    let fix = format!(
        "journalctl -u dipper | grep archive  # on {} and on the leader: shows the cause",
        member.name
    );
    let newest = |series| series_values(cluster, series).map(|(_, value)| value).reduce(f64::max);
    let revision = newest("dipper_archive_restorable_revision");
    let seconds = newest("dipper_archive_restorable_timestamp_seconds");
    let time = seconds.and_then(|seconds| Timestamp::from_second(seconds as i64).ok());
    let text = match revision.zip(time) {
        Some((0.0, _)) => {
            let text = "the archive has no current snapshot yet, or has lost it: recent changes cannot be restored";
            findings.push(bad(CHECK, text, [fix]));
            return findings;
        }
        Some((revision, time)) => format!("the archive can restore up to {time} (revision {revision})"),
        // Earlier releases report only the age.
        None => format!("the archive is {age:.0} s behind"),
    };
    findings.push(if age > AGE_MAX_SECONDS {
        let text = format!("{text}; {} has not seen it up to date for {age:.0} s", member.name);
        bad(CHECK, text, [fix])
    } else {
        ok(CHECK, text)
    });
    findings
}
