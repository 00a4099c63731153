//! Identifies log entries by their content, so that the invariants do not depend on terms and indexes being unique.

use prost::Message as _;
use proto::node::{CommandBatch, TermStart};
use protobuf::Message as _;
use raft::eraftpb::{ConfChangeV2, Entry, EntryType};

use super::digests::hash;
use checkers::rng::mix;

/// A log from its first entry on, including the part that was truncated or came in a snapshot.
#[derive(Clone, Default)]
pub struct Entries {
    /// For each entry, a hash of that entry and all earlier ones.
    chains: Vec<u64>,
    pub terms: Vec<TermStart>,
}

/// An entry, together with all entries before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    pub index: u64,
    chain: u64,
}

impl Position {
    /// Returns the position of the next entry, which has this `term` and `data`.
    pub fn then(self, term: u64, data: &[u8]) -> Self {
        Self {
            index: self.index + 1,
            chain: mix(self.chain ^ hash(data) ^ term.rotate_left(17)),
        }
    }
}

impl Entries {
    pub fn last(&self) -> Position {
        self.at(self.chains.len() as u64)
    }

    /// Returns the term and index of the last entry.
    pub fn end(&self) -> (u64, u64) {
        (self.terms.last().map_or(0, |start| start.term), self.last().index)
    }

    /// Returns the position of the entry at `index`, which must exist.
    pub fn at(&self, index: u64) -> Position {
        let chain = index.checked_sub(1).map_or(Some(&0), |at| self.chains.get(at as usize));
        let chain = *chain.unwrap_or_else(|| panic!("entry {index} is used, but the log ends before it"));
        Position { index, chain }
    }

    pub fn holds(&self, position: Position) -> bool {
        position.index <= self.chains.len() as u64 && self.at(position.index) == position
    }

    /// Returns the number of entries that both logs have.
    pub fn shared_with(&self, other: &Self) -> u64 {
        let (mut same, mut differs) = (0, self.chains.len() as u64 + 1);
        while differs - same > 1 {
            let middle = u64::midpoint(same, differs);
            if other.holds(self.at(middle)) {
                same = middle;
            } else {
                differs = middle;
            }
        }
        same
    }

    /// Returns the entries up to and including `index`.
    #[must_use]
    pub fn up_to(&self, index: u64) -> Self {
        let mut prefix = self.clone();
        prefix.truncate(index);
        prefix
    }

    fn truncate(&mut self, index: u64) {
        self.chains.truncate(index as usize);
        self.terms
            .truncate(self.terms.partition_point(|start| start.index <= index));
    }

    /// Stores an entry with the commands `data`, replacing any entries from `index` on.
    pub fn put(&mut self, index: u64, term: u64, data: &[u8]) {
        self.truncate(index - 1);
        self.chains.push(self.at(index - 1).then(term, data).chain);
        if self.terms.last().is_none_or(|start| start.term != term) {
            let id = CommandBatch::decode(data).expect("a replica encoded it").term_id;
            self.terms.push(TermStart { term, index, id });
        }
    }

    pub fn write(&mut self, entries: &[Entry]) {
        for entry in entries {
            if entry.get_entry_type() == EntryType::EntryNormal {
                self.put(entry.index, entry.term, &entry.data);
            } else {
                let change = ConfChangeV2::parse_from_bytes(&entry.data).expect("a replica encoded it");
                self.put(entry.index, entry.term, &change.context);
            }
        }
    }
}
