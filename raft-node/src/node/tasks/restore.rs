//! Logs the phases of a restore into the running cluster, and reopens the cluster if the restore's command dies before it
//! has cleared anything.

use std::{sync::Arc, time::Duration};

use proto::node::{Command, Restore, RestoreStep, command::Op, restore::Phase, restore_step::Step};
use slog::{info, warn};
use tokio::time::{Instant, sleep};

use crate::node::Node;

const POLL_EVERY: Duration = Duration::from_millis(200);

/// Runs as long as the member.
pub async fn supervise(node: Arc<Node>) {
    let latest = || node.latest().membership().restore.clone();
    // A restore that ended before this start is not logged again.
    let mut seen = latest().filter(|_| node.latest().membership().unfinished_restore().is_none());
    let mut heard_at = Instant::now();
    loop {
        sleep(POLL_EVERY).await;
        let Some(restore) = latest() else { continue };
        // The command cannot send heartbeats without a leader, so each leader waits for the whole timeout.
        if seen.as_ref() != Some(&restore) || !node.published.status.load().is_leader() {
            heard_at = Instant::now();
        }
        if seen.is_none_or(|seen| seen.id != restore.id || seen.phase != restore.phase) {
            log(&node, &restore);
        }
        if restore.phase() == Phase::Closed && heard_at.elapsed() > Duration::from_millis(restore.timeout_ms) {
            abandon(&node, &restore).await;
            heard_at = Instant::now();
        }
        seen = Some(restore);
    }
}

fn log(node: &Node, restore: &Restore) {
    let logger = node.logger.new(slog::o!(
        "restore" => format!("{:016x}", restore.id),
        "source" => restore.source.clone(),
    ));
    match restore.phase() {
        // No command has begun this one.
        _ if restore.id == 0 => {
            warn!(
                node.logger,
                "this new cluster serves no reads or writes until `dipperctl restore` has filled it"
            );
        }
        Phase::Closed => warn!(logger, "a restore has closed the cluster to writes"),
        Phase::Clearing | Phase::Loading => {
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

async fn abandon(node: &Node, restore: &Restore) {
    warn!(node.logger, "the command of a restore has stopped, reopening the cluster"; "timeout_ms" => restore.timeout_ms);
    let step = RestoreStep {
        id: restore.id,
        step: Some(Step::Abandon(true)),
    };
    if let Err(error) = node.propose_own(Command::from(Op::RestoreStep(step))).await {
        warn!(node.logger, "cannot abandon the restore now"; "error" => %error);
    }
}
