//! Whether a change of the members is for now. The leader asks this when it is about to propose one: all that can be refused for
//! who is here and how far they are is refused here, and what the table itself forbids in `kv/src/members.rs`.
//!
//! Of those who would vote then, a majority must have served clients before, be here now, and have been here for 5 s. The last is not
//! asked where somebody is missing already: when one goes that is not here, or a learner gets its vote. Whoever comes in the place of
//! another member always may.
//!
//! These are etcd's rules, by the ear of the leader. With `--strict-reconfig-check=false` a majority may be at risk.

use proto::{
    Error,
    node::{Command, Member, Reconfigure, command::Op, reconfigure::Change},
};

use super::{Time, replica::Replica, succession::Departure};
use crate::{limits, log::LogReader};

/// What becomes of a change now.
pub(super) enum Verdict {
    Ready,
    /// It would endanger a majority, or something else has to end first.
    Later,
    Refused(Error),
}

impl<W, R: LogReader> Replica<W, R> {
    pub(super) fn judge(&mut self, command: &Command) -> Verdict {
        let dismissal = match &command.op {
            // It will remove itself.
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
                self.leaves_because(Departure::Removed);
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
            // Alone it is unavailable until the new one has started. There is no other way to two voters at once.
            Change::Add(_) if voters.len() == 1 => return Verdict::Ready,
            Change::Add(add) => match &add.member {
                // Somebody is not here, and this is the way to help that.
                Some(new) if new.replaces != 0 => return Verdict::Ready,
                Some(new) if !new.is_learner => voters.push(new.id),
                _ => {}
            },
        }
        self.judge_majority(change, &voters)
    }

    /// Whether `voters`, who would vote after a change, could go on.
    fn judge_majority(&self, change: &Change, voters: &[u64]) -> Verdict {
        let (now, table) = (self.now(), &self.members.table);
        let is_about_nobody = matches!(change, Change::Remove(id) | Change::Promote(id) if table.member(*id).is_none());
        if !self.checks_members || is_about_nobody || voters.is_empty() {
            return Verdict::Ready;
        }
        let led_for = self.members.led_for(now);
        let refused = |error| {
            if led_for < self.members.silence_max {
                Verdict::Later
            } else {
                Verdict::Refused(error)
            }
        };
        // How long each has been here, if it is.
        let here: Vec<Option<Time>> = voters.iter().map(|id| self.here_for(*id, now)).collect();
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
        let needs_long = match change {
            Change::Add(_) => true,
            Change::Promote(_) => false,
            Change::Remove(id) => self.here_for(*id, now).is_some() && !self.is_leaving(*id),
        };
        // Whoever has been here since this member leads may have been here before, unless nobody has been for so long.
        let since_it_leads = led_for.saturating_sub(self.members.silence_max);
        let long = if now < limits::MEMBER_HERE_FOR {
            limits::MEMBER_HERE_FOR
        } else {
            limits::MEMBER_HERE_FOR.min(since_it_leads)
        };
        let have_stayed = here.iter().flatten().filter(|here_for| **here_for >= long).count();
        if needs_long && !are_enough(have_stayed) {
            return refused(Error::Unhealthy);
        }
        Verdict::Ready
    }

    fn here_for(&self, id: u64, now: Time) -> Option<Time> {
        if id == self.id {
            Some(limits::MEMBER_HERE_FOR)
        } else {
            self.members.heard_for(id, now)
        }
    }

    /// Whether a member's removal was judged before: when it was dismissed, or when another one came in its place.
    fn is_leaving(&self, id: u64) -> bool {
        let table = &self.members.table;
        let is_dismissed = table.member(id).is_some_and(|member| member.is_dismissed);
        is_dismissed || table.members.iter().any(|member| member.replaces == id)
    }

    /// Up to which entry the log of a member is known to be this leader's.
    fn matched(&self, id: u64) -> Option<u64> {
        self.raw.raft.prs().get(id).map(|progress| progress.matched)
    }

    /// etcd's rule: nine tenths.
    fn is_in_sync(&self, matched: u64) -> bool {
        matched * 10 >= self.raw.raft.raft_log.last_index() * 9
    }
}
