//! Raft, in coarse steps. As in raft-rs, two entries with the same index and term pass for the same entry.

use std::sync::Arc;

use replica::{Kinship, kinship};

use crate::{
    ledger::Loss,
    log::{Entry, Id, Op, host_of},
    rollback::Sender,
    rules::Rule,
    set::Set,
    world::{Host, Progress, World},
};

/// Elections.
impl World {
    /// Elects `host` with the votes of all connected voters that grant them, if they are a quorum.
    pub fn elect(&mut self, host: usize) -> Option<()> {
        let candidate = &self.hosts[host];
        (self.may_campaign(host) && candidate.memory.fence.is_none()).then_some(())?;
        let (table, mut term) = (candidate.disk.table, candidate.disk.term);
        let mut electors = Set::of(host);
        for peer in self.peers(host, table.voters).iter() {
            let responds = self.receive(host, peer, Sender::Peer) && self.hosts[peer].memory.fence.is_none();
            if responds && self.receive(peer, host, Sender::Peer) {
                let (candidate, voter) = (&self.hosts[host], &self.hosts[peer]);
                // A rejected pre-vote tells the candidate the voter's term.
                term = term.max(voter.disk.term);
                let is_granted = voter.memory.leader.is_none()
                    && candidate.disk.end() >= voter.disk.end()
                    && kinship(&voter.lineage(), &candidate.lineage(), false) == Kinship::Complete;
                electors.put(peer, is_granted);
            }
        }
        let has_voted = |id| electors.has(host_of(id)) && self.hosts[host_of(id)].disk.id == id;
        (table.is_quorum(has_voted) && self.hosts[host].memory.fence.is_none()).then_some(())?;
        let loss = self.loss_by_election(host, electors);
        for elector in electors.iter() {
            self.edit(elector).disk.term = term + 1;
        }
        self.become_leader(host, loss);
        Some(())
    }

    pub fn may_campaign(&self, host: usize) -> bool {
        let Host { disk, memory, .. } = &*self.hosts[host];
        let is_free = self.hosts[host].is_running() && memory.leader.is_none() && !memory.is_diverged;
        is_free && disk.table.voters.has(disk.id) && disk.applied == memory.commit
    }

    /// Makes `host` the leader of its term. `loss` is the exception under which it may lack acknowledged writes.
    pub fn become_leader(&mut self, host: usize, loss: Option<Loss>) {
        let term = self.hosts[host].disk.term;
        let (term_id, op) = (self.edit_ledger().begin_term(term, loss), Op::Empty);
        let leader = self.edit(host);
        leader.disk.log.push(Entry { term, term_id, op });
        (leader.disk.forced_as, leader.disk.chosen, leader.memory.leader) = (None, 0, Some(host));
    }

    /// Transfers leadership from the draining leader `host` to a voter that has its whole log.
    pub fn transfer(&mut self, host: usize) -> Option<()> {
        let disk = &self.hosts[host].disk;
        (self.leads(host) && !disk.table.is_staying(disk.id)).then_some(())?;
        let peers = self.peers(host, disk.table.members());
        let is_successor = |peer: &usize| {
            let id = self.hosts[*peer].disk.id;
            disk.table.voters.has(id) && disk.table.is_staying(id) && self.matched(host, id) == disk.log.len()
        };
        let successor = peers.iter().find(is_successor)?;
        for member in peers.iter().chain([host]) {
            self.edit(member).forget_leader();
        }
        self.elect(successor)
    }

    /// Makes a leader without a quorum step down, or a follower forget a leader that is silent.
    pub fn time_out(&mut self, host: usize) -> Option<()> {
        let own = &self.hosts[host];
        let leader = own.memory.leader?;
        let is_alive = if leader == host {
            own.disk.table.is_quorum(|id| self.responds(host, id))
        } else {
            let theirs = &self.hosts[leader].disk;
            let is_sent_to = theirs.table.members().has(own.disk.id) && self.are_connected(leader, host);
            self.leads(leader) && theirs.term == own.disk.term && is_sent_to
        };
        (!is_alive).then(|| self.edit(host).forget_leader())
    }

    /// Returns whether member `id` would acknowledge a heartbeat of `leader`.
    pub fn responds(&self, leader: usize, id: Id) -> bool {
        let (own, peer) = (&self.hosts[leader], &self.hosts[host_of(id)]);
        let is_related = || kinship(&peer.lineage(), &own.lineage(), true) == Kinship::Complete;
        let follows = || {
            self.are_connected(leader, host_of(id))
                && !peer.memory.is_diverged
                && peer
                    .memory
                    .fence
                    .is_none_or(|fence| fence.follows == Some(own.disk.term))
                && peer.disk.term <= own.disk.term
                && (peer.memory.leader == Some(leader) || is_related())
        };
        peer.disk.id == id && (host_of(id) == leader || follows())
    }
}

/// Replication.
impl World {
    pub fn append(&mut self, leader: usize, op: Op) {
        let Host { disk, memory, .. } = self.edit(leader);
        // The commit index is stored with the next entry.
        disk.apply(memory.commit);
        let last = *disk.log.last().expect("a leader has an entry of its term");
        disk.log.push(Entry { op, ..last });
    }

    pub fn matched(&self, leader: usize, id: Id) -> usize {
        let own = &self.hosts[leader];
        let progress = own.memory.progress.get(&id);
        if id == own.disk.id {
            own.disk.log.len()
        } else {
            progress.map_or(0, |progress| progress.matched)
        }
    }

    /// Sends a heartbeat and the missing entries from `leader` to `host`, and handles the responses.
    pub fn replicate(&mut self, leader: usize, host: usize) -> Option<()> {
        let id = self.hosts[host].disk.id;
        let sender = Arc::clone(&self.hosts[leader]);
        (sender.disk.table.members().has(id) && self.are_connected(leader, host)).then_some(())?;
        if !self.admits_leader(leader, host) {
            return Some(());
        }
        let (term, matched) = (self.hosts[host].disk.term, self.matched(leader, id));
        if term > sender.disk.term {
            if self.receive(host, leader, Sender::Peer) && self.leads(leader) {
                self.edit(leader).forget_leader();
                self.edit(leader).disk.term = term;
            }
            return Some(());
        }
        let follower = &self.hosts[host];
        let is_current = follower.memory.leader == Some(leader) && term == sender.disk.term;
        if is_current && matched == sender.disk.log.len() && follower.memory.commit >= sender.memory.commit {
            return Some(());
        }
        let follower = self.edit(host);
        follower.forget_leader();
        (follower.disk.term, follower.disk.chosen, follower.memory.leader) = (sender.disk.term, 0, Some(leader));
        // The leader never sends an entry again that the follower has acknowledged.
        let acknowledged = (matched <= follower.disk.log.len()).then(|| follower.accept_log(&sender));
        let held = &follower.disk.log[..acknowledged.unwrap_or(0).max(follower.memory.commit)];
        if !sender.disk.log.starts_with(held) || follower.disk.forced_ms != sender.disk.forced_ms {
            self.findings.breaks(Rule::HistoriesStayApart);
        }
        self.lift_if_caught_up(host);
        if let Some(matched) = acknowledged
            && self.receive(host, leader, Sender::Peer)
            && self.leads(leader)
        {
            self.progress(leader, id).matched = matched;
        }
        Some(())
    }

    pub fn progress(&mut self, leader: usize, id: Id) -> &mut Progress {
        self.edit(leader).memory.progress.entry(id).or_default()
    }

    /// Commits the entries that a quorum has, and acknowledges their writes.
    pub fn commit(&mut self, leader: usize) -> Option<()> {
        let own = Arc::clone(&self.hosts[leader]);
        let mut uncommitted = own.disk.term_start().max(own.memory.commit + 1)..=own.disk.log.len();
        let index = uncommitted.rfind(|index| own.disk.table.is_quorum(|id| self.matched(leader, id) >= *index))?;
        self.edit_ledger().commit(&own.disk, own.memory.commit, index);
        self.edit(leader).memory.commit = index;
        Some(())
    }

    /// Stores the commit index of `host`, and applies the committed entries.
    pub fn apply(&mut self, host: usize) -> Option<()> {
        let Host { disk, memory, .. } = &*self.hosts[host];
        let has_caught_up = memory.leader.is_some() && disk.term_at(memory.commit) == Some(disk.term);
        (disk.applied < memory.commit || (has_caught_up && !memory.has_caught_up)).then_some(())?;
        let Host { disk, memory, .. } = self.edit(host);
        disk.apply(memory.commit);
        memory.has_caught_up |= has_caught_up;
        memory.progress.retain(|id, _| disk.table.members().has(*id));
        Some(())
    }
}

impl Host {
    /// Takes the log of `leader`, and returns the index that this member acknowledges.
    fn accept_log(&mut self, leader: &Self) -> usize {
        let (own, theirs) = (&mut self.disk, &leader.disk);
        if own.table.members().is_empty() {
            // A joining member starts with a snapshot.
            own.log = theirs.log[..theirs.applied].to_vec();
            (own.applied, own.table, own.forced_ms) = (theirs.applied, theirs.table, theirs.forced_ms);
            self.memory.commit = own.applied;
        }
        let mut indexes = 0..=own.log.len().min(theirs.log.len());
        let same = indexes.rfind(|index| own.term_at(*index) == theirs.term_at(*index));
        let kept = same.unwrap_or(0).max(self.memory.commit);
        self.memory.commit = self.memory.commit.max(leader.memory.commit);
        if kept < theirs.log.len() {
            own.log.truncate(kept);
            own.log.extend(&theirs.log[kept..]);
            own.apply(self.memory.commit);
        }
        kept.max(theirs.log.len())
    }
}
