//! Decides when a member that is not leader campaigns.
//!
//! # After an election timeout
//!
//! raft-rs draws a new election timeout from a thread-local random source at every reset. That would make simulator
//! runs nondeterministic, so the replica sets its own timeout before every tick:
//!
//! ```text
//! election timeout + MARGIN + a step for each voter ahead of it (see campaign_order.rs) + 0..2 ticks (seeded)
//! ```
//!
//! With 50 ticks of 10 ms and three near voters, the timeouts are 530, 580 and 630 ms. A voter refuses to vote for 50
//! ticks after the leader's last message, and each voter receives that message at a slightly different time. `MARGIN`
//! keeps the first candidate from requesting votes while they would still be refused.
//!
//! If the step is shorter than an fsync or a scheduling delay, two candidates can split the vote in every term. So the
//! step doubles with each further term that has no leader.
//!
//! # After a stall of this process
//!
//! The leader's messages may be waiting unread, so a stall sets the election timer back, by half of the ticks since the
//! previous stall. An isolated stall thus restarts the timer, and under recurring stalls it runs at half speed.
//!
//! # When the leader is known to be gone
//!
//! A silent leader may still be alive, because busy machines and container CPU limits can stall a member for hundreds
//! of milliseconds. So a silent leader is presumed dead only after a full election timeout. Two signals show
//! immediately that the leader is gone:
//!
//! ```text
//!   the leader's process exited  its connections are closed both ways, and its port refuses new ones    Input::Gone
//!   the leader resigned          it lost its quorum or its disk hangs, and it tells the voters          Body::Resigned
//! ```
//!
//! On either signal, a member forgets the leader so that it can vote again. It then campaigns after a delay that
//! depends on the campaign order. A sole voter also campaigns immediately at startup. One broken link cannot
//! depose a leader, because members that are still in contact with the leader reject the pre-vote.
//!
//! # Not while a rival campaigns
//!
//! On wide-area links, the voters notice the leader's loss at different times, so two pre-votes can still overlap. Both
//! would succeed and split the vote. A member that grants a pre-vote therefore yields to that rival for one round trip.
//! If both are campaigning, the one that comes later in the order yields.

use std::collections::BTreeMap;

use raft::eraftpb::Message;

use super::{
    campaign_order::CampaignOrder,
    timing::{AdaptiveTiming, Timing},
};
use crate::{
    consensus::Raft,
    limits,
    member_id::MemberId,
    mix::mix,
    status::Role,
    time::{Time, ticks},
};

const JITTER: u64 = 3;
/// Allowance, in ticks, for voters receiving the last heartbeat at different times.
const MARGIN: usize = 3;
/// Minimum difference, in ticks, between the timeouts of two voters. It covers a few round trips and two fsyncs.
const STEP_MIN: usize = 5;
/// Maximum number of times that the step doubles. After 3 doublings, the step is close to the election timeout. A
/// cluster cannot work with delays that long, so a larger step would not help.
const STEP_DOUBLINGS_MAX: u64 = 3;
/// Number of fast campaign rounds before the voters fall back to the election timeout.
const ROUNDS: u32 = 3;
/// Round trip from which members yield. Below it, the steps keep the campaigns apart.
const YIELD_FROM_ROUND_TRIP: Time = Time::from_millis(10);
/// Maximum number of times that a member yields to one rival in a term. A rival that can send but not receive never
/// wins.
const YIELDS_MAX: u32 = 2;

/// The schedule of this member's campaigns.
pub struct Candidacy {
    seed: u64,
    vacancy: Option<Vacancy>,
    yields: Yields,
    /// The last pre-vote request that arrived while this member had a leader.
    early_pre_vote: Option<Message>,
    ticks_since_stall: usize,
}

/// The schedule of fast campaigns. It is used instead of the election timeout when this member knows that `term` has no
/// leader.
#[derive(Clone, Copy, Debug)]
struct Vacancy {
    term: u64,
    /// When this member campaigns next.
    campaigns_at: Time,
    round: Time,
    rounds_left: u32,
}

impl Vacancy {
    /// Creates the schedule. `voters` is the number of voters.
    fn new(term: u64, campaigns_at: Time, voters: usize, timing: Timing) -> Self {
        Self {
            term,
            campaigns_at,
            round: timing.campaign_spacing() * (voters as u32).max(2),
            rounds_left: ROUNDS,
        }
    }
}

/// The rivals that a member has yielded to in `term`.
#[derive(Default)]
struct Yields {
    term: u64,
    counts: BTreeMap<MemberId, u32>,
    until: Time,
}

impl Candidacy {
    pub fn new(raft: &Raft, timing: &AdaptiveTiming, seed: u64) -> Self {
        let is_alone = raft.voters() == [raft.id()];
        Self {
            seed,
            vacancy: is_alone.then(|| Vacancy::new(raft.term(), Time::ZERO, 1, timing.flags())),
            yields: Yields::default(),
            early_pre_vote: None,
            ticks_since_stall: 0,
        }
    }

    /// Advances the election timer by one tick, unless this member is yielding to a rival.
    pub fn tick(
        &mut self,
        raft: &mut Raft,
        may_campaign: bool,
        order: &CampaignOrder,
        timing: &AdaptiveTiming,
        now: Time,
    ) {
        if !self.is_yielding(raft, now) {
            self.ticks_since_stall += 1;
            raft.tick_election_timer(self.timeout_ticks(raft, order, timing), may_campaign);
        }
    }

    /// Sets the election timer back after a stall of this process.
    pub fn postpone_after_stall(&mut self, raft: &mut Raft) {
        raft.rewind_election_timer(std::mem::take(&mut self.ticks_since_stall) / 2);
        if kv::mutants::is("stalls-restart-election-timer") {
            raft.restart_election_timer();
        }
    }

    /// Returns how many ticks an idle follower may sleep. It wakes at least one tick before its election timeout. A
    /// step handles elapsed ticks before inputs, so a longer sleep could trigger an election although a heartbeat has
    /// arrived.
    pub fn idle_ticks(&self, raft: &Raft, order: &CampaignOrder, timing: &AdaptiveTiming) -> usize {
        let timeout = self.timeout_ticks(raft, order, timing);
        let to_election = timeout.saturating_sub(raft.election_elapsed_ticks());
        // Sleep for at most 2 heartbeat intervals. A heartbeat normally arrives sooner. Otherwise, the regular
        // wake-ups let this member distinguish a silent leader from a stall of its own process.
        let missed = 2 * ticks(timing.current().heartbeat);
        to_election.saturating_sub(1).clamp(1, missed)
    }

    /// Returns the number of ticks without a leader after which this member campaigns.
    fn timeout_ticks(&self, raft: &Raft, order: &CampaignOrder, timing: &AdaptiveTiming) -> usize {
        let doublings = order.terms_since_leader().saturating_sub(1).min(STEP_DOUBLINGS_MAX);
        let step = (ticks(timing.flags().election) / 10).max(STEP_MIN) << doublings;
        let delay = order.delay(limits::TICK * step as u32, timing);
        let jitter = mix(self.seed ^ raft.id().0 ^ raft.term().rotate_left(32)) % JITTER;
        ticks(timing.current().election) + MARGIN + ticks(delay) + jitter as usize
    }

    /// Keeps a pre-vote request that raft-rs ignores because there is a leader. See [`Self::leader_lost`].
    pub fn keep_pre_vote(&mut self, request: Message) {
        self.early_pre_vote = Some(request);
    }

    /// Forgets the leader, which is known to be gone, and schedules fast campaigns in `order`.
    ///
    /// A peer that noticed the loss earlier may already have requested a pre-vote, which is returned to be replayed.
    /// That is safe: Raft treats the request as a delayed message, and a pre-vote is not binding.
    pub fn leader_lost(
        &mut self,
        raft: &mut Raft,
        order: &CampaignOrder,
        timing: &AdaptiveTiming,
        now: Time,
    ) -> Option<Message> {
        let flags = timing.flags();
        let campaigns_at = now + order.delay(flags.campaign_spacing(), timing);
        self.vacancy = Some(Vacancy::new(raft.term(), campaigns_at, order.voter_count(), flags));
        raft.become_follower();
        self.early_pre_vote.take()
    }

    /// Returns whether the time of a fast campaign has come, and then schedules the next one. Cancels the schedule once
    /// a leader is known or the term has advanced, so that the candidate of the new term has a full election timeout to
    /// win.
    pub fn take_due_campaign(&mut self, raft: &Raft, now: Time) -> bool {
        let is_yielding = self.is_yielding(raft, now);
        self.vacancy
            .take_if(|vacancy| raft.leader().is_some() || raft.term() != vacancy.term || vacancy.rounds_left == 0);
        match &mut self.vacancy {
            Some(vacancy) if vacancy.campaigns_at <= now && !is_yielding => {
                vacancy.campaigns_at = now + vacancy.round;
                vacancy.rounds_left -= 1;
                true
            }
            _ => false,
        }
    }

    /// Postpones this member's campaign after it has granted a pre-vote to `rival`.
    pub fn yield_to(
        &mut self,
        rival: MemberId,
        raft: &mut Raft,
        order: &CampaignOrder,
        timing: &AdaptiveTiming,
        now: Time,
    ) {
        let (term, round_trip) = (raft.term(), timing.current().round_trip);
        let is_campaigning = raft.role() == Role::PreCandidate;
        if round_trip < YIELD_FROM_ROUND_TRIP || (is_campaigning && order.is_ahead_of(rival)) {
            return;
        }
        if self.yields.term != term {
            self.yields = Yields {
                term,
                ..Yields::default()
            };
        }
        let count = self.yields.counts.entry(rival).or_default();
        if *count == YIELDS_MAX {
            return;
        }
        *count += 1;
        self.yields.until = now + round_trip + timing.flags().campaign_spacing();
        if is_campaigning {
            raft.become_follower();
            let voters = order.voter_count();
            self.vacancy = Some(Vacancy::new(term, self.yields.until, voters, timing.flags()));
        }
    }

    /// Returns whether this member is waiting for a rival's vote request instead of campaigning.
    fn is_yielding(&self, raft: &Raft, now: Time) -> bool {
        self.yields.term == raft.term() && now < self.yields.until
    }
}
