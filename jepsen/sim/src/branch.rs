//! The reference for what members apply. A run has one branch, until a restore or a forced recovery lets the cluster
//! continue from an earlier entry. Every member is compared with the branch that it is on.
//!
//! ```text
//!   branch 0   1 2 3 4 5 6 7        abandoned
//!   branch 1   1 2 3 4'5'           elected by a restored quorum
//! ```

use std::collections::{BTreeMap, BTreeSet};

use kv::{LogEntry, Store};

use super::{
    engine::SimEngine,
    entries::Entries,
    judge::Judge,
    members::Tables,
    world::{Index, World, trace_event},
};

/// The reference result of a log entry, taken from the first member that applied the entry.
#[derive(Clone, Copy, Default)]
pub struct CanonicalEntry {
    outcome: u64,
    pub state: Option<u64>,
}

/// One sequence of applied entries, and what follows from it.
#[derive(Default)]
pub struct Branch {
    pub entries: Entries,
    pub canon: Vec<CanonicalEntry>,
    pub tables: Tables,
    /// The newest revision that any client has seen.
    pub floor: i64,
    pub changes_at: BTreeSet<i64>,
    /// The index of the entry that has each unique workload value, keyed by the hash of the value.
    pub in_log: BTreeMap<u64, u64>,
    /// The same for all commands that were first applied after a restore.
    pub commands: BTreeMap<u64, u64>,
    /// One hash of the events of each revision, starting at revision 2.
    pub events: Vec<u64>,
}

impl Judge {
    /// Returns the branch on which a write was last acknowledged.
    pub fn main(&self) -> &Branch {
        &self.branches[self.main]
    }

    pub fn tables(&self) -> &Tables {
        &self.main().tables
    }

    /// Moves `store` to a new branch that has only the entries that it has applied.
    pub fn fork(&mut self, store: &Store<SimEngine>) -> &mut Branch {
        let (parent, last) = (&self.branches[store.engine().branch()], store.applied().index);
        let kept = |map: &BTreeMap<u64, u64>| {
            let kept = map.iter().filter(|(_, index)| **index <= last);
            kept.map(|(hash, index)| (*hash, *index)).collect()
        };
        let branch = Branch {
            entries: parent.entries.up_to(last),
            canon: parent.canon[..last as usize].to_vec(),
            tables: parent.tables.up_to(last),
            in_log: kept(&parent.in_log),
            commands: kept(&parent.commands),
            events: parent.events[..store.view().revision() as usize - 1].to_vec(),
            ..Branch::default()
        };
        store.engine().set_branch(self.branches.len());
        self.branches.push(branch);
        &mut self.branches[store.engine().branch()]
    }
}

impl World {
    /// Returns the number of the branch that a member's state is on.
    pub fn branch_number(&self, index: Index) -> usize {
        self.nodes[index].disk.engine.branch()
    }

    pub fn branch(&self, index: Index) -> &Branch {
        &self.judge.branches[self.branch_number(index)]
    }

    pub fn branch_mut(&mut self, index: Index) -> &mut Branch {
        let number = self.branch_number(index);
        &mut self.judge.branches[number]
    }

    /// Checks that `entry` is the one that other members apply after the same entries. Moves the member to its branch.
    pub fn check_entry(&mut self, index: Index, store: &Store<SimEngine>, entry: &LogEntry) {
        let own = &self.branch(index).entries;
        let position = own.at(entry.index - 1).then(entry.term, &entry.data);
        if own.holds(position) {
            return;
        }
        let mut branches = self.judge.branches.iter();
        if let Some(known) = branches.position(|branch| branch.entries.holds(position)) {
            return store.engine().set_branch(known);
        }
        if own.last().index >= entry.index {
            assert!(self.epoch.may_fork, "member {index}: entry {} differs", entry.index);
            trace_event!(self, "{index} begins a branch with entry {}", entry.index);
            self.judge.restores.forks += 1;
            self.judge.fork(store);
        }
        let branch = self.branch_mut(index);
        branch.entries.put(entry.index, entry.term, &entry.data);
        branch.canon.push(CanonicalEntry::default());
    }

    pub fn check_outcome(&mut self, index: Index, at: u64, outcome: u64) {
        let canon = &mut self.branch_mut(index).canon[at as usize - 1];
        if canon.state.is_none() {
            canon.outcome = outcome;
        }
        assert_eq!(canon.outcome, outcome, "member {index}: outcome of entry {at} differs");
    }

    pub fn check_state(&mut self, index: Index, at: u64, state: u64) {
        let canon = &mut self.branch_mut(index).canon[at as usize - 1];
        let known = *canon.state.get_or_insert(state);
        assert_eq!(known, state, "member {index}: state differs after entry {at}");
    }

    /// Returns whether no member has applied the entry that member `index` has at `at` yet. Call this before checking
    /// the entry's outcome.
    pub fn is_first(&self, index: Index, at: u64) -> bool {
        self.branch(index).canon[at as usize - 1].state.is_none()
    }
}
