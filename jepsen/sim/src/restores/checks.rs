//! The invariants that keep two histories apart. They compare the content of logs, which no member does.

use proto::node::{TermStart, peer_frame::Body};
use replica::{Input, MemberId, Outgoing, Role, auto::Disposal};

use crate::{
    entries::Position,
    member::Process,
    world::{Index, World, index_of},
};

impl Process {
    /// Returns the last entry that the member knows to be committed.
    pub fn committed(&self) -> Position {
        // The entries that follow a snapshot may come in the next output.
        let index = self.replica.status().committed;
        self.entries.at(index.min(self.entries.last().index))
    }
}

impl World {
    pub fn running(&self, index: Index) -> Option<&Process> {
        self.nodes[index].process.as_ref()
    }

    /// Checks that a member's lineage describes its log, and that it has diverged only after a restore.
    pub fn check_lineage(&self, index: Index) {
        let process = self.running(index).expect("the member has just stepped");
        let (status, actual) = (process.replica.status(), &process.entries.terms);
        let terms = &status.terms.terms;
        let terms = terms.strip_prefix(&[TermStart::default()]).unwrap_or(terms);
        // A snapshot's terms arrive with its state, except for those that are among its sender's latest.
        let is_awaited = actual.ends_with(terms) || matches!(terms, [TermStart { id: 0, .. }, ..]);
        let is_installing = is_awaited && status.applied < status.committed;
        assert!(
            (actual == terms || is_installing) && status.last_index == process.entries.last().index,
            "member {index} has the lineage {:?}, but its log has the terms {actual:?}",
            status.lineage()
        );
        assert!(
            !status.is_diverged || self.epoch.may_fork,
            "member {index} has diverged without a restore"
        );
    }

    /// Checks that a leader counts each member only for entries that the member holds, or held before a rollback.
    pub fn check_matched(&self, index: Index) {
        let process = self.running(index).expect("the member has just stepped");
        if !self.epoch.may_fork || process.replica.status().role != Role::Leader {
            return;
        }
        for member in &process.table.members {
            let matched = process.entries.at(process.replica.matched(MemberId(member.id)));
            assert!(
                self.nodes[index_of(member.id)].has_stored(matched),
                "leader {index} counts member {} for entry {}, which it does not hold",
                index_of(member.id),
                matched.index
            );
        }
    }

    /// Checks that a member that serves a linearizable read has the history of its leader.
    pub fn check_reader(&self, index: Index) {
        let process = self.running(index).expect("the member has just stepped");
        let leader = process.replica.status().leader.map(|leader| index_of(leader.0));
        if let Some(leader) = leader.filter(|leader| self.leads(*leader)) {
            let applied = self.branch(index).entries.at(process.store().applied().index);
            assert!(
                self.running(leader).is_some_and(|led| led.entries.holds(applied)),
                "member {index} serves a read from another history than that of its leader {leader}"
            );
        }
    }

    /// Checks that the winner of a unanimous election has the newest log, and all that the voters have committed.
    /// `frames` are those of the step in which it became leader.
    pub fn check_unanimous_winner(&mut self, leader: Index, term: u64, frames: &[Outgoing]) {
        let mut bodies = frames.iter().map(|outgoing| &outgoing.frame.body);
        if !bodies.any(|body| matches!(body, Some(Body::Recovered(recovered)) if recovered.is_unanimous)) {
            return;
        }
        self.judge.restores.unanimous_elections += 1;
        let winner = self.running(leader).expect("the member has just stepped");
        let earlier = winner.entries.terms.iter().find(|start| start.term == term);
        let log = winner.entries.up_to(earlier.map_or(u64::MAX, |start| start.index - 1));
        let voters = winner.replica.status().voters.iter().map(|id| index_of(id.0));
        for (index, voter) in voters.filter_map(|index| Some((index, self.running(index)?))) {
            // A paused winner may count its votes after the voters have moved on.
            assert!(
                index == leader
                    || voter.replica.status().term > term
                    || (log.end() >= voter.entries.end() && log.holds(voter.committed())),
                "member {leader} has won a unanimous election, although member {index} has a newer log"
            );
        }
    }

    /// Checks what a removed member does with its data. `peers` are the members that have reported a leader to it.
    pub fn check_disposal(&self, index: Index, disposal: Disposal, peers: &[Index]) {
        let Some((_, committed, last)) = self.nodes[index].auto.held else {
            return;
        };
        let has_writes =
            |peer: &Index| self.branch(*peer).entries.holds(committed) || self.nodes[*peer].has_stored(committed);
        assert!(
            disposal != Disposal::SetAside || peers.iter().any(has_writes),
            "member {index} sets its data aside for deletion, although the cluster lacks its entry {}",
            committed.index
        );
        // No member can tell an entry that Raft has overwritten from one that a restored quorum has forgotten.
        let is_overwritten = |peer: &Index| !self.branch(*peer).entries.holds(last);
        let is_too_old = |peer: &Index| {
            let process = self.running(*peer);
            process.is_some_and(|process| process.replica.status().lineage().omits(last.index))
        };
        let is_unclear = peers.iter().any(|peer| is_overwritten(peer) || is_too_old(peer));
        assert!(
            disposal != Disposal::Keep || self.epoch.may_fork || is_unclear,
            "member {index} keeps its data for an operator, although nothing was lost"
        );
    }

    /// Returns whether the member's next input proves that its log has lost entries. The member must then fence itself.
    /// Waiting for a forgotten vote or entry to cause harm would find a missing fence in very few seeds.
    pub fn receives_proof_of_rollback(&self, index: Index) -> bool {
        let process = self.running(index).expect("the member is about to step");
        let status = process.replica.status();
        let Some(Input::Frame { from, frame }) = process.inbox.first() else {
            return false;
        };
        // The watermarks of an abandoned history prove nothing.
        self.epoch.began.is_zero()
            && status.voters.contains(from)
            && frame
                .receiver_watermark
                .is_some_and(|had| had.index > status.last_index)
    }
}
