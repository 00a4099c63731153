//! Accidents and an operator's actions. A scenario limits the faults. The remedies that end them are always possible.

use std::sync::Arc;

use replica::quorum_loss::ForceRecord;

use crate::{
    auto::Patience,
    force::Flag,
    log::{Id, Op},
    set::Set,
    world::{Disk, Host, Process, World, link},
};

/// A kind of fault. Each applies to any host, or to any set of hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A client sends a write to a leader.
    Write,
    Crash,
    /// The hosts crash and lose their disks.
    Wipe,
    /// The hosts' volume snapshots are replaced with new ones.
    Copy,
    /// The hosts crash, and their disks are restored from their volume snapshots.
    Restore,
    /// The hosts are cut off from all other hosts.
    Partition,
    /// The link between two hosts is cut.
    Cut,
    /// A member polls now, and acts on that poll later.
    Stall,
    /// The operator wants only these members. Each host's list changes later.
    Declare,
    /// The first of the hosts gets a list of only these members by mistake.
    Mistype,
    /// A host stops and gets its other address. The other hosts' lists change later.
    Move,
    /// A host stops and gets `--force-new-cluster`.
    SetFlag,
    /// A host stops and loses that flag.
    ClearFlag,
    /// `FORCE_PENDING_MAX` passes.
    Wait,
    /// The operator runs `dipperctl recover` on a host, and interrupts any earlier run.
    Recover,
    /// The same, with that host's member as `--member`.
    RecoverNamed,
    Interrupt,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fault(pub Kind, pub Set);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remedy {
    Start(Set),
    Reconnect,
    /// These hosts get the list that the operator wants.
    UpdateLists(Set),
    /// A stalled member acts on its poll. Only the reports of these hosts are stale, and the others arrive now.
    Resume(usize, Set),
    /// The operator confirms the plan of `dipperctl recover`.
    Confirm,
}

impl World {
    /// Returns the faults of one kind that are possible now.
    pub fn faults(&self, kind: Kind) -> Vec<Fault> {
        let all = self.hosts_where(|_| true);
        let subsets = |holds: fn(&Host) -> bool| self.hosts_where(holds).subsets().collect();
        let each = |holds: fn(&Host) -> bool| self.hosts_where(holds).iter().map(Set::of).collect();
        let can_recover = |host: &usize| {
            let named = (kind == Kind::RecoverNamed).then_some(self.hosts[*host].disk.id);
            self.hosts[*host].is_running() && !self.hosts[*host].is_healthy() && self.choose(*host, named).is_ok()
        };
        let targets: Vec<Set> = match kind {
            Kind::Write => all.iter().filter(|host| self.leads(*host)).map(Set::of).collect(),
            Kind::Crash => subsets(|host| host.process != Process::Stopped),
            Kind::Wipe => subsets(|host| host.disk.id != 0),
            Kind::Copy => subsets(|host| host.disk.has_data() && host.disk != *host.copy),
            Kind::Restore => all.subsets().collect(),
            Kind::Partition => all.subsets().filter(|side| side.len() <= all.len() / 2).collect(),
            Kind::Cut => all.subsets().filter(|ends| ends.len() == 2).collect(),
            Kind::Stall => each(|host| {
                matches!(host.process, Process::Running | Process::Waiting) && host.memory.stalled.is_none()
            }),
            // The leader refuses a list with fewer than half of the voters.
            Kind::Declare => {
                let is_valid = |hosts: &Set| 2 * hosts.len() >= all.len() && *hosts != self.declared.hosts;
                all.subsets().filter(is_valid).collect()
            }
            Kind::Mistype => all.subsets().filter(|hosts| *hosts != all).collect(),
            Kind::Move => each(|_| true),
            Kind::SetFlag => each(|host| host.flag == Flag::Unset),
            Kind::ClearFlag => each(|host| host.flag != Flag::Unset),
            Kind::Wait if !self.hosts_where(is_refused).is_empty() => vec![all],
            Kind::Recover | Kind::RecoverNamed => all.iter().filter(can_recover).map(Set::of).collect(),
            Kind::Interrupt if self.recovery.is_some() => vec![all],
            Kind::Wait | Kind::Interrupt => Vec::new(),
        };
        targets.into_iter().map(|hosts| Fault(kind, hosts)).collect()
    }

    pub fn inject(&mut self, Fault(kind, hosts): Fault) {
        if matches!(
            kind,
            Kind::Wipe | Kind::Restore | Kind::SetFlag | Kind::Recover | Kind::RecoverNamed
        ) {
            self.edit_ledger().is_data_affected = true;
        }
        match kind {
            Kind::Declare => self.declared.hosts = hosts,
            Kind::Mistype => self.edit(hosts.0.trailing_zeros() as usize).list.hosts = hosts,
            Kind::Interrupt => self.recovery = None,
            _ => hosts.iter().for_each(|host| self.strike(kind, host, hosts)),
        }
        self.clock += u8::from(kind == Kind::Wait);
    }

    /// Applies a fault to `host`, which is one of `hosts`.
    fn strike(&mut self, kind: Kind, host: usize, hosts: Set) {
        let own = Arc::clone(&self.hosts[host]);
        match kind {
            Kind::Write => self.append(host, Op::Write),
            Kind::Wipe => self.replace_disk(host, Disk::default()),
            Kind::Copy => self.edit(host).copy = Arc::new(own.disk.clone()),
            Kind::Restore => {
                self.replace_disk(host, (*own.copy).clone());
                if own.flag == Flag::Leftover {
                    self.edit(host).flag = Flag::Restored;
                }
            }
            Kind::Partition | Kind::Cut => {
                let is_cut = |peer: &usize| *peer != host && hosts.has(*peer) == (kind == Kind::Cut);
                for peer in (0..self.hosts.len()).filter(is_cut) {
                    self.cut.put(link(host, peer), true);
                }
            }
            Kind::Stall => self.edit(host).memory.stalled = Some(Arc::new(self.observe(host))),
            Kind::Move => {
                self.declared.moved.put(host, !own.is_moved);
                self.edit(host).is_moved = !own.is_moved;
                self.edit(host).list.moved.put(host, !own.is_moved);
            }
            Kind::SetFlag => self.edit(host).flag = Flag::Intended,
            Kind::ClearFlag => self.edit(host).flag = Flag::Unset,
            Kind::Wait if is_refused(&own) && own.flag == Flag::Intended && own.process == Process::Stopped => {
                self.edit(host).flag = Flag::Leftover;
            }
            Kind::Recover | Kind::RecoverNamed => {
                let named: Option<Id> = (kind == Kind::RecoverNamed).then_some(own.disk.id);
                self.plan_recovery(host, named);
            }
            _ => {}
        }
        if matches!(
            kind,
            Kind::Crash | Kind::Wipe | Kind::Restore | Kind::Move | Kind::SetFlag | Kind::ClearFlag
        ) {
            self.edit(host).exec(Process::Stopped);
        }
    }

    pub fn remedies(&self) -> Vec<Remedy> {
        let stopped = self.hosts_where(|host| host.process == Process::Stopped);
        let outdated = self.hosts_where(|host| host.list != self.declared);
        let mut remedies: Vec<Remedy> = stopped.subsets().map(Remedy::Start).collect();
        remedies.extend((!self.cut.is_empty()).then_some(Remedy::Reconnect));
        remedies.extend(outdated.subsets().map(Remedy::UpdateLists));
        for host in self.hosts_where(|host| host.memory.stalled.is_some()).iter() {
            let all = self.hosts_where(|_| true);
            let stale = all.iter().filter(|peer| *peer != host).map(Set::of).chain([all]);
            remedies.extend(stale.map(|stale| Remedy::Resume(host, stale)));
        }
        let is_asking = self.recovery.is_some_and(|recovery| !recovery.is_confirmed);
        remedies.extend(is_asking.then_some(Remedy::Confirm));
        remedies
    }

    pub fn remedy(&mut self, remedy: Remedy) {
        match remedy {
            Remedy::Start(hosts) => hosts.iter().for_each(|host| self.start(host)),
            Remedy::Reconnect => self.cut = Set::default(),
            Remedy::UpdateLists(hosts) => hosts.iter().for_each(|host| self.edit(host).list = self.declared),
            Remedy::Resume(host, stale) => {
                let earlier = self.edit(host).memory.stalled.take().expect("the member is stalled");
                let mut seen = (*earlier).clone();
                let fresh = self.observe(host).responses.into_iter().enumerate();
                for (peer, response) in fresh.filter(|(peer, _)| !stale.has(*peer)) {
                    seen.responses[peer] = response.filter(|_| earlier.own.list.hosts.has(peer));
                }
                self.decide(host, (&seen, Some(&earlier)), Patience::Left);
            }
            Remedy::Confirm => self.recovery.as_mut().expect("the command is asking").is_confirmed = true,
        }
    }
}

fn is_refused(host: &Host) -> bool {
    matches!(host.disk.force_record, ForceRecord::Refused(_))
}
