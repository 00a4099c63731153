//! Facts that no member can see: the acknowledged writes, what each disk has forgotten, and how each term began.
//!
//! A term that begins under one of the exceptions in [`Loss`] is marked with it. A history may lack an acknowledged write
//! only if such a term began after the point at which it parted from the write's history. The conditions below use the
//! true state, and never the functions under test.

use std::collections::BTreeMap;

use proto::node::Watermark;

use crate::{
    log::{Entry, Id, Op, shared_len},
    reports::Observation,
    rollback::higher,
    set::Set,
    world::{Disk, World},
};

/// A way to lose an acknowledged write. `docs/start/guarantees.md` describes each under its [name](Self::name).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Loss {
    UnwitnessedRollback,
    QuorumRolledBack,
    OnlyVoterRolledBack,
    EveryCopyRolledBack,
    AllDeclaredEmpty,
    HoldersUnreachable,
    MemberNamed,
    FlagMeetsOldCopy,
    TwoClusters,
}

impl Loss {
    pub const ALL: [Self; 9] = [
        Self::UnwitnessedRollback,
        Self::QuorumRolledBack,
        Self::OnlyVoterRolledBack,
        Self::EveryCopyRolledBack,
        Self::AllDeclaredEmpty,
        Self::HoldersUnreachable,
        Self::MemberNamed,
        Self::FlagMeetsOldCopy,
        Self::TwoClusters,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::UnwitnessedRollback => "unwitnessed-rollback",
            Self::QuorumRolledBack => "quorum-rolled-back",
            Self::OnlyVoterRolledBack => "only-voter-rolled-back",
            Self::EveryCopyRolledBack => "every-copy-rolled-back",
            Self::AllDeclaredEmpty => "all-declared-empty",
            Self::HoldersUnreachable => "holders-unreachable",
            Self::MemberNamed => "member-named",
            Self::FlagMeetsOldCopy => "flag-meets-old-copy",
            Self::TwoClusters => "two-clusters",
        }
    }
}

#[derive(Clone, Default, PartialEq, Hash)]
pub struct Ledger {
    /// The acknowledged writes, oldest first.
    pub writes: Vec<Write>,
    /// The terms, by their number and ID.
    terms: BTreeMap<(u8, u8), Term>,
    /// The term and the last entry that each member had when it lost its data.
    reached: BTreeMap<Id, Watermark>,
    /// The clusters that were founded while all their declared members had no data.
    founded: Vec<Set>,
    /// The members whose removal is committed or forced, in any history.
    pub removed: Set,
    /// The number of forced recoveries.
    pub forced: u8,
    /// Whether any disk was wiped or restored, or any start began to force a new cluster.
    pub is_data_affected: bool,
    /// Whether members announce their watermarks. That only adds states to a scenario in which no disk is restored.
    pub has_watermarks: bool,
}

#[derive(Clone, PartialEq, Hash)]
pub struct Write {
    index: usize,
    /// The log up to the first entry whose replication committed the write.
    log: Vec<Entry>,
}

#[derive(Clone, Copy, PartialEq, Hash)]
struct Term {
    loss: Option<Loss>,
    /// The number of writes that were acknowledged before the term began.
    writes_before: usize,
}

impl Write {
    pub fn is_in(&self, log: &[Entry]) -> bool {
        log.starts_with(&self.log[..self.index])
    }
}

impl Ledger {
    /// Records a new leader of `term`, and returns the ID of its term.
    pub fn begin_term(&mut self, term: u8, loss: Option<Loss>) -> u8 {
        let id = self.terms.range((term, 0)..=(term, u8::MAX)).count() as u8 + 1;
        let writes_before = loss.map_or(0, |_| self.writes.len());
        self.terms.insert((term, id), Term { loss, writes_before });
        id
    }

    /// Records that the leader with the disk `leader` has advanced its commit index from `from` to `to`.
    pub fn commit(&mut self, leader: &Disk, from: usize, to: usize) {
        for (index, entry) in (from + 1..).zip(&leader.log[from..to]) {
            let is_known = |write: &Write| write.index == index && write.is_in(&leader.log);
            match entry.op {
                Op::Write if !self.writes.iter().any(is_known) => {
                    let log = leader.log[..index.max(leader.term_start())].to_vec();
                    self.writes.push(Write { index, log });
                }
                Op::Remove(id) => self.removed.put(id.into(), true),
                _ => {}
            }
        }
    }

    /// Records that the fence of member `id` was lifted. What it has forgotten is no excuse from now on.
    pub fn forgive(&mut self, id: Id) {
        self.reached.remove(&id);
    }

    /// Returns the exception under which `log` lacks write `number`, if there is one.
    pub fn excuse(&self, number: usize, log: &[Entry]) -> Option<Loss> {
        let theirs = &self.writes[number].log;
        let parted = shared_len(log, theirs);
        let exceptions = |log: &[Entry]| {
            let begins_term = |at: &usize| *at == 0 || log[at - 1].term != log[*at].term;
            let starts = (parted..log.len()).filter(begins_term);
            let terms = starts.map(|at| self.terms[&(log[at].term, log[at].term_id)]);
            terms.filter(|term| term.loss.is_some()).collect::<Vec<_>>()
        };
        let own = exceptions(log);
        match own.iter().find(|term| number < term.writes_before) {
            Some(term) => term.loss,
            None => (own.len() + exceptions(theirs).len() > 0).then_some(Loss::TwoClusters),
        }
    }
}

/// Returns whether `disk` has less than `wanted`.
fn is_below(disk: &Disk, wanted: Option<&Watermark>) -> bool {
    let own = disk.watermark_at(disk.log.len());
    wanted.is_some_and(|wanted| higher(own, *wanted) != own)
}

impl World {
    /// Replaces the disk of `host`, and records what its member forgets.
    pub fn replace_disk(&mut self, host: usize, disk: Disk) {
        let old = std::mem::replace(&mut self.edit(host).disk, disk);
        let reached = self.edit_ledger().reached.entry(old.id).or_default();
        *reached = higher(*reached, old.watermark_at(old.log.len()));
    }

    /// Records that `host` founds a cluster of the members `founders`.
    pub fn record_founding(&mut self, host: usize, founders: Set) {
        let has_joined = |peer: usize| self.hosts[peer].disk.has_data() && !founders.has(self.hosts[peer].disk.id);
        let declared = self.hosts[host].list.hosts;
        // A founder's ID shows that its host was empty during the poll, whatever has happened since.
        if founders.len() == declared.len() || !declared.iter().any(has_joined) {
            self.edit_ledger().founded.push(founders);
        }
    }

    /// Returns the exception that applies to the ordinary election of `host` by `electors`, which include `host`.
    pub fn loss_by_election(&self, host: usize, electors: Set) -> Option<Loss> {
        let candidate = &self.hosts[host].disk;
        let is_undetectable = |elector: &usize| {
            let disk = &self.hosts[*elector].disk;
            // A voter exchanges frames only with the candidate.
            let witnesses = if *elector == host { electors } else { Set::of(host) };
            let is_witness = |peer: usize| is_below(disk, self.hosts[peer].disk.watermarks.get(&disk.id));
            is_below(disk, self.ledger.reached.get(&disk.id)) && !witnesses.iter().any(is_witness)
        };
        let voters = candidate.table.voters.len();
        match electors.iter().filter(is_undetectable).count() {
            _ if candidate.forced_as.is_some() => candidate.forced_as,
            _ if candidate.log.is_empty() && self.ledger.founded.contains(&candidate.cluster) => {
                Some(Loss::AllDeclaredEmpty)
            }
            0 => None,
            _ if voters == 1 => Some(Loss::OnlyVoterRolledBack),
            restored if restored > voters / 2 => Some(Loss::QuorumRolledBack),
            _ => Some(Loss::UnwitnessedRollback),
        }
    }

    /// Returns whether `host` has every acknowledged write that one of `others` has, except those already lost.
    pub fn has_every_write_of(&self, host: usize, others: Set) -> bool {
        let log = &self.hosts[host].disk.log;
        self.ledger.writes.iter().enumerate().all(|(number, write)| {
            let is_held = others
                .iter()
                .any(|peer| self.hosts[peer].disk.log.starts_with(&write.log));
            !is_held || write.is_in(log) || self.ledger.excuse(number, log).is_some()
        })
    }

    /// Returns whether every acknowledged write on `disk` was also on a healthy member during the poll `seen`.
    pub fn is_redundant(&self, disk: &Disk, seen: &Observation) -> bool {
        let healthy = || seen.responses.iter().flatten().filter(|peer| peer.is_healthy());
        let mut held = self.ledger.writes.iter().filter(|write| write.is_in(&disk.log));
        held.all(|write| healthy().any(|peer| write.is_in(&peer.disk.log)))
    }
}

/// Returns whether the poll `seen` shows a healthy member of a history that has parted from `disk` and lacks its member.
pub fn has_rival(disk: &Disk, seen: &Observation) -> bool {
    let healthy = seen.responses.iter().flatten().filter(|peer| peer.is_healthy());
    healthy.map(|peer| &peer.disk).any(|theirs| {
        let has_parted = !theirs.log.starts_with(&disk.log) && !disk.log.starts_with(&theirs.log);
        (has_parted || theirs.forced_ms != disk.forced_ms) && !theirs.table.members().has(disk.id)
    })
}
