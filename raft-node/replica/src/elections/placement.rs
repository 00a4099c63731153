//! Moves leadership to the best healthy voter. A voter is better than another if, in this order, it is not stopping, is
//! not drained, reaches more voters, or is in a better zone. `Membership::leader_rank` orders the zones.
//!
//! Elections ignore all that, except that zones set the campaign order. Afterwards the leader transfers leadership to a
//! better voter, once that voter has been healthy for [`limits::PLACEMENT_DELAY`]. A voter is healthy while it responds,
//! keeps up with the log, and does not report itself as unfit to lead. Members notice a failed voter at different times,
//! so reaching more voters counts only when it has lasted as long.
//!
//! A voter fails when a transfer to it does not complete, or when it loses leadership to a worse zone for any reason: a
//! crash, a partition, a hanging disk or an operator's `move-leader`. Each failure doubles the delay of its whole
//! zone, because the members of a zone may pass leadership to each other before it leaves the zone. A flapping zone
//! thus causes a logarithmic number of transfers. Every member counts the failures that it observes, because any of
//! them may be the next leader.
//!
//! A leader that stays much slower than a healthy voter (see `latency.rs`) hands over too, even to a worse zone, and no
//! voter gets leadership for its zone while it is much slower than the leader.

use std::{cmp::Reverse, collections::BTreeMap};

use proto::{Backoff, node::Membership};

use super::{
    contacts::Contacts,
    latency::{LatencyMeter, is_much_slower},
    timing::AdaptiveTiming,
};
use crate::{
    consensus::Raft,
    limits,
    member_id::MemberId,
    status::{Departure, RaftStatus},
    time::{Lag, Time},
};

const DELAY: Backoff = Backoff {
    min: limits::PLACEMENT_DELAY,
    max: limits::PLACEMENT_DELAY_MAX,
};
const SLOWER_FOR: Backoff = Backoff {
    min: limits::SLOWER_FOR,
    ..DELAY
};

/// The state of leader placement.
#[derive(Default)]
pub struct Placement {
    /// The other voters. Only a leader tracks them.
    voters: BTreeMap<MemberId, Voter>,
    /// The failures of each zone, by rank.
    failures: BTreeMap<usize, Failures>,
    /// The transfers that this member has started because it was slow.
    slow_transfers: Failures,
    latency: LatencyMeter,
    /// The last leader, or the better member that leadership is being transferred to.
    expected: Option<MemberId>,
    /// The progress of this member's apply thread.
    applying: Lag,
    own: Fitness,
    transfers_total: u64,
    failures_total: u64,
}

/// The facts on which one tick of placement is based.
pub struct PlacementFacts<'a> {
    pub raft: &'a Raft,
    pub table: &'a Membership,
    pub timing: &'a AdaptiveTiming,
    pub contacts: &'a Contacts,
    /// Whether this member may campaign and has enough disk space.
    pub is_eligible: bool,
    /// When the oldest log write that is not durable yet was issued.
    pub unsynced_since: Option<Time>,
    pub now: Time,
}

/// The facts that a member attaches to its Raft messages, because the leader cannot observe them.
#[derive(Clone, Copy, Default)]
pub struct Fitness {
    pub is_unfit: bool,
    pub is_stopping: bool,
    /// The number of voters that respond to the member's pings, including itself, or 0 if that is unknown.
    pub voters_reached: u32,
}

impl Fitness {
    /// The fitness of a member that is stopping or has exited.
    pub const STOPPING: Self = Self {
        is_unfit: true,
        is_stopping: true,
        voters_reached: 0,
    };
}

/// A voter's claim to leadership. The lowest is the best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Standing {
    is_stopping: bool,
    is_drained: bool,
    voters_reached: Reverse<u32>,
    rank: usize,
}

#[derive(Default)]
struct Voter {
    fitness: Fitness,
    replicating: Lag,
    /// The last measurement of `replicating`.
    lag: Time,
    healthy_since: Option<Time>,
    /// The time since which it has reached more voters than the leader.
    reaches_more_since: Option<Time>,
    latency_ms: Option<u32>,
    responds_until: Time,
    /// The time since which it has been much faster than the leader, and the last time that it was much slower.
    faster_since: Option<Time>,
    slower_at: Time,
}

/// A count that is forgotten after [`limits::PLACEMENT_FAILURES_KEPT`] without a failure.
#[derive(Default)]
struct Failures {
    count: u32,
    kept_until: Time,
}

impl Failures {
    fn count(&self, now: Time) -> u32 {
        if now < self.kept_until { self.count } else { 0 }
    }

    fn add(&mut self, now: Time) {
        self.count = self.count(now) + 1;
        self.kept_until = now + limits::PLACEMENT_FAILURES_KEPT;
    }
}

impl Placement {
    /// Runs one tick of placement. Returns the voter to transfer leadership to now, if there is one, and the reason.
    pub fn tick(&mut self, facts: &PlacementFacts) -> Option<(MemberId, Departure)> {
        let PlacementFacts { raft, table, now, .. } = *facts;
        let voters = raft.voters();
        self.assess_self(&voters, facts);
        if !raft.leads() || raft.transferee().is_some() {
            return None;
        }
        if let Some(target) = self.expected.replace(raft.id()).filter(|target| *target != raft.id()) {
            // The transfer timed out.
            self.voters.clear();
            self.count_failure(table.leader_rank(target.0), now);
        }
        self.check_voters(&voters, facts);
        // A member cannot campaign until it has applied all membership changes.
        if raft.has_pending_change() {
            return None;
        }
        let (target, why) = match self.target(facts) {
            Some(target) if self.own.is_stopping => (target, Departure::Asked),
            Some(target) => (target, Departure::Placed),
            None => (self.faster_voter(facts)?, Departure::Slow),
        };
        // Writes wait during a transfer, so start one only to a voter that has just responded.
        let silence = 3 * facts.timing.current().heartbeat + facts.timing.round_trip_to(target);
        if !facts.contacts.was_heard_within(target, now, silence) {
            return None;
        }
        if why == Departure::Slow {
            self.slow_transfers.add(now);
        }
        self.transfers_total += u64::from(why == Departure::Placed);
        self.expected = Some(target);
        Some((target, why))
    }

    /// Records that `candidate` is taking over through a leadership transfer.
    pub fn expect_leader(&mut self, candidate: MemberId, table: &Membership) {
        // Without an expected leader, compare with the rank of a member that is in no zone.
        if table.leader_rank(candidate.0) < table.leader_rank(MemberId::to_raw(self.expected)) {
            self.expected = Some(candidate);
        }
    }

    /// Records that the transfer was abandoned because its target is stopping, which is no failure.
    pub fn cancel_transfer(&mut self, own: MemberId) {
        self.expected = Some(own);
    }

    /// Records that `leader` leads now, and counts a failure if a member in a better zone was expected to.
    pub fn observe_leader(&mut self, leader: MemberId, table: &Membership, now: Time) {
        self.voters.clear();
        let Some(expected) = self.expected.replace(leader) else {
            return;
        };
        let rank = table.leader_rank(expected.0);
        if table.member(expected.0).is_some() && rank < table.leader_rank(leader.0) {
            self.count_failure(rank, now);
        }
    }

    /// Returns the facts that this member reports about itself.
    pub fn fitness(&self) -> Fitness {
        self.own
    }

    /// Records that this member is about to stop.
    pub fn stop(&mut self) {
        self.own = Fitness::STOPPING;
    }

    /// Records the facts that a voter reports about itself.
    pub fn record_fitness(&mut self, voter: MemberId, fitness: Fitness) {
        self.voters.entry(voter).or_default().fitness = fitness;
    }

    /// Records the latency in a voter's response to a heartbeat.
    pub fn record_latency(&mut self, voter: MemberId, latency_ms: Option<u32>, now: Time) {
        let voter = self.voters.entry(voter).or_default();
        voter.latency_ms = latency_ms;
        voter.responds_until = now + limits::PONG_WITHIN / 2;
    }

    pub fn latency(&mut self) -> &mut LatencyMeter {
        &mut self.latency
    }

    pub fn is_stopping(&self, voter: MemberId) -> bool {
        self.voters.get(&voter).is_some_and(|voter| voter.fitness.is_stopping)
    }

    /// Returns how long another voter has lacked an entry of this leader.
    pub fn lag_of(&self, voter: MemberId) -> Time {
        self.voters.get(&voter).map_or(Time::ZERO, |voter| voter.lag)
    }

    /// Returns the standing of another voter, if it is healthy.
    pub fn standing(&self, id: MemberId, table: &Membership) -> Option<Standing> {
        let voter = self.voters.get(&id).filter(|voter| voter.healthy_since.is_some())?;
        Some(self.standing_of(id, voter.fitness, table))
    }

    /// Forgets all failures, so that an operator's change of the preferred or drained zones takes effect promptly.
    pub fn forget_failures(&mut self) {
        self.failures.clear();
    }

    pub fn report(&self, status: &mut RaftStatus) {
        status.placement_transfers = self.transfers_total;
        status.placement_failures = self.failures_total;
    }

    fn standing_of(&self, id: MemberId, fitness: Fitness, table: &Membership) -> Standing {
        let reported = Some(fitness.voters_reached).filter(|reached| *reached > 0);
        Standing {
            is_stopping: fitness.is_stopping,
            is_drained: table.is_drained(id.0),
            voters_reached: Reverse(reported.unwrap_or(self.own.voters_reached)),
            rank: table.leader_rank(id.0),
        }
    }

    /// Decides whether this member could serve as leader.
    fn assess_self(&mut self, voters: &[MemberId], facts: &PlacementFacts) {
        let PlacementFacts { raft, timing, now, .. } = *facts;
        let apply_lag = self.applying.measure(raft.applied(), raft.committed(), now);
        let disk_lag = now.saturating_sub(facts.unsynced_since.unwrap_or(now));
        self.latency.tick(disk_lag, raft, now);
        // On a narrow link, a leader's pings time out behind its entries, and those of any successor would too.
        let follows = |id| self.voters.get(&id).is_some_and(|voter| now < voter.responds_until);
        let is_reachable = |id: &&MemberId| **id == raft.id() || timing.responds_to_pings(**id, now) || follows(**id);
        let reached = voters.iter().filter(is_reachable).count();
        self.own.voters_reached = reached as u32;
        self.own.is_unfit = reached <= voters.len() / 2
            || apply_lag >= timing.flags().scaled(limits::PLACEMENT_LAG_MAX)
            || !facts.is_eligible
            || self.own.is_stopping;
    }

    fn check_voters(&mut self, voters: &[MemberId], facts: &PlacementFacts) {
        let PlacementFacts { raft, timing, now, .. } = *facts;
        self.voters.retain(|id, _| voters.contains(id));
        for &id in voters.iter().filter(|id| **id != raft.id()) {
            let is_staying = facts.table.member(id.0).is_some_and(|member| !member.is_dismissed);
            let matched = raft.matched(id);
            let voter = self.voters.entry(id).or_default();
            voter.lag = voter.replicating.measure(matched, raft.last_index(), now);
            let is_reachable = facts.contacts.reachable_for(id, now).is_some();
            let is_healthy = is_staying
                && !voter.fitness.is_unfit
                && matched > 0
                && voter.lag < timing.flags().scaled(limits::PLACEMENT_LAG_MAX) + timing.round_trip_to(id)
                && is_reachable;
            voter.healthy_since = is_healthy.then(|| voter.healthy_since.unwrap_or(now));
            let reaches_more = voter.fitness.voters_reached > self.own.voters_reached;
            voter.reaches_more_since = reaches_more.then(|| voter.reaches_more_since.unwrap_or(now));

            let Some(their_ms) = voter.latency_ms else { continue };
            let own_ms = self.latency.latest_ms();
            // An unreachable voter's latency is stale.
            let is_faster = is_reachable && is_much_slower(own_ms, their_ms);
            voter.faster_since = is_faster.then(|| voter.faster_since.unwrap_or(now));
            if is_much_slower(their_ms, own_ms) {
                voter.slower_at = now.saturating_sub(limits::LATENCY_WINDOW);
            }
        }
    }

    fn target(&self, facts: &PlacementFacts) -> Option<MemberId> {
        let PlacementFacts { table, now, .. } = *facts;
        let own = self.standing_of(facts.raft.id(), self.own, table);
        let due = self.voters.iter().filter_map(|(&id, voter)| {
            let standing = self.standing(id, table).filter(|standing| *standing < own)?;
            let must_leave = own.is_stopping || (own.is_drained && !standing.is_drained);
            let mut since = voter.healthy_since?;
            if !must_leave {
                since = since.max(voter.slower_at);
            }
            if !must_leave && standing.rank >= own.rank {
                since = since.max(voter.reaches_more_since?);
            }
            let due_at = since + self.delay(standing.rank, must_leave, now);
            // Wait for a better voter that is almost due, instead of transferring twice.
            (due_at <= now + limits::PLACEMENT_LOOKAHEAD).then_some((standing, due_at, id))
        });
        let (_, due_at, target) = due.min()?;
        (due_at <= now).then_some(target)
    }

    /// Returns the best of the much faster voters, once one of them has been so for long enough.
    fn faster_voter(&self, facts: &PlacementFacts) -> Option<MemberId> {
        let PlacementFacts { table, now, .. } = *facts;
        let own = self.standing_of(facts.raft.id(), self.own, table);
        let faster = self.voters.iter().filter_map(|(&id, voter)| {
            let (since, standing) = (voter.faster_since?, self.standing(id, table)?);
            // Speed outweighs only the zone, and a better zone still waits for its own delay.
            let may_lead = Standing { rank: 0, ..standing } <= own && standing.rank >= own.rank;
            may_lead.then_some((standing, voter.latency_ms?, since, id))
        });
        let since = faster.clone().map(|(_, _, since, _)| since).min()?;
        let (.., target) = faster.min()?;
        (since + SLOWER_FOR.delay(self.slow_transfers.count(now)) <= now).then_some(target)
    }

    /// Returns how long a voter in the zone with `rank` must have been healthy before it gets leadership.
    fn delay(&self, rank: usize, must_leave: bool, now: Time) -> Time {
        match self.failures.get(&rank).map_or(0, |failures| failures.count(now)) {
            0 if must_leave => Time::ZERO,
            _ if kv::mutants::is("placement-without-backoff") => limits::PLACEMENT_DELAY,
            failures => DELAY.delay(failures),
        }
    }

    fn count_failure(&mut self, rank: usize, now: Time) {
        self.failures.entry(rank).or_default().add(now);
        self.failures_total += 1;
    }
}
