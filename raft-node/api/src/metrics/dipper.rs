//! Metrics that etcd does not have: queues, the Raft log, backups, and the latency of each stage of a write. All names
//! begin with `dipper_`.
//!
//! Values for which etcd has a metric are exported elsewhere, under etcd's name.

use proto::{
    MovePhase,
    node::{PrefixMove, restore::Phase},
};

use super::{
    ArchiveMetrics, BackupMetrics, MembershipMetrics, MetricsSnapshot, VerificationMetrics, ZoneMetrics,
    exposition::Page,
};
use crate::status::{Queue, Status};

/// Writes the metrics that are derived from `Status`.
pub(super) fn render(page: &mut Page, status: &Status) {
    page.gauge(
        "dipper_ready",
        "Whether the member has caught up with a leader's commit index since it started.",
        u8::from(status.raft.serving),
    );
    page.gauge(
        "dipper_stopping",
        "Whether the member is shutting down and rejects new requests.",
        u8::from(status.stopping),
    );
    page.counter(
        "dipper_snapshots_installed_total",
        "Number of snapshots installed since the member started.",
        status.snapshots_installed,
    );
    page.gauge(
        "dipper_reads_pending",
        "Number of linearizable reads waiting for a read index.",
        status.raft.reads_waiting,
    );
    page.histogram(
        "dipper_apply_duration_seconds",
        "Time to apply one batch of entries and publish the result to readers.",
        &status.timings.apply,
    );
    page.histogram(
        "dipper_queue_wait_seconds",
        "Time that committed entries wait for the apply thread.",
        &status.timings.queue_wait,
    );
    page.histogram(
        "dipper_proposal_duration_seconds",
        "Latency of a proposal, from acceptance to response.",
        &status.timings.proposal,
    );
    raft_log(page, status);
    elections(page, status);
    queues(
        page,
        status,
        ("dipper_queue_depth", "gauge", "Number of items in the queue."),
        |queue| Some(queue.depth),
    );
    queues(
        page,
        status,
        ("dipper_queue_capacity", "gauge", "Capacity of the queue."),
        // Queues with capacity 0 have no limit of their own; the replica bounds them.
        |queue| (queue.capacity > 0).then_some(queue.capacity),
    );
    queues(
        page,
        status,
        (
            "dipper_queue_dropped_total",
            "counter",
            "Number of items rejected or dropped because the queue was full.",
        ),
        |queue| (queue.name == REFUSING_QUEUE).then_some(queue.dropped),
    );
}

/// Name of the only queue that rejects items when it is full. Requests that the Raft replica rejects are counted as
/// failed proposals instead.
const REFUSING_QUEUE: &str = "raft";

fn queues(
    page: &mut Page,
    status: &Status,
    (name, kind, help): (&str, &str, &str),
    number: impl Fn(&Queue) -> Option<u64>,
) {
    let mut numbers = status
        .queues
        .iter()
        .filter_map(|queue| Some((queue.name, number(queue)?)))
        .peekable();
    if numbers.peek().is_some() {
        let mut family = page.family(name, kind, help);
        for (queue, number) in numbers {
            family.series(&[("queue", queue)], number);
        }
    }
}

/// Writes the expiry times of the member's certificates.
pub(super) fn certificates(page: &mut Page, certificates: &[(&'static str, i64)]) {
    if certificates.is_empty() {
        return;
    }
    let mut family = page.family(
        "dipper_certificate_ends_seconds",
        "gauge",
        "Expiry time of the certificate presented to clients or peers, or of its CA if that is earlier, in Unix seconds.",
    );
    for (side, ends) in certificates {
        family.series(&[("side", side)], *ends);
    }
}

/// Writes the age and failure count of the archive and of automatic backups.
pub(super) fn backups(page: &mut Page, backups: Option<BackupMetrics>, archive: Option<ArchiveMetrics>) {
    if let Some(archive) = archive {
        page.gauge(
            "dipper_archive_age_seconds",
            "Age of the newest state that --backup-to can restore; 0 if that is this member's current state.",
            archive.age_seconds,
        );
        page.gauge(
            "dipper_archive_restorable_revision",
            "Newest revision that --backup-to can restore; 0 if there is none.",
            archive.restorable_revision,
        );
        page.gauge(
            "dipper_archive_restorable_timestamp_seconds",
            "Newest moment that --backup-to can restore, as Unix time; 0 if there is none.",
            archive.restorable_seconds,
        );
        page.counter(
            "dipper_archive_failures_total",
            "Number of failed attempts to write, read or clean up --backup-to.",
            archive.failures,
        );
        let timeline = archive.lost_writes_in.map_or_default(|id| format!("{id:016x}"));
        let help = "Whether this timeline of --backup-to holds writes that the cluster lacks.";
        let mut family = page.family("dipper_archive_lost_writes", "gauge", help);
        family.series(&[("timeline", &timeline)], u8::from(!timeline.is_empty()));
    }
    let Some(backups) = backups else { return };
    page.gauge(
        "dipper_backup_age_seconds",
        "Time since the last verified backup, or since startup if there is none.",
        backups.age_seconds,
    );
    page.counter(
        "dipper_backup_failures_total",
        "Number of backups that could not be written or verified.",
        backups.failures,
    );
    let help = "Whether the last scheduled backup has failed.";
    page.gauge("dipper_backup_failing", help, u8::from(backups.is_failing));
    let help = "Whether the member has written a scheduled backup, or has found one at its start.";
    page.gauge("dipper_backup_exists", help, u8::from(backups.exists));
    let help = "Number of old backups in --backup-dir that --backup-keep has not deleted.";
    page.gauge("dipper_backup_unpruned_files", help, backups.unpruned_files);
    let help = "Value of --backup-interval.";
    page.gauge("dipper_backup_interval_seconds", help, backups.interval_seconds);
}

/// Writes the timeline of another cluster in the archive, if there is one.
pub(super) fn shared_archive(page: &mut Page, timeline: Option<u64>) {
    let Some(id) = timeline else { return };
    let help = "Present while --backup-to holds this timeline of another cluster.";
    let mut family = page.family("dipper_archive_shared", "gauge", help);
    family.series(&[("timeline", &format!("{id:016x}"))], 1);
}

/// Writes the results of the recorded verifications, if there are any.
pub(super) fn verifications(page: &mut Page, verifications: &[VerificationMetrics]) {
    if verifications.is_empty() {
        return;
    }
    let help =
        "Whether the last `dipperctl snapshot verify --record` of the archive or the scheduled backups has failed.";
    let mut family = page.family("dipper_backup_verification_failed", "gauge", help);
    for each in verifications {
        family.series(&[("of", each.of)], u8::from(each.has_failed));
    }
    let help = "Time since the last `dipperctl snapshot verify --record`; absent before the first.";
    let mut family = page.family("dipper_backup_verification_age_seconds", "gauge", help);
    for each in verifications {
        family.series(&[("of", each.of)], each.age_seconds);
    }
}

/// Writes the conditions that keep a member from serving normally.
pub(super) fn conditions(page: &mut Page, snapshot: &MetricsSnapshot) {
    let help = "Whether this member's files were deleted or replaced while it runs.";
    page.gauge("dipper_files_lost", help, u8::from(snapshot.has_lost_files));
    let help = "Whether the member lags so far that it sends its clients to other members.";
    page.gauge("dipper_catching_up", help, u8::from(snapshot.is_catching_up));
    let help = "Whether the cluster follows another, and rejects writes from clients.";
    page.gauge("dipper_standby", help, u8::from(snapshot.is_standby));
    if let Some(seconds) = snapshot.standby_lag_seconds {
        let help = "On a standby: time since it last had all changes of its source.";
        page.gauge("dipper_standby_lag_seconds", help, seconds);
    }
    let help = "Whether the member has --hold-cluster-version.";
    page.gauge("dipper_cluster_version_held", help, u8::from(snapshot.holds_version));
    let phase = snapshot.restore_phase;
    let help = "Whether a restore has closed the cluster to writes.";
    page.gauge("dipper_restore_unfinished", help, u8::from(phase.is_some()));
    let help = "Whether the cluster serves no reads or writes until a restore finishes.";
    let is_cleared = phase.is_some_and(|phase| phase != Phase::Closed);
    page.gauge("dipper_restore_cleared", help, u8::from(is_cleared));
    let help = "Unix time at which the latest restore reopened the cluster; 0 if there was none.";
    page.gauge("dipper_restore_timestamp_seconds", help, snapshot.restored_ms / 1000);
    let moves = |is_counted: fn(&PrefixMove) -> bool| snapshot.moves.iter().filter(|moved| is_counted(moved)).count();
    let help = "Number of moves of key prefixes from this cluster to others.";
    page.gauge("dipper_moves", help, snapshot.moves.len());
    let help = "Number of moves that have closed key prefixes, and whose destination is not known to be open.";
    page.gauge("dipper_moves_unfinished", help, moves(|moved| !moved.is_finished));
    let help = "Number of moves of key prefixes whose old copy this cluster still stores.";
    page.gauge(
        "dipper_moves_with_copy",
        help,
        moves(|moved| !matches!(moved.phase(), MovePhase::Arriving | MovePhase::Removed)),
    );
    let help = "Number of leases that this leader cannot expire, because no quorum has the disk space.";
    page.gauge("dipper_leases_postponed", help, snapshot.postponed_leases);
    let pause = snapshot.status.raft.pause;
    let help = "Whether the member takes no entries, because its disk is full.";
    page.gauge("dipper_paused", help, u8::from(pause.is_some()));
    let help = "Disk space that must be freed before the paused member resumes.";
    page.gauge(
        "dipper_disk_missing_bytes",
        help,
        pause.map_or(0, |pause| pause.missing_bytes),
    );
    let help =
        "Whether the paused member has space for a snapshot in place of its state, but may not delete that state.";
    let awaits_discard = pause.is_some_and(|pause| pause.awaits_discard);
    page.gauge("dipper_paused_until_discard", help, u8::from(awaits_discard));
    if let Some(headroom) = snapshot.disk_headroom {
        let help = "Space on the member's fullest disk that remains for writes that add data.";
        page.gauge("dipper_disk_headroom_bytes", help, headroom.bytes);
        let help = "Size of the member's fullest disk.";
        page.gauge("dipper_disk_size_bytes", help, headroom.disk_bytes);
        let help = "Whether the member's fullest disk runs out of inodes before it runs out of bytes.";
        page.gauge("dipper_disk_lacks_inodes", help, u8::from(headroom.lacks_inodes));
    }
}

/// Writes the state of the audit log.
pub(super) fn audit(page: &mut Page, report: Option<&host::audit::Report>) {
    let Some(report) = report else { return };
    page.gauge(
        "dipper_audit_failing",
        "Whether this member cannot write its audit log, and refuses audited requests.",
        u64::from(report.problem.is_some()),
    );
    page.gauge(
        "dipper_audit_last_seq",
        "Number of the last line that was written to the audit log.",
        report.head.seq,
    );
    page.counter(
        "dipper_audit_refused_requests_total",
        "Number of requests that were refused because the audit log could not be written.",
        report.losses.refused_requests,
    );
    page.counter(
        "dipper_audit_dropped_lines_total",
        "Number of denials and exempt logins that did not fit into the audit log's queue.",
        report.losses.dropped_lines,
    );
}

/// Writes the metrics of automatic membership.
pub(super) fn membership(page: &mut Page, membership: Option<&MembershipMetrics>, diverged_copies: usize) {
    page.gauge(
        "dipper_diverged_copies",
        "Number of former data directories of this member that may hold acknowledged writes which the cluster lacks.",
        diverged_copies,
    );
    let Some(membership) = membership else { return };
    page.gauge(
        "dipper_membership_declared",
        "Number of members that this member's configuration declares.",
        membership.declared,
    );
    let mut family = page.family(
        "dipper_membership_steps_total",
        "counter",
        "Number of automatic membership steps that this member has taken since it started.",
    );
    for (step, count) in &membership.steps {
        family.series(&[("step", step)], *count);
    }
    let mut family = page.family(
        "dipper_membership_problem",
        "gauge",
        "Whether this member sees a problem of this kind with automatic membership.",
    );
    for kind in MembershipMetrics::PROBLEMS {
        let is_present = membership.problems.iter().any(|(present, _)| *present == kind);
        family.series(&[("kind", kind)], u8::from(is_present));
    }
}

/// Writes the member's zone and the leader's placement.
pub(super) fn zone(page: &mut Page, zone: &ZoneMetrics) {
    if !zone.label.is_empty() {
        page.family("dipper_zone_info", "gauge", "1, with the member's zone as a label.")
            .series(&[("zone", &zone.label)], 1);
    }
    page.gauge(
        "dipper_zone_drained",
        "Whether the member's zone is drained.",
        u8::from(zone.is_drained),
    );
    if let Some(is_best) = zone.is_leader_in_best_zone {
        page.gauge(
            "dipper_leader_in_best_zone",
            "Whether no voter is in a better zone than the leader, given the preferred and drained zones.",
            u8::from(is_best),
        );
    }
}

/// Writes the timing in effect and the counters of leader placement.
fn elections(page: &mut Page, status: &Status) {
    page.gauge(
        "dipper_election_timeout_seconds",
        "Election timeout in effect, set by a flag or derived from round trips.",
        status.raft.election_timeout.as_secs_f64(),
    );
    page.gauge(
        "dipper_heartbeat_interval_seconds",
        "Heartbeat interval in effect, set by a flag or derived from round trips.",
        status.raft.heartbeat_interval.as_secs_f64(),
    );
    page.counter(
        "dipper_placement_transfers_total",
        "Number of leadership transfers to a better zone that this member started.",
        status.raft.placement_transfers,
    );
    page.counter(
        "dipper_placement_failures_total",
        "Number of times that a member in a better zone lost leadership or failed to take it over.",
        status.raft.placement_failures,
    );
}

fn raft_log(page: &mut Page, status: &Status) {
    page.gauge(
        "dipper_rolled_back",
        "Whether the member's disk was rolled back, so that it does not vote or count toward a quorum yet.",
        u8::from(status.raft.is_fenced),
    );
    page.counter(
        "dipper_rollbacks_total",
        "Number of times since the member started that it found its disk rolled back.",
        status.raft.rollbacks,
    );
    page.gauge("dipper_raft_term", "Current Raft term.", status.raft.term);
    page.counter(
        "dipper_leader_transfers_seen_total",
        "Number of leader changes seen that were transfers instead of elections after a failure.",
        status.raft.leader_transfers,
    );
    page.counter(
        "dipper_slow_disk_step_downs_total",
        "Number of times that this member gave up leadership because a WAL fsync hung.",
        status.raft.slow_disk_departures,
    );
    page.gauge(
        "dipper_raft_voters",
        "Number of voting members.",
        status.raft.voters.len(),
    );
    page.gauge(
        "dipper_log_first_index",
        "Index of the oldest entry in the Raft log.",
        status.raft.truncated + 1,
    );
    page.gauge(
        "dipper_log_last_index",
        "Index of the newest entry in the Raft log.",
        status.raft.last_index,
    );
    page.gauge(
        "dipper_log_bytes",
        "Size of the Raft log on disk in bytes.",
        status.log_bytes,
    );
    page.gauge(
        "dipper_flushed_index",
        "Index of the newest entry that the state machine has flushed to disk.",
        status.flushed_index,
    );
    page.gauge(
        "dipper_torn_tail_cut_bytes",
        "Unsynced bytes truncated from the end of the Raft log at startup.",
        status.torn_tail_cut_bytes,
    );
}
