//! The faults that automatic membership must repair: wiped, damaged and rolled-back disks, and changes of size. After
//! the faults, the cluster must reach its declared size without help.
//!
//! A disk fault is skipped if no quorum would survive it, except in the runs that test a lost quorum. Those check only
//! safety. A rollback is skipped unless the peers have stored a watermark beyond the copy, because docs/failures.md
//! says that a smaller one may go unnoticed.

use proto::node::Watermark;
use replica::{Input, MemberId, Time, covers};

use super::{
    auto::{AutoEvent, MACHINES, Phase},
    disk::{CrashKind, Disk},
    durable::Durable,
    members::voters,
    swarm::{MS, S},
    world::{Event, Index, World, id_of, index_of, trace_event},
};

/// Number of old copies that are kept of each disk.
const COPIES_MAX: usize = 4;
/// Minimum time that a rollback takes. It exceeds any network delay, because no connection survives a rollback.
const ROLLBACK_TAKES: Time = Time::from_secs(2);
/// Time within which a healed cluster must be as declared. It covers the backoff after several repairs of one machine.
const CONVERGED_WITHIN: Time = Time::from_mins(20);

/// A crash-consistent copy of a disk, like a snapshot of a volume.
pub struct DiskCopy {
    disk: Disk,
    durable: Durable,
    voters: Vec<u64>,
    /// An upper bound on the copy's term and last entry.
    position: Watermark,
}

impl World {
    pub fn maybe_copy_disk(&mut self, index: Index) {
        let node = &mut self.nodes[index];
        let Some(process) = node
            .process
            .as_ref()
            .filter(|_| self.is_faulty && self.rng.permille(100))
        else {
            return;
        };
        let status = process.replica.status();
        let position = Watermark {
            term: status.term,
            entry_term: status.term,
            index: status.last_index,
        };
        if node.auto.copies.len() == COPIES_MAX {
            node.auto.copies.remove(self.rng.below(COPIES_MAX as u64) as usize);
        }
        node.auto.copies.push(DiskCopy {
            disk: node.disk.copy(),
            durable: node.durable.clone(),
            voters: node.auto.voters.clone(),
            position,
        });
    }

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

    /// Replaces a member's disk with an old copy.
    pub fn roll_back(&mut self, index: Index, long: Time) {
        let copies = self.nodes[index].auto.copies.len() as u64;
        if copies == 0 || self.nodes[index].auto.phase != Phase::Data || !self.may_impair(index) {
            return;
        }
        let copy = self.nodes[index].auto.copies.remove(self.rng.below(copies) as usize);
        let is_witness = |peer: &Index| {
            let is_relevant = self.belongs(*peer) || copy.voters.contains(&id_of(*peer));
            *peer != index && is_relevant && self.nodes[*peer].auto.phase == Phase::Data
        };
        let remembers = |peer: Index| {
            let stored = self.nodes[peer].disk.watermarks.get(&MemberId(id_of(index)));
            stored.is_some_and(|stored| !covers(copy.position, *stored))
        };
        if !(0..MACHINES)
            .map(|machine| self.node_at(machine))
            .filter(is_witness)
            .all(remembers)
        {
            return;
        }
        trace_event!(self, "{index} is rolled back to {:?}", copy.position);
        self.judge.rollbacks += 1;
        self.go_down(index, CrashKind::Killed);
        let term = self.nodes.iter().map(|node| node.durable.term).max();
        let last = self.nodes.iter().map(|node| node.durable.last()).max();
        let node = &mut self.nodes[index];
        node.auto.behind = term.zip(last);
        node.forgotten.push(std::mem::replace(&mut node.durable, copy.durable));
        (node.disk, node.served, node.is_damaged) = (copy.disk, 0, false);
        node.auto.voters = copy.voters;
        node.asleep_until = self.now + ROLLBACK_TAKES + long;
        self.after(ROLLBACK_TAKES + long, Event::Start(index));
    }

    /// Returns whether the member's next input proves that its log has lost entries. The member must then fence itself.
    /// Waiting for a forgotten vote or entry to cause harm would find a missing fence in very few seeds.
    pub fn receives_proof_of_rollback(&mut self, index: Index) -> bool {
        let process = self.process(index);
        let status = process.replica.status();
        let Some(Input::Frame { from, frame }) = process.inbox.first() else {
            return false;
        };
        status.voters.contains(from)
            && frame
                .receiver_watermark
                .is_some_and(|had| had.index > status.last_index)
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
    fn is_impaired(&self, index: Index) -> bool {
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
            .filter(|auto| auto.cluster_id.is_some() && !auto.is_overwhelmed)
        else {
            return false;
        };
        if !self.does_a_declared_member_survive(victim) {
            return false;
        }
        let table = self.judge.tables.last();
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

    /// Ends the faults, and waits until the cluster is as declared. Returns `false` if it has lost its quorum.
    pub fn converge(&mut self) -> bool {
        self.is_faulty = false;
        self.run_until(self.now + ROLLBACK_TAKES);
        self.end_faults();
        let size = self.auto().size;
        for machine in 0..MACHINES {
            self.reload(machine);
        }
        if self.auto().is_overwhelmed {
            self.run_until(self.now + 30 * S);
            return false;
        }
        let deadline = self.now + CONVERGED_WITHIN;
        // Stay converged for longer than a request can wait, so that no earlier step is still pending.
        let (mut since, quiet) = (self.now, self.scaled_timeout(2 * S));
        while self.now < since + quiet {
            self.run_until(self.now + 100 * MS);
            let table = self.judge.tables.last();
            let is_whole = |machine| {
                let index = self.node_at(machine);
                self.is_healthy(index) && self.nodes[index].auto.voters == voters(table)
            };
            let is_voter = |machine| voters(table).contains(&id_of(self.node_at(machine)));
            if table.members.len() != size || !(0..size).all(|machine| is_whole(machine) && is_voter(machine)) {
                since = self.now;
                let states = (0..MACHINES).map(|machine| self.node_at(machine));
                let states = states.map(|index| (index, self.nodes[index].auto.phase, self.is_healthy(index)));
                assert!(
                    self.now < deadline,
                    "the cluster does not reach its {size} declared members: voters {:x?}, nodes {:?}",
                    voters(table),
                    states.collect::<Vec<_>>()
                );
            }
        }
        true
    }
}
