//! Carries out the decisions about disk space in `replication::space`.

use proto::{DISCARD_STATE_FROM, Error, node::MemberSpace};
use raft::eraftpb::{Message, MessageType};

use super::state::Replica;
use crate::{limits, member_id::MemberId, status::Departure, time::Time};

/// The error of a request that a paused member refuses.
pub const PAUSED: Error =
    Error::Unavailable("dipper: this member is paused, because its disk is full: use another member");

/// The same for a member that has discarded its state. Its disk may have space by now.
pub const PAUSED_WITHOUT_STATE: Error = Error::Unavailable(
    "dipper: this member is paused until a leader sends it the data for which its disk was too full: use another member",
);

impl<W> Replica<W> {
    /// Updates the room of the quorum, and pauses or resumes this member.
    pub(super) fn check_space(&mut self) {
        let now = self.now;
        if self.raft.leads() {
            let accepted_puts = self.space.room().accepts_puts;
            self.space.measure_quorum(&self.raft, self.contacts.silence_max(), now);
            if accepted_puts && !self.space.room().accepts_puts {
                // The followers must stop forwarding puts now.
                self.raft.send_heartbeats();
            }
        }
        // The sizes of both the backlog and the state are about to change.
        if !self.snapshots.is_installing() {
            let is_cut_off = self.raft.leader().is_none() && !self.known_leader.was_just_lost(&self.timing, now);
            self.space.decide(&self.raft, is_cut_off, now);
        }
        if !self.space.is_paused() {
            return;
        }
        if self.raft.leads() {
            self.departures.expect(Departure::FullDisk, now);
            self.hand_over();
        } else if self.raft.applied() == self.raft.last_index() {
            // This member would not learn the outcome of these writes.
            let unsent = self.refusal_while_paused();
            self.responses.fail_writes(self.pending.expire(Time::MAX, &unsent));
        }
    }

    /// Returns the last committed entry that a quorum of reachable voters without `follower` holds, or 0 if there is none
    /// or the follower may not discard its state yet.
    pub(super) fn held_without(&self, follower: MemberId) -> u64 {
        let is_up = |id: MemberId| {
            if id == self.raft.id() {
                !self.space.is_paused()
            } else {
                self.contacts.reachable_for(id, self.now).is_some()
            }
        };
        let voters = self.raft.voters();
        let holders = voters.iter().filter(|id| **id != follower && is_up(**id));
        let mut matched: Vec<u64> = holders.map(|id| self.raft.matched(*id)).collect();
        matched.sort_unstable_by(|a, b| b.cmp(a));
        let is_allowed = self.members.table().version >= DISCARD_STATE_FROM;
        let held = matched.get(voters.len() / 2).filter(|_| is_allowed);
        held.map_or(0, |held| self.raft.committed().min(*held))
    }

    /// Records whether the sender of a frame is paused. A paused member says so in every frame.
    pub(super) fn notice_pause(&mut self, from: MemberId, space: Option<MemberSpace>) {
        let is_paused = space.is_some_and(|space| space.is_paused);
        self.contacts.record_pause(from, is_paused, self.now);
    }

    /// Returns whether `message` is dropped, because its response would only queue behind a log write that waits for
    /// space. The member still learns of new leaders, and keeps the current one, which tells it how much space it needs.
    pub(super) fn ignores_while_paused(&mut self, message: &Message) -> bool {
        if !self.space.is_paused() || self.durability.writes_in_flight() < limits::PAUSED_LOG_WRITES_MAX {
            return false;
        }
        let is_from_leader = self.raft.leader() == Some(MemberId(message.from)) && message.term == self.raft.term();
        if is_from_leader {
            self.raft.restart_election_timer();
        }
        is_from_leader || message.term < self.raft.term() || message.get_msg_type() == MessageType::MsgRequestPreVote
    }

    /// Returns the error for a write that this paused member has not executed.
    pub(super) fn refusal_while_paused(&self) -> Error {
        if self.space.room().delete_bytes == 0 {
            Error::NoSpace
        } else {
            PAUSED
        }
    }
}
