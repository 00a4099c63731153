//! Keeps this member's replicated zone label equal to `--zone`.
//!
//! Labels need cluster version `ZONES_FROM`, which earlier releases cannot read. A member that has `--zone` raises the
//! version that far even if some members do not support the newest one.

use std::{sync::Arc, time::Duration};

use proto::{
    ZONES_FROM,
    node::{Command, LabelMember, Member, command::Op},
};
use slog::{info, warn};
use tokio::time::{Instant, sleep};

use super::version;
use crate::node::Node;

/// Interval between checks whether all members support zones.
const POLL_EVERY: Duration = Duration::from_millis(100);
/// Pause after a failed proposal.
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// How long the label is delayed before the reason is logged. Peers need a moment to connect after a start.
const WARN_AFTER: Duration = Duration::from_secs(3);

/// Sets this member's label to `zone` whenever the two differ. `has_founded` is true if this process bootstrapped the
/// cluster.
///
/// The task never ends, because a label that the previous process proposed may still be committed after this start.
pub async fn keep_label(node: Arc<Node>, zone: Option<String>, has_founded: bool) {
    if !node.wait_until_serving().await {
        return;
    }
    let label = LabelMember {
        id: node.identity.member_id,
        zone: zone.unwrap_or_default(),
    };
    let is_stale = || {
        let view = node.latest();
        view.membership()
            .member(label.id)
            .is_some_and(|own| own.zone != label.zone)
    };
    let mut members = node.published.members.subscribe();
    loop {
        while is_stale() {
            enable_zones(&node, has_founded).await;
            match node.propose_own(Command::from(Op::LabelMember(label.clone()))).await {
                Ok(_) if label.zone.is_empty() => info!(node.logger, "removed this member's zone: --zone is not set"),
                Ok(_) => info!(node.logger, "published this member's zone"; "zone" => &label.zone),
                Err(error) => warn!(node.logger, "cannot publish this member's zone yet"; "error" => %error),
            }
            if is_stale() {
                sleep(RETRY_AFTER).await;
            }
        }
        if members.changed().await.is_err() {
            return;
        }
    }
}

/// Returns once the cluster version is at least `ZONES_FROM`. Raises the version when all members support it.
async fn enable_zones(node: &Node, has_founded: bool) {
    let (began, mut has_warned) = (Instant::now(), false);
    while node.latest().membership().version < ZONES_FROM {
        let blockers = version::blockers(node, ZONES_FROM, has_founded, began.elapsed());
        if blockers.is_empty() {
            match version::propose(node, ZONES_FROM).await {
                Ok(()) => {
                    info!(node.logger, "enabled zones: releases without --zone can no longer open the data";
                        "cluster_version" => ZONES_FROM);
                    return;
                }
                Err(error) => warn!(node.logger, "cannot raise the cluster's version now"; "error" => %error),
            }
            sleep(RETRY_AFTER).await;
        } else if !has_warned && began.elapsed() >= WARN_AFTER {
            has_warned = true;
            let blockers: Vec<_> = blockers.iter().map(|member| describe(node, member)).collect();
            warn!(node.logger, "--zone takes effect once every member is running a release that supports zones";
                "waiting_for" => blockers.join(", "));
        }
        sleep(POLL_EVERY).await;
    }
}

/// Returns the name of a member that blocks the version, and the reason.
fn describe(node: &Node, member: &Member) -> String {
    let reason = match node.peers.version_of(member.id) {
        0 => "unreachable",
        _ => "older release",
    };
    if member.name.is_empty() {
        format!("{:x} ({reason})", member.id)
    } else {
        format!("{} ({reason})", member.name)
    }
}
