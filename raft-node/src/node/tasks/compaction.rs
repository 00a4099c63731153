//! Automatic compaction. With an explicit retention, the leader compacts history older than a given time or number of
//! revisions. Without one, `default_retention` compacts only when space runs short.

mod default_retention;

use std::{collections::VecDeque, sync::Arc, time::Duration};

use proto::{
    Error,
    etcdserverpb::CompactionRequest,
    node::{Command, command::Op},
};
use slog::{info, warn};
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::{config::Retention, node::Node};

/// Maximum interval between two samples of the revision, and so between two compactions by age.
const SAMPLE_INTERVAL_MAX: Duration = Duration::from_mins(6);

/// Compacts the history that exceeds `retention`.
pub(super) async fn keep(node: Arc<Node>, retention: Retention) {
    let text = retention.to_string();
    match retention {
        Retention::WhileSpaceLasts => default_retention::keep(node).await,
        Retention::Time(time) => {
            // As in etcd, sample the revision 10 times per retention period.
            let every = (time / 10).clamp(Duration::from_millis(10), SAMPLE_INTERVAL_MAX);
            let mut samples = Samples::new(time);
            compact_periodically(&node, every, &text, |latest| samples.record(Instant::now(), latest)).await;
        }
        Retention::Revisions { count, interval } => {
            // After a restart, clients get a whole interval to resume their watches.
            tokio::time::sleep(interval).await;
            compact_periodically(&node, interval, &text, |latest| Some(latest.saturating_sub(count))).await;
        }
    }
}

/// Passes the latest revision to `due` now and once per `every`. The leader compacts up to the result.
async fn compact_periodically(node: &Node, every: Duration, retention: &str, mut due: impl FnMut(i64) -> Option<i64>) {
    let mut ticks = interval(every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let (latest, compacted) = {
            let view = node.latest();
            (view.revision(), view.compact_revision().max(1))
        };
        match due(latest) {
            Some(revision) if revision > compacted && node.published.status.load().is_leader() => {
                compact(node, revision, retention).await;
            }
            _ => {}
        }
    }
}

/// Compacts the history before `revision`, and returns whether it is compacted now. `retention` is for the log.
async fn compact(node: &Node, revision: i64, retention: &str) -> bool {
    let request = CompactionRequest {
        revision,
        physical: false,
    };
    match node.propose_own(Command::from(Op::Compact(request))).await {
        Ok(_) => info!(node.logger, "compacted history"; "revision" => revision, "retention" => retention),
        // Another member or a client came first.
        Err(Error::Compacted) => {}
        Err(error) => {
            warn!(node.logger, "cannot compact history now"; "revision" => revision, "error" => %error);
            return false;
        }
    }
    true
}

/// Samples of the revision, which date the history by the monotonic clock. At most one is older than `age`.
struct Samples {
    age: Duration,
    taken: VecDeque<(Instant, i64)>,
}

impl Samples {
    fn new(age: Duration) -> Self {
        let taken = VecDeque::new();
        Self { age, taken }
    }

    /// Records the `latest` revision, and returns the last sampled one that has reached the age.
    fn record(&mut self, now: Instant, latest: i64) -> Option<i64> {
        self.taken.push_back((now, latest));
        let old_count = self.taken.partition_point(|(at, _)| now - *at >= self.age);
        self.taken.drain(..old_count.checked_sub(1)?);
        self.taken.front().map(|(_, revision)| *revision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_yield_the_last_revision_that_has_reached_the_age() {
        let (start, mut samples) = (Instant::now(), Samples::new(Duration::from_hours(1)));
        for (minute, latest, old) in [
            (0, 10, None),
            (30, 20, None),
            (59, 30, None),
            (60, 40, Some(10)),
            (61, 50, Some(10)),
            (120, 60, Some(40)),
            (900, 70, Some(60)),
        ] {
            let now = start + Duration::from_mins(minute);
            assert_eq!(samples.record(now, latest), old, "minute {minute}");
        }
        assert_eq!(samples.taken.len(), 2);
    }
}
