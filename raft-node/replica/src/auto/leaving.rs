//! Decides when a member with data leaves its cluster, and what becomes of that data.

use proto::node::{DamagedMember, DeclaredMember, Lineage, Membership, RunningMember, membership_report::State};

use super::poll::{Poll, is_at};

/// The reason why a running member must stop and be replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// The cluster does not list it any more.
    Removed,
    /// The cluster lists it, but has another history. It must ask for its removal, as a damaged member does.
    Diverged,
}

/// What a removed member does with its data.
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
pub fn may_record_removal(id: u64, table: &Membership, is_confirmed: bool) -> bool {
    let is_dismissed = table.member(id).is_some_and(|own| own.is_dismissed);
    is_confirmed || table.removed.contains(&id) || (is_dismissed && kv::mutants::is("dismissal-is-removal"))
}

/// Returns why the running member `own` must stop, if the reports of the declared members show that it must.
///
/// Two clusters can have the same ID: a member was forced while the others were down, two members were forced, or a sole
/// voter was restored from a copy. The side that the other has removed gives way. If that does not decide, the later
/// recovery wins, and then the side with more voters. Both sides compute the same answer from facts that do not change
/// with an election.
pub fn fate(own: &RunningMember, poll: &Poll) -> Option<Fate> {
    let ours = own.table.as_ref()?;
    let mut peers = poll
        .running()
        .filter(|peer| peer.cluster_id == own.cluster_id && peer.id != own.id);
    peers.find_map(|peer| {
        let theirs = peer.table.as_ref()?;
        let has_removed =
            |a: &Membership, b: &Membership| b.members.iter().any(|member| a.removed.contains(&member.id));
        let (they_removed, we_removed) = (has_removed(theirs, ours), has_removed(ours, theirs));
        if theirs.removed.contains(&own.id) && !we_removed {
            return Some(Fate::Removed);
        }
        let (own_log, peer_log) = (own.lineage.as_ref()?, peer.lineage.as_ref()?);
        let rank = |log: &Lineage, table: &Membership| (log.forced_ms, table.voters().count());
        let gives_way = if they_removed == we_removed {
            rank(peer_log, theirs) > rank(own_log, ours)
        } else {
            they_removed
        };
        let fate = theirs.member(own.id).map_or(Fate::Removed, |_| Fate::Diverged);
        (peer.is_healthy && gives_way && own_log.is_forked_from(peer_log)).then_some(fate)
    })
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
    // A peer of an earlier release does not say what it holds.
    let Some(theirs) = &peer.lineage else {
        return Disposal::SetAside;
    };
    // A member stores its commit index late. Without a forced recovery, Raft keeps every acknowledged entry anyway.
    let may_lack_tail = theirs.forced_ms != own.forced_ms && theirs.holds(own, own.last_index) != Some(true);
    if may_lack_tail || own.is_forked_from(theirs) {
        Disposal::Keep
    } else if theirs.lacks_commits_of(own) {
        Disposal::Wait
    } else {
        Disposal::SetAside
    }
}
