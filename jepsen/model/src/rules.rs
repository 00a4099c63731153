//! The invariants, and the events that a search must reach to show that it has tested them.

use replica::{Kinship, kinship, quorum_loss::Refusal};

use crate::{
    ledger::Loss,
    set::Set,
    world::{Host, Process, World},
};

/// Maximum length of a log. The bounded faults of a scenario cause far fewer entries, unless the members never settle.
const LOG_LEN_MAX: usize = 100;
/// Number of steps without a new entry after which the members are going round in circles.
const IDLE_STEPS_MAX: u8 = 100;
/// The highest member ID after which a host can take two more.
const ID_MAX: usize = 53;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// A member acknowledges only the leader's own entries, and follows no leader that lacks one that it has committed.
    HistoriesStayApart,
    /// `--force-new-cluster` has no effect once the member has started with it.
    InstructionsAreUsedOnce,
    /// Data is set aside for deletion only if a healthy member has all its acknowledged writes.
    WritesAreNotDiscarded,
    /// A member records its removal only once that is committed or forced, or another history has taken over.
    ChangesAreCommittedFirst,
    /// A leader that serves has every acknowledged write, apart from the exceptions in [`Loss`].
    WritesSurvive,
    /// Once the faults are over, the members come to rest as the declared cluster. If they come to rest without a leader,
    /// data was lost and `dipperctl recover` accepts the case.
    ClusterHeals,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    FenceLifted,
    UnanimousElection,
    Diverged,
    CopyKept,
    SetAside,
    Replaced,
    Moved,
    Drained,
    StuckMemberPassed,
    FlagRefused,
    Recovered,
    Healed,
}

/// The rules that a step has broken, and the events and losses that it has caused.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Findings {
    pub broken: Set,
    pub events: Set,
    pub losses: Set,
}

impl Findings {
    pub fn breaks(&mut self, rule: Rule) {
        self.broken.put(rule as usize, true);
    }

    pub fn reaches(&mut self, event: Event) {
        self.events.put(event as usize, true);
    }
}

impl World {
    /// Adds the findings that depend only on the state.
    pub fn inspect(&mut self) {
        for leader in 0..self.hosts.len() {
            let log = &self.hosts[leader].disk.log;
            for (number, write) in self.ledger.writes.iter().enumerate() {
                if !write.is_in(log) && self.serves(leader) {
                    let loss: Option<Loss> = self.ledger.excuse(number, log);
                    match loss {
                        Some(loss) => self.findings.losses.put(loss as usize, true),
                        None => self.findings.breaks(Rule::WritesSurvive),
                    }
                }
            }
        }
        let is_runaway = |host: &Host| host.disk.log.len() > LOG_LEN_MAX || host.last_id > ID_MAX;
        if !self.hosts_where(is_runaway).is_empty() {
            self.findings.breaks(Rule::ClusterHeals);
        }
        if self.is_undisturbed() {
            if self.is_as_declared() {
                if self.faults_used > 0 {
                    self.findings.reaches(Event::Healed);
                }
            } else if (self.idle_steps > IDLE_STEPS_MAX || self.is_at_rest()) && !self.needs_operator() {
                self.findings.breaks(Rule::ClusterHeals);
            }
        }
    }

    /// Returns whether `host` would serve a linearizable read.
    fn serves(&self, host: usize) -> bool {
        let Host { disk, memory, .. } = &*self.hosts[host];
        let confirms = |id| self.responds(host, id) && self.matched(host, id) >= disk.term_start();
        self.leads(host) && memory.commit >= disk.term_start() && disk.table.is_quorum(confirms)
    }

    /// Returns whether all hosts are up and connected, and have the same list.
    fn is_undisturbed(&self) -> bool {
        let is_disturbed = |host: &Host| {
            host.process == Process::Stopped || host.list != self.declared || host.memory.stalled.is_some()
        };
        self.cut.is_empty() && self.recovery.is_none() && self.hosts_where(is_disturbed).is_empty()
    }

    /// Returns whether the declared members, and no others, are the healthy voters of one cluster.
    fn is_as_declared(&self) -> bool {
        let members = || self.declared.hosts.iter().map(|host| &self.hosts[host]);
        let ids: Set = members().map(|host| host.disk.id).collect();
        let moved: Set = members()
            .filter(|host| host.is_moved)
            .map(|host| host.disk.id)
            .collect();
        members().all(|host| {
            let table = &host.disk.table;
            let has_log = |leader: usize| self.hosts[leader].disk.log == host.disk.log;
            let is_listed = (table.voters, table.members(), table.moved) == (ids, ids, moved);
            host.is_healthy() && is_listed && host.memory.leader.is_some_and(has_log)
        })
    }

    /// Returns whether the members are right to wait for an operator.
    fn needs_operator(&self) -> bool {
        let running = self.hosts_where(Host::is_running);
        let clusters = || running.iter().map(|host| self.hosts[host].disk.cluster);
        // Neither of two clusters with different IDs gives way.
        if clusters().any(|cluster| Some(cluster) != clusters().next()) {
            return true;
        }
        let declared = || self.declared.hosts.iter().map(|host| &self.hosts[host]);
        // Members find each other only through their lists.
        let is_unknown = |host: usize| self.leads(host) && !declared().any(|peer| peer.memory.leader == Some(host));
        let is_forked = |host: usize| {
            let lineage = self.hosts[host].lineage();
            declared().any(|peer| kinship(&peer.lineage(), &lineage, false) == Kinship::Forked)
        };
        let mut undeclared = running.iter().filter(|host| !self.declared.hosts.has(*host));
        if undeclared.any(|host| is_unknown(host) || is_forked(host)) {
            return true;
        }
        // A leader does not remove more than half of the voters.
        if declared().any(|host| host.is_healthy() && host.disk.table.voters.len() > 2 * self.declared.hosts.len()) {
            return true;
        }
        let is_refused = |host| {
            let choice = self.choose(host, None);
            matches!(choice, Err(Refusal::HasLeader(_) | Refusal::QuorumReachable(_)))
        };
        self.ledger.is_data_affected && !running.iter().any(is_refused)
    }
}
