//! A member's start, `--force-new-cluster` and `dipperctl recover`, around the decisions in `replica::quorum_loss`.

use proto::node::RunningMember;
use replica::{
    limits,
    quorum_loss::{ForceRecord, Refusal, check_quorum_is_lost, choose_survivor},
};

use crate::{
    ledger::Loss,
    log::{Id, host_of},
    rules::{Event, Rule},
    set::Set,
    world::{Host, Phase, Process, World},
};

/// `--force-new-cluster` in a host's configuration. A member only sees whether it is set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Flag {
    #[default]
    Unset,
    /// The operator has just set it.
    Intended,
    /// The member has started with it, so the operator has only left it behind.
    Leftover,
    /// It was left behind, and the disk was then restored from a copy.
    Restored,
}

/// The next durable step of a start that forces a new cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Forcing {
    CheckQuorum,
    /// The loss is `None` if no exception covers this recovery.
    Replay(Instruction, Option<Loss>),
    KeepOnly(Instruction, Option<Loss>),
    SpendFlag,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Instruction {
    Flag,
    Command,
}

/// A running `dipperctl recover`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Recovery {
    chosen: Id,
    is_named: bool,
    pub is_confirmed: bool,
    /// The end of the chosen member's log in the plan.
    end: (u8, usize),
    /// The hosts of the survivors that have not stored the choice yet.
    untold: Set,
}

impl Host {
    /// Starts the process in the state that its disk calls for.
    fn open(&mut self) {
        if self.disk.id == 0 {
            self.take_new_id();
        }
        if self.flag != Flag::Unset {
            self.flag = Flag::Leftover;
        }
        let can_run = self.disk.has_data() && self.disk.phase == Phase::Normal;
        self.exec(if can_run { Process::Running } else { Process::Waiting });
    }
}

impl World {
    fn now_ms(&self) -> u64 {
        u64::from(self.clock) * limits::FORCE_PENDING_MAX.as_millis() as u64
    }

    pub fn start(&mut self, host: usize) {
        let now_ms = self.now_ms();
        let own = self.edit(host);
        let is_set = own.flag != Flag::Unset;
        own.disk.force_record = own.disk.force_record.at_start(is_set, own.disk.has_data(), now_ms);
        if is_set && own.disk.has_data() && own.disk.table.members().is_empty() {
            own.disk.force_record = ForceRecord::Spent;
        }
        if is_set && own.disk.has_data() && own.disk.force_record != ForceRecord::Spent {
            own.exec(Process::Forcing(Forcing::CheckQuorum));
        } else {
            own.open();
        }
    }

    /// Takes the next step of a start that forces a new cluster.
    pub fn force(&mut self, host: usize) -> Option<()> {
        let Process::Forcing(step) = self.hosts[host].process else {
            return None;
        };
        let next = match step {
            Forcing::CheckQuorum => self.check_flag(host),
            Forcing::Replay(instruction, loss) => {
                let disk = &mut self.edit(host).disk;
                disk.apply(disk.log.len());
                // After a crash here, a removal in the log's tail has taken effect without a commit. The instruction
                // removes all other members anyway.
                let removed = disk.table.removed;
                self.edit_ledger().removed.0 |= removed.0;
                Process::Forcing(Forcing::KeepOnly(instruction, loss))
            }
            Forcing::KeepOnly(instruction, loss) => {
                if instruction == Instruction::Flag && self.hosts[host].flag == Flag::Leftover {
                    self.findings.breaks(Rule::InstructionsAreUsedOnce);
                }
                self.keep_only(host, loss);
                Process::Forcing(Forcing::SpendFlag)
            }
            Forcing::SpendFlag => {
                let own = self.edit(host);
                if own.flag != Flag::Unset {
                    own.disk.force_record = ForceRecord::Spent;
                }
                own.open();
                Process::Running
            }
        };
        self.edit(host).exec(next);
        Some(())
    }

    /// Refuses the flag unless the quorum is lost, or this member is the only voter.
    fn check_flag(&mut self, host: usize) -> Process {
        let (own, now_ms) = (&self.hosts[host], self.now_ms());
        let refusal = check_quorum_is_lost(&self.survey(host)).err();
        let is_alone = own.disk.table.voters == Set::of(own.disk.id);
        if refusal.is_none_or(|refusal| is_alone && refusal == Refusal::QuorumReachable(own.disk.id as u64)) {
            let loss = match own.flag {
                Flag::Restored => Loss::FlagMeetsOldCopy,
                _ => Loss::MemberNamed,
            };
            return Process::Forcing(Forcing::Replay(Instruction::Flag, Some(loss)));
        }
        let disk = &mut self.edit(host).disk;
        disk.force_record = disk.force_record.refused(now_ms);
        self.findings.reaches(Event::FlagRefused);
        Process::Stopped
    }

    fn keep_only(&mut self, host: usize, loss: Option<Loss>) {
        let (id, table) = (self.hosts[host].disk.id, self.hosts[host].disk.table);
        let ledger = self.edit_ledger();
        ledger.forced += 1;
        ledger.removed.0 |= table.only(id).removed.0;
        let forced_ms = ledger.forced;
        let disk = &mut self.edit(host).disk;
        disk.phase = Phase::Normal;
        (disk.table, disk.forced_ms, disk.forced_as) = (table.only(id), forced_ms, disk.forced_as.or(loss));
    }

    /// Returns `host`, and the running members of its cluster that it reaches.
    fn survivors(&self, host: usize) -> Set {
        (0..self.hosts.len())
            .filter(|peer| *peer == host || self.reaches(host, *peer))
            .collect()
    }

    /// Returns the member that `dipperctl recover` chooses if its endpoint is `host`.
    pub fn choose(&self, host: usize, named: Option<Id>) -> Result<Id, Refusal> {
        choose_survivor(&self.survey(host), named.map(|id| id as u64)).map(|id| id as Id)
    }

    fn survey(&self, host: usize) -> Vec<RunningMember> {
        let survivors = self.survivors(host).iter();
        survivors.map(|peer| self.hosts[peer].running_member()).collect()
    }

    /// Starts `dipperctl recover`, up to its question.
    pub fn plan_recovery(&mut self, endpoint: usize, named: Option<Id>) -> Option<()> {
        let chosen = self.choose(endpoint, named).ok()?;
        self.recovery = Some(Recovery {
            chosen,
            is_named: named.is_some(),
            is_confirmed: false,
            end: self.hosts[host_of(chosen)].disk.end(),
            untold: self.survivors(endpoint),
        });
        Some(())
    }

    /// Tells the next survivor the choice. After the last one, the chosen member checks the plan again and restarts.
    pub fn continue_recovery(&mut self) -> Option<()> {
        let mut recovery = self.recovery.take().filter(|recovery| recovery.is_confirmed)?;
        let (chosen, host) = (recovery.chosen, host_of(recovery.chosen));
        let own = &self.hosts[host];
        let is_unchanged = own.is_running() && (own.disk.chosen, own.disk.end()) == (chosen, recovery.end);
        if let Some(peer) = recovery.untold.iter().next() {
            if self.hosts[peer].is_running() && self.hosts[peer].memory.leader.is_none() {
                self.edit(peer).disk.chosen = chosen;
                recovery.untold.put(peer, false);
                self.recovery = Some(recovery);
            }
        } else if is_unchanged && self.choose(host, recovery.is_named.then_some(chosen)) == Ok(chosen) {
            let loss = if recovery.is_named {
                Some(Loss::MemberNamed)
            } else {
                let is_newest = self.has_every_write_of(host, self.survivors(host));
                is_newest.then_some(Loss::HoldersUnreachable)
            };
            let step = Forcing::Replay(Instruction::Command, loss);
            self.edit(host).exec(Process::Forcing(step));
            self.findings.reaches(Event::Recovered);
        }
        Some(())
    }
}
