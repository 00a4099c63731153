//! Looks after a restore into the running cluster. Before the commit, it undoes the steps of a command that has died. After
//! the commit, the leader finishes the restore.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use proto::{
    Error,
    node::{Command, Restore, RestoreStep, Staging, command::Op, restore::Phase, restore_step::Step},
};
use slog::{Logger, info, warn};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::supervisor::Supervised;
use crate::node::Node;

/// Number of concurrent swaps. They overlap replicating and applying.
const SWAPS_IN_FLIGHT: usize = 4;
/// Interval at which a member checks whether it has become the leader, or tries a failed step again.
const POLL_EVERY: Duration = Duration::from_millis(200);

/// Finishes each committed restore while this member leads. Runs as long as the member.
pub async fn finish_committed(node: Arc<Node>) {
    let mut tables = node.published.members.subscribe();
    loop {
        let table = Arc::clone(node.latest().membership());
        let is_due = table.is_swapping() && node.published.status.load().is_leader();
        let Some(staging) = table.staging.as_ref().filter(|_| is_due) else {
            if let Ok(Err(_)) = timeout(POLL_EVERY, tables.changed()).await {
                return;
            }
            continue;
        };
        if let Err(error) = finish(&node, staging).await {
            warn!(staging.logger(&node), "cannot finish the restore now, trying again"; "error" => %error);
            sleep(POLL_EVERY).await;
        }
    }
}

async fn finish(node: &Node, staging: &Staging) -> Result<(), Error> {
    // No holder of a lease finds out without a leader, so each leader waits for the whole time.
    let opens_at = Instant::now() + Duration::from_millis(staging.closed_ms);
    let propose = async |step| node.propose_own(Command::from(op(staging.id, step))).await.map(drop);
    let swaps_left = || {
        let latest = node.latest();
        let own = latest.membership().staging.as_ref().filter(|own| own.id == staging.id);
        own.map_or(0, Staging::swaps_left)
    };
    while swaps_left() > 0 {
        let swaps = stream::iter(0..swaps_left()).map(|_| propose(Step::Swap(true)));
        swaps.buffer_unordered(SWAPS_IN_FLIGHT).try_collect::<()>().await?;
    }
    sleep_until(opens_at).await;
    propose(Step::Finish(true)).await
}

fn op(id: u64, step: Step) -> Op {
    Op::RestoreStep(RestoreStep { id, step: Some(step) })
}

impl Supervised for Staging {
    fn all(node: &Node) -> BTreeMap<u64, Self> {
        let staging = node.latest().membership().staging.clone();
        staging.into_iter().map(|staging| (staging.id, staging)).collect()
    }

    fn has_ended(&self) -> bool {
        false
    }

    fn timeout(&self, node: &Node) -> Option<Duration> {
        (!node.latest().membership().is_swapping()).then(|| Duration::from_millis(self.timeout_ms))
    }

    fn abandonment(&self) -> Op {
        op(self.id, Step::Abandon(true))
    }

    fn logger(&self, node: &Node) -> Logger {
        node.logger.new(slog::o!("restore" => format!("{:016x}", self.id)))
    }

    fn log_steps(&self, node: &Node, before: Option<&Self>) {
        if before.is_none() {
            info!(self.logger(node), "a restore is staging its changes");
        }
    }

    fn log_timeout(&self, node: &Node, timeout: Duration) {
        warn!(self.logger(node), "the command of a restore has stopped, dropping its staged changes";
            "timeout" => ?timeout);
    }
}

impl Supervised for Restore {
    fn all(node: &Node) -> BTreeMap<u64, Self> {
        let restore = node.latest().membership().restore.clone();
        restore.into_iter().map(|restore| (restore.id, restore)).collect()
    }

    fn has_ended(&self) -> bool {
        matches!(self.phase(), Phase::Finished | Phase::Abandoned)
    }

    fn timeout(&self, _: &Node) -> Option<Duration> {
        (self.phase() == Phase::Closed).then(|| Duration::from_millis(self.timeout_ms))
    }

    fn abandonment(&self) -> Op {
        op(self.id, Step::Abandon(true))
    }

    fn logger(&self, node: &Node) -> Logger {
        node.logger.new(slog::o!(
            "restore" => format!("{:016x}", self.id),
            "source" => self.source.clone(),
        ))
    }

    fn log_steps(&self, node: &Node, before: Option<&Self>) {
        if before.is_none_or(|before| before.phase != self.phase) {
            log(node, self);
        }
    }
}

fn log(node: &Node, restore: &Restore) {
    let logger = restore.logger(node);
    match restore.phase() {
        // No command has begun this one.
        _ if restore.id == 0 => {
            warn!(
                node.logger,
                "this new cluster serves no reads or writes until `dipperctl restore` has filled it"
            );
        }
        Phase::Closed => warn!(logger, "a restore has closed the cluster to writes"),
        Phase::Clearing | Phase::Loading | Phase::Swapping => {
            warn!(logger, "a restore is replacing the keys: the cluster serves no reads or writes until it finishes";
                "phase" => restore.phase().as_str_name(), "way_back" => &restore.way_back);
        }
        Phase::Finished if restore.standby.is_some() => info!(logger, "a fill has finished: the cluster is a standby";
            "revision" => node.latest().revision()),
        Phase::Finished => info!(logger, "a restore has finished: the cluster is open";
            "revision" => node.latest().revision(), "way_back" => &restore.way_back),
        Phase::Abandoned => info!(logger, "a restore was abandoned: the cluster is open, and unchanged"),
    }
}
