//! Compares the histories of two logs.
//!
//! Raft identifies an entry by its index and term. That holds only while a quorum remembers its votes. After a quorum
//! of disks is restored from copies, or a member is forced to continue alone, terms and indexes are used a second time.
//! So each leader puts a random ID into the first entry of its term, and a member keeps the list of its recent terms:
//!
//! ```text
//!   index       1 . . . 15 . . . . . . . . . 75
//!   newest copy | term 2, ID a7 --------------|
//!   restored    | term 2, ID a7 | term 3, ID 5c ---|     forked: each has committed an entry that the other lacks
//! ```
//! The list outlives the log, so two histories can be compared after their entries were truncated.

use crate::node::{Lineage, TermStart};

/// Number of terms that a lineage keeps. The limit bounds the frames that carry a lineage, at about 1.5 KB.
const TERMS_KEPT: usize = 64;

impl TermStart {
    /// Returns whether both are the same term of the same leader, as far as their IDs are known.
    pub fn matches(&self, other: &Self) -> bool {
        self.term == other.term && (self.id == other.id || self.id == 0 || other.id == 0)
    }
}

impl Lineage {
    /// Creates the lineage of a log of which only the last entry is known. That entry is committed.
    pub fn ending_at(index: u64, term: u64) -> Self {
        Self {
            terms: vec![TermStart { term, index, id: 0 }],
            last_index: index,
            committed: index,
            forced_ms: 0,
        }
    }

    /// Returns the term of the last entry.
    pub fn last_term(&self) -> TermStart {
        self.terms.last().copied().unwrap_or_default()
    }

    /// Returns the term and index of the last entry. Raft elects the log for which this is highest.
    pub fn end(&self) -> (u64, u64) {
        (self.last_term().term, self.last_index)
    }

    /// Returns the term of the entry at `index`, or `None` if the log is shorter or the entry is too old.
    pub fn term_at(&self, index: u64) -> Option<TermStart> {
        self.term_covering(index).filter(|_| index <= self.last_index)
    }

    /// Like [`Self::term_at`], but takes the last term to be endless.
    pub fn term_covering(&self, index: u64) -> Option<TermStart> {
        self.terms.iter().rfind(|start| start.index <= index).copied()
    }

    /// Appends the first entry of a term, replacing any entries from its index on.
    pub fn begin_term(&mut self, start: TermStart) {
        self.terms.retain(|earlier| earlier.index < start.index);
        self.terms.push(start);
        self.terms.drain(..self.terms.len().saturating_sub(TERMS_KEPT));
        self.last_index = start.index;
    }

    /// Drops the entries after `index`.
    pub fn truncate(&mut self, index: u64) {
        self.terms.retain(|start| start.index <= index);
        self.last_index = self.last_index.min(index);
        self.committed = self.committed.min(index);
    }

    /// Returns whether this log has the entry that `other` has at `index`, or `None` if the entry is too old to tell.
    pub fn holds(&self, other: &Self, index: u64) -> Option<bool> {
        if index == 0 || index > self.last_index {
            return Some(index == 0);
        }
        let theirs = other.term_at(index)?;
        match self.term_at(index) {
            Some(own) => Some(own.matches(&theirs)),
            // Terms never decrease along a log.
            None => (theirs.term > self.terms.first()?.term).then_some(false),
        }
    }

    /// Returns whether this log certainly lacks an entry that `other` has committed.
    pub fn lacks_commits_of(&self, other: &Self) -> bool {
        self.holds(other, other.committed) == Some(false)
    }

    /// Returns whether the two logs belong to different histories. Raft never causes that on disks that keep their data.
    pub fn is_forked_from(&self, other: &Self) -> bool {
        let is_reused = |own: &TermStart| {
            let mut theirs = other.terms.iter();
            theirs.any(|theirs| theirs.term == own.term && !theirs.matches(own))
        };
        self.terms.iter().any(is_reused) || (self.lacks_commits_of(other) && other.lacks_commits_of(self))
    }

    /// Returns whether this log is at least as up to date as `other`, and has everything that `other` has committed.
    pub fn supersedes(&self, other: &Self) -> bool {
        self.end() >= other.end() && !self.lacks_commits_of(other) && !self.is_forked_from(other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a lineage from the `(term, first index, ID)` of each term.
    fn lineage(terms: &[(u64, u64, u64)], committed: u64, last_index: u64) -> Lineage {
        let start = |&(term, index, id): &(u64, u64, u64)| TermStart { term, index, id };
        Lineage {
            terms: terms.iter().map(start).collect(),
            last_index,
            committed,
            forced_ms: 0,
        }
    }

    #[test]
    fn logs_are_forked_only_if_raft_cannot_have_produced_both() {
        let own = lineage(&[(2, 1, 7), (3, 16, 8)], 20, 22);
        for (case, other, is_forked) in [
            ("lagging", lineage(&[(2, 1, 7)], 10, 12), false),
            ("uncommitted tail", lineage(&[(2, 1, 7)], 15, 75), false),
            ("ahead", lineage(&[(2, 1, 7), (3, 16, 8), (4, 21, 9)], 30, 30), false),
            ("only newer terms are known", lineage(&[(9, 50, 5)], 60, 60), false),
            ("earlier release", lineage(&[(3, 18, 0)], 18, 19), false),
            ("new", Lineage::ending_at(0, 0), false),
            ("committed tail", lineage(&[(2, 1, 7)], 75, 75), true),
            ("committed tail, earlier release", Lineage::ending_at(75, 2), true),
            ("reused term", lineage(&[(2, 1, 7), (3, 16, 9)], 15, 22), true),
            ("later term", lineage(&[(2, 1, 7), (4, 16, 9)], 16, 16), true),
        ] {
            assert_eq!(own.is_forked_from(&other), is_forked, "{case}");
            assert_eq!(other.is_forked_from(&own), is_forked, "{case}");
        }
    }

    #[test]
    fn uncommitted_later_term_does_not_supersede_committed_entries() {
        let (newest_copy, elected) = (lineage(&[(2, 1, 7)], 75, 75), lineage(&[(2, 1, 7), (3, 16, 8)], 15, 16));
        assert!(!elected.supersedes(&newest_copy) && !newest_copy.supersedes(&elected));
        assert!(newest_copy.supersedes(&lineage(&[(2, 1, 7)], 15, 20)));
    }

    #[test]
    fn only_the_latest_terms_are_kept() {
        let mut long = Lineage::ending_at(0, 0);
        for term in 1..=100 {
            let (index, id) = (term * 10, term);
            long.begin_term(TermStart { term, index, id });
        }
        assert_eq!((long.terms.len(), long.end()), (TERMS_KEPT, (100, 1000)));
        assert_eq!(long.holds(&lineage(&[(1, 10, 1)], 15, 15), 15), None);
    }
}
