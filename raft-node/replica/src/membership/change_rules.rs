//! Decides whether a membership change is safe now. The leader runs these checks just before it proposes the change.
//! This module has the checks that depend on reachability and replication progress. Checks on the member table itself
//! are in `kv/src/store/apply/members.rs`.
//!
//! A quorum of the voters after the change must have started, must be reachable now, and must have been reachable for
//! the last 5 s. The 5 s requirement does not apply to removing an unreachable member or to promoting a learner. Adding
//! a replacement for another member is always allowed.
//!
//! These are etcd's rules, with reachability as the leader observes it, so a paused member is unreachable. In addition,
//! a running voter stays while the others need a member that lags by 5 s, because every write would wait for that one.
//! `--strict-reconfig-check=false` allows changes that put the quorum at risk.

use proto::{
    Error,
    node::{Command, Member, Reconfigure, command::Op, reconfigure::Change},
};

use super::table::Members;
use crate::{
    consensus::Raft,
    elections::{contacts::Contacts, placement::Placement},
    limits,
    member_id::MemberId,
    time::Time,
};

/// The result of checking a membership change.
pub enum Verdict {
    Ready,
    /// Check again later: the quorum is not known to be safe yet, or another operation must finish first.
    Later,
    /// The change removes the leader, which must transfer leadership first.
    AfterTransfer,
    Refused(Error),
}

/// The facts against which the leader checks a change.
pub struct ChangeRules<'a> {
    pub members: &'a Members,
    pub contacts: &'a Contacts,
    pub placement: &'a Placement,
    /// Whether to reject a change that would leave no reachable quorum.
    pub is_strict: bool,
    pub now: Time,
}

impl ChangeRules<'_> {
    pub fn check(&self, command: &Command, raft: &Raft) -> Verdict {
        let dismissal = match &command.op {
            // Draining a member (`DismissMember`) ends with its removal, so check the command as a removal.
            Some(Op::DismissMember(dismiss)) => Some(Change::Remove(dismiss.id)),
            _ => None,
        };
        let change = match (&dismissal, &command.op) {
            (Some(removal), _) => removal,
            (None, Some(Op::Reconfigure(Reconfigure { change: Some(change) }))) => change,
            _ => return Verdict::Refused(Error::MemberBadURLs),
        };
        let table = self.members.table();
        let is_settled = raft.has_committed_in_term() && !raft.has_pending_change() && !self.members.are_changing();
        let may_overlap = dismissal.is_some() || kv::mutants::is("changes-overlap");
        let is_known = proto::is_known_to_all(command, table.version);
        if !(is_settled || may_overlap) || raft.transferee().is_some() || !is_known {
            return Verdict::Later;
        }
        let mut voters = raft.voters();
        match change {
            Change::Remove(id) if *id == raft.id().0 && voters.len() > 1 && dismissal.is_none() => {
                return Verdict::AfterTransfer;
            }
            Change::Remove(id) => voters.retain(|voter| voter.0 != *id),
            Change::Promote(id) => {
                let progress = raft.progress(MemberId(*id));
                if progress.is_some_and(|progress| !is_in_sync(progress.matched, raft.last_index())) {
                    return Verdict::Refused(Error::LearnerNotReady);
                }
                voters.push(MemberId(*id));
            }
            Change::Add(_) if table.members.len() >= limits::MEMBERS_MAX => {
                return Verdict::Refused(Error::InvalidArgument("dipper serves clusters of up to 64 members"));
            }
            // Allow adding a second voter, although the cluster is unavailable until the new voter starts. Otherwise a
            // single-voter cluster could never add a voter directly.
            Change::Add(_) if voters.len() == 1 => return Verdict::Ready,
            Change::Add(add) => match &add.member {
                // Always allow a replacement, because that is how a cluster recovers from a lost member.
                Some(new) if new.replaces != 0 => return Verdict::Ready,
                Some(new) if !new.is_learner => voters.push(MemberId(new.id)),
                _ => {}
            },
        }
        self.check_quorum_after_change(change, &voters, raft.id())
    }

    /// Checks that `voters`, the voters after the change, would have a working quorum.
    fn check_quorum_after_change(&self, change: &Change, voters: &[MemberId], own: MemberId) -> Verdict {
        let (now, table) = (self.now, self.members.table());
        let is_unknown_member =
            matches!(change, Change::Remove(id) | Change::Promote(id) if table.member(*id).is_none());
        if !self.is_strict || is_unknown_member || voters.is_empty() {
            return Verdict::Ready;
        }
        let leader_duration = self.contacts.leader_duration(now);
        let refused = |error| {
            if leader_duration < self.contacts.silence_max() {
                Verdict::Later
            } else {
                Verdict::Refused(error)
            }
        };
        // How long each voter has been reachable, or `None` if it is unreachable.
        let reachable: Vec<Option<Time>> = voters.iter().map(|id| self.reachable_for(*id, own)).collect();
        let are_enough = |count: usize| count > voters.len() / 2;
        let has_served = |id: MemberId| table.member(id.0).is_some_and(Member::has_served);
        let served = voters
            .iter()
            .zip(&reachable)
            .filter(|(id, reachable)| reachable.is_some() || has_served(**id));
        if !are_enough(served.count()) {
            return refused(Error::MemberNotEnoughStarted);
        }
        if !are_enough(reachable.iter().flatten().count()) {
            return refused(Error::Unhealthy);
        }
        let needs_stable_quorum = match change {
            Change::Add(_) => true,
            Change::Promote(_) => false,
            Change::Remove(id) => self.reachable_for(MemberId(*id), own).is_some() && !self.is_leaving(MemberId(*id)),
        };
        // A leader has contact history only since its election. So treat a voter as stable if it has been reachable
        // since the election. In the first 5 s after this member started, require the full 5 s instead.
        let since_it_leads = leader_duration.saturating_sub(self.contacts.silence_max());
        let long = if now < limits::MEMBER_STABLE_FOR {
            limits::MEMBER_STABLE_FOR
        } else {
            limits::MEMBER_STABLE_FOR.min(since_it_leads)
        };
        let is_removal = matches!(change, Change::Remove(id) if table.voters().any(|voter| voter.id == *id));
        let keeps_up = |id: MemberId| !is_removal || self.placement.lag_of(id) < limits::MEMBER_STABLE_FOR;
        let stable_voters = voters
            .iter()
            .zip(&reachable)
            .filter(|(id, reachable_for)| **reachable_for >= Some(long) && keeps_up(**id))
            .count();
        if needs_stable_quorum && !are_enough(stable_voters) {
            return refused(Error::Unhealthy);
        }
        Verdict::Ready
    }

    fn reachable_for(&self, id: MemberId, own: MemberId) -> Option<Time> {
        if id == own {
            Some(limits::MEMBER_STABLE_FOR)
        } else {
            self.contacts.reachable_for(id, self.now)
        }
    }

    /// Returns whether member `id` is draining or is being replaced. In both cases, its removal has already been
    /// checked.
    fn is_leaving(&self, id: MemberId) -> bool {
        let table = self.members.table();
        let is_dismissed = table.member(id.0).is_some_and(|member| member.is_dismissed);
        is_dismissed || table.members.iter().any(|member| member.replaces == id.0)
    }
}

/// Returns whether a learner with match index `matched` has at least 90% of the log, as etcd requires for promotion.
fn is_in_sync(matched: u64, last_index: u64) -> bool {
    matched * 10 >= last_index * 9
}
