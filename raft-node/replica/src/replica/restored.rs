//! Connects the concerns that deal with disks restored from copies: the comparison of histories, the fence of a
//! rolled-back member, and the unanimous election.

use std::collections::BTreeSet;

use kv::{View, backup::Import, engine::Engine};
use proto::{
    RAISE_REVISION_FROM,
    node::{Lane, PeerFrame, Place, RaiseRevision, Watermark, command::Op, peer_frame::Body},
};
use raft::eraftpb::{Message, MessageType};

use super::state::Replica;
use crate::{elections::unanimous::Standing, member_id::MemberId, replication::history::Stamp};

impl<W> Replica<W> {
    /// Notes the last position in the cluster's archive. Call it before the first step, with the member's own `state`.
    ///
    /// Only committed entries are archived, so a leader that lacks one shows that a quorum was rolled back. Its first entry
    /// then raises the revision above the archive's, before any member serves a client.
    pub fn note_archived<E: Engine>(&mut self, archived: Place, state: &View<E>) {
        // A higher revision is either current, or was raised already.
        if archived.revision < state.revision() || state.membership().version < RAISE_REVISION_FROM {
            return;
        }
        let raise = Op::RaiseRevision(RaiseRevision {
            amount: archived.revision - state.revision() + Import::STEP,
            cause: None,
        });
        self.raft.begin_term_if_lacking(archived.index, raise.into());
    }

    /// Returns whether a frame with `stamp` is of this member's history. Any other frame must be ignored.
    pub(super) fn is_of_same_history(&mut self, from: MemberId, stamp: &Stamp) -> bool {
        let was_diverged = self.history.is_diverged();
        if let Some(peer) = &stamp.lineage {
            self.history.record(from, peer, self.members.table());
        }
        let is_same = self.history.admits(stamp, &mut self.raft);
        if self.history.is_diverged() && !was_diverged {
            self.withdraw_evidence();
        }
        if !is_same {
            self.rollback.forget_witness(from);
        } else if let Some(peer) = stamp.lineage.as_ref().filter(|_| self.rollback.is_fenced()) {
            // A fenced member follows no leader. Without the peer's commit index, it might never find out that it
            // belongs to a new history, and stay fenced by a witness of the abandoned one.
            self.raft.learn_commits(peer);
            self.rollback.recheck_witnesses(from, peer, &self.raft.lineage());
        }
        is_same
    }

    /// Returns whether `stamp` omits terms that could show another history, and if so requests them.
    pub(super) fn requests_earlier_terms(&mut self, from: MemberId, stamp: &Stamp) -> bool {
        let is_unclear = (stamp.lineage.as_ref()).is_some_and(|peer| peer.omits(self.raft.committed()));
        if is_unclear {
            self.outbox.send(from, Lane::Urgent, self.lineage_frame());
        }
        is_unclear
    }

    /// Shows every peer the abandoned history, before this member falls silent. A peer that it has fenced would otherwise
    /// wait for it.
    fn withdraw_evidence(&mut self) {
        let members = self.members.table().members.iter().map(|member| MemberId(member.id));
        for peer in members.filter(|peer| *peer != self.raft.id()) {
            // A response to a leader takes either lane, and must not arrive after this frame.
            for lane in [Lane::Urgent, Lane::Bulk] {
                self.outbox.send(peer, lane, self.lineage_frame());
            }
        }
    }

    /// Returns a frame that tells nothing but this member's lineage.
    fn lineage_frame(&self) -> PeerFrame {
        PeerFrame {
            lineage: Some(self.raft.lineage()),
            ..Body::Watermark(Watermark::default()).into()
        }
    }

    pub(super) fn check_watermark(&mut self, witness: MemberId, evidence: Watermark) {
        self.rollback
            .check_watermark(witness, evidence, &mut self.raft, &mut self.outbox, self.now);
    }

    /// Returns whether `message` may be passed to raft-rs. Handles the votes of a unanimous election.
    pub(super) fn is_safe_after_restore(&mut self, message: &mut Message, stamp: &Stamp) -> bool {
        let (from, term) = (MemberId(message.from), message.term);
        if stamp.would_drop_commits(message, &self.raft) || stamp.acknowledges_other_entry(message, &self.raft) {
            return false;
        }
        match (message.get_msg_type(), &stamp.lineage) {
            (MessageType::MsgRequestVoteResponse, _)
                if !message.reject && self.unanimous.is_campaigning(term, &self.raft) =>
            {
                self.count_vote(from, term, None);
                return false;
            }
            (MessageType::MsgRequestVote, Some(candidate)) => {
                if let Some(vote) = self.rollback.endorse(term, candidate, &self.raft) {
                    // The vote is not stored, so it must end this member's own campaign in an earlier term.
                    self.raft.become_follower();
                    self.outbox.send(from, Lane::Urgent, Body::Endorsement(vote).into());
                }
            }
            _ => {}
        }
        let is_forgotten = stamp.relies_on_forgotten(message, &self.raft);
        self.rollback
            .admits((message, is_forgotten), &mut self.raft, &mut self.outbox, self.now)
    }

    /// Counts a vote in a unanimous election. `nonce` is set if the voter is fenced.
    pub(super) fn count_vote(&mut self, voter: MemberId, term: u64, nonce: Option<u64>) {
        if !self.unanimous.is_campaigning(term, &self.raft) {
            return;
        }
        let Some(nonces) = self.unanimous.count(voter, nonce, &self.raft) else {
            return;
        };
        // The rolled-back voters may have acknowledged writes that no copy holds. The first entry lifts their fences, so
        // no member serves a client without the raise.
        let raise = Op::RaiseRevision(RaiseRevision {
            amount: Import::STEP,
            cause: None,
        });
        let is_supported = self.members.table().version >= RAISE_REVISION_FROM;
        self.raft.win_with(is_supported.then(|| raise.into()));
        if self.raft.leads() {
            self.rollback.won_unanimously(&nonces, &self.raft, &mut self.outbox);
        }
    }

    pub(super) fn recover_peer(&mut self, peer: MemberId, nonce: u64) {
        let is_changing = self.members.are_changing();
        if let Some(recovered) = self.rollback.recover_peer(peer, nonce, &mut self.raft, is_changing) {
            self.outbox.send(peer, Lane::Urgent, Body::Recovered(recovered).into());
        }
    }

    /// Sends the announcements that are due, and starts a unanimous election if one is needed.
    pub(super) fn tick_recovery(&mut self) {
        let (timeout, now) = (self.timing.current().election, self.now);
        self.rollback.lift_if_caught_up(&self.raft);
        if self.snapshots.is_installing() || self.history.is_diverged() {
            return;
        }
        let table = self.members.table();
        if let Some(term) = self.durability.durable_term() {
            self.rollback.announce(term, &self.raft, table, &mut self.outbox, now);
        }
        if self.raft.leader().is_some() || !self.unanimous.take_announcement(timeout, now) {
            return;
        }
        let own = Standing {
            state: self.rollback.leaderless(&self.raft, now),
            lineage: self.raft.lineage(),
        };
        // The newest log may be that of a voter that joined after this member's copy was taken.
        let members = table.members.iter().map(|member| member.id);
        let peers: BTreeSet<_> = members.chain(self.unanimous.peers()).map(MemberId).collect();
        for peer in peers.into_iter().filter(|peer| *peer != self.raft.id()) {
            let frame = PeerFrame {
                lineage: Some(own.lineage.clone()),
                receiver_watermark: self.rollback.watermark_of(peer),
                ..Body::Leaderless(own.state.clone()).into()
            };
            self.outbox.send(peer, Lane::Urgent, frame);
        }
        // As in any election, the candidate must know of every committed membership change.
        if self.may_lead() && self.raft.applied() == self.raft.committed() && !self.members.are_changing() {
            self.unanimous.campaign_if_due(own, table, &mut self.raft, timeout, now);
        }
    }
}
