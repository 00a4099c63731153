//! Raises the cluster version once all members run a release that supports it. `proto/src/version.rs` lists what each
//! version enables.
//!
//! An unreachable member blocks the raise, because it may return with an older release. A paused member does not: its
//! release is known, and it may need the new version in order to resume.
//!
//! The new formats, from `COMPRESSION_FROM` on, also wait for every member that should join or return: one that has
//! never started, one that automatic membership declares, and one that was removed a moment ago.
//!
//! The earlier versions enable users, membership changes and zones, which cannot wait that long. They ignore a member
//! that has never started, one that ran this release and became unreachable during bootstrap, and one that is being
//! removed.

use std::{sync::Arc, time::Duration};

use proto::{
    CLUSTER_VERSION, COMPRESSION_FROM, Error, INTEGRITY_FROM, MEMBERS_CHANGE_FROM,
    node::{Command, Member, Membership, RaiseVersion, command::Op},
};
use slog::{info, warn};
use tokio::time::{Instant, sleep};

use crate::node::Node;

/// Interval between checks whether this member is the leader and all peers support the new version.
const POLL_EVERY: Duration = Duration::from_millis(100);
/// How long a member waits for the other initial members to connect before it raises the version without them. Members
/// rarely start at the same moment.
const FOUNDERS_AWAITED: Duration = Duration::from_secs(2);
/// How long the new formats wait after a member is removed. That member may be about to rejoin with an empty disk and
/// its older release.
const REPLACEMENT_AWAITED: Duration = Duration::from_mins(1);

/// Raises the cluster version to `CLUSTER_VERSION` once all members support it. `has_founded` is true if this process
/// bootstrapped the cluster. `expects_more` returns whether a member that a table lacks is meant to join.
pub async fn raise(node: Arc<Node>, has_founded: bool, expects_more: impl Fn(&Membership) -> bool) {
    // The time of a removal is not stored, so all earlier ones count as new at a start. That includes those of a recovery.
    let (mut leads_since, mut removals_seen, mut held_until) = (None, 0, Instant::now());
    while node.latest().membership().version < CLUSTER_VERSION {
        sleep(POLL_EVERY).await;
        let table = Arc::clone(node.latest().membership());
        if table.removed.len() != removals_seen {
            removals_seen = table.removed.len();
            held_until = Instant::now() + REPLACEMENT_AWAITED;
        }
        let is_leader = node.published.status.load().is_leader();
        leads_since = is_leader.then(|| leads_since.unwrap_or_else(Instant::now));
        let Some(since) = leads_since else { continue };
        let is_complete = Instant::now() >= held_until && !expects_more(&table);
        let version = match common_version(&node, &table) {
            common if is_complete && common >= COMPRESSION_FROM => common,
            _ if blockers(&node, INTEGRITY_FROM, has_founded, since.elapsed()).is_empty() => INTEGRITY_FROM,
            _ => continue,
        };
        if version <= table.version {
            continue;
        }
        match propose(&node, version).await {
            Ok(()) if version < CLUSTER_VERSION => {
                info!(node.logger, "raised the cluster version to one that all members support"; "cluster_version" => version);
            }
            Ok(()) => info!(node.logger, "all members run this release: its formats are used from now on";
                "cluster_version" => version),
            Err(error) => warn!(node.logger, "cannot raise the cluster's version now"; "error" => %error),
        }
    }
}

/// Returns the newest version that this member and all others in `table` support, or 0 if one is unreachable.
fn common_version(node: &Node, table: &Membership) -> u32 {
    let others = table.members.iter().filter(|other| other.id != node.identity.member_id);
    others
        .map(|other| node.peers.version_of(other.id))
        .fold(CLUSTER_VERSION, u32::min)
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
