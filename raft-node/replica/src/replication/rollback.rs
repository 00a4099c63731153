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
//! The fence is not stored. A fenced member writes nothing, so the same watermark fences it again after a restart.

use std::collections::BTreeMap;

use proto::node::{Lane, Membership, PeerFrame, Recovered, Watermark, peer_frame::Body};
use raft::eraftpb::{Message, MessageType};

use crate::{
    consensus::Raft, limits, log::EntryId, member_id::MemberId, outbox::Outbox, output::Watermarks, status::RaftStatus,
    time::Time,
};

/// Returns whether a member that has reached `own` still has everything that `wanted` stands for.
pub fn covers(own: Watermark, wanted: Watermark) -> bool {
    higher(own, wanted) == own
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
#[derive(Clone, Copy)]
struct Fence {
    /// Identifies this recovery, so that the response to an earlier one cannot end it.
    nonce: u64,
    /// The highest watermark that a peer has presented.
    evidence: Watermark,
}

#[derive(Clone, Copy)]
struct Recovery {
    nonce: u64,
    barrier: EntryId,
    is_finished: bool,
}

/// The decision about an incoming Raft message.
pub enum FenceCheck {
    Pass,
    Drop,
    /// The message has revealed a rollback. It is dropped, and the member is now fenced.
    NewlyFenced,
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

    /// Fences this member if it has less than `evidence`, a watermark that a peer has stored for it. Returns whether
    /// the member is newly fenced.
    pub fn check_watermark(&mut self, evidence: Watermark, raft: &mut Raft, outbox: &mut Outbox) -> bool {
        let own = Watermark {
            term: raft.term(),
            entry_term: raft.last_term(),
            index: raft.last_index(),
        };
        let has_lost = !covers(higher(own, self.excused), evidence) && !kv::mutants::is("watermarks-ignored");
        has_lost && self.fence(evidence, raft, outbox)
    }

    /// Returns whether `message` may be passed to raft-rs. A fenced member answers a heartbeat by requesting recovery.
    pub fn check_message(&mut self, message: &mut Message, raft: &mut Raft, outbox: &mut Outbox) -> FenceCheck {
        let is_heartbeat = message.get_msg_type() == MessageType::MsgHeartbeat;
        // A leader never sends a commit index above what this member has acknowledged. This detects a rollback by
        // less than one announcement interval, provided that the leader has not changed.
        let has_lost = is_heartbeat && message.term >= raft.term() && message.commit > raft.last_index();
        let is_newly_fenced = has_lost && self.fence(Watermark::default(), raft, outbox);
        if is_heartbeat && let Some(Fence { nonce, .. }) = self.fence {
            outbox.send(MemberId(message.from), Lane::Urgent, Body::Recover(nonce).into());
        }
        if is_newly_fenced {
            return FenceCheck::NewlyFenced;
        }
        if has_lost || self.is_fenced() {
            return FenceCheck::Drop;
        }
        if is_heartbeat && raft.committed() < self.barrier {
            // A delayed heartbeat may rely on the old match index, and this log may hold other entries there. Appends
            // carry the commit index safely.
            message.commit = message.commit.min(raft.committed());
        }
        FenceCheck::Pass
    }

    /// Fences this member, and returns whether it is newly fenced.
    fn fence(&mut self, evidence: Watermark, raft: &mut Raft, outbox: &mut Outbox) -> bool {
        if let Some(fence) = &mut self.fence {
            fence.evidence = higher(fence.evidence, evidence);
            return false;
        }
        // No other member could lead a recovery.
        if raft.voters() == [raft.id()] {
            return false;
        }
        let nonce = outbox.new_request_id();
        self.fence = Some(Fence { nonce, evidence });
        self.times_fenced += 1;
        raft.become_follower();
        true
    }

    /// Lifts the fence if `recovered` answers this member's current request.
    pub fn finish_recovery(&mut self, recovered: Recovered, raft: &mut Raft) {
        let Some(fence) = self.fence.take_if(|fence| fence.nonce == recovered.nonce) else {
            return;
        };
        let reached = Watermark {
            term: recovered.term,
            entry_term: recovered.term,
            index: recovered.barrier,
        };
        self.excused = higher(reached, fence.evidence);
        self.barrier = recovered.barrier;
        // No vote needs to be restored: all other voters have accepted this term's leader, so none can campaign in it.
        raft.become_follower_in(self.excused.term);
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
        Some(Recovered { nonce, term, barrier })
    }

    /// Returns whether every voter that is not fenced has the entry `barrier`. The leader must have applied the entry,
    /// so that it knows of all voters that earlier entries have added.
    fn have_all_voters_reached(&self, barrier: u64, raft: &Raft) -> bool {
        let is_fenced = |voter| self.recoveries.get(&voter).is_some_and(|own| !own.is_finished);
        let is_done = |voter| is_fenced(voter) || raft.matched(voter) >= barrier;
        raft.applied() >= barrier && raft.voters().into_iter().all(is_done)
    }
}
