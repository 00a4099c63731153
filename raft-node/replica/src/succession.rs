//! How soon a leader is replaced, and why one ended its term.
//!
//! Silence alone says little: busy machines and limits of containers let a member stand still for some tenths of a second.
//! So it takes a whole election timeout to mean a death, and who stood still itself begins to listen anew. Two things say
//! more than silence, and at once:
//!
//! ```text
//!   the leader's process ended   its connections are closed both ways, and its port refuses a new one   Input::Gone
//!   the leader resigned          it heard no majority, or its disk hangs: it says so                     Body::Resigned
//! ```
//! Whoever knows either of these forgets the leader, which frees its own vote, and stands in its turn; so does the only voter of
//! a cluster when it starts. It still asks for votes beforehand, and members that hear a leader give none: a link that is
//! broken deposes nobody.

use proto::node::{Lane, PeerFrame, peer_frame::Body};
use raft::{INVALID_ID, StateRole};

use super::{Outgoing, Time, election::Stagger, replica::Replica, timing::Timing};
use crate::{limits, log::LogReader};

/// Why a member leads no more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Departure {
    NoMajority,
    SlowDisk,
    Asked,
    Removed,
    Deposed,
}

impl Departure {
    /// For a log line.
    pub fn text(self) -> &'static str {
        match self {
            Self::NoMajority => "it has not heard a majority of the members for an election timeout",
            Self::SlowDisk => "a sync of its log hangs while the other members go on",
            Self::Asked => "it was asked to hand over, or stops",
            Self::Removed => "it was removed from the cluster",
            Self::Deposed => "other members have elected a leader in a later term",
        }
    }
}

/// Rounds in which the voters stand one after the other, before they wait for an election timeout again.
const ROUNDS: u32 = 3;

/// Nobody leads in a term, as far as this member knows, and it need not wait to find that out.
#[derive(Clone, Copy, Debug)]
pub(super) struct Vacancy {
    term: u64,
    /// When this member stands (again).
    stands_at: Time,
    round: Time,
    rounds_left: u32,
}

impl Vacancy {
    /// `turn` is this member's among the `voters`.
    pub fn new(term: u64, now: Time, turn: u32, voters: usize, timing: Timing) -> Self {
        let spacing = timing.campaign_spacing();
        Self {
            term,
            stands_at: now + spacing * turn,
            round: spacing * (voters as u32).max(2),
            rounds_left: ROUNDS,
        }
    }
}

impl<W, R: LogReader> Replica<W, R> {
    /// The process of a member has ended.
    pub(super) fn gone(&mut self, member: u64) {
        self.members.forget(member);
        if member == self.leader() && !self.leads() {
            self.leader_is_lost();
        }
    }

    /// A member said that it does not lead any more.
    pub(super) fn resigned(&mut self, from: u64, term: u64) {
        self.leaders.resigned = (from, term);
        if from == self.leader() && term == self.raw.raft.term && !self.leads() {
            // It has answered what it had received by then, and will never receive the rest.
            let silence = limits::FORMER_LEADER_SILENCE.saturating_sub(limits::RESIGNED_ANSWERS_WITHIN);
            let silence = self.timing.scaled(silence);
            self.leaders.heard_at = self.now.saturating_sub(silence);
            self.leader_is_lost();
        }
    }

    fn leader_is_lost(&mut self) {
        let (leader, term) = (self.leader(), self.raw.raft.term);
        let mut left = self.voters();
        left.retain(|voter| *voter != leader);
        let turn = Stagger::turn(self.id, &left, term);
        self.raw.raft.become_follower(term, INVALID_ID);
        // Who knew it a moment sooner has asked already. To raft this is a message that took long, and a pre-vote binds nobody.
        if let Some(asked) = self.leaders.early_pre_vote.take()
            && !self.members.is_removed(asked.from)
        {
            self.step_raft(self.now, asked);
        }
        self.leaders.vacancy = Some(Vacancy::new(term, self.now, turn, left.len(), self.timing));
        self.stand_in_turn();
    }

    /// Stands for election when it is this member's turn, until there is a leader or a vote in a later term: who was voted
    /// for then has an election timeout to win.
    pub(super) fn stand_in_turn(&mut self) {
        let Some(vacancy) = &mut self.leaders.vacancy else {
            return;
        };
        if self.raw.raft.leader_id != INVALID_ID || self.raw.raft.term != vacancy.term || vacancy.rounds_left == 0 {
            self.leaders.vacancy = None;
            return;
        }
        if vacancy.stands_at <= self.now {
            vacancy.stands_at = self.now + vacancy.round;
            vacancy.rounds_left -= 1;
            let may_stand =
                self.raw.raft.promotable() && self.snapshots.installing.is_none() && !self.status.is_removed;
            if may_stand {
                // Err means that raft-rs has other things to do first.
                let _ = self.raw.campaign();
            }
        }
    }

    /// Raft-rs looks once in an election timeout whether a majority was heard since it looked last, so a leader that is cut
    /// off may lead for two of them. Its clients are without service for as long; this ends it after one.
    pub(super) fn check_majority(&mut self) {
        if !self.leads() {
            return;
        }
        let voters = self.voters();
        let patience = self.timing.election;
        let here = voters
            .iter()
            .filter(|voter| **voter == self.id || self.members.was_heard_within(**voter, self.now, patience));
        if here.count() <= voters.len() / 2 && voters.contains(&self.id) {
            self.resign(Departure::NoMajority);
        }
    }

    /// Steps down.
    pub(super) fn resign(&mut self, why: Departure) {
        let term = self.raw.raft.term;
        self.raw.raft.become_follower(term, INVALID_ID);
        self.say_resigned(why);
    }

    /// This member has stepped down: the others need not wait for its silence.
    pub(super) fn say_resigned(&mut self, why: Departure) {
        let term = self.raw.raft.term;
        self.leaves_because(why);
        for to in self.voters() {
            if to != self.id {
                let frame = PeerFrame {
                    body: Some(Body::Resigned(term)),
                };
                let lane = Lane::Urgent;
                self.frames.push(Outgoing { to, lane, frame });
            }
        }
    }

    /// If this member ends its term soon, this is why.
    pub(super) fn leaves_because(&mut self, why: Departure) {
        self.leaders.leaving = Some((why, self.now));
    }

    /// This member led, and does not any more.
    pub(super) fn note_departure(&mut self) {
        let leaving = self.leaders.leaving.take();
        let said = leaving.filter(|(_, at)| self.now.saturating_sub(*at) <= self.timing.scaled(limits::HAND_OVER_MAX));
        let why = match said {
            Some((why, _)) => why,
            None if self.raw.raft.term == self.leaders.last_elected.1 => Departure::NoMajority,
            None => Departure::Deposed,
        };
        self.status.departures += 1;
        self.status.departure = Some(why);
    }

    /// This member did nothing for so long, though it had to. What others did meanwhile it has yet to read, so nobody's
    /// silence, and no disk's, counts for that time.
    pub(super) fn stood_still(&mut self, late: Time) {
        if self.raw.raft.state != StateRole::Leader {
            self.raw.raft.election_elapsed = 0;
        }
        // A pause is never extended, so that leases still expire on a member that stalls all the time.
        if self.expiry_pause_ticks == 0 {
            self.expiry_pause_ticks = limits::EXPIRY_PAUSE_TICKS;
        }
        let now = self.now;
        let later = |at: &mut Time| *at = (*at + late).min(now);
        self.disk.unpersisted.iter_mut().for_each(|(_, since, _)| later(since));
        self.leaders.none_since.iter_mut().for_each(later);
        self.members.stood_still(later);
    }
}
