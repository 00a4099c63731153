//! The leader's part of automatic membership: the next change that brings the member table closer to the declared list.
//!
//! Every change is an ordinary membership change, so it needs a quorum and passes the checks in `change_rules`.

use std::collections::{BTreeMap, BTreeSet};

use proto::node::{
    AddMember, DeclaredMember, Member, Membership, Reconfigure, UpdateMember, command::Op, membership_report::State,
    reconfigure::Change,
};

use super::poll::{Poll, is_at};
use crate::{limits, time::Time};

/// A membership change that the leader makes without an operator.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Add this learner.
    Add(Member),
    Promote(u64),
    Remove(u64, Removal),
    /// Give this member the peer URLs at which it is declared and running.
    Move(u64, Vec<String>),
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
    /// Returns the command that makes the change.
    pub fn op(&self) -> Op {
        let change = match self.clone() {
            Self::Add(member) => Change::Add(AddMember {
                member: Some(member),
                // `next_steps` adds one learner at a time. A learner that is stuck must not block the next one.
                learners_max: limits::MEMBERS_MAX as u32,
            }),
            Self::Promote(id) => Change::Promote(id),
            Self::Remove(id, _) => Change::Remove(id),
            Self::Move(id, peer_urls) => return Op::UpdateMember(UpdateMember { id, peer_urls }),
        };
        Op::Reconfigure(Reconfigure { change: Some(change) })
    }
}

/// Returns the steps that are due, most urgent first. The leader takes the first one that succeeds, and polls again.
///
/// `table` and `applied` are the leader's member table and applied index from *before* the poll. Otherwise an old report
/// could be mistaken for news about a newer member. `stuck` comes from [`RepairClock`]. `is_connected` tells whether the
/// leader has a Raft connection to a member, and is true for the leader itself.
pub fn next_steps(
    (table, applied): (&Membership, u64),
    poll: &Poll,
    stuck: &BTreeSet<String>,
    is_connected: impl Fn(u64) -> bool,
) -> Vec<Step> {
    let cluster = Cluster { table, poll };
    let busy: Vec<_> = cluster.busy().filter(|(name, _)| !stuck.contains(*name)).collect();
    let is_joining = busy.iter().any(|(_, busy)| *busy == Busy::Joining);
    let mut steps: Vec<Step> = cluster.moved().collect();
    steps.extend(cluster.lost().map(|id| Step::Remove(id, Removal::Lost)));
    steps.extend(cluster.caught_up_learners(applied).map(Step::Promote));
    // Members join one at a time, because each needs a snapshot from the leader.
    steps.extend(cluster.newcomers().filter(|_| !is_joining).map(Step::Add));
    let damaged = cluster.damaged().filter(|_| busy.is_empty());
    steps.extend(damaged.map(|id| Step::Remove(id, Removal::Damaged)));
    steps.extend(
        cluster
            .undeclared(is_connected)
            .map(|id| Step::Remove(id, Removal::Undeclared)),
    );
    steps
}

/// Tracks for how long each declared member has been joining or in repair, so that a stuck one blocks no other.
#[derive(Clone, Debug, Default)]
pub struct RepairClock(BTreeMap<String, Time>);

impl RepairClock {
    /// Returns the names of the members that have been busy for longer than [`limits::REPAIR_TURN_MAX`].
    pub fn stuck(&mut self, table: &Membership, poll: &Poll, now: Time) -> BTreeSet<String> {
        let since = |name: &String| (name.clone(), self.0.get(name).copied().unwrap_or(now));
        self.0 = Cluster { table, poll }.busy().map(|(name, _)| since(name)).collect();
        let is_stuck = |(_, since): &(&String, &Time)| now.saturating_sub(**since) >= limits::REPAIR_TURN_MAX;
        self.0.iter().filter(is_stuck).map(|(name, _)| name.clone()).collect()
    }
}

/// The reason why other members wait for a member.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Busy {
    /// It has been added and is no voter yet, or it may be adding members to a rival cluster with the same ID.
    Joining,
    /// It has been removed and still has its data.
    Leaving,
}

struct Cluster<'a> {
    table: &'a Membership,
    poll: &'a Poll,
}

impl<'a> Cluster<'a> {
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

    fn busy(&self) -> impl Iterator<Item = (&'a String, Busy)> {
        self.poll.states().filter_map(|(declared, state)| {
            let busy = match state? {
                State::Empty(id) => self.table.member(*id).map(|_| Busy::Joining),
                State::Running(running) if running.cluster_id == self.table.cluster_id => {
                    let member = self.table.member(running.id);
                    member
                        .map_or(running.is_healthy, |member| member.is_learner)
                        .then_some(Busy::Joining)
                }
                State::Running(_) => None,
                State::Removed(removed) => (!removed.is_backing_off).then_some(Busy::Leaving),
                State::Damaged(damaged) if damaged.id == 0 => {
                    self.member_at(declared).is_none().then_some(Busy::Leaving)
                }
                State::Damaged(damaged) => {
                    let is_own = damaged.cluster_id == self.table.cluster_id;
                    (is_own && self.table.removed.contains(&damaged.id)).then_some(Busy::Leaving)
                }
            };
            Some((&declared.name, busy?))
        })
    }

    /// Returns the moves of members that run at other URLs than the table has. All lists must agree on those URLs, so
    /// that two leaders cannot move a member back and forth.
    fn moved(&self) -> impl Iterator<Item = Step> {
        self.poll.states().filter_map(|(declared, state)| {
            let member = self.running_member(state)?;
            let is_agreed = self
                .poll
                .reports
                .values()
                .all(|report| report.declared.contains(declared));
            // The same disk may be running under another name too, as a copy.
            let copies = self.poll.running().filter(|peer| peer.id == member.id).count();
            let has_moved = !declared.peer_urls.iter().all(|url| member.peer_urls.contains(url));
            (has_moved && is_agreed && copies == 1).then(|| Step::Move(member.id, declared.peer_urls.clone()))
        })
    }

    /// Returns the members at whose address an empty member responds, unless they are running elsewhere.
    fn lost(&self) -> impl Iterator<Item = u64> {
        self.poll.states().filter_map(|(declared, state)| {
            let Some(State::Empty(id)) = state else { return None };
            let is_running = |id: u64| self.poll.running().any(|peer| peer.id == id);
            let is_lost = |member: &&Member| is_at(member, declared) && member.id != *id && !is_running(member.id);
            Some(self.table.members.iter().find(is_lost)?.id)
        })
    }

    fn caught_up_learners(&self, applied: u64) -> impl Iterator<Item = u64> {
        self.poll.states().filter_map(move |(_, state)| {
            let learner = self.running_member(state).filter(|member| member.is_learner)?;
            let has_caught_up = matches!(state, Some(State::Running(running))
                if running.is_healthy && running.applied + limits::PROMOTION_LAG_MAX >= applied);
            has_caught_up.then_some(learner.id)
        })
    }

    /// Returns the empty members that can be added.
    fn newcomers(&self) -> impl Iterator<Item = Member> {
        self.poll.states().filter_map(|(declared, state)| match state {
            Some(State::Empty(id)) if !self.table.removed.contains(id) && self.member_at(declared).is_none() => {
                Some(Member {
                    id: *id,
                    peer_urls: declared.peer_urls.clone(),
                    is_learner: true,
                    ..Member::default()
                })
            }
            _ => None,
        })
    }

    /// Returns the damaged members. Their removal permits them to set their data aside.
    fn damaged(&self) -> impl Iterator<Item = u64> {
        self.poll.states().filter_map(|(declared, state)| {
            let Some(State::Damaged(damaged)) = state else {
                return None;
            };
            if damaged.id == 0 {
                return Some(self.member_at(declared)?.id);
            }
            let member = self.table.member(damaged.id)?;
            // The files may be those of another declared member, such as a `--wal-dir` that is shared by mistake.
            let is_other = |other: &DeclaredMember| other != declared && is_at(member, other);
            let is_own = damaged.cluster_id == self.table.cluster_id && !self.poll.declared.iter().any(is_other);
            is_own.then_some(member.id)
        })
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
        // This leader's own list is filled by the kept members, even if the table has another member at one of its
        // addresses. That member would block a move for ever. A disk that runs twice fills nothing.
        let is_filled = BTreeSet::from_iter(&kept).len() == kept.len();
        let lists = lists.chain([&self.poll.declared]).flatten();
        let listed: Vec<&DeclaredMember> = lists
            .filter(|declared| !is_filled || !self.poll.declared.contains(declared))
            .collect();
        let is_undeclared =
            |member: &&Member| !kept.contains(&member.id) && !listed.iter().any(|declared| is_at(member, declared));
        let mut undeclared = self.table.members.iter().filter(is_undeclared).map(|member| member.id);
        // A member that is down goes first, and regardless of health: a rolled-back member waits for every voter. One
        // that is running adds redundancy, so it stays until the remaining members are healthy.
        let down = undeclared.clone().find(|id| !is_connected(*id));
        down.or_else(|| undeclared.next().filter(|_| are_healthy))
    }
}
