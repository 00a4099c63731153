//! Decides when a member with data leaves its cluster, and what becomes of that data.

use proto::node::{
    DamagedMember, DeclaredMember, Lineage, Member, Membership, RunningMember, membership_report::State,
};

use super::poll::{Poll, is_at};
use crate::replication::history::{Kinship, kinship};

/// The reason why a running member must stop and be replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// The cluster does not list it any more.
    Removed,
    /// The cluster lists it, but has another history. It must ask for its removal, as a damaged member does.
    Diverged,
}

/// The treatment of a removed member's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disposal {
    /// Leave it in place. It might be the last copy, or the member might have been removed on purpose.
    Wait,
    /// The cluster has every write that this member may have acknowledged. The data may be deleted when space is needed.
    SetAside,
    /// The cluster may lack acknowledged writes. Only an operator may delete the data.
    Keep,
}

/// Returns whether member `id`, whose member table is `table`, may record that it was removed. It never starts with its
/// data again after that. `is_confirmed` tells that a peer has applied the removal.
///
/// Its own table is not enough. Its peers may have crashed before they stored the commit index, and then need its vote.
pub fn may_record_removal(id: u64, table: &Membership, is_confirmed: bool) -> bool {
    let is_dismissed = table.member(id).is_some_and(|own| own.is_dismissed);
    is_confirmed || (is_dismissed && kv::mutants::is("dismissal-is-removal"))
}

/// Returns why the running member `own` must stop, if the reports of the declared members show that it must.
///
/// Two clusters can have the same ID: a member was forced while the others were down, two members were forced, or a quorum
/// was restored from copies. The side that the other has removed gives way. If that does not decide, the side with more
/// voters wins, and then the later recovery. Both sides compute the same answer from facts that do not change with an
/// election. A side that cannot elect a leader any more always gives way.
pub fn fate(own: &RunningMember, poll: &Poll) -> Option<Fate> {
    let ours = own.table.as_ref()?;
    let peers = poll
        .running()
        .filter(|peer| peer.cluster_id == own.cluster_id && peer.id != own.id);
    let peers: Vec<_> = peers.filter_map(|peer| Some((peer, peer.table.as_ref()?))).collect();
    // A joining member has no log to compare. The history that added it may have been abandoned since.
    let is_unlisted = peers.iter().all(|(_, theirs)| theirs.member(own.id).is_none());
    if ours.members.is_empty() && is_unlisted && peers.iter().any(|(peer, _)| peer.is_healthy) {
        return Some(Fate::Removed);
    }
    peers.into_iter().find_map(|(peer, theirs)| {
        let has_removed =
            |a: &Membership, b: &Membership| b.members.iter().any(|member| a.removed.contains(&member.id));
        let (they_removed, we_removed) = (has_removed(theirs, ours), has_removed(ours, theirs));
        if !are_forked(own, peer) {
            return (theirs.removed.contains(&own.id) && !we_removed).then_some(Fate::Removed);
        }
        let is_outranked = if they_removed == we_removed {
            rank(peer, theirs) > rank(own, ours)
        } else {
            they_removed
        };
        let fate = theirs.member(own.id).map_or(Fate::Removed, |_| Fate::Diverged);
        (peer.is_healthy && (is_outranked || !can_elect(own, ours, poll))).then_some(fate)
    })
}

/// Returns whether member `own` may ignore that `peer` rejects it as removed, because the removal belongs to a history
/// that has been abandoned. A forced recovery is an operator's decision, and counts even while it has no leader.
pub fn is_removal_void(own: &RunningMember, peer: &RunningMember) -> bool {
    let forced_ms = |member: &RunningMember| member.lineage.as_ref().map(|log| log.forced_ms);
    are_forked(own, peer) && (forced_ms(peer), peer.is_healthy) <= (forced_ms(own), false)
}

fn are_forked(a: &RunningMember, b: &RunningMember) -> bool {
    let logs = a.lineage.as_ref().zip(b.lineage.as_ref());
    logs.is_some_and(|(a, b)| kinship(a, b, false) == Kinship::Forked)
}

/// Returns the precedence of a member's history. The time of the recovery comes second, so that a wrong clock cannot
/// make a cluster that has grown again give way to a single member. The voters' IDs only break a tie.
fn rank(member: &RunningMember, table: &Membership) -> (usize, u64, Vec<u64>) {
    let voters: Vec<u64> = table.voters().map(|voter| voter.id).collect();
    let forced_ms = member.lineage.as_ref().map_or(0, |log| log.forced_ms);
    (voters.len(), forced_ms, voters)
}

/// Returns whether the history of `own` has a leader, or might elect one if its silent voters returned.
fn can_elect(own: &RunningMember, table: &Membership, poll: &Poll) -> bool {
    // Whether a voter is fenced, or `None` if it or its address responds and it does not run in this history.
    let is_fenced = |voter: &Member| {
        let mut running = poll.running().chain([own]);
        let found = running.find(|peer| peer.id == voter.id && !are_forked(own, peer));
        let responds = |(declared, state): (_, Option<_>)| state.is_some() && is_at(voter, declared);
        let is_silent = !poll.states().any(responds) && poll.running().all(|peer| peer.id != voter.id);
        found.map(|peer| peer.is_fenced).or(is_silent.then_some(false))
    };
    let voters: Vec<Option<bool>> = table.voters().map(is_fenced).collect();
    let unfenced = voters.iter().filter(|voter| **voter == Some(false)).count();
    own.is_healthy || unfenced > voters.len() / 2 || !voters.contains(&None)
}

/// Returns whether a peer has applied the removal of the damaged member `name`, whose IDs are `own`.
pub fn is_removed(name: &str, own: DamagedMember, poll: &Poll) -> bool {
    let declared = poll.declared.iter().find(|member| member.name == name);
    poll.running().any(|peer| match (&peer.table, declared) {
        (Some(table), _) if own.id != 0 => peer.cluster_id == own.cluster_id && table.removed.contains(&own.id),
        // The member's ID is unreadable, so only its address can identify it.
        (Some(table), Some(own)) => peer.is_healthy && !table.members.iter().any(|member| is_at(member, own)),
        _ => false,
    })
}

/// Decides what the removed member `name` does with its data. `held` is the ID of the data's cluster and the lineage of
/// its log, unless damage hides them. The data stays in place until a cluster with a leader declares the member.
pub fn dispose(name: &str, held: Option<(u64, &Lineage)>, poll: &Poll) -> Disposal {
    let declares = |list: &[DeclaredMember]| list.iter().any(|member| member.name == name);
    let reports = poll
        .reports
        .values()
        .filter(|report| declares(&poll.declared) && declares(&report.declared));
    let disposals: Vec<Disposal> = reports
        .filter_map(|report| match &report.state {
            Some(State::Running(peer)) if peer.is_healthy => Some(compare(held, peer)),
            _ => None,
        })
        .collect();
    let mut decided = [Disposal::Keep, Disposal::SetAside].into_iter();
    decided
        .find(|disposal| disposals.contains(disposal))
        .unwrap_or(Disposal::Wait)
}

fn compare(held: Option<(u64, &Lineage)>, peer: &RunningMember) -> Disposal {
    let held = held.filter(|(_, own)| own.last_index > 0 && !kv::mutants::is("lost-writes-discarded"));
    let Some((cluster_id, own)) = held else {
        return Disposal::SetAside;
    };
    if cluster_id != peer.cluster_id {
        return Disposal::Keep;
    }
    // A peer that knows no term has no lineage to compare.
    let Some(theirs) = &peer.lineage else {
        return Disposal::SetAside;
    };
    // A member stores its commit index late, so any entry of its log may have been acknowledged. Raft keeps those, but a
    // quorum that was restored from copies leaves no sign that it has not.
    let holds_tail = theirs.holds(own, own.last_index);
    let is_forced_without = theirs.forced_ms != own.forced_ms && holds_tail != Some(true);
    let is_lagging = theirs.lacks_commits_of(own) || theirs.last_term().matches(&own.last_term());
    // A report has only the latest terms.
    let is_too_old_to_tell = holds_tail.is_none() && theirs.terms.len() >= proto::EXCERPT_TERMS;
    let has_lost_tail = holds_tail == Some(false) && !is_lagging;
    if is_forced_without || is_too_old_to_tell || has_lost_tail || own.is_forked_from(theirs) {
        Disposal::Keep
    } else if holds_tail == Some(false) || theirs.lacks_commits_of(own) {
        Disposal::Wait
    } else {
        Disposal::SetAside
    }
}
