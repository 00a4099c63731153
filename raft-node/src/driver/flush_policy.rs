//! Decides when to flush the state machine. The decision is a pure function. The `apply` module supplies the inputs and
//! starts the chosen job.

use std::time::Duration;

use super::flusher::ExpectedLoad;
use crate::limits;

/// The next job for the idle flush thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Job {
    Flush(ExpectedLoad),
    /// Read the durable index, which RocksDB's automatic flushes also advance.
    PollDurable,
}

/// The apply thread's measurements of unflushed work, from which [`next_job`] decides.
#[derive(Clone, Copy, Debug, Default)]
pub struct Backlog {
    /// Entries applied after the durable index.
    pub entries: u64,
    /// Bytes applied since the last flush started.
    pub bytes: usize,
    /// Revisions created since the durable index was last seen to advance. `since_flush` is the time since then.
    pub revisions: i64,
    pub since_flush: Duration,
    /// Whether a compaction has left obsolete files, which can be deleted only after the next flush.
    pub has_obsolete_files: bool,
    pub is_short_of_space: bool,
    /// Bytes applied since memory was last released.
    pub burst_bytes: usize,
    pub since_apply: Duration,
    /// Bytes applied since the last [`Job::PollDurable`]. `since_poll` is the time since that poll.
    pub unpolled_bytes: usize,
    pub since_poll: Duration,
}

/// The amounts of unflushed work at which a flush is due.
#[derive(Clone, Copy, Debug)]
pub struct Thresholds {
    pub entries: u64,
    pub bytes: usize,
    pub revisions: i64,
    /// Minimum time after a flush before the revision count or obsolete files can trigger the next flush.
    pub pause: Duration,
}

/// Returns the minimum time between flushes for a store of `records` keys and uncompacted revisions.
///
/// Memtables hold the writes of one pause. Each flush adds files, and brings the next rewrite of the keys' files nearer.
/// Both cost more in a large store, so only a large store waits for `pause_max`.
pub fn pause(pause_max: Duration, records: u64) -> Duration {
    let share = records as f64 / limits::LARGE_STORE_RECORDS as f64;
    pause_max.mul_f64(share.clamp(limits::FLUSH_PAUSE_SHARE_MIN, 1.0))
}

/// Returns the job that is due, if any.
pub fn next_job(backlog: &Backlog, thresholds: &Thresholds) -> Option<Job> {
    let is_burst_over = backlog.burst_bytes >= limits::SETTLE_BYTES && backlog.since_apply >= limits::SETTLE_AFTER;
    if is_burst_over {
        return Some(Job::Flush(ExpectedLoad::Light));
    }
    let is_log_long = backlog.entries >= thresholds.entries || backlog.bytes >= thresholds.bytes;
    // When space is low, flush any pending change. Deletions free disk space only once they are flushed, and they are
    // too small to reach the size threshold. A flush for each of them would take more space than it frees.
    let has_paused = backlog.since_flush >= thresholds.pause;
    let frees_space = backlog.is_short_of_space && ((backlog.entries > 0 && has_paused) || backlog.has_obsolete_files);
    if is_log_long || frees_space {
        return Some(Job::Flush(ExpectedLoad::Heavy));
    }
    // All members apply a compaction at the same time. If they all flushed immediately, every possible quorum would be
    // slow, so wait for `thresholds.pause`.
    let has_many_revisions = backlog.revisions >= thresholds.revisions;
    if has_paused && (has_many_revisions || backlog.has_obsolete_files) {
        // A member under a steady load is never idle, and would otherwise keep the memory of its largest burst.
        return Some(Job::Flush(ExpectedLoad::Light));
    }
    let is_poll_due =
        backlog.since_poll >= limits::FLUSHED_POLL_EVERY || backlog.unpolled_bytes >= limits::FLUSHED_POLL_BYTES;
    (backlog.entries > 0 && is_poll_due).then_some(Job::PollDurable)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::{FLUSHED_POLL_BYTES, FLUSHED_POLL_EVERY, SETTLE_AFTER, SETTLE_BYTES};

    const PAUSE: Duration = Duration::from_secs(5);
    const THRESHOLDS: Thresholds = Thresholds {
        entries: 100,
        bytes: 2_000,
        revisions: 30,
        pause: PAUSE,
    };
    const FLUSH: Option<Job> = Some(Job::Flush(ExpectedLoad::Heavy));
    const RELEASE: Option<Job> = Some(Job::Flush(ExpectedLoad::Light));
    const POLL: Option<Job> = Some(Job::PollDurable);

    fn just_under(threshold: Duration) -> Duration {
        threshold.saturating_sub(Duration::from_nanos(1))
    }

    /// Builds a table of (description, backlog, expected job). Fields that a case does not name are zero.
    macro_rules! cases {
        ($({ $($field:ident: $value:expr),* } => $job:expr,)*) => {
            [$((stringify!($($field: $value),*), Backlog { $($field: $value,)* ..Backlog::default() }, $job)),*]
        };
    }

    #[test]
    fn pause_grows_with_the_store_within_its_bounds() {
        let milliseconds = |records| pause(Duration::from_secs(8), records).as_millis();
        assert_eq!(
            [0, 500_000, 1_000_000, u64::MAX].map(milliseconds),
            [1_000, 4_000, 8_000, 8_000]
        );
    }

    #[test]
    fn flush_or_flush_progress_check_starts_when_its_threshold_is_reached() {
        let cases = cases! {
            { since_flush: PAUSE, since_apply: SETTLE_AFTER, since_poll: FLUSHED_POLL_EVERY } => None,

            { entries: 99 } => None,
            { entries: 100 } => FLUSH,

            { bytes: 1_999 } => None,
            { bytes: 2_000 } => FLUSH,

            { is_short_of_space: true } => None,
            { is_short_of_space: true, entries: 1, since_flush: just_under(PAUSE) } => None,
            { is_short_of_space: true, entries: 1, since_flush: PAUSE } => FLUSH,
            { is_short_of_space: true, has_obsolete_files: true } => FLUSH,

            { revisions: 29, since_flush: PAUSE } => None,
            { revisions: 30, since_flush: just_under(PAUSE) } => None,
            { revisions: 30, since_flush: PAUSE } => RELEASE,

            { has_obsolete_files: true, since_flush: just_under(PAUSE) } => None,
            { has_obsolete_files: true, since_flush: PAUSE } => RELEASE,

            { burst_bytes: SETTLE_BYTES - 1, since_apply: SETTLE_AFTER } => None,
            { burst_bytes: SETTLE_BYTES, since_apply: just_under(SETTLE_AFTER) } => None,
            { burst_bytes: SETTLE_BYTES, since_apply: SETTLE_AFTER } => RELEASE,

            { entries: 1, since_poll: just_under(FLUSHED_POLL_EVERY) } => None,
            { entries: 1, since_poll: FLUSHED_POLL_EVERY } => POLL,
            { entries: 1, unpolled_bytes: FLUSHED_POLL_BYTES - 1 } => None,
            { entries: 1, unpolled_bytes: FLUSHED_POLL_BYTES } => POLL,
            { entries: 0, unpolled_bytes: FLUSHED_POLL_BYTES } => None,

            // The flush at the end of a burst takes precedence over other flushes. Any flush takes precedence over a
            // poll.
            { entries: 100, burst_bytes: SETTLE_BYTES, since_apply: SETTLE_AFTER } => RELEASE,
            { entries: 100, since_poll: FLUSHED_POLL_EVERY } => FLUSH,
        };
        for (case, backlog, expected) in cases {
            assert_eq!(next_job(&backlog, &THRESHOLDS), expected, "{case}");
        }
    }
}
