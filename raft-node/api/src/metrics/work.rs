//! Metrics for applying entries, flushing the state and writing the Raft log.

use super::exposition::Page;
use crate::work::Work;
use proto::Counted;

/// Writes the metrics of `work`. `ranges` is the number of client reads that did not go through the Raft log.
pub(super) fn render(page: &mut Page, work: &Work, ranges: u64) {
    let tally = &work.tally;
    let [granted, revoked] = [Counted::LeaseGrant, Counted::LeaseRevoke].map(|kind| tally.commands[kind as usize][1]);
    for (name, help, count) in [
        (
            "etcd_mvcc_put_total",
            "Total number of puts seen by this member.",
            tally.puts,
        ),
        (
            "etcd_mvcc_delete_total",
            "Total number of deletes seen by this member.",
            tally.deletes,
        ),
        (
            "etcd_mvcc_range_total",
            "Total number of ranges seen by this member.",
            tally.ranges + ranges,
        ),
        (
            "etcd_mvcc_txn_total",
            "Total number of txns seen by this member.",
            tally.txns,
        ),
        (
            "etcd_debugging_lease_granted_total",
            "The total number of granted leases.",
            granted,
        ),
        (
            "etcd_debugging_lease_revoked_total",
            "The total number of revoked leases.",
            revoked + tally.expired,
        ),
        (
            "etcd_debugging_server_lease_expired_total",
            "The total number of expired leases.",
            tally.expired,
        ),
    ] {
        page.counter(name, help, count);
    }
    if work.applied.as_flattened().iter().any(|took| took.count() > 0) {
        apply_durations(page, work);
    }
    page.counter(
        "dipper_row_checks_total",
        "Number of integrity scans of all keys that found no corruption.",
        work.row_checks,
    );
    // Despite its `_total` suffix, this is a gauge in etcd.
    page.gauge(
        "etcd_disk_wal_write_bytes_total",
        "Total number of bytes written in WAL.",
        work.log_bytes,
    );
    page.histogram(
        "etcd_snap_fsync_duration_seconds",
        "The latency distributions of state machine flushes, which replace etcd's snapshots.",
        &work.flushes,
    );
}

fn apply_durations(page: &mut Page, work: &Work) {
    let help = "The latency distributions of applies. Each command counts the duration of its whole batch.";
    let mut family = page.family("etcd_server_apply_duration_seconds", "histogram", help);
    for (kind, by_outcome) in Counted::ALL.into_iter().zip(&work.applied) {
        for (success, took) in ["false", "true"]
            .into_iter()
            .zip(by_outcome)
            .filter(|(_, took)| took.count() > 0)
        {
            family.histogram(&[("version", "v3"), ("op", kind.name()), ("success", success)], took);
        }
    }
}
