//! Tracks which member leads, as far as this member knows.

use raft::{
    CAMPAIGN_TRANSFER,
    eraftpb::{Message, MessageType},
};

use super::timing::AdaptiveTiming;
use crate::{
    consensus::Raft,
    limits,
    member_id::MemberId,
    status::RaftStatus,
    time::{ProcessStall, Time},
};

/// This member's knowledge of the current leader and of past leaders.
#[derive(Default)]
pub struct KnownLeader {
    /// The leader at the last call to `observe`.
    current: Option<MemberId>,
    /// When this member lost its leader. `None` while a leader is known, and before the first leader is known.
    none_since: Option<Time>,
    /// The most recent known leader. Until there is one, it holds the term at startup.
    last_elected: Tenure,
    /// The last leader that resigned.
    resigned: Tenure,
    /// The member that has sent nothing since its connection broke.
    unheard: Option<MemberId>,
    /// The latest term whose election a leadership transfer started.
    transfer_term: u64,
    elections: u64,
    transfers: u64,
}

/// A term and its leader, if that is known.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Tenure {
    pub leader: Option<MemberId>,
    pub term: u64,
}

impl Tenure {
    /// Returns whether this is the tenure of `member` in `term`.
    pub fn is(self, member: MemberId, term: u64) -> bool {
        self.leader == Some(member) && self.term == term
    }
}

/// A change of the known leader, including its loss.
pub struct LeaderChange {
    pub previous: Option<MemberId>,
    /// The new leader if it has won an election, and `None` if this member only lost or regained contact with a leader.
    pub elected: Option<MemberId>,
}

impl KnownLeader {
    pub fn new(term: u64) -> Self {
        Self {
            last_elected: Tenure { leader: None, term },
            ..Self::default()
        }
    }

    /// Returns how the leader inside raft-rs has changed since the last call.
    pub fn observe(&mut self, raft: &Raft, now: Time) -> Option<LeaderChange> {
        let (leader, term) = (raft.leader(), raft.term());
        if leader == self.current {
            return None;
        }
        let elected = leader.filter(|leader| !self.last_elected.is(*leader, term));
        if elected.is_some() {
            self.last_elected = Tenure { leader, term };
            self.elections += 1;
        }
        self.none_since = leader.is_none().then_some(now);
        let previous = std::mem::replace(&mut self.current, leader);
        Some(LeaderChange { previous, elected })
    }

    pub fn last_elected(&self) -> Tenure {
        self.last_elected
    }

    /// Records that a frame has arrived from `peer`.
    pub fn record_contact(&mut self, peer: MemberId) {
        self.unheard.take_if(|unheard| *unheard == peer);
    }

    pub fn connection_lost(&mut self, peer: MemberId) {
        self.unheard = Some(peer);
    }

    /// Returns the leader to forward writes to. A leader that has sent nothing since its connection broke is probably
    /// down. Writes then wait for the next leader instead of being forwarded and lost.
    pub fn forward_target(&self, raft: &Raft) -> Option<MemberId> {
        raft.leader()
            .filter(|leader| *leader != raft.id() && self.unheard != Some(*leader))
    }

    /// Records that `peer` has resigned in `term`. Returns whether this member has thereby lost its leader.
    pub fn record_resignation(&mut self, peer: MemberId, term: u64, raft: &Raft) -> bool {
        let leader = Some(peer);
        self.resigned = Tenure { leader, term };
        leader == raft.leader() && term == raft.term() && !raft.leads()
    }

    pub fn has_resigned(&self, peer: MemberId, term: u64) -> bool {
        self.resigned.is(peer, term)
    }

    /// Counts the election that `message` belongs to, if a leadership transfer started it. Returns the sender if it is
    /// the candidate in that election.
    pub fn notice_transfer(&mut self, message: &Message) -> Option<MemberId> {
        let (term, candidate) = match message.get_msg_type() {
            MessageType::MsgTimeoutNow => (message.term + 1, None),
            MessageType::MsgRequestVote if message.context == CAMPAIGN_TRANSFER => {
                (message.term, Some(MemberId(message.from)))
            }
            _ => return None,
        };
        if term > self.transfer_term {
            self.transfer_term = term;
            self.transfers += 1;
        }
        candidate
    }

    /// Returns whether this member is between two leaders because of a transfer that has not timed out.
    pub fn awaits_transfer(&self, raft: &Raft, timing: &AdaptiveTiming, now: Time) -> bool {
        let is_recent = |since: Time| now.saturating_sub(since) < timing.current().election;
        self.transfer_term == raft.term() && self.none_since.is_some_and(is_recent)
    }

    /// Returns whether this member has lost its leader so recently that an election may still be running.
    pub fn was_just_lost(&self, timing: &AdaptiveTiming, now: Time) -> bool {
        let election = timing.current().round_trip * limits::ELECTION_ROUND_TRIPS;
        let timeout = limits::LEADERLESS_MAX.max(timing.flags().election / 2) + election;
        self.none_since.is_some_and(|since| now.saturating_sub(since) < timeout)
    }

    pub fn discount(&mut self, stall: ProcessStall) {
        if let Some(since) = &mut self.none_since {
            stall.discount(since);
        }
    }

    pub fn report(&self, status: &mut RaftStatus) {
        status.leader_changes = self.elections;
        status.leader_transfers = self.transfers;
    }
}
