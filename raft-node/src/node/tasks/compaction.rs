//! Automatic compaction. The leader compacts history older than a given time or number of revisions.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use proto::{
    etcdserverpb::CompactionRequest,
    node::{Command, command::Op},
};
use slog::{info, warn};
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::{config::Retention, node::Node};

/// Periodically compacts the history that exceeds `retention`.
pub(super) async fn keep(node: Arc<Node>, retention: Retention) {
    // As in etcd, sample the revision 10 times per retention period, and at least every 6 minutes.
    let sample_interval = match retention {
        Retention::Time(time) => (time / 10).clamp(Duration::from_millis(10), Duration::from_mins(6)),
        Retention::Revisions { interval, .. } => interval,
    };
    let mut samples: VecDeque<(Instant, i64)> = VecDeque::new();
    let mut ticks = interval(sample_interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    if matches!(retention, Retention::Revisions { .. }) {
        // Skips the immediate first tick: after a restart, clients get a whole interval to resume their watches.
        ticks.tick().await;
    }
    loop {
        ticks.tick().await;
        let (latest, compacted) = {
            let view = node.latest();
            (view.revision(), view.compact_revision().max(1))
        };
        let due = match retention {
            Retention::Time(time) => {
                samples.push_back((Instant::now(), latest));
                let mut due = None;
                while samples.front().is_some_and(|(at, _)| at.elapsed() >= time) {
                    due = samples.pop_front().map(|(_, revision)| revision);
                }
                due
            }
            Retention::Revisions { count, .. } => Some(latest.saturating_sub(count)),
        };
        match due {
            Some(revision) if revision > compacted && node.published.status.load().is_leader() => {
                compact(&node, revision, retention).await;
            }
            _ => {}
        }
    }
}

async fn compact(node: &Node, revision: i64, retention: Retention) {
    let request = CompactionRequest {
        revision,
        physical: false,
    };
    match node.propose_own(Command::from(Op::Compact(request))).await {
        Ok(_) => {
            info!(node.logger, "compacted history"; "revision" => revision, "retention" => retention.to_string());
        }
        Err(error) => warn!(node.logger, "cannot compact history now"; "revision" => revision, "error" => %error),
    }
}
