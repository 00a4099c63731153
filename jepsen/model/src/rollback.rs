//! The comparison of histories, the fence and the unanimous election, as `replica/src/replica/restored.rs` connects them.

use std::{collections::BTreeMap, sync::Arc};

use proto::node::{Leaderless, Watermark};
use replica::{Kinship, Standing, covers, has_lost, kinship, unanimous_term};

use crate::{
    auto::Patience,
    ledger::Loss,
    log::{Id, Op},
    rules::Event,
    set::Set,
    world::{Fence, Host, Progress, World},
};

/// The role in which a member sends a frame, which decides whether the frame carries its lineage.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Sender {
    Peer,
    /// A leader whose term the receiver has not acknowledged.
    NewLeader,
    VerifiedLeader,
}

pub fn higher(a: Watermark, b: Watermark) -> Watermark {
    let (entry_term, index) = (a.entry_term, a.index).max((b.entry_term, b.index));
    Watermark {
        term: a.term.max(b.term),
        entry_term,
        index,
    }
}

impl World {
    /// Checks the history and the watermark in a frame from host `from`. Returns whether host `to` handles its body.
    pub fn receive(&mut self, from: usize, to: usize, role: Sender) -> bool {
        let (sender, own) = (&self.hosts[from], &self.hosts[to]);
        let has_lineage = role == Sender::NewLeader || (role == Sender::Peer && sender.memory.leader.is_none());
        let kin = has_lineage.then(|| kinship(&own.lineage(), &sender.lineage(), role == Sender::NewLeader));
        let witness = sender.disk.id;
        if own.memory.is_diverged || matches!(kin, Some(Kinship::Forked | Kinship::Supplanting)) {
            let diverges = kin == Some(Kinship::Supplanting) && own.memory.leader.is_none();
            let memory = &mut self.edit(to).memory;
            memory.is_diverged |= diverges;
            memory.fence.take_if(|fence| {
                fence.witnesses.put(witness, false);
                fence.witnesses.is_empty()
            });
            return false;
        }
        if has_lineage && own.memory.fence.is_some() {
            // A fenced member learns the commit index from its peers.
            let index = sender.memory.commit.min(own.disk.log.len());
            if index > own.memory.commit && own.lineage().holds(&sender.lineage(), index as u64) == Some(true) {
                self.edit(to).memory.commit = index;
            }
        }
        let (sender, own) = (&self.hosts[from], &self.hosts[to]);
        if let Some(&evidence) = sender.disk.watermarks.get(&own.disk.id) {
            let term = u64::from(own.disk.term);
            let has_entry = own.disk.term_at(evidence.index as usize) == Some(evidence.entry_term as u8);
            let is_plain = term >= evidence.term && has_entry;
            if !is_plain && !covers(own.memory.excused, evidence) && has_lost(term, &own.lineage(), evidence) {
                self.edit(to).fence(witness, evidence);
            }
        }
        true
    }

    /// Sends the frames of a member without a leader to its peers.
    pub fn greet(&mut self, host: usize) -> Option<()> {
        let own = &self.hosts[host];
        (own.memory.leader.is_none() && !own.memory.is_diverged).then_some(())?;
        for peer in self.peers(host, own.disk.table.members()).iter() {
            self.receive(host, peer, Sender::Peer);
        }
        Some(())
    }

    /// Sends the watermark of `host` to its peers, which store it.
    pub fn announce(&mut self, host: usize) -> Option<()> {
        let own = &self.hosts[host];
        (!own.memory.is_diverged).then_some(())?;
        let (id, announced) = (own.disk.id, own.disk.watermark_at(own.memory.commit));
        for peer in self.peers(host, own.disk.table.members()).iter() {
            let known = self.hosts[peer].disk.watermarks.get(&id).copied().unwrap_or_default();
            if self.receive(host, peer, Sender::Peer) && !covers(known, announced) {
                self.edit(peer).disk.watermarks.insert(id, higher(known, announced));
            }
        }
        Some(())
    }

    /// Returns whether `host` passes a message of `leader` to Raft. A fenced member requests its recovery instead.
    pub fn admits_leader(&mut self, leader: usize, host: usize) -> bool {
        let sender = Arc::clone(&self.hosts[leader]);
        let matched = self.matched(leader, self.hosts[host].disk.id);
        let is_verified = matched >= sender.disk.term_start();
        let role = if is_verified {
            Sender::VerifiedLeader
        } else {
            Sender::NewLeader
        };
        if !self.receive(leader, host, role) {
            return false;
        }
        let own = &self.hosts[host];
        if sender.disk.term >= own.disk.term {
            if !is_verified && kinship(&own.lineage(), &sender.lineage(), false) != Kinship::Complete {
                return false;
            }
            let last_term = |host: &Host| host.disk.log.last().map(|entry| (entry.term, entry.term_id));
            let lacks_term = last_term(own) != last_term(&sender) && !kv::mutants::is("histories-not-compared");
            if (is_verified && lacks_term) || matched.min(sender.memory.commit) > own.disk.log.len() {
                self.edit(host).fence(sender.disk.id, Watermark::default());
            }
        }
        let fence = self.hosts[host].memory.fence;
        let Some(fence) = fence.filter(|fence| fence.follows != Some(sender.disk.term)) else {
            return true;
        };
        if self.receive(host, leader, Sender::Peer) && self.leads(leader) {
            self.recover_peer(leader, host, fence);
        }
        false
    }

    /// Appends the barrier for the fenced member on `host`, or lifts its fence once all other voters have the barrier.
    fn recover_peer(&mut self, leader: usize, host: usize, fence: Fence) {
        let (own, id) = (Arc::clone(&self.hosts[leader]), self.hosts[host].disk.id);
        let (term, barrier_of) = (own.disk.term, |id| own.memory.progress.get(&id)?.barrier);
        let Some(barrier) = barrier_of(id).filter(|_| fence.requested_in == term) else {
            self.append(leader, Op::Empty);
            self.progress(leader, id).barrier = Some(own.disk.log.len() + 1);
            self.edit(host).memory.fence = Some(Fence {
                requested_in: term,
                ..fence
            });
            return;
        };
        let is_done = |voter| barrier_of(voter).is_some() || self.matched(leader, voter) >= barrier;
        if own.disk.applied >= barrier && own.disk.table.voters.iter().all(is_done) {
            *self.progress(leader, id) = Progress::default();
            self.lift(host, own.disk.watermark_at(barrier));
            let Host { disk, memory, .. } = self.edit(host);
            disk.term = disk.term.max(memory.excused.term as u8);
            self.findings.reaches(Event::FenceLifted);
        }
    }

    /// Lifts the fence once the log reaches the term of a unanimously elected leader.
    pub fn lift_if_caught_up(&mut self, host: usize) {
        let Host { disk, memory, .. } = &*self.hosts[host];
        let follows = memory.fence.and_then(|fence| fence.follows);
        if follows.is_some_and(|term| disk.end().0 >= term) {
            self.lift(host, disk.watermark_at(disk.term_start()));
        }
    }

    fn lift(&mut self, host: usize, reached: Watermark) {
        let Host { disk, memory, .. } = self.edit(host);
        if let Some(fence) = memory.fence.take() {
            memory.excused = higher(reached, fence.evidence);
            let id = disk.id;
            self.edit_ledger().forgive(id);
        }
    }

    /// Elects `host` with the votes of all voters, if `unanimous_term` lets it campaign.
    pub fn elect_unanimously(&mut self, host: usize, patience: Patience) -> Option<()> {
        let is_needed = self.hosts.iter().any(|host| host.memory.fence.is_some());
        (is_needed && self.may_campaign(host)).then_some(())?;
        let (id, table) = (self.hosts[host].disk.id, self.hosts[host].disk.table);
        let mut heard = Set::of(host);
        for peer in 0..self.hosts.len() {
            let Host { disk, memory, .. } = &*self.hosts[peer];
            let knows = disk.table.members().has(id) || table.members().has(disk.id);
            let announces = knows && memory.leader.is_none() && !memory.is_diverged;
            if announces && self.are_connected(peer, host) && self.receive(peer, host, Sender::Peer) {
                heard.put(peer, self.receive(host, peer, Sender::Peer));
            }
        }
        self.may_campaign(host).then_some(())?;
        let standings: BTreeMap<u64, Standing> = heard.iter().map(|peer| self.standing(peer, patience)).collect();
        let term = unanimous_term(id as u64, &self.hosts[host].disk.membership(), &standings)? as u8;
        let voters = self.peers(host, table.voters);
        for voter in voters.iter() {
            let Host { disk, memory, .. } = self.edit(voter);
            // A fenced voter does not store its vote.
            match &mut memory.fence {
                Some(fence) => fence.follows = Some(term),
                None => disk.term = term,
            }
        }
        let is_newest = self.has_every_write_of(host, voters);
        self.edit(host).disk.term = term;
        self.become_leader(host, is_newest.then_some(Loss::EveryCopyRolledBack));
        let disk = &self.hosts[host].disk;
        self.lift(host, disk.watermark_at(disk.log.len()));
        self.findings.reaches(Event::UnanimousElection);
        Some(())
    }

    /// Returns what `host` announces while it has no leader. In the end it names itself in place of a silent witness.
    fn standing(&self, host: usize, patience: Patience) -> (u64, Standing) {
        let own = &self.hosts[host];
        let fence = own.memory.fence.unwrap_or_default();
        let name = |witness| match patience {
            Patience::Exhausted if self.peers(host, Set::of(witness)).is_empty() => own.disk.id as u64,
            _ => witness as u64,
        };
        let state = Leaderless {
            term: fence.evidence.term.max(own.disk.term.into()),
            witnesses: fence.witnesses.iter().map(name).collect(),
        };
        let lineage = own.lineage();
        (own.disk.id as u64, Standing { state, lineage })
    }
}

impl Host {
    fn fence(&mut self, witness: Id, evidence: Watermark) {
        if self.disk.table.voters == Set::of(self.disk.id) {
            return;
        }
        if self.memory.fence.is_none() {
            self.forget_leader();
        }
        let fence = self.memory.fence.get_or_insert_default();
        fence.evidence = higher(fence.evidence, evidence);
        fence.witnesses.put(witness, true);
    }
}
