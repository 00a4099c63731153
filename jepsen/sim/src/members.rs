//! Membership changes by the nemesis. The nemesis adds learners and voters with empty disks, promotes learners and
//! removes members, regardless of which member leads or is down. A removed member keeps running for a while, like a
//! machine that has not learned of its removal.
//!
//! This module checks three invariants. Committing an entry needs a quorum of the voters in the membership that
//! precedes the entry. Two membership changes are never in progress concurrently. No member responds to a removed
//! member's vote request.

use super::{
    clients::{PendingOp, RequestKind},
    disk::CrashKind,
    entries::Position,
    swarm::{MS, S},
    users::by_root,
    world::{Event, Index, MEMBERS_MAX, World, id_of, index_of, trace_event},
};
use checkers::history::Request;
use kv::LogEntry;
use proto::node::{AddMember, Command, Member, Membership, Reconfigure, command::Op, reconfigure::Change};
use replica::{Input, MemberId, Time, initial_membership, joined_later, member_ids};
use std::sync::Arc;

/// Maximum time that a removed member keeps running.
const RETIRE_DELAY_MAX: Time = Time::from_secs(6);
/// Time for which a member may still respond to a removed member's vote request after learning of the removal. A slow
/// disk can delay a response that was produced before the removal.
const ANSWERED_WITHIN: Time = Time::from_secs(2);

/// A simulated machine's relation to the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MachineRole {
    /// An initial member.
    Founder,
    /// A machine that has not been added to the cluster yet.
    Spare,
    /// A member that was added during the run and started with an empty disk.
    Newcomer,
    /// A member that was permanently removed from the cluster.
    Removed,
}

/// The history of member tables, each with the index of the entry that created it.
pub struct Tables(Vec<(u64, Arc<Membership>)>);

impl Tables {
    pub fn new(founders: usize) -> Self {
        let members = (0..founders).map(|index| Member {
            id: id_of(index),
            ..Member::default()
        });
        let table = Membership {
            // As in a restored cluster, so that runs with zones or long leases raise it during faults.
            version: proto::RESTORED_VERSION,
            ..initial_membership(7, members.collect())
        };
        Self::of(Arc::new(table))
    }

    pub fn of(founders: Arc<Membership>) -> Self {
        Self(vec![(0, founders)])
    }

    /// Records the table that the entry at `index` created.
    pub fn push(&mut self, index: u64, table: &Arc<Membership>) {
        self.0.push((index, Arc::clone(table)));
    }

    /// Returns the tables that the entries up to `index` created.
    #[must_use]
    pub fn up_to(&self, index: u64) -> Self {
        Self(self.0.iter().filter(|(from, _)| *from <= index).cloned().collect())
    }

    pub fn last(&self) -> &Arc<Membership> {
        &self.0[self.0.len() - 1].1
    }

    /// Returns the member table that is in effect after the entry at `index` is applied.
    pub fn at(&self, index: u64) -> &Arc<Membership> {
        let later = self.0.partition_point(|(from, _)| *from <= index);
        &self.0[later - 1].1
    }

    /// Returns whether the cluster ever had a single voter.
    pub fn was_alone(&self) -> bool {
        self.0.iter().any(|(_, table)| voters(table).len() == 1)
    }

    /// Returns the member tables under which the entry at `index` may have been committed. These are the last two
    /// tables before the entry, because the leader may not have applied the newer table yet.
    fn before(&self, index: u64) -> impl Iterator<Item = &Arc<Membership>> {
        let later = self.0.partition_point(|(from, _)| *from < index);
        self.0[later.saturating_sub(2)..later].iter().map(|(_, table)| table)
    }
}

impl Default for Tables {
    fn default() -> Self {
        Self::new(1)
    }
}

pub fn voters(table: &Membership) -> Vec<u64> {
    let voters = table.members.iter().filter(|member| !member.is_learner);
    voters.map(|member| member.id).collect()
}

pub fn add(id: u64, is_learner: bool) -> Change {
    let member = Member {
        id,
        is_learner,
        ..Member::default()
    };
    Change::Add(AddMember {
        member: Some(member),
        learners_max: 2,
    })
}

pub fn reconfigure(change: Change) -> Command {
    by_root(Op::Reconfigure(Reconfigure { change: Some(change) }))
}

impl World {
    /// Sends a random membership change to a random member. Often sends two changes at once, which the cluster must
    /// apply one after the other.
    pub fn change_members(&mut self) {
        for _ in 0..=self.rng.below(2) {
            let change = self.draw_change();
            let at = self.rng.below(self.members() as u64) as usize;
            trace_event!(self, "{at} is asked for {change:?}");
            self.submit_operator_command(at, reconfigure(change));
        }
    }

    /// Takes the next step in replacing the members that a stopped member knows about. The steps are: add a learner,
    /// promote it, transfer leadership to it, and remove the older members one by one.
    pub fn change_members_during_sleep(&mut self) {
        let Some(leader) = (0..self.members()).find(|index| self.leads(*index)) else {
            return;
        };
        let table = Arc::clone(self.judge.tables().last());
        let newest = table
            .members
            .last()
            .filter(|member| self.nodes[index_of(member.id)].role == MachineRole::Newcomer);
        let spare = self.nodes.iter().position(|node| node.role == MachineRole::Spare);
        let change = match (newest, spare) {
            (Some(learner), _) if learner.is_learner => Change::Promote(learner.id),
            (Some(voter), _) if voter.id != id_of(leader) => {
                return self.request_leader_transfer(leader, Some(voter.id));
            }
            (Some(_), _) => match table.members.iter().find(|member| self.is_up(index_of(member.id))) {
                Some(oldest) if oldest.id != id_of(leader) => Change::Remove(oldest.id),
                _ => return,
            },
            (None, Some(spare)) => add(id_of(spare), true),
            (None, None) => return,
        };
        self.submit_operator_command(leader, reconfigure(change));
    }

    /// Returns whether the peer transport of `to` accepts connections from `from`. Removed members are accepted, to
    /// test that the replica itself ignores them.
    pub fn is_admitted(&self, from: Index, to: Index) -> bool {
        if self.nodes[from].auto.cluster_id != self.nodes[to].auto.cluster_id {
            return false;
        }
        let (Some(sender), Some(receiver)) = (&self.nodes[from].process, &self.nodes[to].process) else {
            return true;
        };
        let (own, peer) = (&receiver.table, id_of(from));
        // A joining member has an empty table and accepts any peer, because it asks its peers for the member list.
        own.members.is_empty()
            || own.member(peer).is_some()
            || own.removed.contains(&peer)
            || joined_later(MemberId(id_of(to)), own, MemberId(peer), &member_ids(&sender.table))
    }

    pub fn draw_change(&mut self) -> Change {
        let table = Arc::clone(self.judge.tables().last());
        let spare = self.nodes.iter().position(|node| node.role == MachineRole::Spare);
        let learner = table.members.iter().find(|member| member.is_learner);
        let dice = self.rng.below(3);
        match (dice, spare, learner) {
            (0, Some(spare), _) if table.members.len() < MEMBERS_MAX - 2 => add(id_of(spare), self.rng.permille(700)),
            (1, _, Some(learner)) => Change::Promote(learner.id),
            _ => Change::Remove(table.members[self.rng.below(table.members.len() as u64) as usize].id),
        }
    }

    /// Submits an operator's or the guest's command, which belongs to no workload client.
    pub fn submit_operator_command(&mut self, at: Index, command: Command) {
        if self.nodes[at].process.is_none() {
            return;
        }
        let open = PendingOp {
            asked: RequestKind::Change(command.clone()),
            // `Request` has no variant for this command, so use `MoveLeader`, another operator's request, as a
            // placeholder.
            request: Request::MoveLeader { to: 0 },
            ..self.operator_request(at)
        };
        let waiter = self.clients.put(open);
        let deadline = self.local(at) + self.scaled_timeout(S);
        self.push(
            at,
            Input::Propose {
                command,
                waiter,
                deadline,
            },
        );
    }

    /// Starts added machines and marks removed machines. Called the first time that any member applies a membership
    /// change.
    pub fn members_changed(&mut self, at: Index, index: u64, table: &Arc<Membership>) {
        if table == self.branch(at).tables.last() {
            return;
        }
        trace_event!(self, "since {index} the members are {:?}", table.members);
        let ids = |table: &Membership| table.members.iter().map(|member| member.id).collect::<Vec<_>>();
        let (before, now) = (ids(self.branch(at).tables.last()), ids(table));
        self.branch_mut(at).tables.push(index, table);
        self.judge.changes += 1;
        for id in now.iter().filter(|id| !before.contains(id)) {
            let newcomer = index_of(*id);
            self.nodes[newcomer].role = MachineRole::Newcomer;
            if self.auto.is_some() {
                continue;
            }
            // During the fault phase, delay the new member's start by up to 2 s. If the new member is one of 2 voters,
            // the cluster has no quorum until then.
            let late = if self.is_faulty { 2 * S } else { 10 * MS };
            let delay = self.rng.between(MS, late);
            self.after(delay, Event::Start(newcomer));
        }
        for id in before.iter().filter(|id| !now.contains(id)) {
            self.nodes[index_of(*id)].role = MachineRole::Removed;
        }
    }

    /// Records that the member at `index` has adopted `table`, and schedules the shutdown of the members that `table`
    /// lists as removed. A removed member must keep running and voting until another member adopts the table, because a
    /// crash can make its peers forget the removal.
    pub fn members_adopted(&mut self, index: Index, table: &Arc<Membership>) {
        self.process(index).table = Arc::clone(table);
        self.nodes[index].auto.voters = voters(table);
        if table.removed.contains(&id_of(index)) {
            return;
        }
        for id in &table.removed {
            let gone = index_of(*id);
            if !std::mem::replace(&mut self.nodes[gone].is_retiring, true) {
                let delay = self.rng.between(10 * MS, RETIRE_DELAY_MAX);
                self.after(delay, Event::Retire(gone));
            }
        }
    }

    /// Shuts down the machine of a removed member. With automatic membership, a running member restarts instead.
    pub fn retire(&mut self, index: Index) {
        if self.auto.is_some() {
            return self.leave_if_removed(index);
        }
        self.go_down(index, CrashKind::Killed);
        self.nodes[index].is_halted = true;
    }

    /// Checks that the entry at `position` in a member's log is durable on a quorum of the voters.
    pub fn check_quorum(&self, index: Index, entry: &LogEntry, position: Position) {
        let log = &self.running(index).expect("the member has just stepped").entries;
        // The member's state may still be at the common part of several branches. A tie goes to the last candidate.
        let branches = self.judge.branches.iter().chain([self.branch(index)]);
        let shared = branches.map(|branch| (branch, branch.entries.shared_with(log)));
        let (branch, known) = shared.max_by_key(|(_, shared)| *shared).expect("there is a branch");
        if entry.changes_members {
            // The leader must have applied the previous membership change, or two changes would be in progress
            // concurrently.
            let mut changes = self.judge.changes_committed.iter();
            let earlier = changes.rfind(|change| change.index < entry.index && log.holds(**change));
            assert!(
                earlier.is_none_or(|earlier| earlier.index <= known),
                "member {index}: the change {} was made before {earlier:?} was applied",
                entry.index
            );
        }
        let durable: Vec<u64> = (0..self.members())
            .filter(|other| self.nodes[*other].has_stored(position))
            .map(id_of)
            .collect();
        let is_majority = |table: &Arc<Membership>| {
            let voters = voters(table);
            voters.iter().filter(|voter| durable.contains(voter)).count() * 2 > voters.len()
        };
        assert!(
            branch.tables.before(entry.index.min(known + 1)).any(is_majority),
            "member {index}: entry {} of term {} is committed, only {durable:x?} have it durably",
            entry.index,
            entry.term
        );
    }

    /// Checks that a member that knows of a removal does not respond to the removed member's vote request.
    pub fn check_answer_to_candidate(&self, from: Index, to: u64) {
        let Some(process) = &self.nodes[from].process else {
            return;
        };
        let knows = process
            .store
            .as_ref()
            .is_some_and(|store| store.membership().removed.contains(&to));
        assert!(
            !knows || self.now < process.members_known_at + ANSWERED_WITHIN,
            "member {from} answers {to:x}, which is a removed candidate"
        );
    }

    /// Returns whether the machine is currently a member.
    pub fn belongs(&self, index: Index) -> bool {
        if self.epoch.began.is_zero() {
            matches!(self.nodes[index].role, MachineRole::Founder | MachineRole::Newcomer)
        } else {
            self.judge.tables().last().member(id_of(index)).is_some()
        }
    }
}
