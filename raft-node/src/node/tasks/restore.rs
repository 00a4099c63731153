//! Logs the phases of a restore into the running cluster, and reopens the cluster if the restore's command dies before it
//! has cleared anything.

use std::{collections::BTreeMap, time::Duration};

use proto::node::{Restore, RestoreStep, command::Op, restore::Phase, restore_step::Step};
use slog::{Logger, info, warn};

use super::supervisor::Supervised;
use crate::node::Node;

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
        Op::RestoreStep(RestoreStep {
            id: self.id,
            step: Some(Step::Abandon(true)),
        })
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
