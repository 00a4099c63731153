//! Ends the grace period of the leases that a move has brought from etcd.
//!
//! A closed etcd still confirms renewals, so a holder may trust its lease until that etcd is stopped. While the grace
//! period is stored, each new leader adds it to every TTL. A renewal at this cluster restarts the plain TTL.

use std::{collections::BTreeMap, time::Duration};

use proto::node::{Custody, MoveStep, command::Op, move_step::Step};
use slog::{Logger, info};

use super::supervisor::Supervised;
use crate::node::Node;

/// The length of a grace period that has not ended.
#[derive(PartialEq)]
pub struct LeaseGrace(Duration);

impl Supervised for LeaseGrace {
    fn all(node: &Node) -> BTreeMap<u64, Self> {
        let grace = node.latest().membership().lease_grace();
        (!grace.is_zero()).then_some((0, Self(grace))).into_iter().collect()
    }

    fn has_ended(&self) -> bool {
        false
    }

    fn timeout(&self, node: &Node) -> Option<Duration> {
        (node.latest().custody() == Custody::Open).then_some(self.0)
    }

    fn abandonment(&self) -> Op {
        Op::MoveStep(MoveStep {
            step: Some(Step::EndLeaseGrace(true)),
        })
    }

    fn logger(&self, node: &Node) -> Logger {
        node.logger.new(slog::o!("grace" => format!("{:?}", self.0)))
    }

    fn log_steps(&self, node: &Node, before: Option<&Self>) {
        if before.is_none() {
            info!(
                self.logger(node),
                "leases that came from etcd get a grace period, until they are renewed here"
            );
        }
    }

    fn log_timeout(&self, node: &Node, _: Duration) {
        info!(
            self.logger(node),
            "the grace period of the leases that came from etcd is over"
        );
    }
}
