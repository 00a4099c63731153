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

use proto::node::{Lane, PeerFrame, Recovered, Watermark, peer_frame::Body};
use raft::{
    INVALID_ID,
    eraftpb::{Entry, Message, MessageType},
};

use super::{Outgoing, Time, replica::Replica};
use crate::{
    limits,
    log::{EntryId, LogReader},
};

/// The highest watermark that each peer has announced, by member ID.
pub type Watermarks = BTreeMap<u64, Watermark>;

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
pub(super) struct Rollback {
    peers: Watermarks,
    /// Whether `peers` has changed since it was last put in an output.
    has_changed: bool,
    announced_at: Time,
    fence: Option<Fence>,
    /// The watermark up to which a finished recovery has excused this member, which may still be catching up.
    excused: Watermark,
    /// The index of that recovery's barrier.
    barrier: u64,
    /// The recoveries that this member handles as leader, by member ID.
    recoveries: BTreeMap<u64, Recovery>,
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

impl Rollback {
    pub fn is_fenced(&self) -> bool {
        self.fence.is_some()
    }

    pub fn watermark_of(&self, peer: u64) -> Option<Watermark> {
        self.peers.get(&peer).copied()
    }

    pub fn take_changed(&mut self) -> Option<Watermarks> {
        std::mem::take(&mut self.has_changed).then(|| self.peers.clone())
    }
}

impl<W, R: LogReader> Replica<W, R> {
    /// Sets the watermarks that an earlier run has stored. Call it before the first step.
    pub fn restore_watermarks(&mut self, watermarks: Watermarks) {
        self.rollback.peers = watermarks;
    }

    /// Sends this member's watermark to all peers if that is due. An unchanged watermark is repeated, because frames
    /// can be lost and because the frame also tells the peer its own watermark.
    pub(super) fn announce_watermark(&mut self) {
        let is_due = self.now.saturating_sub(self.rollback.announced_at) >= limits::WATERMARK_EVERY;
        let is_durable = self.is_persisted(self.disk.term_since) && self.snapshots.installing.is_none();
        if !is_due || !is_durable {
            return;
        }
        self.rollback.announced_at = self.now;
        let table = &self.members.table;
        self.rollback.peers.retain(|peer, _| !table.removed.contains(peer));
        self.rollback.recoveries.retain(|peer, _| table.member(*peer).is_some());
        // Only a committed entry stays in the log for good.
        let log = &self.raw.raft.raft_log;
        let index = log.committed.min(log.persisted);
        let Ok(entry_term) = log.term(index) else { return };
        let own = Watermark {
            term: self.disk.hard_state.term,
            entry_term,
            index,
        };
        for peer in table.members.iter().filter(|peer| peer.id != self.id) {
            self.frames.push(Outgoing {
                to: peer.id,
                lane: Lane::Bulk,
                frame: PeerFrame {
                    receiver_watermark: self.rollback.watermark_of(peer.id),
                    ..Body::Watermark(own).into()
                },
            });
        }
    }

    pub(super) fn record_watermark(&mut self, peer: u64, announced: Watermark) {
        let known = self.rollback.peers.entry(peer).or_default();
        if !covers(*known, announced) {
            *known = higher(*known, announced);
            self.rollback.has_changed = true;
        }
    }

    /// Fences this member if it has less than `evidence`, a watermark that a peer has stored for it.
    pub(super) fn check_watermark(&mut self, evidence: Watermark) {
        let log = &self.raw.raft.raft_log;
        let own = Watermark {
            term: self.raw.raft.term,
            entry_term: log.last_term(),
            index: log.last_index(),
        };
        if !covers(higher(own, self.rollback.excused), evidence) && !kv::mutants::is("watermarks-ignored") {
            self.fence(evidence);
        }
    }

    fn fence(&mut self, evidence: Watermark) {
        if let Some(fence) = &mut self.rollback.fence {
            fence.evidence = higher(fence.evidence, evidence);
            return;
        }
        // No other member could lead a recovery.
        if self.voters() == [self.id] {
            return;
        }
        let nonce = self.new_request();
        self.rollback.fence = Some(Fence { nonce, evidence });
        self.status.rollbacks += 1;
        self.leaders.vacancy = None;
        let term = self.raw.raft.term;
        self.raw.raft.become_follower(term, INVALID_ID);
    }

    /// Returns whether `message` may be passed to raft-rs. A fenced member answers a heartbeat by requesting recovery.
    pub(super) fn passes_fence(&mut self, message: &mut Message) -> bool {
        let is_heartbeat = message.get_msg_type() == MessageType::MsgHeartbeat;
        let log = &self.raw.raft.raft_log;
        let committed = log.committed;
        // A leader never sends a commit index above what this member has acknowledged. This detects a rollback by
        // less than one announcement interval, provided that the leader has not changed.
        let has_lost = is_heartbeat && message.term >= self.raw.raft.term && message.commit > log.last_index();
        if has_lost {
            self.fence(Watermark::default());
        }
        if let Some(Fence { nonce, .. }) = self.rollback.fence {
            if is_heartbeat {
                self.send_body(message.from, Body::Recover(nonce));
            }
            return false;
        }
        if is_heartbeat && committed < self.rollback.barrier {
            // A delayed heartbeat may rely on the old match index, and this log may hold other entries there. Appends
            // carry the commit index safely.
            message.commit = message.commit.min(committed);
        }
        !has_lost
    }

    /// Handles a fenced member's request for recovery, which the member repeats until the recovery is finished.
    pub(super) fn recover_peer(&mut self, peer: u64, nonce: u64) {
        if !self.leads() || self.raw.raft.prs().get(peer).is_none() {
            return;
        }
        let term = self.raw.raft.term;
        let recoveries = &mut self.rollback.recoveries;
        recoveries.retain(|_, recovery| recovery.barrier.term == term);
        let Some(recovery) = recoveries.get(&peer).copied().filter(|known| known.nonce == nonce) else {
            if let Some(barrier) = self.append_entry(Entry::default()) {
                let recovery = Recovery {
                    nonce,
                    barrier,
                    is_finished: false,
                };
                self.rollback.recoveries.insert(peer, recovery);
            }
            return;
        };
        if !recovery.is_finished {
            if !self.have_all_voters_reached(recovery.barrier.index) {
                return;
            }
            self.forget_progress(peer);
            let is_finished = true;
            self.rollback.recoveries.insert(
                peer,
                Recovery {
                    is_finished,
                    ..recovery
                },
            );
        }
        let barrier = recovery.barrier.index;
        self.send_body(peer, Body::Recovered(Recovered { nonce, term, barrier }));
    }

    /// Returns whether every voter that is not fenced has the entry `barrier`. The leader must have applied the entry,
    /// so that it knows of all voters that earlier entries have added.
    fn have_all_voters_reached(&self, barrier: u64) -> bool {
        let raft = &self.raw.raft;
        let is_fenced = |voter: &u64| self.rollback.recoveries.get(voter).is_some_and(|own| !own.is_finished);
        let has_barrier = |voter: &u64| raft.prs().get(*voter).is_some_and(|own| own.matched >= barrier);
        raft.raft_log.applied >= barrier
            && !self.members.are_changing()
            && self.voters().iter().all(|voter| is_fenced(voter) || has_barrier(voter))
    }

    /// Makes raft-rs search for the end of `peer`'s log, as a new leader does.
    fn forget_progress(&mut self, peer: u64) {
        let next = self.raw.raft.raft_log.last_index() + 1;
        if let Some(progress) = self.raw.raft.mut_prs().get_mut(peer) {
            progress.matched = 0;
            progress.become_probe();
            progress.next_idx = next;
        }
    }

    /// Lifts the fence if `recovered` answers this member's current request.
    pub(super) fn finish_recovery(&mut self, recovered: Recovered) {
        let Some(fence) = self.rollback.fence.take_if(|fence| fence.nonce == recovered.nonce) else {
            return;
        };
        let reached = Watermark {
            term: recovered.term,
            entry_term: recovered.term,
            index: recovered.barrier,
        };
        self.rollback.excused = higher(reached, fence.evidence);
        self.rollback.barrier = recovered.barrier;
        // No vote needs to be restored: all other voters have accepted this term's leader, so none can campaign in it.
        let term = self.raw.raft.term.max(self.rollback.excused.term);
        self.raw.raft.become_follower(term, INVALID_ID);
    }

    fn send_body(&mut self, to: u64, body: Body) {
        let (lane, frame) = (Lane::Urgent, PeerFrame::from(body));
        self.frames.push(Outgoing { to, lane, frame });
    }
}
