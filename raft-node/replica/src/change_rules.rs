//! Decides whether a membership change is safe now. The leader runs these checks just before it proposes the change.
//! This module has the checks that depend on reachability and replication progress. Checks on the member table itself
//! are in `kv/src/store/apply/members.rs`.
//!
//! A quorum of the voters after the change must have started, must be reachable now, and must have been reachable for
//! the last 5 s. The 5 s requirement does not apply to removing an unreachable member or to promoting a learner. Adding
//! a replacement for another member is always allowed.
//!
//! These are etcd's rules, with reachability as the leader observes it. `--strict-reconfig-check=false` allows changes
//! that put the quorum at risk.

use proto::{
    Error,
    node::{Command, Member, Reconfigure, command::Op, reconfigure::Change},
};

use super::{Time, replica::Replica, succession::Departure};
use crate::{limits, log::LogReader};

/// The result of checking a membership change.
pub(super) enum Verdict {
    Ready,
    /// Check again later: the quorum is not known to be safe yet, or another operation must finish first.
    Later,
    Refused(Error),
}

impl<W, R: LogReader> Replica<W, R> {
    pub(super) fn check_change(&mut self, command: &Command) -> Verdict {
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
        let raft = &self.raw.raft;
        let is_settled = raft.commit_to_current_term() && !raft.has_pending_conf() && !self.members.are_changing();
        let may_overlap = dismissal.is_some() || kv::mutants::is("changes-overlap");
        if !(is_settled || may_overlap) || raft.lead_transferee.is_some() || !self.is_known_to_all(command) {
            return Verdict::Later;
        }
        let mut voters = self.voters();
        match change {
            Change::Remove(id) if *id == self.id && voters.len() > 1 && dismissal.is_none() => {
                self.set_departure_reason(Departure::Removed);
                self.hand_over();
                return Verdict::Later;
            }
            Change::Remove(id) => voters.retain(|voter| voter != id),
            Change::Promote(id) => {
                if self.matched(*id).is_some_and(|matched| !self.is_in_sync(matched)) {
                    return Verdict::Refused(Error::LearnerNotReady);
                }
                voters.push(*id);
            }
            Change::Add(_) if self.members.table.members.len() >= limits::MEMBERS_MAX => {
                return Verdict::Refused(Error::InvalidArgument("dipper serves clusters of up to 64 members"));
            }
            // Allow adding a second voter, although the cluster is unavailable until the new voter starts. Otherwise a
            // single-voter cluster could never add a voter directly.
            Change::Add(_) if voters.len() == 1 => return Verdict::Ready,
            Change::Add(add) => match &add.member {
                // Always allow a replacement, because that is how a cluster recovers from a lost member.
                Some(new) if new.replaces != 0 => return Verdict::Ready,
                Some(new) if !new.is_learner => voters.push(new.id),
                _ => {}
            },
        }
        self.check_quorum_after_change(change, &voters)
    }

    /// Checks that `voters`, the voters after the change, would have a working quorum.
    fn check_quorum_after_change(&self, change: &Change, voters: &[u64]) -> Verdict {
        let (now, table) = (self.now(), &self.members.table);
        let is_unknown_member =
            matches!(change, Change::Remove(id) | Change::Promote(id) if table.member(*id).is_none());
        if !self.checks_members || is_unknown_member || voters.is_empty() {
            return Verdict::Ready;
        }
        let leader_duration = self.members.leader_duration(now);
        let refused = |error| {
            if leader_duration < self.members.silence_max {
                Verdict::Later
            } else {
                Verdict::Refused(error)
            }
        };
        // How long each voter has been reachable, or `None` if it is unreachable.
        let here: Vec<Option<Time>> = voters.iter().map(|id| self.reachable_for(*id, now)).collect();
        let are_enough = |count: usize| count > voters.len() / 2;
        let has_served = |id: u64| table.member(id).is_some_and(Member::has_served);
        let served = voters
            .iter()
            .zip(&here)
            .filter(|(id, here)| here.is_some() || has_served(**id));
        if !are_enough(served.count()) {
            return refused(Error::MemberNotEnoughStarted);
        }
        if !are_enough(here.iter().flatten().count()) {
            return refused(Error::Unhealthy);
        }
        let needs_stable_quorum = match change {
            Change::Add(_) => true,
            Change::Promote(_) => false,
            Change::Remove(id) => self.reachable_for(*id, now).is_some() && !self.is_leaving(*id),
        };
        // A leader has contact history only since its election. So treat a voter as stable if it has been reachable
        // since the election. In the first 5 s after this member started, require the full 5 s instead.
        let since_it_leads = leader_duration.saturating_sub(self.members.silence_max);
        let long = if now < limits::MEMBER_STABLE_FOR {
            limits::MEMBER_STABLE_FOR
        } else {
            limits::MEMBER_STABLE_FOR.min(since_it_leads)
        };
        let stable_voters = here
            .iter()
            .flatten()
            .filter(|reachable_for| **reachable_for >= long)
            .count();
        if needs_stable_quorum && !are_enough(stable_voters) {
            return refused(Error::Unhealthy);
        }
        Verdict::Ready
    }

    fn reachable_for(&self, id: u64, now: Time) -> Option<Time> {
        if id == self.id {
            Some(limits::MEMBER_STABLE_FOR)
        } else {
            self.members.contact_duration(id, now)
        }
    }

    /// Returns whether member `id` is draining or is being replaced. In both cases, its removal has already been
    /// checked.
    fn is_leaving(&self, id: u64) -> bool {
        let table = &self.members.table;
        let is_dismissed = table.member(id).is_some_and(|member| member.is_dismissed);
        is_dismissed || table.members.iter().any(|member| member.replaces == id)
    }

    /// Returns the index up to which the log of member `id` is known to match the leader's log.
    fn matched(&self, id: u64) -> Option<u64> {
        self.raw.raft.prs().get(id).map(|progress| progress.matched)
    }

    /// Returns whether a learner with match index `matched` has at least 90% of the log, as etcd requires for
    /// promotion.
    fn is_in_sync(&self, matched: u64) -> bool {
        matched * 10 >= self.raw.raft.raft_log.last_index() * 9
    }
}
