//! The rule without `--auto-compaction-retention`: keep all history, as etcd does, until space runs short. Then compact
//! the history that is older than 1 hour.
//!
//! The leader checks the quota. Every member checks its own disk and proposes the compaction itself. A paused member
//! cannot, so the leader does that in its place.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use replica::MemberId;
use tokio::time::{Instant, sleep};

use super::history::{SAMPLE_INTERVAL_MAX, Samples, compact};
use crate::node::{Node, blocking::blocking, space::Space};

/// Age below which history is kept even if space is short.
const AGE_MIN: Duration = Duration::from_hours(1);
/// Share of the quota from which the state counts as near it.
const QUOTA_PERCENT: u64 = 90;
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// Delay before a failed compaction is retried.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// What a member knows about its use of space.
#[derive(Clone, Copy, Debug)]
struct Usage {
    is_leader: bool,
    /// The state's size on disk, which includes its history.
    state_bytes: u64,
    live_bytes: u64,
    quota_bytes: Option<u64>,
    /// Free space on the state's disk beyond what the member must keep free, or `None` if that is unknown.
    available_bytes: Option<u64>,
    /// Whether the member has no room for puts, or leads a paused member.
    is_disk_full: bool,
}

/// The reason to compact.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Shortage {
    Quota,
    Disk,
}

/// Compacts old history whenever space is short.
pub(super) async fn keep(node: Arc<Node>, space: Arc<Space>) {
    // Every member takes samples all the time, so that they exist when it becomes the leader or its disk fills.
    let mut samples = Samples::new(AGE_MIN);
    loop {
        sleep(CHECK_EVERY).await;
        let sampled = samples.record(Instant::now(), node.latest().revision());
        let has_leader = node.published.status.load().has_leader();
        let Some(shortage) = shortage(usage(&node, &space)).filter(|_| has_leader) else {
            continue;
        };
        let due = match sampled {
            Some(revision) => Some(revision),
            None => old_revision_in_journal(&node).await,
        };
        if let Some(revision) = due.filter(|due| *due > node.latest().compact_revision().max(1)) {
            let is_compacted = compact(&node, revision, shortage.retention()).await;
            sleep(if is_compacted { SAMPLE_INTERVAL_MAX } else { RETRY_AFTER }).await;
        }
    }
}

/// Decides whether this member must compact.
fn shortage(usage: Usage) -> Option<Shortage> {
    // Installing a Raft snapshot takes a second copy of the state. A share of the disk would be the wrong measure: on a
    // large disk that other programs have mostly filled, it would discard history that takes no space to speak of.
    let lacks_room = usage.available_bytes.is_some_and(|bytes| bytes < usage.state_bytes);
    // Compression can make the files smaller than the live data alone.
    let used_bytes = usage.state_bytes.max(usage.live_bytes);
    let is_near = |quota: u64| used_bytes >= quota / 100 * QUOTA_PERCENT;
    if usage.is_disk_full || lacks_room {
        Some(Shortage::Disk)
    } else if usage.is_leader && usage.quota_bytes.is_some_and(is_near) {
        Some(Shortage::Quota)
    } else {
        None
    }
}

impl Shortage {
    /// Describes the retention for the log.
    fn retention(self) -> &'static str {
        match self {
            Self::Quota => "1h, because history and live data are near the quota",
            Self::Disk => "1h, because a member's disk is short of space",
        }
    }
}

fn usage(node: &Node, space: &Space) -> Usage {
    let status = node.published.status.load();
    let is_paused = |id| status.raft.paused_peers.contains(&MemberId(id));
    let has_paused_member = node
        .latest()
        .membership()
        .members
        .iter()
        .any(|member| is_paused(member.id));
    Usage {
        is_leader: status.is_leader(),
        state_bytes: space.disk_bytes.load(Ordering::Relaxed),
        live_bytes: node.latest().live_bytes(),
        quota_bytes: node.limits.quota_bytes,
        available_bytes: host::resources::disks::available_bytes_beside(&space.state_root, &space.state_root),
        is_disk_full: *space.disk_full.borrow() || (status.is_leader() && has_paused_member),
    }
}

/// Stands in for the samples during the first hour after a start, so that a restart does not leave a disk full of old
/// history.
async fn old_revision_in_journal(node: &Node) -> Option<i64> {
    let view = node.latest();
    let now_ms = u64::try_from(host::unix_ms()).unwrap_or(0);
    let (compacted, latest) = (view.compact_revision().max(1), view.revision());
    blocking(move || last_old_revision(compacted, latest, now_ms, |revision| view.origin(revision).time_ms)).await
}

/// Returns the last revision after `compacted` that is [`AGE_MIN`] older than both `now_ms` and the `latest` revision.
/// One member's wrong clock therefore does not make recent history look old. `time_ms` returns 0 for an unknown time.
///
/// This is a binary search, because `View::at_time` would read every journal row of the last hour.
fn last_old_revision(compacted: i64, latest: i64, now_ms: u64, time_ms: impl Fn(i64) -> u64) -> Option<i64> {
    let age_ms = AGE_MIN.as_secs() * 1000;
    let cutoff_ms = now_ms.min(time_ms(latest)).checked_sub(age_ms)?;
    let (mut old, mut recent) = (compacted, latest);
    while recent - old > 1 {
        let middle = old.midpoint(recent);
        if time_ms(middle) <= cutoff_ms {
            old = middle;
        } else {
            recent = middle;
        }
    }
    (old > compacted && time_ms(old) > 0).then_some(old)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_is_compacted_only_near_the_quota_or_on_a_short_disk() {
        let (quota, disk) = (Some(Shortage::Quota), Some(Shortage::Disk));
        // Leader, state, live data, quota, available space, disk full.
        let table = [
            ((true, 899, 10, Some(1000), Some(5000), false), None),
            ((true, 900, 10, Some(1000), Some(5000), false), quota),
            ((true, 100, 900, Some(1000), Some(5000), false), quota),
            ((false, 900, 10, Some(1000), Some(5000), false), None),
            ((true, 4000, 10, None, Some(5000), false), None),
            ((true, 4000, 10, None, Some(3999), false), disk),
            ((false, 500, 10, Some(1000), Some(500), false), None),
            ((false, 500, 10, Some(1000), Some(499), false), disk),
            ((true, 1, 1, Some(1000), Some(2), false), None),
            ((true, 500, 10, Some(1000), None, false), None),
            ((false, 500, 10, Some(1000), Some(5000), true), disk),
        ];
        for ((is_leader, state_bytes, live_bytes, quota_bytes, available_bytes, is_disk_full), expected) in table {
            let usage = Usage {
                is_leader,
                state_bytes,
                live_bytes,
                quota_bytes,
                available_bytes,
                is_disk_full,
            };
            assert_eq!(shortage(usage), expected, "{usage:?}");
        }
    }

    #[test]
    fn journal_dates_history_only_if_the_clock_and_the_last_write_agree() {
        // The minutes at which revisions 2, 3 and so on were written, the compacted revision, and the member's clock.
        let table: [(&[u64], i64, u64, Option<i64>); 9] = [
            (&[100, 140, 141, 200], 1, 200, Some(3)),
            (&[100, 140, 141, 200], 3, 200, None),
            (&[150, 160, 200], 1, 200, None),
            (&[], 1, 200, None),
            // The member's clock is ahead, or the last leader's was.
            (&[100, 150, 200], 1, 9000, Some(2)),
            (&[100, 150, 9000], 1, 200, Some(2)),
            // An unknown time proves nothing, but a later known one does.
            (&[0, 0, 150, 200], 1, 200, None),
            (&[0, 0, 100, 200], 1, 200, Some(4)),
            (&[100, 0], 1, 200, None),
        ];
        for (minutes, compacted, now, expected) in table {
            let times = [&[0, 0], minutes].concat();
            let time_ms = |revision| times[usize::try_from(revision).unwrap()] * 60_000;
            let latest = i64::try_from(times.len()).unwrap() - 1;
            let found = last_old_revision(compacted, latest, now * 60_000, time_ms);
            assert_eq!(found, expected, "{minutes:?} at {now}");
        }
    }
}
