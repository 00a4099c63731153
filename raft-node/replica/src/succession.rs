//! Fast failover, and the reasons why a leader loses leadership.
//!
//! A silent leader may still be alive, because busy machines and container CPU limits can stall a member for hundreds
//! of milliseconds. So a silent leader is presumed dead only after a full election timeout, and a member that has
//! stalled restarts its own election timer. Two signals show immediately that the leader is gone:
//!
//! ```text
//!   the leader's process exited  its connections are closed both ways, and its port refuses new ones    Input::Gone
//!   the leader resigned          it lost its quorum or its disk hangs, and it tells the voters          Body::Resigned
//! ```
//!
//! On either signal, a member forgets the leader so that it can vote again. It then campaigns after a delay that
//! depends on the campaign order. A sole voter also campaigns immediately at startup. One broken link cannot
//! depose a leader, because members that are still in contact with the leader reject the pre-vote.

use proto::node::{Lane, PeerFrame, peer_frame::Body};
use raft::{INVALID_ID, StateRole};

use super::{Outgoing, Time, replica::Replica, timing::Timing};
use crate::{limits, log::LogReader};

/// The reason why a member lost leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Departure {
    NoMajority,
    SlowDisk,
    StalledApply,
    Asked,
    Placed,
    Removed,
    Deposed,
}

impl Departure {
    /// Returns a description of the reason, for use in log messages.
    pub fn text(self) -> &'static str {
        match self {
            Self::NoMajority => "it had no contact with a quorum for an election timeout",
            Self::SlowDisk => "a WAL fsync is hanging while the other members keep committing",
            Self::StalledApply => "its apply queue is full and makes no progress",
            Self::Asked => "it was asked to transfer leadership, or is shutting down",
            Self::Placed => "a voter in a better zone is healthy",
            Self::Removed => "it was removed from the cluster",
            Self::Deposed => "other members have elected a leader in a later term",
        }
    }
}

/// Number of fast campaign rounds before the voters fall back to the election timeout.
const ROUNDS: u32 = 3;

/// The schedule of fast campaigns. It is used instead of the election timeout when this member knows that `term` has no
/// leader.
#[derive(Clone, Copy, Debug)]
pub(super) struct Vacancy {
    term: u64,
    /// When this member campaigns next.
    campaigns_at: Time,
    round: Time,
    rounds_left: u32,
}

impl Vacancy {
    /// Creates the schedule. `voters` is the number of voters.
    pub fn new(term: u64, campaigns_at: Time, voters: usize, timing: Timing) -> Self {
        Self {
            term,
            campaigns_at,
            round: timing.campaign_spacing() * (voters as u32).max(2),
            rounds_left: ROUNDS,
        }
    }
}

impl<W, R: LogReader> Replica<W, R> {
    /// Handles the exit of a member's process.
    pub(super) fn gone(&mut self, member: u64) {
        self.members.forget(member);
        if member == self.leader() && !self.leads() {
            self.leader_is_lost();
        }
    }

    /// Handles a leader's resignation.
    pub(super) fn resigned(&mut self, from: u64, term: u64) {
        self.leaders.resigned = (from, term);
        if from == self.leader() && term == self.raw.raft.term && !self.leads() {
            // The leader has already responded to every request that it received, so no other forwarded write will get
            // a response. Backdate the leader's last message, so that those writes fail sooner.
            let silence = limits::FORMER_LEADER_SILENCE.saturating_sub(limits::RESIGNED_RESPONSES_WITHIN);
            let silence = self.timing.scaled(silence);
            self.leaders.heard_at = self.now.saturating_sub(silence);
            self.leader_is_lost();
        }
    }

    fn leader_is_lost(&mut self) {
        let (leader, term) = (self.leader(), self.raw.raft.term);
        let mut left = self.voters();
        left.retain(|voter| *voter != leader);
        let delay = self.campaign_delay(&left, self.flags.campaign_spacing());
        self.raw.raft.become_follower(term, INVALID_ID);
        // A peer that noticed the loss earlier may already have requested a pre-vote. Replaying that request is safe:
        // Raft treats it as a delayed message, and a pre-vote is not binding.
        if let Some(pre_vote) = self.leaders.early_pre_vote.take()
            && !self.members.is_removed(pre_vote.from)
        {
            self.step_raft(self.now, pre_vote);
        }
        self.leaders.vacancy = Some(Vacancy::new(term, self.now + delay, left.len(), self.flags));
        self.campaign_if_due();
    }

    /// Starts a campaign if this member's scheduled time has come. Cancels the schedule once a leader is known or the
    /// term has advanced, so that the candidate of the new term has a full election timeout to win.
    pub(super) fn campaign_if_due(&mut self) {
        let is_yielding = self.is_yielding();
        let Some(vacancy) = &mut self.leaders.vacancy else {
            return;
        };
        if self.raw.raft.leader_id != INVALID_ID || self.raw.raft.term != vacancy.term || vacancy.rounds_left == 0 {
            self.leaders.vacancy = None;
            return;
        }
        if vacancy.campaigns_at <= self.now && !is_yielding {
            vacancy.campaigns_at = self.now + vacancy.round;
            vacancy.rounds_left -= 1;
            if self.raw.raft.promotable() && self.may_campaign() {
                // An error means that raft-rs cannot campaign yet.
                let _ = self.raw.campaign();
            }
        }
    }

    /// Steps down after one election timeout without contact with a quorum. raft-rs's check-quorum runs only once per
    /// election timeout, so on its own it lets a partitioned leader block clients for up to two timeouts.
    pub(super) fn check_majority(&mut self) {
        if !self.leads() {
            return;
        }
        let voters = self.voters();
        let timeout = |voter| self.election_timeout_at(self.round_trips.to(voter));
        let reachable = voters
            .iter()
            .filter(|voter| **voter == self.id || self.members.was_heard_within(**voter, self.now, timeout(**voter)));
        if reachable.count() <= voters.len() / 2 && voters.contains(&self.id) {
            self.resign(Departure::NoMajority);
        }
    }

    /// Steps down and notifies the voters.
    pub(super) fn resign(&mut self, why: Departure) {
        let term = self.raw.raft.term;
        self.raw.raft.become_follower(term, INVALID_ID);
        self.announce_resignation(why);
    }

    /// Tells the voters that this member has stepped down, so that they need not wait for a timeout.
    pub(super) fn announce_resignation(&mut self, why: Departure) {
        let term = self.raw.raft.term;
        self.set_departure_reason(why);
        for to in self.voters() {
            if to != self.id {
                let frame = PeerFrame::from(Body::Resigned(term));
                let lane = Lane::Urgent;
                self.frames.push(Outgoing { to, lane, frame });
            }
        }
    }

    /// Records the reason to report if this member loses leadership soon.
    pub(super) fn set_departure_reason(&mut self, why: Departure) {
        self.leaders.leaving = Some((why, self.now));
    }

    /// Records in the status that this member has lost leadership.
    pub(super) fn note_departure(&mut self) {
        let leaving = self.leaders.leaving.take();
        let recent_reason =
            leaving.filter(|(_, at)| self.now.saturating_sub(*at) <= self.timing.scaled(limits::HAND_OVER_MAX));
        let why = match recent_reason {
            Some((why, _)) => why,
            None if self.raw.raft.term == self.leaders.last_elected.1 => Departure::NoMajority,
            None => Departure::Deposed,
        };
        self.status.departures += 1;
        self.status.slow_disk_departures += u64::from(why == Departure::SlowDisk);
        self.status.departure = Some(why);
    }

    /// Handles a stall of this process that lasted for `late`. Messages and disk completions from that period have not
    /// been read yet, so the period must not count as peer silence, a slow fsync or a stalled apply thread.
    pub(super) fn handle_stall(&mut self, late: Time) {
        if self.raw.raft.state != StateRole::Leader {
            self.raw.raft.election_elapsed = 0;
        }
        // Do not extend an active pause of lease expiry. Otherwise leases would never expire under repeated stalls.
        if self.expiry_pause_ticks == 0 {
            self.expiry_pause_ticks = limits::EXPIRY_PAUSE_TICKS;
        }
        let now = self.now;
        let later = |at: &mut Time| *at = (*at + late).min(now);
        self.disk.unpersisted.iter_mut().for_each(|(_, since, _)| later(since));
        self.leaders.none_since.iter_mut().for_each(later);
        self.unapplied.stalled_since.iter_mut().for_each(|(at, _)| later(at));
        self.members.handle_stall(later);
    }
}
