//! Logs the steps of the moves of key prefixes, and abandons a move whose command has not confirmed it in time.

use std::{collections::BTreeMap, time::Duration};

use proto::{
    MovePhase, Prefixes,
    node::{MoveStep, PrefixMove, command::Op, move_step::Step},
};
use slog::{Logger, info, warn};

use super::supervisor::Supervised;
use crate::node::Node;

impl Supervised for PrefixMove {
    fn all(node: &Node) -> BTreeMap<u64, Self> {
        let view = node.latest();
        let moves = view.moved().table().moves.iter();
        moves.map(|moved| (moved.id, moved.clone())).collect()
    }

    fn has_ended(&self) -> bool {
        self.phase().has_finished()
    }

    fn timeout(&self, node: &Node) -> Option<Duration> {
        // The source of a standby or of a restored cluster may have confirmed the move since.
        let is_own = self.source_id == node.identity.cluster_id && !node.latest().membership().follows;
        (is_own && self.timeout_ms > 0).then(|| Duration::from_millis(self.timeout_ms))
    }

    fn abandonment(&self) -> Op {
        Op::MoveStep(MoveStep {
            step: Some(Step::Abandon(self.clone())),
        })
    }

    fn logger(&self, node: &Node) -> Logger {
        let other = if self.phase() == MovePhase::Arriving {
            "source"
        } else {
            "destination"
        };
        node.logger.new(slog::o!(
            "move" => self.id,
            "prefixes" => Prefixes::from(&self.prefixes[..]).to_string(),
            other => self.destination.clone(),
        ))
    }

    fn log_steps(&self, node: &Node, before: Option<&Self>) {
        if before == Some(self) {
            return;
        }
        let logger = self.logger(node);
        let is_new = |has_step: fn(&Self) -> bool| has_step(self) && !before.is_some_and(has_step);
        if self.phase() == MovePhase::Arriving {
            if before.is_none() {
                warn!(
                    logger,
                    "key prefixes are moving into this cluster, which refuses them until the copy is complete"
                );
            }
            if is_new(|moved| moved.completed_by().is_some()) {
                info!(logger, "the copy of arriving key prefixes is complete");
            }
            return;
        }
        if let Some(arrival) = before.filter(|before| before.phase() == MovePhase::Arriving) {
            return arrival.log_removal(node);
        }
        if before.is_none() {
            warn!(logger, "a move has closed key prefixes"; "revision" => self.revision);
        }
        if is_new(|moved| moved.phase() != MovePhase::Closed) {
            info!(
                logger,
                "a move of key prefixes is confirmed: this cluster no longer serves them"
            );
        }
        if is_new(|moved| moved.phase().has_finished()) {
            info!(
                logger,
                "a move of key prefixes has finished: the destination serves them"
            );
        }
        if is_new(|moved| moved.phase() == MovePhase::Removed) {
            info!(logger, "the old copy of moved key prefixes was removed"; "revision" => self.removed_at);
        }
    }

    fn log_removal(&self, node: &Node) {
        let logger = self.logger(node);
        let view = node.latest();
        let prefixes = Prefixes::from(&self.prefixes[..]);
        let has_arrived = prefixes
            .ranges()
            .any(|range| view.moved().arrived_at(&range) > self.revision);
        if view.moved().overlapping(&prefixes).is_some() && self.phase() == MovePhase::Arriving {
            info!(logger, "the copy of arriving key prefixes was given up");
        } else if view.moved().overlapping(&prefixes).is_some() {
            info!(logger, "a later move of the same key prefixes has begun");
        } else if has_arrived {
            info!(logger, "a move into this cluster has ended: it serves the key prefixes"; "revision" => view.revision());
        } else {
            info!(
                logger,
                "a move was abandoned: this cluster serves the key prefixes again"
            );
        }
    }
}
