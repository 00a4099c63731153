//! Detects that this member's disk was rolled back to an earlier copy, and makes the member safe again.
//!
//! Raft assumes that a member remembers its votes and the entries that it acknowledged. A member that was restored from
//! an old copy has forgotten some of both, and cannot tell. So every member announces its *watermark*: a term and a
//! committed entry that are durable. Its peers store the watermark and attach it to every Raft message that they send
//! to the member. A member whose log or term is below that watermark is *fenced*: it drops all Raft messages, so it
//! neither votes nor counts toward a quorum.
//!
//! ```text
//!   fenced member                    leader, elected without it
//!   Recover(nonce)              -->  appends an empty entry, the barrier
//!                                    waits until every other voter has the barrier
//!   follows the leader's term   <--  Recovered(nonce, barrier); forgets the member's old match index
//! ```
//! A quorum would not be enough. Any voter may be a candidate that holds one of the forgotten votes, and stops being
//! one only when it accepts this leader. Once all have the barrier, they also have every entry that the member may have
//! acknowledged, so the member is an ordinary lagging follower. A voter that is itself fenced is not waited for,
//! because it is no candidate.
//!
//! If too many voters are fenced for any such leader, `elections/unanimous.rs` elects the one with the newest log. The
//! fenced members then follow it, and each stays fenced until it has that leader's first entry.
//!
//! The fence is not stored. A fenced member writes nothing until it has a leader, so the same watermark fences it again
//! after a restart.

use std::collections::BTreeMap;

use proto::node::{
    Endorsement, Lane, Leaderless, Lineage, Membership, PeerFrame, Recovered, Watermark, peer_frame::Body,
};
use raft::eraftpb::{Message, MessageType};

use super::history::{Kinship, is_from_leader, kinship};
use crate::{
    consensus::Raft, limits, log::EntryId, member_id::MemberId, outbox::Outbox, output::Watermarks, status::RaftStatus,
    time::Time,
};

/// Returns whether a member that has reached `own` still has everything that `wanted` stands for.
pub fn covers(own: Watermark, wanted: Watermark) -> bool {
    higher(own, wanted) == own
}

/// Returns whether a member in `term` whose log is `own` has lost something that `evidence`, its watermark, stands for.
pub fn has_lost(term: u64, own: &Lineage, evidence: Watermark) -> bool {
    let term_at = |index| own.term_at(index).map(|start| start.term);
    // An uncommitted entry of a later term proves nothing, because it may have been written after the rollback.
    // If the committed entry is too old for the lineage, its index decides.
    let committed_term = term_at(own.committed).unwrap_or(evidence.entry_term);
    let has_entry = (committed_term, own.committed) >= (evidence.entry_term, evidence.index)
        || term_at(evidence.index) == Some(evidence.entry_term);
    (term < evidence.term || !has_entry) && !kv::mutants::is("watermarks-ignored")
}

/// Returns the lowest watermark that covers both arguments. Entries are ordered by term and then by index, as in Raft's
/// election restriction.
fn higher(a: Watermark, b: Watermark) -> Watermark {
    let (entry_term, index) = (a.entry_term, a.index).max((b.entry_term, b.index));
    Watermark {
        term: a.term.max(b.term),
        entry_term,
        index,
    }
}

/// The state of rollback detection and recovery.
#[derive(Default)]
pub struct Rollback {
    peers: Watermarks,
    /// Whether `peers` has changed since it was last put in an output.
    has_changed: bool,
    announced_at: Time,
    fence: Option<Fence>,
    /// The watermark up to which a finished recovery has excused this member, which may still be catching up.
    excused: Watermark,
    /// The index of that recovery's barrier.
    barrier: u64,
    /// The recoveries that this member handles as leader.
    recoveries: BTreeMap<MemberId, Recovery>,
    times_fenced: u64,
}

/// The reason why this member is fenced.
struct Fence {
    /// Identifies this recovery, so that the response to an earlier one cannot end it.
    nonce: u64,
    /// The highest watermark that a peer has presented.
    evidence: Watermark,
    /// The peers that have shown the rollback, and when each last did.
    witnesses: BTreeMap<MemberId, Time>,
    /// The last lineage of each peer.
    lineages: BTreeMap<MemberId, Lineage>,
    /// The response of the unanimously elected leader that this member is catching up with.
    follows: Option<Recovered>,
}

#[derive(Clone, Copy)]
struct Recovery {
    nonce: u64,
    barrier: EntryId,
    is_finished: bool,
    is_unanimous: bool,
}

impl Recovery {
    fn response(self) -> Recovered {
        Recovered {
            nonce: self.nonce,
            term: self.barrier.term,
            barrier: self.barrier.index,
            is_unanimous: self.is_unanimous,
        }
    }
}

/// Exchanging watermarks.
impl Rollback {
    pub fn restore_watermarks(&mut self, watermarks: Watermarks) {
        self.peers = watermarks;
    }

    pub fn watermark_of(&self, peer: MemberId) -> Option<Watermark> {
        self.peers.get(&peer).copied()
    }

    pub fn take_changed_watermarks(&mut self) -> Option<Watermarks> {
        std::mem::take(&mut self.has_changed).then(|| self.peers.clone())
    }

    pub fn record_watermark(&mut self, peer: MemberId, announced: Watermark) {
        let known = self.peers.entry(peer).or_default();
        if !covers(*known, announced) {
            *known = higher(*known, announced);
            self.has_changed = true;
        }
    }

    /// Sends this member's watermark to all peers if that is due. An unchanged watermark is repeated, because frames
    /// can be lost and because the frame also tells the peer its own watermark.
    pub fn announce(&mut self, durable_term: u64, raft: &Raft, table: &Membership, outbox: &mut Outbox, now: Time) {
        if now.saturating_sub(self.announced_at) < limits::WATERMARK_EVERY {
            return;
        }
        self.announced_at = now;
        self.peers.retain(|peer, _| !table.removed.contains(&peer.0));
        self.recoveries.retain(|peer, _| table.member(peer.0).is_some());
        // Only a committed entry stays in the log for good.
        let index = raft.committed().min(raft.persisted());
        let Some(entry_term) = raft.term_at(index) else { return };
        let own = Watermark {
            term: durable_term,
            entry_term,
            index,
        };
        let members = table.members.iter().map(|member| MemberId(member.id));
        for peer in members.filter(|peer| *peer != raft.id()) {
            let frame = PeerFrame {
                receiver_watermark: self.watermark_of(peer),
                lineage: Some(raft.lineage()),
                ..Body::Watermark(own).into()
            };
            outbox.send(peer, Lane::Bulk, frame);
        }
    }
}

/// The fenced member's part.
impl Rollback {
    pub fn is_fenced(&self) -> bool {
        self.fence.is_some()
    }

    /// Fences this member if it has less than `evidence`, the watermark that `witness` has stored for it.
    pub fn check_watermark(
        &mut self,
        witness: MemberId,
        evidence: Watermark,
        raft: &mut Raft,
        outbox: &mut Outbox,
        now: Time,
    ) {
        // The first test spares almost every frame the copy of the lineage. Under load the entry is often evicted or
        // truncated, so the log is read only if the lineage does not reach back to it.
        let known = raft.terms().term_covering(evidence.index).map(|start| start.term);
        let is_plain = raft.term() >= evidence.term
            && evidence.index <= raft.last_index()
            && known.or_else(|| raft.term_at(evidence.index)) == Some(evidence.entry_term);
        if !is_plain && !covers(self.excused, evidence) && has_lost(raft.term(), &raft.lineage(), evidence) {
            self.fence(witness, evidence, raft, outbox, now);
        }
    }

    /// Returns whether `message` may be passed to raft-rs. `is_forgotten` tells that it relies on an entry that this
    /// member has acknowledged and no longer has. A fenced member answers a heartbeat by requesting recovery.
    pub fn admits(
        &mut self,
        (message, is_forgotten): (&mut Message, bool),
        raft: &mut Raft,
        outbox: &mut Outbox,
        now: Time,
    ) -> bool {
        let (from, kind) = (MemberId(message.from), message.get_msg_type());
        let is_heartbeat = kind == MessageType::MsgHeartbeat;
        // A leader never sends a commit index above what this member has acknowledged. This detects a rollback by
        // less than one announcement interval, provided that the leader has not changed.
        if is_forgotten || (is_heartbeat && message.term >= raft.term() && message.commit > raft.last_index()) {
            self.fence(from, Watermark::default(), raft, outbox, now);
            self.request_recovery(message, outbox);
            return false;
        }
        self.lift_if_caught_up(raft);
        if let Some(fence) = &self.fence
            && (!is_from_leader(message) || fence.follows.is_none_or(|leader| leader.term != message.term))
        {
            self.request_recovery(message, outbox);
            return false;
        }
        if is_heartbeat && raft.committed() < self.barrier {
            // A delayed heartbeat may rely on the old match index, and this log may hold other entries there. Appends
            // carry the commit index safely.
            message.commit = message.commit.min(raft.committed());
        }
        true
    }

    fn request_recovery(&self, message: &Message, outbox: &mut Outbox) {
        if let Some(fence) = &self.fence
            && message.get_msg_type() == MessageType::MsgHeartbeat
        {
            outbox.send(MemberId(message.from), Lane::Urgent, Body::Recover(fence.nonce).into());
        }
    }

    fn fence(&mut self, witness: MemberId, evidence: Watermark, raft: &mut Raft, outbox: &mut Outbox, now: Time) {
        // No other member could lead a recovery.
        if raft.voters() == [raft.id()] {
            return;
        }
        let fence = self.fence.get_or_insert_with(|| {
            self.times_fenced += 1;
            raft.become_follower();
            Fence {
                nonce: outbox.new_request_id(),
                evidence,
                witnesses: BTreeMap::new(),
                lineages: BTreeMap::new(),
                follows: None,
            }
        });
        fence.evidence = higher(fence.evidence, evidence);
        fence.witnesses.insert(witness, now);
    }

    /// Disregards the evidence of `peer`, which has another history. Its watermarks say nothing about this one.
    pub fn forget_witness(&mut self, peer: MemberId) {
        self.fence
            .take_if(|fence| fence.witnesses.remove(&peer).is_some() && fence.witnesses.is_empty());
    }

    /// Records the `lineage` of `peer`, and compares all recorded ones with this member's `own` again. A witness may have
    /// fallen silent before this member had committed enough to see that their histories differ.
    pub fn recheck_witnesses(&mut self, peer: MemberId, lineage: &Lineage, own: &Lineage) {
        let Some(fence) = &mut self.fence else { return };
        fence.lineages.insert(peer, lineage.clone());
        let is_forked = |_: &MemberId, theirs: &mut Lineage| kinship(own, theirs, false) == Kinship::Forked;
        let forked: Vec<_> = fence.lineages.extract_if(.., is_forked).collect();
        for (witness, _) in forked {
            self.forget_witness(witness);
        }
    }

    /// Handles the leader's response, if it answers this member's current request.
    pub fn finish_recovery(&mut self, recovered: Recovered, raft: &mut Raft) {
        let Some(fence) = self.fence.as_mut().filter(|fence| fence.nonce == recovered.nonce) else {
            return;
        };
        if recovered.is_unanimous {
            fence.follows = Some(recovered);
        } else {
            self.lift(recovered.term, recovered.barrier);
            // No vote needs to be restored: all other voters have accepted this term's leader, so none can campaign in
            // it.
            raft.become_follower_in(self.excused.term);
        }
    }

    /// Lifts the fence once the log reaches the term of a unanimously elected leader. It then has everything that any
    /// voter had.
    pub fn lift_if_caught_up(&mut self, raft: &Raft) {
        let leader = self.fence.as_ref().and_then(|fence| fence.follows);
        if let Some(leader) = leader.filter(|leader| raft.last_term() >= leader.term) {
            self.lift(leader.term, leader.barrier);
        }
    }

    fn lift(&mut self, term: u64, barrier: u64) {
        let Some(fence) = self.fence.take() else { return };
        let reached = Watermark {
            term,
            entry_term: term,
            index: barrier,
        };
        self.excused = higher(reached, fence.evidence);
        self.barrier = barrier;
    }

    /// Returns this member's state for its peers, while it has no leader. It names itself in place of a witness that
    /// has long been silent, so that no election waits forever for a member that is gone.
    pub fn leaderless(&self, raft: &Raft, now: Time) -> Leaderless {
        let name = |(witness, at): (&MemberId, &Time)| {
            let is_gone = now.saturating_sub(*at) >= limits::WITNESS_SILENCE_MAX;
            if is_gone { raft.id().0 } else { witness.0 }
        };
        Leaderless {
            term: self.highest_term(raft),
            witnesses: self.fence.iter().flat_map(|fence| &fence.witnesses).map(name).collect(),
        }
    }

    /// Returns the highest term that this member is known to have had.
    fn highest_term(&self, raft: &Raft) -> u64 {
        let forgotten = self.fence.as_ref().map_or(0, |fence| fence.evidence.term);
        forgotten.max(raft.term())
    }

    /// Returns a fenced member's vote for a candidate in `term` whose log is `candidate`. The vote is not stored. It need
    /// not be, because it counts only together with the stored votes of all other candidates.
    pub fn endorse(&self, term: u64, candidate: &Lineage, raft: &Raft) -> Option<Endorsement> {
        let nonce = self.fence.as_ref()?.nonce;
        let is_granted =
            raft.leader().is_none() && term > self.highest_term(raft) && candidate.supersedes(&raft.lineage());
        is_granted.then_some(Endorsement { term, nonce })
    }

    pub fn report(&self, status: &mut RaftStatus) {
        status.is_fenced = self.is_fenced();
        status.rollbacks = self.times_fenced;
    }
}

/// The leader's part.
impl Rollback {
    /// Handles a fenced member's request for recovery, which the member repeats until the recovery is finished. Returns
    /// the response once it is. `are_members_changing` tells that raft-rs lacks an applied membership change.
    pub fn recover_peer(
        &mut self,
        peer: MemberId,
        nonce: u64,
        raft: &mut Raft,
        are_members_changing: bool,
    ) -> Option<Recovered> {
        if !raft.leads() || raft.progress(peer).is_none() {
            return None;
        }
        let term = raft.term();
        self.recoveries.retain(|_, recovery| recovery.barrier.term == term);
        let known = self.recoveries.get(&peer).copied();
        let Some(mut recovery) = known.filter(|known| known.nonce == nonce) else {
            let recovery = Recovery {
                nonce,
                barrier: raft.propose_empty()?,
                is_finished: false,
                is_unanimous: false,
            };
            self.recoveries.insert(peer, recovery);
            return None;
        };
        let barrier = recovery.barrier.index;
        if !recovery.is_finished {
            if are_members_changing || !self.have_all_voters_reached(barrier, raft) {
                return None;
            }
            raft.forget_progress(peer);
            recovery.is_finished = true;
            self.recoveries.insert(peer, recovery);
        }
        Some(recovery.response())
    }

    /// Handles this member's unanimous election, in which the fenced voters voted with `nonces`.
    pub fn won_unanimously(&mut self, nonces: &BTreeMap<MemberId, u64>, raft: &Raft, outbox: &mut Outbox) {
        let (term, index) = (raft.term(), raft.last_index());
        self.lift(term, index);
        for (&peer, &nonce) in nonces {
            let recovery = Recovery {
                nonce,
                barrier: EntryId { index, term },
                is_finished: true,
                is_unanimous: true,
            };
            self.recoveries.insert(peer, recovery);
            // This connection carries the first append too, which must arrive later.
            outbox.send(peer, Lane::Bulk, Body::Recovered(recovery.response()).into());
        }
    }

    /// Returns whether every voter that is not fenced has the entry `barrier`. The leader must have applied the entry,
    /// so that it knows of all voters that earlier entries have added.
    fn have_all_voters_reached(&self, barrier: u64, raft: &Raft) -> bool {
        let is_fenced = |voter| self.recoveries.get(&voter).is_some_and(|own| !own.is_finished);
        let is_done = |voter| is_fenced(voter) || raft.matched(voter) >= barrier;
        raft.applied() >= barrier && raft.voters().into_iter().all(is_done)
    }
}
