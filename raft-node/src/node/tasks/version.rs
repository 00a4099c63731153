//! Raises the cluster version, which no other task does. `proto/src/version.rs` lists what each version enables.
//!
//! A leader raises its cluster to `OLDEST_PEER_VERSION` without waiting, because every peer that it accepts supports that
//! version. A follower must not: under a leader of the last release, the quorum may still depend on older members.
//!
//! A newer version waits until all members support it. An unreachable member blocks the raise, because it may return with
//! the last release. So does every member that should join or return: one that has never started, one that automatic
//! membership declares, and one that was removed a moment ago. A paused member does not: its release is known, and it may
//! need the new version in order to resume.
//!
//! A member with `--hold-cluster-version` counts as one of the last release. The flag cannot lower the version, so it has
//! no effect on a cluster that is already above.

use std::{sync::Arc, time::Duration};

use proto::{
    CLUSTER_VERSION, LAST_RELEASE, OLDEST_PEER_VERSION,
    node::{Command, Membership, RaiseVersion, command::Op},
};
use slog::{info, warn};
use tokio::time::{Instant, sleep};

use crate::node::Node;

/// Interval between checks whether this member is the leader and all peers support the new version.
const POLL_EVERY: Duration = Duration::from_millis(100);
/// How long the new formats wait after a member is removed. That member may be about to rejoin with an empty disk and
/// the last release.
const REPLACEMENT_AWAITED: Duration = Duration::from_mins(1);

/// Runs until the cluster is at `CLUSTER_VERSION`. `expects_more` returns whether a member that a table lacks is meant to
/// join.
pub async fn raise(node: Arc<Node>, expects_more: impl Fn(&Membership) -> bool) {
    // The time of a removal is not stored, so all earlier ones count as new at a start. That includes those of a recovery.
    let mut removals_seen = 0;
    let mut replacement_due = Instant::now();
    let held_version = node.peers.held_version();
    if held_version.is_some() && node.latest().membership().version < CLUSTER_VERSION {
        info!(node.logger, "holding the cluster version, so that all members can be rolled back"; "release" => LAST_RELEASE);
    }
    while node.latest().membership().version < CLUSTER_VERSION {
        sleep(POLL_EVERY).await;
        let table = Arc::clone(node.latest().membership());
        if table.removed.len() != removals_seen {
            removals_seen = table.removed.len();
            replacement_due = Instant::now() + REPLACEMENT_AWAITED;
        }
        if !node.published.status.load().is_leader() {
            continue;
        }
        let is_complete = Instant::now() >= replacement_due && !expects_more(&table);
        let version = if is_complete {
            common_version(&node, &table).max(OLDEST_PEER_VERSION)
        } else {
            OLDEST_PEER_VERSION
        };
        if version <= table.version {
            continue;
        }
        let command = Command::from(Op::RaiseVersion(RaiseVersion { version }));
        match node.propose_own(command).await {
            Ok(_) if version < CLUSTER_VERSION => {
                info!(node.logger, "raised the cluster version to that of the last release"; "cluster_version" => version);
            }
            Ok(_) => info!(node.logger, "all members run this release: its formats are used from now on";
                "cluster_version" => version),
            Err(error) => warn!(node.logger, "cannot raise the cluster's version now"; "error" => %error),
        }
    }
    if held_version.is_some() {
        warn!(
            node.logger,
            "--hold-cluster-version has no effect: the cluster already uses the formats of this release"
        );
    }
}

/// Returns the newest version that this member and all others in `table` allow, or 0 if one is unreachable.
fn common_version(node: &Node, table: &Membership) -> u32 {
    let others = table.members.iter().filter(|other| other.id != node.identity.member_id);
    others
        .map(|other| node.peers.version_allowed_by(other.id))
        .fold(node.peers.held_version().unwrap_or(CLUSTER_VERSION), u32::min)
}
