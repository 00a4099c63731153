//! Compares the histories of two logs.
//!
//! Raft identifies an entry by its index and term. That holds only while a quorum remembers its votes. After a quorum
//! of disks is restored from copies, or a member is forced to continue alone, terms and indexes are used a second time.
//! So each leader puts a random ID into the first entry of its term, and a member keeps the list of its terms:
//!
//! ```text
//!   index       1 . . . 15 . . . . . . . . . 75
//!   newest copy | term 2, ID a7 --------------|
//!   restored    | term 2, ID a7 | term 3, ID 5c ---|     forked: each has committed an entry that the other lacks
//! ```
//! The list outlives the log, so two histories can be compared after their entries were truncated.
//!
//! The list grows with every election, so members exchange *excerpts*: the latest terms, and those that follow the
//! reader's commit index.

use crate::node::{Lineage, TermStart};

/// Number of terms in each of the two parts of an excerpt. The limit bounds the frames that carry one, at about 3 KB.
pub const EXCERPT_TERMS: usize = 64;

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
            ..Self::default()
        }
    }

    /// Returns an excerpt of this complete lineage that has only its latest terms.
    #[must_use]
    pub fn recent(&self) -> Self {
        let omitted = self.terms.len().saturating_sub(EXCERPT_TERMS);
        Self {
            terms: self.terms[omitted..].to_vec(),
            known_from: (omitted > 0).then(|| self.terms[0].index),
            earlier_terms: Vec::new(),
            start_revisions: Vec::new(),
            ..*self
        }
    }

    /// Adds the terms to this `excerpt` of the lineage that a reader whose commit index is `committed` has to compare.
    pub fn add_earlier_terms(&self, excerpt: &mut Self, committed: u64) {
        let is_needed = |first: &&TermStart| excerpt.known_from.is_some() && committed < first.index;
        let Some(first) = excerpt.terms.first().filter(is_needed) else {
            return;
        };
        let terms = &self.terms[..self.terms.partition_point(|start| start.index <= first.index)];
        let from = terms
            .partition_point(|start| start.index <= committed)
            .saturating_sub(1);
        excerpt.earlier_terms = terms[from..].iter().take(EXCERPT_TERMS).copied().collect();
    }

    /// Returns whether this is an excerpt without the term of the entry at `index`, which its author knows.
    pub fn omits(&self, index: u64) -> bool {
        index > 0 && self.known_from.is_some_and(|from| from <= index) && self.term_covering(index).is_none()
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
        let is_listed_earlier = self.earlier_terms.last().is_some_and(|end| index < end.index);
        let terms = if is_listed_earlier {
            &self.earlier_terms
        } else {
            &self.terms
        };
        let begun = terms.partition_point(|start| start.index <= index);
        terms[..begun].last().copied()
    }

    /// Appends the first entry of a term, replacing any entries from its index on.
    pub fn begin_term(&mut self, start: TermStart) {
        let kept = self.terms.partition_point(|earlier| earlier.index < start.index);
        self.terms.truncate(kept);
        self.terms.push(start);
        self.last_index = start.index;
    }

    /// Drops the entries after `index`.
    pub fn truncate(&mut self, index: u64) {
        let kept = self.terms.partition_point(|start| start.index <= index);
        self.terms.truncate(kept);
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
            let mut theirs = other.listed_terms();
            theirs.any(|theirs| theirs.term == own.term && !theirs.matches(own))
        };
        self.listed_terms().any(is_reused) || (self.lacks_commits_of(other) && other.lacks_commits_of(self))
    }

    fn listed_terms(&self) -> impl Iterator<Item = &TermStart> {
        self.earlier_terms.iter().chain(&self.terms)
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
            ..Lineage::default()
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
    fn excerpt_is_bounded_and_shows_a_fork_of_any_age() {
        let mut long = Lineage::ending_at(0, 0);
        for term in 1..=1000 {
            let (index, id) = (term * 10, term);
            long.begin_term(TermStart { term, index, id });
        }
        long.committed = long.last_index;
        assert_eq!(
            (long.recent().terms.len(), long.recent().end()),
            (EXCERPT_TERMS, long.end())
        );
        // The last 64 terms begin with term 937.
        for term in [1, 500, 935, 936, 937, 999] {
            let index = term * 10;
            for (case, terms, committed, is_forked) in [
                ("lagging", &[(term, index, term)][..], index + 9, false),
                ("longer term", &[(term, index, term)], index + 10, true),
                (
                    "reused term",
                    &[(term, index, term), (term + 1, index + 10, 5000)],
                    index,
                    true,
                ),
            ] {
                let reader = lineage(terms, committed, index + 10);
                let mut excerpt = long.recent();
                assert_eq!(excerpt.omits(committed), committed < 9370, "{case} in term {term}");
                long.add_earlier_terms(&mut excerpt, committed);
                assert!(!excerpt.omits(committed) && excerpt.earlier_terms.len() <= EXCERPT_TERMS);
                assert_eq!(reader.is_forked_from(&excerpt), is_forked, "{case} in term {term}");
            }
        }
    }
}
