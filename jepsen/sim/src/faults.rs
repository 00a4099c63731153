//! The nemesis: chooses faults, their timing and their duration. The faults stay within the cluster's fault tolerance:
//! a quorum keeps an intact copy of each entry, so any data loss is a bug.

use replica::{Role, Time};

use super::{
    disk::CrashKind,
    members::voters,
    swarm::{Harm, MS, S},
    world::{Event, Index, MEMBERS_MAX, World, id_of, trace_event},
};
use checkers::history::{Fault, Record};

impl World {
    pub fn fault(&mut self) {
        if !self.is_faulty || self.swarm.harms.is_empty() {
            return;
        }
        let every = self.swarm.fault_every;
        let next = self.rng.between(every / 4, every * 2);
        self.after(next, Event::Fault);
        let index = self.random_node();
        // Prefer the leader, where faults are most likely to expose bugs.
        let led = (0..self.members()).find(|index| self.leads(*index));
        let index = led.filter(|_| self.rng.permille(400)).unwrap_or(index);
        let long = self.rng.between(50 * MS, 2 * S);
        let harm = self.swarm.harms[self.rng.below(self.swarm.harms.len() as u64) as usize];
        // Sometimes scale the fault's duration to the election timeout. With a long timeout, short faults alone would
        // never cause an election.
        let is_stretched = self.swarm.stretched(long) > long && self.rng.permille(300);
        let long = match harm {
            Harm::Sleep => 5 * S + long * 15,
            Harm::SlowApply | Harm::Zone(_) => long * 4,
            _ if is_stretched => self.swarm.stretched(long),
            _ => long,
        };
        trace_event!(self, "{harm:?} at {index} for {long:?}");
        self.judge.faults += 1;
        self.judge.history.push(Record::Fault(Fault {
            from: self.now.as_nanos() as u64,
            until: (self.now + long).as_nanos() as u64,
            what: format!("{harm:?} at member {index}"),
        }));
        self.harm(harm, index, long);
    }

    fn harm(&mut self, harm: Harm, index: Index, long: Time) {
        let machine = self.machine_of(index);
        match harm {
            Harm::Kill => self.restart(index, CrashKind::Killed, long),
            Harm::PowerLoss => self.restart(index, CrashKind::PowerLost, long),
            Harm::PowerLossOfAll => {
                for machine in 0..self.machines() {
                    let long = self.rng.between(10 * MS, S);
                    self.restart(self.node_at(machine), CrashKind::PowerLost, long);
                }
            }
            Harm::CutOff => {
                let (inbound, outbound) = self.rng.pick(&[(true, true), (true, false), (false, true)]);
                for other in (0..self.machines()).filter(|other| *other != machine) {
                    if inbound {
                        self.cut_link(other, machine, Time::ZERO, long);
                    }
                    if outbound {
                        self.cut_link(machine, other, Time::ZERO, long);
                    }
                }
            }
            Harm::OneLink => {
                let other = (machine + 1 + self.rng.below(3) as usize) % self.machines();
                if other != machine {
                    self.cut_link(machine, other, Time::ZERO, long);
                }
            }
            Harm::Halves => {
                let side = self.rng.number();
                self.cut_where(long, |from, to| (side >> from) & 1 != (side >> to) & 1);
            }
            Harm::Ring => {
                let members = self.machines();
                self.cut_where(long, |from, to| {
                    let apart = (from + members - to) % members;
                    apart != 1 && apart != members - 1
                });
            }
            Harm::Swizzle => self.swizzle(long),
            Harm::Pause => self.pause(index, long),
            Harm::PauseOfAll => {
                for machine in 0..self.machines() {
                    let long = self.rng.between(10 * MS, long);
                    self.pause(self.node_at(machine), long);
                }
            }
            Harm::SlowDisk => self.nodes[index].slow_until = self.now + long,
            Harm::SyncFails => self.nodes[index].sync_fails = true,
            Harm::DiskFull => self.nodes[index].full_until = self.now + long,
            Harm::Rot => self.rot(index, long),
            Harm::ClockJump => self.nodes[index].wall_jump += long * 60,
            Harm::MoveLeader => self.move_leader(index),
            Harm::ChangeMembers => self.change_members(),
            Harm::Sleep => self.sleep(index, long),
            Harm::SlowApply => self.nodes[index].apply_stalls_until = self.now + long,
            Harm::Wipe => self.wipe(index, long),
            Harm::Corrupt => self.corrupt(index),
            Harm::RollBack => self.roll_back(index, long),
            Harm::RollBackQuorum => self.roll_back_quorum(long),
            Harm::Resize => self.resize(long),
            Harm::Zone(harm) => self.harm_zone(harm, index, long),
        }
    }

    fn restart(&mut self, index: Index, how: CrashKind, long: Time) {
        self.go_down(index, how);
        self.after(long, Event::Start(index));
    }

    /// Kills a member and keeps it down for `long`, provided that a quorum of voters remains. If a member is already
    /// being kept down, takes the next step in changing the membership instead.
    fn sleep(&mut self, index: Index, long: Time) {
        let voters = voters(self.judge.tables().last());
        if self.nodes.iter().any(|node| node.asleep_until > self.now) {
            self.change_members_during_sleep();
        } else if voters.len() >= 3 && voters.contains(&id_of(index)) {
            self.nodes[index].asleep_until = self.now + long;
            self.restart(index, CrashKind::Killed, long);
        }
    }

    pub fn pause(&mut self, index: Index, long: Time) {
        if self.nodes[index].process.is_some() {
            let until = self.now + long;
            let paused = &mut self.nodes[index].paused_until;
            *paused = until.max(*paused);
            let wait = *paused - self.now;
            self.after(wait, Event::Resume(index));
        }
    }

    pub fn cut_link(&mut self, from: Index, to: Index, delay: Time, long: Time) {
        self.after(delay, Event::Cut(from, to, true));
        self.after(delay + long, Event::Cut(from, to, false));
    }

    fn cut_where(&mut self, long: Time, is_cut: impl Fn(Index, Index) -> bool) {
        for from in 0..self.machines() {
            for to in (0..self.machines()).filter(|to| *to != from) {
                if is_cut(from, to) {
                    self.cut_link(from, to, Time::ZERO, long);
                }
            }
        }
    }

    /// Cuts the links of some members one by one, and restores them in a different order.
    fn swizzle(&mut self, long: Time) {
        let chosen = self.rng.number();
        for index in (0..self.machines()).filter(|index| (chosen >> index) & 1 == 1) {
            let begin = self.rng.between(Time::ZERO, long);
            let end = begin + self.rng.between(10 * MS, long);
            for other in (0..self.machines()).filter(|other| *other != index) {
                self.cut_link(index, other, begin, end - begin);
                self.cut_link(other, index, begin, end - begin);
            }
        }
    }

    /// Corrupts a member's synced log while the member is down. Does nothing if that would leave no undamaged quorum.
    fn rot(&mut self, index: Index, long: Time) {
        let damaged = self.nodes.iter().filter(|node| node.is_damaged).count();
        let is_survivable = match self.auto {
            Some(_) => self.may_impair(index),
            None => damaged < (self.members() - 1) / 2,
        };
        if self.nodes[index].is_damaged || !is_survivable {
            return;
        }
        self.go_down(index, CrashKind::Killed);
        let (random, is_misdirected) = (self.rng.number(), self.rng.permille(300));
        let node = &mut self.nodes[index];
        node.is_damaged |= node.disk.rot(random, is_misdirected);
        self.after(long, Event::Start(index));
    }

    fn move_leader(&mut self, index: Index) {
        let other = self.node_at((self.machine_of(index) + 1) % self.machines());
        let target = (!self.rng.permille(300)).then(|| id_of(other));
        self.request_leader_transfer(index, target);
    }

    pub fn leads(&self, index: Index) -> bool {
        let process = self.nodes[index].process.as_ref();
        process.is_some_and(|process| process.replica.status().role == Role::Leader)
    }

    /// Ends all faults, and starts all members.
    pub fn end_faults(&mut self) {
        self.is_faulty = false;
        self.cut = [[0; MEMBERS_MAX]; MEMBERS_MAX];
        for index in 0..self.members() {
            let node = &mut self.nodes[index];
            (node.slow_until, node.full_until, node.sync_fails) = (self.now, self.now, false);
            (node.paused_until, node.apply_stalls_until, node.asleep_until) = (self.now, self.now, self.now);
            self.resume(index);
            self.start(index);
            if self.nodes[index].is_retiring {
                self.retire(index);
            }
        }
    }

    /// Ends all faults. At least a quorum runs afterwards, and the other members may stay down permanently.
    pub fn heal(&mut self) {
        self.end_faults();
        let mut core = self.sound();
        let voters = voters(self.judge.tables().last());
        let quorum = voters.len() / 2 + 1;
        let sound = core.iter().filter(|index| voters.contains(&id_of(**index))).count();
        assert!(sound >= quorum, "only {core:?} are left of {voters:x?}");
        // Keep all members running if clients must see no failures, or if the membership can change. A membership
        // change in progress may depend on the members that were available when it was proposed. A run with zones
        // has already chosen the members that stay down.
        let may_change = self.swarm.newcomers > 0 || self.swarm.is_auto;
        let spare = if self.swarm.has_long_timeouts || may_change || self.swarm.topology.is_some() {
            0
        } else {
            core.len() - quorum
        };
        for _ in 0..self.rng.below(spare as u64 + 1) {
            let out = self.rng.below(core.len() as u64) as usize;
            let index = core.remove(out);
            self.go_down(index, CrashKind::Killed);
            self.nodes[index].is_halted = true;
        }
        trace_event!(self, "healed: {core:?}");
    }

    /// Returns the current members that are not permanently down.
    pub fn sound(&self) -> Vec<Index> {
        (0..self.members())
            .filter(|index| self.belongs(*index) && !self.nodes[*index].is_halted)
            .collect()
    }
}
