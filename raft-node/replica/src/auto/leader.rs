//! The leader's part of automatic membership: the next change that brings the member table closer to the declared list.
//!
//! Every change is an ordinary membership change, so it needs a quorum and passes the checks in `change_rules`.

use proto::node::{AddMember, DeclaredMember, Member, Membership, membership_report::State, reconfigure::Change};

use super::poll::{Poll, is_at};
use crate::limits;

/// A membership change that the leader makes without an operator.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Add this learner.
    Add(Member),
    Promote(u64),
    Remove(u64, Removal),
}

/// The reason for removing a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Removal {
    /// An empty member responds at its address.
    Lost,
    Damaged,
    /// No declared member lists it.
    Undeclared,
}

impl Step {
    /// Returns the Raft configuration change.
    pub fn change(&self) -> Change {
        match self {
            Self::Add(member) => Change::Add(AddMember {
                member: Some(member.clone()),
                // `next_step` adds one learner at a time. A learner that has gone silent must not block the next one.
                learners_max: limits::MEMBERS_MAX as u32,
            }),
            Self::Promote(id) => Change::Promote(*id),
            Self::Remove(id, _) => Change::Remove(*id),
        }
    }
}

/// Returns the next step, or `None` if the leader must wait. `table` and `applied` are the leader's member table and
/// applied index from *before* the poll. Otherwise an old report could be mistaken for news about a newer member.
/// `is_connected` tells whether the leader has a Raft connection to a member, and is true for the leader itself.
pub fn next_step(table: &Membership, applied: u64, poll: &Poll, is_connected: impl Fn(u64) -> bool) -> Option<Step> {
    let cluster = Cluster { table, poll };
    let lost = || Some(Step::Remove(cluster.lost()?, Removal::Lost));
    let caught_up = || cluster.caught_up_learner(applied).map(Step::Promote);
    let empty = || cluster.next_learner().map(Step::Add);
    let damaged = || Some(Step::Remove(cluster.damaged()?, Removal::Damaged));
    let undeclared = || Some(Step::Remove(cluster.undeclared(is_connected)?, Removal::Undeclared));
    lost()
        .or_else(caught_up)
        .or_else(empty)
        .or_else(damaged)
        .or_else(undeclared)
}

struct Cluster<'a> {
    table: &'a Membership,
    poll: &'a Poll,
}

impl Cluster<'_> {
    fn member_at(&self, declared: &DeclaredMember) -> Option<&Member> {
        self.table.members.iter().find(|member| is_at(member, declared))
    }

    /// Returns the table's entry for a member that reports `state`, if it is running in this cluster.
    fn running_member(&self, state: Option<&State>) -> Option<&Member> {
        match state {
            Some(State::Running(running)) if running.cluster_id == self.table.cluster_id => {
                self.table.member(running.id)
            }
            _ => None,
        }
    }

    fn lost(&self) -> Option<u64> {
        self.poll.states().find_map(|(declared, state)| {
            let Some(State::Empty(id)) = state else { return None };
            let is_lost = |member: &&Member| is_at(member, declared) && member.id != *id;
            Some(self.table.members.iter().find(is_lost)?.id)
        })
    }

    fn caught_up_learner(&self, applied: u64) -> Option<u64> {
        self.poll.states().find_map(|(_, state)| {
            let learner = self.running_member(state).filter(|member| member.is_learner)?;
            let has_caught_up = matches!(state, Some(State::Running(running))
                if running.is_healthy && running.applied + limits::PROMOTION_LAG_MAX >= applied);
            has_caught_up.then_some(learner.id)
        })
    }

    /// Returns whether a member has been added and is still on its way to becoming a voter.
    fn is_one_joining(&self) -> bool {
        self.poll.states().any(|(_, state)| match state {
            Some(State::Empty(id)) => self.table.member(*id).is_some(),
            _ => self.running_member(state).is_some_and(|member| member.is_learner),
        })
    }

    /// Returns the next empty member to add. Members join one at a time, because each needs a snapshot from the leader.
    fn next_learner(&self) -> Option<Member> {
        if self.is_one_joining() {
            return None;
        }
        self.poll.states().find_map(|(declared, state)| match state {
            Some(State::Empty(id)) if !self.table.removed.contains(id) => Some(Member {
                id: *id,
                peer_urls: declared.peer_urls.clone(),
                is_learner: true,
                ..Member::default()
            }),
            _ => None,
        })
    }

    /// Returns a damaged member, unless another one is being repaired. Its removal permits it to set its data aside.
    fn damaged(&self) -> Option<u64> {
        let mut next = None;
        for (declared, state) in self.poll.states() {
            match state {
                Some(State::Removed(removed)) if !removed.is_backing_off => return None,
                Some(State::Damaged(damaged)) if damaged.id == 0 => next = next.or(Some(self.member_at(declared)?)),
                Some(State::Damaged(damaged)) if damaged.cluster_id == self.table.cluster_id => {
                    if self.table.removed.contains(&damaged.id) {
                        return None;
                    }
                    next = next.or(self.table.member(damaged.id));
                }
                _ => {}
            }
        }
        next.filter(|_| !self.is_one_joining()).map(|member| member.id)
    }

    /// Returns a member that no declared member lists. All of them must be running voters, so that members whose lists
    /// differ during an update cannot undo each other's changes.
    fn undeclared(&self, is_connected: impl Fn(u64) -> bool) -> Option<u64> {
        let (mut kept, mut are_healthy) = (Vec::new(), true);
        for (_, state) in self.poll.states() {
            kept.push(self.running_member(state).filter(|member| !member.is_learner)?.id);
            are_healthy &= matches!(state, Some(State::Running(running)) if running.is_healthy);
        }
        // A list that is too short, for example on one misconfigured member, must not shrink the cluster.
        if 2 * kept.len() < self.table.voters().count() {
            return None;
        }
        let lists = self.poll.reports.values().map(|report| &report.declared);
        let listed: Vec<&DeclaredMember> = lists.chain([&self.poll.declared]).flatten().collect();
        let is_undeclared =
            |member: &&Member| !kept.contains(&member.id) && !listed.iter().any(|declared| is_at(member, declared));
        let mut undeclared = self.table.members.iter().filter(is_undeclared).map(|member| member.id);
        // A member that is down goes first, and regardless of health: a rolled-back member waits for every voter. One
        // that is running adds redundancy, so it stays until the remaining members are healthy.
        let down = undeclared.clone().find(|id| !is_connected(*id));
        down.or_else(|| undeclared.next().filter(|_| are_healthy))
    }
}
