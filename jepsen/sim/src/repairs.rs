//! The faults that automatic membership must repair: wiped and damaged disks, and changes of size. After the faults, the
//! cluster must reach its declared size, and may need an operator only if it has lost its quorum.
//!
//! A disk fault is skipped if no quorum would survive it, except in the runs that test a lost quorum.

use replica::Time;

use super::{
    auto::{AutoEvent, MACHINES, Phase},
    disk::CrashKind,
    members::voters,
    swarm::{MS, S},
    world::{Event, Index, World, id_of, index_of, trace_event},
};

/// Minimum time that a rollback takes. It exceeds any network delay, because no connection survives a rollback.
pub const ROLLBACK_TAKES: Time = Time::from_secs(2);
/// Time within which a healed cluster must be as declared. It covers the backoff after several repairs of one machine.
const CONVERGED_WITHIN: Time = Time::from_mins(20);
/// The same limit, counted from the end of the last backoff.
const CONVERGED_AFTER_BACKOFF: Time = Time::from_mins(3);
/// Time for which the operator watches a cluster without a leader, at the default election timeout.
const OPERATOR_WAITS: Time = Time::from_secs(5);

impl World {
    /// Replaces a machine's disk with an empty one, and starts the machine after `long`.
    pub fn wipe(&mut self, index: Index, long: Time) {
        let has_founders = self.nodes.iter().any(|node| node.auto.founded.is_some());
        let is_survivable = match self.auto().cluster_id {
            Some(_) => self.may_impair(index),
            None => !has_founders || !std::mem::replace(&mut self.auto().has_lost_founder, true),
        };
        if !is_survivable {
            if !self.swarm.may_lose_quorum || !self.does_a_declared_member_survive(index) {
                return;
            }
            self.auto().is_overwhelmed = true;
        }
        self.judge.wipes += 1;
        let empty = self.replace_disk(index);
        trace_event!(self, "{index} is wiped and becomes {empty}");
        self.after(long, Event::Start(empty));
    }

    /// Makes a running member find damage, as the checksum of a table file or the CORRUPT alarm would.
    pub fn corrupt(&mut self, index: Index) {
        if self.nodes[index].process.is_some() && self.may_impair(index) {
            let is_id_readable = self.rng.permille(700);
            self.restart_as(index, Phase::Damaged { is_id_readable });
        }
    }

    /// Declares another number of members. The machines learn of it one by one.
    pub fn resize(&mut self, long: Time) {
        if self.auto().is_overwhelmed {
            return;
        }
        self.auto().size = self.rng.pick(&[3, 3, 4, 5, 5]);
        for machine in 0..MACHINES {
            let delay = self.rng.between(MS, long * 2);
            self.after(delay, Event::Auto(AutoEvent::Reload(machine)));
        }
    }

    /// Extends the list of every machine to include `machine`.
    pub fn declare(&mut self, machine: usize) {
        trace_event!(self, "the operator declares machine {machine}");
        self.auto().size = self.auto().size.max(machine + 1);
        (0..MACHINES).for_each(|machine| self.reload(machine));
    }

    /// Gives a machine the operator's list, and switches it on or off. A machine that is switched off keeps its disk.
    pub fn reload(&mut self, machine: usize) {
        let (index, size) = (self.node_at(machine), self.auto().size);
        self.auto().machines[machine].declares = size;
        if machine < size {
            self.auto().machines[machine].is_on = true;
            self.start(index);
        } else if self.may_impair(index) && self.rng.permille(700) {
            self.go_down(index, CrashKind::Killed);
            self.auto().machines[machine].is_on = false;
        }
    }

    /// Returns whether a node cannot be relied on for a quorum until it has been repaired or has caught up.
    pub fn is_impaired(&self, index: Index) -> bool {
        let node = &self.nodes[index];
        let is_on = self
            .auto
            .as_ref()
            .is_some_and(|auto| auto.machines[node.auto.machine].is_on);
        let (term, last) = node.auto.behind.unwrap_or_default();
        let is_behind = node.durable.term < term || node.durable.last() <= last;
        !is_on || node.is_halted || node.is_damaged || node.auto.phase != Phase::Data || is_behind
    }

    /// Returns whether a member that every list declares keeps its data without `victim`. Otherwise all declared members
    /// can be empty, and are then meant to found a new cluster.
    fn does_a_declared_member_survive(&self, victim: Index) -> bool {
        let keeps_data = |node: Index| node != victim && self.belongs(node) && !self.is_impaired(node);
        (0..3).any(|machine| keeps_data(self.node_at(machine)))
    }

    /// Returns whether a quorum survives the loss of `victim`, whichever membership change is in progress.
    pub fn may_impair(&self, victim: Index) -> bool {
        let Some(auto) = self
            .auto
            .as_ref()
            .filter(|auto| auto.cluster_id.is_some() && !auto.is_overwhelmed && !self.epoch.may_fork)
        else {
            return false;
        };
        if !self.does_a_declared_member_survive(victim) {
            return false;
        }
        let table = self.judge.tables().last();
        let voters = voters(table);
        let (mut lost, mut lost_voters) = (0, 0);
        for member in &table.members {
            let index = index_of(member.id);
            if index == victim || self.is_impaired(index) {
                lost += 1;
                lost_voters += usize::from(!member.is_learner);
            } else if !member.is_learner && self.nodes[index].auto.voters != voters {
                // This member still counts the votes of an earlier table.
                return false;
            }
        }
        let may_shrink = auto.size < MACHINES
            || auto.machines.iter().any(|machine| machine.declares < MACHINES)
            || auto.removing.is_some_and(|id| voters.contains(&id));
        2 * lost_voters < voters.len() && 2 * lost <= voters.len() && (lost < 2 || !may_shrink)
    }

    /// Ends the faults, and waits until the cluster is as declared.
    pub fn converge(&mut self) {
        self.is_faulty = false;
        self.run_until(self.now + ROLLBACK_TAKES);
        self.end_faults();
        for machine in 0..MACHINES {
            self.reload(machine);
        }
        let (healed, may_need_operator) = (self.now, self.auto().is_overwhelmed || self.epoch.may_fork);
        let (mut unsettled_at, mut led_at, mut backoff_until) = (healed, healed, healed);
        // Stay converged for longer than a request can wait, so that no earlier step is still pending.
        while self.now < unsettled_at + self.scaled_timeout(2 * S) {
            self.run_until(self.now + 100 * MS);
            let nodes: Vec<Index> = (0..MACHINES).map(|machine| self.node_at(machine)).collect();
            let healthy = nodes.iter().position(|index| self.is_healthy(*index));
            if healthy.is_some_and(|machine| machine < self.auto().size) {
                led_at = self.now;
            } else if may_need_operator && self.now >= led_at + self.swarm.stretched(OPERATOR_WAITS) {
                led_at = self.now;
                match healthy {
                    // The list has shrunk since a recovery, and no longer includes the recovered member.
                    Some(machine) => self.declare(machine),
                    None => self.recover_from_quorum_loss(),
                }
            }
            let size = self.auto().size;
            if self.is_as_declared(size) {
                continue;
            }
            unsettled_at = self.now;
            for index in &nodes {
                if let Phase::Removed { until } = self.nodes[*index].auto.phase {
                    backoff_until = backoff_until.max(until);
                }
            }
            assert!(
                self.now < (healed + CONVERGED_WITHIN).min(backoff_until + CONVERGED_AFTER_BACKOFF),
                "the cluster does not reach its {size} declared members: {}",
                nodes
                    .iter()
                    .map(|index| self.describe_node(*index))
                    .collect::<Vec<_>>()
                    .join("; ")
            );
        }
        self.settle_epoch();
    }

    /// Returns whether the declared machines are the voters, and are all healthy on one branch.
    fn is_as_declared(&self, size: usize) -> bool {
        let first = self.node_at(0);
        let table = self.branch(first).tables.last();
        let is_whole = |index: Index| {
            self.is_healthy(index)
                && self.branch_number(index) == self.branch_number(first)
                && self.nodes[index].auto.voters == voters(table)
                && voters(table).contains(&id_of(index))
        };
        table.members.len() == size && (0..size).all(|machine| is_whole(self.node_at(machine)))
    }

    fn describe_node(&self, index: Index) -> String {
        let Some(process) = self.running(index) else {
            return format!("{index} is {:?}", self.nodes[index].auto.phase);
        };
        let (status, branch) = (process.replica.status(), self.branch_number(index));
        let voters: Vec<_> = voters(&process.table).into_iter().map(index_of).collect();
        let leader = status.leader.map(|leader| index_of(leader.0));
        let fenced = if status.is_fenced { " and fenced" } else { "" };
        let (end, committed) = (process.entries.end(), status.committed);
        format!(
            "{index} is on branch {branch}{fenced}, with voters {voters:?}, leader {leader:?}, log {end:?}, committed {committed}"
        )
    }
}
