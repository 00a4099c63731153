//! Automatic membership: the code of `raft-node/src/node/auto` around the decisions in `replica::auto`.

use std::collections::BTreeSet;

use proto::node::Member;
use replica::{
    Time,
    auto::{
        Disposal, EmptyPlan, Fate, Poll, RepairClock, Step, dispose, fate, has_leader, is_abandoned, is_removal_void,
        is_removed, may_record_removal, next_steps, plan_empty,
    },
    limits,
};

use crate::{
    ledger::has_rival,
    log::{Id, Op, Table, host_of},
    reports::{NAMES, Observation, is_second_address},
    rules::{Event, Rule},
    set::Set,
    world::{Disk, Phase, Process, World},
};

/// Whether a wait has reached its limit, such as `REPAIR_TURN_MAX` or `WITNESS_SILENCE_MAX`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Patience {
    Left,
    Exhausted,
}

impl World {
    /// Acts on the poll `seen`. `earlier` is the previous poll, if it differs.
    pub fn decide(&mut self, host: usize, (seen, earlier): (&Observation, Option<&Observation>), patience: Patience) {
        let (poll, disk) = (seen.poll(), &self.hosts[host].disk);
        match disk.phase {
            _ if self.hosts[host].is_running() => self.decide_running(host, (seen, &poll), patience),
            Phase::Normal => {
                let earlier = earlier.map(Observation::poll);
                let plan = plan_empty(NAMES[host], disk.id as u64, &poll, earlier.as_ref().unwrap_or(&poll));
                self.follow_plan(host, plan);
            }
            Phase::Damaged if is_removed(NAMES[host], disk.identity(), &poll) => self.record_removal(host),
            Phase::Damaged if patience == Patience::Exhausted && !has_leader(&poll) => {
                self.edit(host).disk.phase = Phase::Normal;
                self.edit(host).exec(Process::Running);
            }
            Phase::Damaged => {}
            Phase::Removed if disk.has_data() => self.dispose(host, seen, &poll),
            Phase::Removed => {
                self.edit(host).disk.phase = Phase::Normal;
                self.edit(host).take_new_id();
            }
        }
    }

    /// Stops a member that has learned without a poll that it was removed or has diverged.
    pub fn leave(&mut self, host: usize) -> Option<()> {
        let own = &self.hosts[host];
        own.is_running().then_some(())?;
        let (id, table) = (own.disk.id, own.disk.table);
        let rejects = |peer: Id| {
            let theirs = &self.hosts[host_of(peer)];
            let is_dialled = theirs.disk.id == peer && peer != id && self.reaches(host, host_of(peer));
            is_dialled
                && theirs.disk.table.removed.has(id)
                && !is_removal_void(&own.running_member(), &theirs.running_member())
        };
        let is_confirmed = table.members().iter().any(rejects);
        let is_leaving = is_confirmed || !table.is_staying(id);
        if is_leaving && may_record_removal(id as u64, &own.disk.membership(), is_confirmed) {
            self.record_removal(host);
        } else if own.memory.is_diverged {
            self.record_divergence(host);
        } else {
            table.dismissed.has(id).then_some(())?;
            self.propose(host, Op::Remove(id as u8))?;
            self.findings.reaches(Event::Drained);
        }
        Some(())
    }

    fn record_removal(&mut self, host: usize) {
        let disk = &self.hosts[host].disk;
        if !disk.log.is_empty() && !self.ledger.removed.has(disk.id) {
            self.findings.breaks(Rule::ChangesAreCommittedFirst);
        }
        self.mark(host, Phase::Removed);
    }

    fn record_divergence(&mut self, host: usize) {
        self.findings.reaches(Event::Diverged);
        self.mark(host, Phase::Damaged);
    }

    fn mark(&mut self, host: usize, phase: Phase) {
        let own = self.edit(host);
        if own.is_running() {
            own.disk.held = (own.memory.commit, phase == Phase::Damaged || own.memory.is_diverged);
        }
        own.disk.phase = phase;
        own.exec(Process::Waiting);
    }

    fn decide_running(&mut self, host: usize, (seen, poll): (&Observation, &Poll), patience: Patience) {
        let own = self.hosts[host].running_member();
        let disk = &self.hosts[host].disk;
        let is_idle_founder = disk.term == 0 && !disk.table.members().is_empty();
        match fate(&own, poll) {
            Some(Fate::Removed) if has_rival(disk, seen) => return self.mark(host, Phase::Removed),
            Some(Fate::Removed) => return self.record_removal(host),
            Some(Fate::Diverged) => return self.record_divergence(host),
            None if is_idle_founder && is_abandoned(own.cluster_id, poll) => return self.mark(host, Phase::Removed),
            None if !self.leads(host) || disk.table != seen.own.disk.table => return,
            None => {}
        }
        let (table, mut clock) = (own.table.unwrap_or_default(), RepairClock::default());
        let mut stuck = BTreeSet::new();
        if patience == Patience::Exhausted {
            clock.stuck(&table, poll, Time::ZERO);
            stuck = clock.stuck(&table, poll, limits::REPAIR_TURN_MAX);
        }
        let is_connected = |id: u64| id == own.id || !self.peers(host, Set::of(id as Id)).is_empty();
        let op = |step: Step| match step {
            Step::Add(member) => Op::Add(member.id as u8, is_second_address(&member.peer_urls)),
            Step::Promote(id) => Op::Promote(id as u8),
            Step::Move(id, urls) => Op::Move(id as u8, is_second_address(&urls)),
            // A member that is reachable drains first.
            Step::Remove(id, _) if is_connected(id) && disk.table.is_staying(id as Id) => Op::Dismiss(id as u8),
            Step::Remove(id, _) => Op::Remove(id as u8),
        };
        let steps = next_steps((&table, seen.own.disk.applied as u64), poll, &stuck, is_connected);
        let ops: Vec<Op> = steps.into_iter().map(op).collect();
        match ops.into_iter().find(|op| self.propose(host, *op).is_some()) {
            Some(Op::Move(..)) => self.findings.reaches(Event::Moved),
            Some(Op::Promote(_)) => self.findings.reaches(Event::Replaced),
            Some(_) if !stuck.is_empty() => self.findings.reaches(Event::StuckMemberPassed),
            _ => {}
        }
    }

    /// Forwards a change to the leader of `host`, which appends it if `membership/change_rules.rs` allows that now.
    fn propose(&mut self, host: usize, op: Op) -> Option<()> {
        let leader = self.hosts[host].memory.leader?;
        (self.leads(leader) && (leader == host || self.are_connected(host, leader))).then_some(())?;
        let disk = &self.hosts[leader].disk;
        let is_pending = disk.log[disk.applied..].iter().any(|entry| entry.op.changes_table());
        let (after, is_ready) = match op {
            Op::Dismiss(id) => (disk.table.after(Op::Remove(id)), true),
            Op::Remove(id) => (disk.table.after(op), Id::from(id) != disk.id),
            Op::Promote(id) => (disk.table.after(op), self.matched(leader, id.into()) > 0),
            _ => (disk.table.after(op), true),
        };
        let is_settled = disk.applied >= disk.term_start() && !is_pending;
        let is_safe = after != disk.table && after.is_quorum(|id| self.responds(leader, id));
        (is_settled && is_ready && is_safe).then(|| self.append(leader, op))
    }

    fn dispose(&mut self, host: usize, seen: &Observation, poll: &Poll) {
        let own = &self.hosts[host];
        let (mut lineage, (committed, is_diverged)) = (own.lineage(), own.disk.held);
        lineage.committed = committed as u64;
        match dispose(NAMES[host], Some((own.disk.cluster.0, &lineage)), poll) {
            Disposal::Wait => return,
            Disposal::Keep => self.findings.reaches(Event::CopyKept),
            Disposal::SetAside if is_diverged => self.findings.reaches(Event::CopyKept),
            Disposal::SetAside if self.is_redundant(&own.disk, seen) => self.findings.reaches(Event::SetAside),
            Disposal::SetAside => self.findings.breaks(Rule::WritesAreNotDiscarded),
        }
        let disk = &self.hosts[host].disk;
        let emptied = Disk {
            id: disk.id,
            phase: disk.phase,
            force_record: disk.force_record,
            ..Disk::default()
        };
        self.replace_disk(host, emptied);
        self.edit(host).exec(Process::Waiting);
    }

    fn follow_plan(&mut self, host: usize, plan: EmptyPlan) {
        let (cluster, table) = match plan {
            EmptyPlan::Wait(_) => return,
            EmptyPlan::ChangeId => return self.edit(host).take_new_id(),
            EmptyPlan::Join(peer) => (Set(peer.cluster_id), Table::default()),
            EmptyPlan::Adopt(peer) => (Set(peer.cluster_id), founders(&peer.table.unwrap_or_default().members)),
            EmptyPlan::Found(members) => {
                let table = founders(&members);
                self.record_founding(host, table.voters);
                (table.voters, table)
            }
        };
        let own = self.edit(host);
        (own.disk.cluster, own.disk.table) = (cluster, table);
        own.exec(Process::Running);
    }
}

fn founders(members: &[Member]) -> Table {
    let moved = members.iter().filter(|member| is_second_address(&member.peer_urls));
    Table {
        voters: members.iter().map(|member| member.id as Id).collect(),
        moved: moved.map(|member| member.id as Id).collect(),
        ..Table::default()
    }
}
