//! Replaces disks with old copies.
//!
//! A *rollback* must lose nothing. So it is skipped unless the watermarks reveal it under any partition, because
//! docs/reference/failures.md says that others may go unnoticed. A *restore* has no conditions, and begins a new epoch.

use proto::node::Watermark;
use replica::{MemberId, Time, covers};

use crate::{
    auto::{AutoEvent, MACHINES, Phase},
    disk::{CrashKind, Disk},
    durable::Durable,
    members::voters,
    repairs::ROLLBACK_TAKES,
    swarm::{MS, S},
    world::{Event, Index, World, id_of, index_of, trace_event},
};
use checkers::history::{Fault, Record};

/// Number of old copies that are kept of each disk.
const COPIES_MAX: usize = 4;
/// Number of draws in which a rollback of a quorum must find suitable members and copies.
const DRAWS_MAX: usize = 30;

/// A crash-consistent copy of a disk, like a snapshot of a volume.
pub struct DiskCopy {
    taken: Time,
    disk: Disk,
    durable: Durable,
    voters: Vec<u64>,
    /// An upper bound on the copy's term and last entry.
    position: Watermark,
}

/// A node, and the number of one of its copies.
type Choice = (Index, usize);

impl World {
    pub fn maybe_copy_disk(&mut self, index: Index) {
        if self.nodes[index].process.is_some() && self.is_faulty && self.rng.permille(100) {
            self.copy_disk(index);
        }
    }

    /// Takes a snapshot of all volumes at the same moment.
    pub fn copy_all_disks(&mut self) {
        self.epoch.copied_at = self.now;
        (0..MACHINES).for_each(|machine| self.copy_disk(self.node_at(machine)));
    }

    fn copy_disk(&mut self, index: Index) {
        let node = &mut self.nodes[index];
        let Some(process) = &node.process else { return };
        let status = process.replica.status();
        let position = Watermark {
            term: status.term,
            entry_term: status.term,
            index: status.last_index,
        };
        if node.auto.copies.len() == COPIES_MAX {
            let dropped = self.rng.below(COPIES_MAX as u64) as usize;
            let is_needed = node.auto.copies[dropped].taken == self.epoch.copied_at;
            node.auto.copies.remove((dropped + usize::from(is_needed)) % COPIES_MAX);
        }
        node.auto.copies.push(DiskCopy {
            taken: self.now,
            disk: node.disk.copy(),
            durable: node.durable.clone(),
            voters: node.auto.voters.clone(),
            position,
        });
    }

    fn copy(&self, (index, number): Choice) -> &DiskCopy {
        &self.nodes[index].auto.copies[number]
    }

    fn draw_copy(&mut self, index: Index) -> Option<Choice> {
        let copies = self.nodes[index].auto.copies.len() as u64;
        (copies > 0).then(|| (index, self.rng.below(copies) as usize))
    }

    /// Rolls back one member.
    pub fn roll_back(&mut self, index: Index, long: Time) {
        if self.nodes[index].auto.phase == Phase::Data
            && self.may_impair(index)
            && let Some(choice) = self.draw_copy(index)
            && self.do_peers_remember(choice, &[choice])
        {
            self.judge.rollbacks += 1;
            self.replace_with_copy(choice, long);
        }
    }

    /// Rolls back between a quorum and all but one of the voters. Only a unanimous election can follow.
    pub fn roll_back_quorum(&mut self, long: Time) {
        let table = self.judge.tables().last();
        let members: Vec<Index> = voters(table).into_iter().map(index_of).collect();
        let is_whole = |member: &Index| !self.is_impaired(*member) && self.nodes[*member].auto.voters == voters(table);
        let is_steady = members.len() >= 3 && members.len() == table.members.len() && members.iter().all(is_whole);
        if !is_steady || !self.may_impair(members[0]) {
            return;
        }
        for _ in 0..DRAWS_MAX {
            let (mut left, quorum) = (members.clone(), members.len() / 2 + 1);
            let victims: Option<Vec<Choice>> = (0..quorum + self.rng.below((members.len() - quorum) as u64) as usize)
                .map(|_| {
                    let victim = left.swap_remove(self.rng.below(left.len() as u64) as usize);
                    self.draw_copy(victim)
                })
                .collect();
            let Some(victims) = victims.filter(|victims| self.is_survivable(victims, &left)) else {
                continue;
            };
            self.judge.restores.quorum_rollbacks += 1;
            for victim in victims {
                let late = self.rng.between(MS, long);
                self.replace_with_copy(victim, late);
            }
            return;
        }
    }

    /// Returns whether one of the voters that are `left` has everything, and the `victims` cannot elect a leader without
    /// them.
    fn is_survivable(&self, victims: &[Choice], left: &[Index]) -> bool {
        let term = self.nodes.iter().map(|node| node.durable.term).max();
        let has_everything = |index: &Index| {
            let durable = &self.nodes[*index].durable;
            Some(durable.term) == term && durable.entries.holds(self.judge.committed)
        };
        let reveals = |witness: Choice, victim: Choice| {
            let stored = self.copy(witness).disk.watermarks.get(&MemberId(id_of(victim.0)));
            stored.is_some_and(|stored| stored.index > self.copy(victim).position.index)
        };
        let cannot_win = |candidate: &Choice| {
            let unaware = victims
                .iter()
                .filter(|voter| !reveals(**voter, *candidate) && !reveals(*candidate, **voter));
            let known = &self.copy(*candidate).voters;
            // A copy from around a membership change may start with either table, so assume the smallest quorum.
            let is_current = *known == voters(self.judge.tables().last());
            let votes_max = if is_current { known.len() / 2 } else { 1 };
            unaware.count() <= votes_max && left.iter().any(|index| known.contains(&id_of(*index)))
        };
        left.iter().any(has_everything)
            && victims.iter().all(cannot_win)
            && victims.iter().all(|victim| self.do_peers_remember(*victim, victims))
    }

    /// Returns whether all peers except the `victims` have stored a watermark beyond the copy `choice`.
    fn do_peers_remember(&self, choice: Choice, victims: &[Choice]) -> bool {
        let copy = self.copy(choice);
        let is_witness = |peer: &Index| {
            let is_relevant = self.belongs(*peer) || copy.voters.contains(&id_of(*peer));
            let is_victim = victims.iter().any(|(victim, _)| victim == peer);
            !is_victim && is_relevant && self.nodes[*peer].auto.phase == Phase::Data
        };
        let remembers = |peer: Index| {
            let stored = self.nodes[peer].disk.watermarks.get(&MemberId(id_of(choice.0)));
            stored.is_some_and(|stored| !covers(copy.position, *stored))
        };
        let peers = (0..MACHINES).map(|machine| self.node_at(machine));
        peers.filter(is_witness).all(remembers)
    }

    /// Schedules the run's restores, each after a snapshot of all volumes. Some are replaced by a recovery on the wrong
    /// side of a partition. The fault phase lasts for `faulty`.
    pub fn schedule_restores(&mut self, faulty: Time) {
        for _ in 0..self.swarm.restores {
            let at = self.rng.between(faulty / 3, faulty - faulty / 20);
            let copied = at - self.rng.between(faulty / 60, faulty / 6);
            self.after(copied, Event::Auto(AutoEvent::CopyAll));
            if self.rng.permille(800) {
                self.after(at, Event::Auto(AutoEvent::Restore));
            } else {
                let (machine, long) = (self.rng.below(3) as usize, self.rng.between(S, 10 * S));
                self.isolate(machine, at.saturating_sub(2 * S), 2 * S + long);
                self.after(at, Event::Auto(AutoEvent::Recover(machine)));
            }
        }
    }

    /// Restores some or all machines, from copies of one moment or of any ages. A copy may be that of a member that has
    /// been replaced since.
    pub fn restore(&mut self) {
        let (share, are_of_one_moment) =
            self.rng
                .pick(&[(1000, true), (1000, true), (700, true), (1000, false), (700, false)]);
        // This machine has the newest data, and its peers may elect a leader before they hear from it.
        let last = self.rng.permille(800).then(|| self.rng.below(3) as usize);
        let mut victims = Vec::new();
        for machine in 0..MACHINES {
            let (moment, share) = match last {
                Some(last) if last == machine => (self.now, 150),
                _ if are_of_one_moment => (self.epoch.copied_at, share),
                _ => (self.rng.between(Time::ZERO, self.now), share),
            };
            if self.rng.permille(share) {
                victims.extend(self.copy_nearest(machine, moment));
            }
        }
        if victims.is_empty() {
            return;
        }
        let current = voters(self.judge.tables().last());
        let is_stale = |known: &Vec<u64>| !known.is_empty() && *known != current;
        let may_split = victims.iter().any(|victim| is_stale(&self.copy(*victim).voters))
            || (0..MACHINES).any(|machine| is_stale(&self.nodes[self.node_at(machine)].auto.voters));
        self.begin_epoch();
        self.epoch.may_split |= may_split;
        self.judge.restores.restores += 1;
        self.judge.history.push(Record::Fault(Fault {
            from: self.now.as_nanos() as u64,
            until: (self.now + ROLLBACK_TAKES).as_nanos() as u64,
            what: format!("Restore of {} members", victims.len()),
        }));
        let spread = self.rng.pick(&[20 * MS, S, 4 * S]);
        for victim in victims {
            let late = self.rng.between(MS, spread);
            self.replace_with_copy(victim, late);
        }
        if let Some(machine) = last {
            self.hold_back(machine, ROLLBACK_TAKES + spread);
        }
    }

    /// Returns the copy of a member's disk on `machine` that was taken closest to `moment`.
    fn copy_nearest(&self, machine: usize, moment: Time) -> Option<Choice> {
        let cluster_id = self.auto.as_ref()?.cluster_id?;
        let nodes = self.nodes.iter().enumerate();
        let nodes = nodes.filter(|(_, node)| node.auto.machine == machine && node.auto.cluster_id == cluster_id);
        let choices = nodes.flat_map(|(index, node)| (0..node.auto.copies.len()).map(move |number| (index, number)));
        choices.min_by_key(|choice| self.copy(*choice).taken.abs_diff(moment))
    }

    /// Keeps a machine from its peers while, or until after, they elect a leader. They have all started after `started`. A
    /// member that is paused comes back with the leader and the messages from before the restore.
    fn hold_back(&mut self, machine: usize, started: Time) {
        let (index, election) = (self.node_at(machine), self.swarm.stretched(2 * S));
        let is_race = self.rng.permille(250);
        let long = started + self.rng.between(Time::ZERO, election) + election * u32::from(!is_race);
        if self.nodes[index].process.is_some() && self.rng.permille(500) {
            self.pause(index, long);
        } else {
            self.isolate(machine, Time::ZERO, long);
        }
    }

    fn isolate(&mut self, machine: usize, delay: Time, long: Time) {
        for other in (0..MACHINES).filter(|other| *other != machine) {
            self.cut_link(machine, other, delay, long);
            self.cut_link(other, machine, delay, long);
        }
    }

    /// Gives a machine the copy of a disk, and starts it `late` after that is done.
    fn replace_with_copy(&mut self, (index, number): Choice, late: Time) {
        let copy = self.nodes[index].auto.copies.remove(number);
        trace_event!(self, "{index} is rolled back to {:?}", copy.position);
        let machine = self.machine_of(index);
        let replaced = std::mem::replace(&mut self.auto().machines[machine].node, index);
        self.go_down(replaced, CrashKind::Killed);
        self.nodes[replaced].is_halted = true;
        let term = self.nodes.iter().map(|node| node.durable.term).max();
        let last = self.nodes.iter().map(|node| node.durable.last()).max();
        let node = &mut self.nodes[index];
        node.forgotten.push(std::mem::replace(&mut node.durable, copy.durable));
        (node.disk, node.served, node.is_damaged, node.is_halted) = (copy.disk, 0, false, false);
        (node.auto.phase, node.auto.held) = (Phase::Data, None);
        (node.auto.voters, node.auto.behind) = (copy.voters, term.zip(last));
        node.asleep_until = self.now + ROLLBACK_TAKES + late;
        self.after(ROLLBACK_TAKES + late, Event::Start(index));
    }
}
