//! Keeps the lineage of the log up to date, and gives each term that this member leads its random ID.

use std::sync::Arc;

use proto::node::Lineage;
use raft::util::entry_approximate_size;

use super::{
    codec::{first_of_term, term_start},
    node::Raft,
};
use crate::{log::EntryId, mix::mix, status::Role};

impl Raft {
    /// Returns the latest terms of the log, including the entries that are not durable yet.
    pub fn lineage(&self) -> Lineage {
        Lineage {
            last_index: self.last_index(),
            committed: self.committed(),
            ..self.terms.recent()
        }
    }

    /// Returns the excerpt of the log's lineage to compare with that of a `peer`.
    pub fn lineage_for(&self, peer: &Lineage) -> Lineage {
        let mut excerpt = self.lineage();
        self.terms.add_earlier_terms(&mut excerpt, peer.committed);
        excerpt
    }

    /// Returns the complete lineage without copying it. Only its terms are up to date.
    pub fn terms(&self) -> &Arc<Lineage> {
        &self.terms
    }

    /// Commits the entries that this follower shares with the committed part of a `peer`'s log.
    pub fn learn_commits(&mut self, peer: &Lineage) {
        let index = peer.committed.min(self.last_index());
        if self.role() == Role::Follower && self.lineage_for(peer).holds(peer, index) == Some(true) {
            self.raw.raft.raft_log.commit_to(index);
        }
    }

    /// Takes the terms from the `sender` of the snapshot that ends at `at`, if raft-rs has just accepted that snapshot.
    pub fn adopt_terms(&mut self, at: EntryId, sender: Option<Lineage>) {
        if !self.has_accepted_snapshot() || (self.last_index(), self.last_term()) != (at.index, at.term) {
            return;
        }
        // A sender that knows no term sends no lineage.
        let sender = sender.unwrap_or_else(|| Lineage {
            forced_ms: self.terms.forced_ms,
            ..Lineage::default()
        });
        let mut terms = Lineage {
            known_from: None,
            earlier_terms: Vec::new(),
            ..sender
        };
        terms.truncate(at.index);
        if terms.end() != (at.term, at.index) {
            terms.terms = Lineage::ending_at(at.index, at.term).terms;
        }
        self.terms = Arc::new(terms);
    }

    /// Adds the terms that the sender of a snapshot has omitted, from the lineage of the `installed` state.
    pub fn adopt_earlier_terms(&mut self, installed: &Lineage) {
        let first = self.terms.terms.first();
        // A later snapshot may have been accepted meanwhile.
        let Some(first) = first.filter(|first| first.index <= installed.last_index) else {
            return;
        };
        let earlier = &installed.terms[..installed.terms.partition_point(|start| start.term < first.term)];
        // The state also knows where the first term begins, which a sender that has only its last entry does not.
        if let Some(same) = installed.terms.get(earlier.len()).filter(|same| same.matches(first)) {
            let known = earlier.iter().chain([same]).copied();
            Arc::make_mut(&mut self.terms).terms.splice(..1, known);
        }
    }

    /// Records the terms of the entries that raft-rs has added. It must run after every call that can add an entry of
    /// another term, while those entries are still unstable.
    pub(super) fn track_terms(&mut self) {
        // The histories were compared before any entry was accepted, so the same term means the same leader.
        if self.last_term() == self.terms.last_term().term {
            return;
        }
        if self.leads() {
            self.stamp_first_entry();
        }
        self.if_rolled_back = None;
        let unstable = &self.raw.raft.raft_log.unstable;
        let terms = Arc::make_mut(&mut self.terms);
        terms.truncate(unstable.offset - 1);
        if let Some(snapshot) = unstable.snapshot.as_ref().map(raft::eraftpb::Snapshot::get_metadata)
            && terms.last_term().term != snapshot.term
        {
            terms.terms = Lineage::ending_at(snapshot.index, snapshot.term).terms;
        }
        for entry in &unstable.entries {
            if entry.term != terms.last_term().term {
                terms.begin_term(term_start(entry));
            }
        }
    }

    /// Puts the term's ID into the empty entry that raft-rs appends after an election, and into its copies in the
    /// appends that raft-rs has queued.
    fn stamp_first_entry(&mut self) {
        let raft = &mut self.raw.raft;
        let term = raft.term;
        let entries = &raft.raft_log.unstable.entries;
        let Some(position) = entries.iter().position(|entry| entry.term == term) else {
            return;
        };
        let unstable = &mut raft.raft_log.unstable;
        let entry = &mut unstable.entries[position];
        unstable.entries_size -= entry_approximate_size(entry);
        let rolled_back = self.if_rolled_back.take().filter(|(index, _)| entry.index <= *index);
        let command = rolled_back.map(|(_, command)| command).or(self.first_command.take());
        entry.data = first_of_term(mix(self.seed ^ mix(term)) | 1, command);
        unstable.entries_size += entry_approximate_size(entry);
        let entry = entry.clone();
        raft.maybe_increase_uncommitted_size(std::slice::from_ref(&entry));
        let copies = raft.msgs.iter_mut().flat_map(|message| message.entries.iter_mut());
        for copy in copies.filter(|copy| (copy.index, copy.term) == (entry.index, term)) {
            copy.data = entry.data.clone();
        }
    }
}
