//! Explains a cluster that a restore has closed, whose clients see only `etcdserver: no leader`, and reports the latest
//! restores.

use display::seconds;
use proto::node::{Restore, RestoreRecord, restore::Phase};

use super::{Finding, Verdict, bad, event, time};
use crate::{Cluster, Fix};

const CHECK: &str = "restore";
const CLEARED: &str = "Reads and writes fail with \"no leader\" until a restore finishes";

pub fn restore(cluster: &Cluster) -> Vec<Finding> {
    let mut findings = unfinished(cluster);
    findings.extend(latest(cluster));
    findings
}

/// Returns a sentence on a finished restore.
pub fn describe_record(record: &RestoreRecord) -> String {
    let backup = record.backup.unwrap_or_default();
    let mut text = format!("The cluster was restored at {}", time(record.time_ms));
    for (word, name) in [("by", &record.user), ("from", &record.client)] {
        if !name.is_empty() {
            text = format!("{text} {word} {}", String::from_utf8_lossy(name));
        }
    }
    text = match record.backup {
        Some(backup) => format!("{text}, to revision {} of a backup", backup.revision),
        // The command of release 0.7 does not describe it.
        None => format!("{text}, to a backup"),
    };
    if backup.time_ms > 0 {
        text = format!("{text} of {}", time(backup.time_ms));
    }
    if !record.source.is_empty() {
        text = format!("{text} ({})", record.source);
    }
    format!(
        "{text}. That replaced revision {} with revision {}",
        record.replaced_revision, record.revision
    )
}

fn latest(cluster: &Cluster) -> Option<Finding> {
    let record = cluster.restores.last()?;
    let finding = event(cluster, CHECK, record.time_ms, describe_record(record));
    if finding.verdict == Verdict::Ok || record.way_back.is_empty() {
        return Some(finding);
    }
    let step = "Only if that was a mistake, go back, on the host that ran it. That discards the writes since:";
    Some(finding.step(step).steps([Fix::Restore(record.way_back.clone())]))
}

fn unfinished(cluster: &Cluster) -> Vec<Finding> {
    if let Some(restore) = &cluster.restore {
        return Vec::from_iter(describe(restore));
    }
    // Fall back to the metrics, because only root may read the record, and only with a quorum.
    let text = if is_cleared(cluster) {
        format!("A restore has closed the cluster. {CLEARED}")
    } else if is_set(cluster, "dipper_restore_unfinished") {
        "A restore has closed the cluster to writes, which fail with \"no leader\"".to_owned()
    } else {
        return Vec::new();
    };
    let step = "Once the cluster has a leader, run dipperctl doctor as root to see the backup and the next step.";
    vec![bad(CHECK, text).step(step)]
}

/// Returns whether a restore has made the state partial.
pub(super) fn is_cleared(cluster: &Cluster) -> bool {
    is_set(cluster, "dipper_restore_cleared")
}

/// Reads a gauge on the member that has applied the most entries. One that lags may not have seen the restore end.
fn is_set(cluster: &Cluster, gauge: &str) -> bool {
    let reports = cluster.reports().map(|(_, report)| report);
    let values = reports.filter_map(|report| Some((report.status.applied_index, report.now.get(gauge)?)));
    values
        .max_by_key(|(index, _)| *index)
        .is_some_and(|(_, value)| value > 0.0)
}

fn describe(restore: &Restore) -> Option<Finding> {
    match restore.phase() {
        Phase::Finished | Phase::Abandoned => None,
        _ if restore.standby.is_some() => Some(filling(restore)),
        Phase::Closed => Some(closed(restore)),
        Phase::Swapping => Some(swapping(restore)),
        // No command has begun this one.
        _ if restore.id == 0 => Some(awaited()),
        Phase::Clearing | Phase::Loading => Some(cleared(restore)),
    }
}

fn awaited() -> Finding {
    let text = format!(
        "This cluster is new, and was founded closed because of --await-restore or because its archive holds a cluster. \
         {CLEARED}"
    );
    bad(CHECK, text)
        .step(
            "If a member still has its data, stop the empty ones, and run `dipperctl recover` on that member instead.",
        )
        .step("Restore the archive of --backup-to, with --identity if it is encrypted:")
        .steps([Fix::Restore("--from LOCATION".to_owned())])
        .step("Or restore a snapshot:")
        .steps([Fix::Restore("FILE".to_owned())])
        .step("Only if clients may see an empty store, open it without keys:")
        .steps([Fix::Restore("--empty".to_owned())])
}

fn filling(restore: &Restore) -> Finding {
    let text = format!(
        "This cluster is being filled from {}. Requests fail with \"no leader\" until that has finished",
        restore.source
    );
    bad(CHECK, text).step(match restore.phase() {
        Phase::Swapping => "Wait. The cluster finishes without the command, while it has a quorum with disk space.",
        _ => "Unless dipperctl follow or move is still running, repeat that command.",
    })
}

fn closed(restore: &Restore) -> Finding {
    let text = format!(
        "A restore of {} has closed the cluster to writes, which fail with \"no leader\". No key has changed yet",
        restore.source
    );
    bad(CHECK, text).step(format!(
        "Wait. If dipperctl restore has stopped, the cluster reopens unchanged within {}.",
        seconds(restore.timeout_ms as f64 / 1000.0)
    ))
}

fn swapping(restore: &Restore) -> Finding {
    let text = format!(
        "A restore of {} is committed, and the members are writing its changes. {CLEARED}",
        restore.source
    );
    bad(CHECK, text).step("Wait. The cluster finishes without the command, while it has a quorum with disk space.")
}

fn cleared(restore: &Restore) -> Finding {
    let text = format!(
        "A restore of {} has begun to replace the keys, so the cluster cannot reopen as it was. {CLEARED}",
        restore.source
    );
    let finding = bad(CHECK, text)
        .step("Unless dipperctl restore is still running, finish the restore, on a host that can read the backup:")
        .steps([Fix::Restore(restore.source.clone())]);
    if restore.way_back.is_empty() {
        return finding;
    }
    finding
        .step("Or go back to the state before it:")
        .steps([Fix::Restore(restore.way_back.clone())])
}
