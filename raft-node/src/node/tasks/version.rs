//! Raises the cluster version once all members run a release that supports it. `proto/src/version.rs` lists what each
//! version enables.
//!
//! An unreachable member blocks the raise, because it may return with an older release. There are three exceptions: an
//! initial member that has never started, a member that ran this release and became unreachable during bootstrap, and a
//! member that is being removed.

use std::{sync::Arc, time::Duration};

use proto::{
    CLUSTER_VERSION, Error, MEMBERS_CHANGE_FROM,
    node::{Command, Member, RaiseVersion, command::Op},
};
use slog::{info, warn};
use tokio::time::{Instant, sleep};

use crate::node::Node;

/// Interval between checks whether this member is the leader and all peers support the new version.
const POLL_EVERY: Duration = Duration::from_millis(100);
/// How long a member waits for the other initial members to connect before it raises the version without them. Members
/// rarely start at the same moment.
const FOUNDERS_AWAITED: Duration = Duration::from_secs(2);

/// Raises the cluster version to `CLUSTER_VERSION` once all members support it. `has_founded` is true if this process
/// bootstrapped the cluster.
pub async fn raise(node: Arc<Node>, has_founded: bool) {
    let mut leads_since = None;
    while node.latest().membership().version < CLUSTER_VERSION {
        sleep(POLL_EVERY).await;
        if !node.published.status.load().is_leader() {
            leads_since = None;
            continue;
        }
        let waited = leads_since.get_or_insert_with(Instant::now).elapsed();
        if !blockers(&node, CLUSTER_VERSION, has_founded, waited).is_empty() {
            continue;
        }
        match propose(&node, CLUSTER_VERSION).await {
            Ok(()) => info!(node.logger, "all members run this release: its formats are used from now on";
                "cluster_version" => CLUSTER_VERSION),
            Err(error) => warn!(node.logger, "cannot raise the cluster's version now"; "error" => %error),
        }
    }
}

/// Returns the members that keep the cluster below `version`, after this member has `waited` for its peers to connect.
pub(super) fn blockers(node: &Node, version: u32, has_founded: bool, waited: Duration) -> Vec<Member> {
    let is_new = |other: &Member| !other.has_served() || has_founded && node.peers.last_version_of(other.id) >= version;
    let is_late = |other: &Member| waited >= FOUNDERS_AWAITED && is_gone(node, other.id) && is_new(other);
    let mut others = others_without(node, version);
    others.retain(|other| !is_late(other));
    others
}

/// Raises the cluster version to `MEMBERS_CHANGE_FROM` so that the unreachable member `gone` can be removed. Does
/// nothing unless all other members support that version.
pub async fn raise_without(node: &Node, gone: u64) -> Result<(), Error> {
    let version = MEMBERS_CHANGE_FROM;
    let is_due = node.latest().membership().version < version
        && is_gone(node, gone)
        && others_without(node, version).iter().all(|other| other.id == gone);
    if is_due {
        propose(node, version).await?;
        info!(node.logger, "raising the cluster version without waiting for a member that is being removed";
            "cluster_version" => version, "member" => format!("{gone:x}"));
    }
    Ok(())
}

pub(super) async fn propose(node: &Node, version: u32) -> Result<(), Error> {
    let command = Command::from(Op::RaiseVersion(RaiseVersion { version }));
    node.propose_own(command).await.map(drop)
}

fn is_gone(node: &Node, id: u64) -> bool {
    id != node.identity.member_id && node.peers.connected_for(id).is_none()
}

/// Returns the other members that are unreachable or do not support `version`.
fn others_without(node: &Node, version: u32) -> Vec<Member> {
    let view = node.latest();
    let is_without = |other: &&Member| other.id != node.identity.member_id && node.peers.version_of(other.id) < version;
    view.membership().members.iter().filter(is_without).cloned().collect()
}
