//! Automatic compaction. With an explicit retention, the leader compacts history older than a given time or number of
//! revisions. Without one, `default_retention` compacts only when space runs short.

mod default_retention;
mod history;

use std::{sync::Arc, time::Duration};

use tokio::time::{Instant, MissedTickBehavior, interval};

use self::history::{SAMPLE_INTERVAL_MAX, Samples, compact};
use crate::{
    config::Retention,
    node::{Node, space::Space},
};

/// Compacts the history that exceeds `retention`.
pub async fn keep(node: Arc<Node>, space: Arc<Space>, retention: Retention) {
    let text = retention.to_string();
    match retention {
        Retention::WhileSpaceLasts => default_retention::keep(node, space).await,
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
