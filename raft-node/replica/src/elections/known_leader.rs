//! Tracks which member leads, as far as this member knows, and when it was last heard from.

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
    /// When the latest message arrived from `current`.
    heard_at: Time,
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
    /// The time since which the outcome of writes that were forwarded to an earlier leader is uncertain.
    pub doubted_since: Time,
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
        Some(LeaderChange {
            previous,
            elected,
            doubted_since: if previous.is_some() { self.heard_at } else { now },
        })
    }

    pub fn last_elected(&self) -> Tenure {
        self.last_elected
    }

    /// Records that a frame has arrived from `peer`.
    pub fn record_contact(&mut self, peer: MemberId, raft: &Raft, now: Time) {
        self.unheard.take_if(|unheard| *unheard == peer);
        if !raft.leads() && self.current == Some(peer) {
            self.heard_at = now;
        }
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
    pub fn record_resignation(
        &mut self,
        peer: MemberId,
        term: u64,
        raft: &Raft,
        timing: &AdaptiveTiming,
        now: Time,
    ) -> bool {
        let leader = Some(peer);
        self.resigned = Tenure { leader, term };
        let is_lost = leader == raft.leader() && term == raft.term() && !raft.leads();
        if is_lost {
            // The leader has already responded to every request that it received, so no other forwarded write will get
            // a response. Backdate the leader's last message, so that those writes fail sooner.
            let silence = limits::FORMER_LEADER_SILENCE.saturating_sub(limits::RESIGNED_RESPONSES_WITHIN);
            self.heard_at = now.saturating_sub(timing.current().scaled(silence));
        }
        is_lost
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

    /// If this member has had no leader for too long, returns the time by which a request must have arrived to have
    /// waited that long. Returns `None` before the first leader after startup is known, so that requests keep waiting.
    pub fn leaderless_cutoff(&self, timing: &AdaptiveTiming, now: Time) -> Option<Time> {
        let since = self.none_since?;
        let election = timing.current().round_trip * limits::ELECTION_ROUND_TRIPS;
        let timeout = limits::LEADERLESS_MAX.max(timing.flags().election / 2) + election;
        (now.saturating_sub(since) >= timeout).then(|| now.saturating_sub(timeout))
    }

    /// Returns whether this member has lost its leader so recently that an election may still be running.
    pub fn was_just_lost(&self, timing: &AdaptiveTiming, now: Time) -> bool {
        self.none_since.is_some() && self.leaderless_cutoff(timing, now).is_none()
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
