//! Stops a member that has founded a cluster of its own after it lost the data of a larger one.
//!
//! kubeadm's first member lists only itself. With an emptied directory it elects itself under its former ID, and dials no
//! peer that could refuse it. Its former peers still dial it. A greeting proves nothing, so the member asks its sender for
//! a report, and gives way only as [`must_give_way`] describes.

use std::{sync::Arc, time::Duration};

use host::{
    Cause, ClusterId, MemberId, StartError,
    data_dir::{AutoDir, Phase},
};
use proto::node::{Member, RunningMember};
use slog::error;
use tokio::time::{Instant, sleep};

use super::rejections::report_at;
use crate::{
    ending::End,
    limits,
    node::{Node, blocking::blocking},
};

/// How long a cluster counts as new. A former peer that is running dials several times meanwhile.
const NEW_FOR: Duration = Duration::from_secs(10);
const _: () = assert!(NEW_FOR.as_millis() >= 4 * limits::PEER_REFUSED.as_millis());
/// Minimum interval between the requests that greetings cause.
const CHECK_EVERY: Duration = Duration::from_millis(100);

/// Checks the greetings of unknown members, for as long as this member has never had a peer. `has_founded` is true if
/// this process bootstrapped the cluster.
pub async fn check(node: Arc<Node>, dir: AutoDir, has_founded: bool) {
    if !node.wait_until_serving().await {
        return;
    }
    let (mut greetings, began) = (node.published.unknown_peer_urls.subscribe(), Instant::now());
    while greetings.wait_for(|urls| !urls.is_empty()).await.is_ok() && lone_founder(&node.report()).is_some() {
        let is_new = has_founded && began.elapsed() < NEW_FOR;
        let urls = node.published.unknown_peer_urls.send_replace(Vec::new());
        if let Some(peer) = report_at(&node, urls.clone()).await
            && must_give_way(&node.report(), &peer, is_new)
        {
            // Without the mark, each restart would serve until the next greeting.
            if let Err(error) = blocking(move || dir.mark(Phase::Emptied)).await {
                error!(node.logger, "cannot record that this member must be replaced"; "error" => %error);
            }
            let refusal = refusal(&format!("member {} at {}", MemberId(peer.id), urls.join(",")));
            node.published.ending.raise(End::Amnesia(refusal.to_string()));
            return;
        }
        sleep(CHECK_EVERY).await;
    }
}

/// Returns the error with which the member stops. `witness` names the former peer.
pub fn refusal(witness: &str) -> StartError {
    let text = format!(
        "this member was in this cluster before with another data directory (reported by {witness}), and has founded a \
         new, empty cluster in its place. Restore the original directory, or remove the member from the cluster of its \
         peers and add it again with an empty directory. To keep the new cluster instead, start once with \
         --force-new-cluster"
    );
    StartError::new(Cause::Amnesia, text)
}

/// Returns whether the member `own` must stop, because the cluster of `peer` has the data that belongs at its address.
///
/// A cluster that `is_new` or has no writes gives way to any former peer. The writes of any other may be the real ones,
/// so a leftover member or a cluster with another ID does not stop it.
fn must_give_way(own: &RunningMember, peer: &RunningMember, is_new: bool) -> bool {
    let listed = peer.table.as_ref().and_then(|table| table.member(own.id));
    let is_former_peer = lone_founder(own)
        .zip(listed)
        .is_some_and(|(own, listed)| own.peer_urls == listed.peer_urls);
    let is_same_live_cluster = peer.is_healthy && peer.cluster_id == own.cluster_id;
    peer.id != own.id && is_former_peer && (is_new || own.revision <= 1 || is_same_live_cluster)
}

/// Returns the member's own entry, if it has founded its cluster from its flags and has always been alone in it. A
/// restore or a forced recovery is an operator's decision.
fn lone_founder(own: &RunningMember) -> Option<&Member> {
    let table = own.table.as_ref()?;
    let is_founded = own.cluster_id == ClusterId::of_initial(&[MemberId(own.id)]).0;
    let is_forced = own.lineage.as_ref()?.forced_ms != 0;
    let is_alone = table.members.len() == 1 && table.removed.is_empty();
    table.member(own.id).filter(|_| is_founded && is_alone && !is_forced)
}

#[cfg(test)]
mod tests {
    use proto::node::{Lineage, Membership};

    use super::*;

    /// Returns a healthy member with writes, in the cluster that member 1 has founded.
    fn report(id: u64, members: &[u64]) -> RunningMember {
        let member = |id: &u64| Member {
            id: *id,
            peer_urls: vec![format!("http://m{id}:2380")],
            ..Member::default()
        };
        RunningMember {
            cluster_id: ClusterId::of_initial(&[MemberId(1)]).0,
            id,
            table: Some(Membership {
                members: members.iter().map(member).collect(),
                ..Membership::default()
            }),
            is_healthy: true,
            lineage: Some(Lineage::ending_at(9, 1)),
            revision: 5,
            ..RunningMember::default()
        }
    }

    fn table(report: &mut RunningMember) -> &mut Membership {
        report.table.get_or_insert_default()
    }

    #[test]
    fn only_a_lone_founder_gives_way_and_only_to_its_former_cluster() {
        type Change = fn(&mut RunningMember, &mut RunningMember);
        // The results are for a new cluster and for an older one.
        let cases: [(&str, Change, [bool; 2]); 11] = [
            ("emptied", |_, _| {}, [true, true]),
            (
                "peer without a leader",
                |_, peer| peer.is_healthy = false,
                [true, false],
            ),
            ("peers were restored", |_, peer| peer.cluster_id = 7, [true, false]),
            (
                "no writes",
                |own, peer| (own.revision, peer.is_healthy) = (1, false),
                [true, true],
            ),
            (
                "restored",
                |own, peer| (own.cluster_id, peer.cluster_id) = (7, 7),
                [false, false],
            ),
            (
                "forced",
                |own, _| own.lineage.get_or_insert_default().forced_ms = 1,
                [false, false],
            ),
            (
                "has removed a member",
                |own, _| table(own).removed.push(4),
                [false, false],
            ),
            ("is adding a member", |own, _| *own = report(1, &[1, 4]), [false, false]),
            ("peer is joining", |_, peer| *peer = report(2, &[]), [false, false]),
            (
                "twin with the same flags",
                |_, peer| *peer = report(1, &[1]),
                [false, false],
            ),
            (
                "listed at another URL",
                |_, peer| table(peer).members[0].peer_urls.clear(),
                [false, false],
            ),
        ];
        for (case, change, wanted) in cases {
            let (mut own, mut peer) = (report(1, &[1]), report(2, &[1, 2, 3]));
            change(&mut own, &mut peer);
            assert_eq!(
                [true, false].map(|is_new| must_give_way(&own, &peer, is_new)),
                wanted,
                "{case}"
            );
        }
    }
}
