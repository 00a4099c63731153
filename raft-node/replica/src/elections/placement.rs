//! Moves leadership to the best zone that has a healthy voter. `Membership::leader_rank` orders the zones.
//!
//! Elections ignore zones, except for the campaign order. Afterwards the leader transfers leadership to a voter in a
//! better zone, once that voter has been healthy for [`limits::PLACEMENT_DELAY`]. A voter is healthy while it responds,
//! keeps up with the log, and does not report itself as unfit to lead.
//!
//! A voter fails when a transfer to it does not complete, or when it loses leadership to a worse zone for any reason: a
//! crash, a partition, a hanging disk or an operator's `move-leader`. Each failure doubles the delay of its whole
//! zone, because the members of a zone may pass leadership to each other before it leaves the zone. A flapping zone
//! thus causes a logarithmic number of transfers. Every member counts the failures that it observes, because any of
//! them may be the next leader.

use std::collections::BTreeMap;

use proto::{Backoff, node::Membership};

use super::{contacts::Contacts, timing::AdaptiveTiming};
use crate::{consensus::Raft, limits, member_id::MemberId, status::RaftStatus, time::Time};

const DELAY: Backoff = Backoff {
    min: limits::PLACEMENT_DELAY,
    max: limits::PLACEMENT_DELAY_MAX,
};

/// The state of leader placement.
#[derive(Default)]
pub struct Placement {
    /// The other voters. Only a leader tracks them.
    voters: BTreeMap<MemberId, Voter>,
    /// The number of failures of each zone, by rank, and the time of the last one.
    failures: BTreeMap<usize, (u32, Time)>,
    /// The last leader, or the member in a better zone that leadership is being transferred to.
    expected: Option<MemberId>,
    /// The progress of this member's apply thread.
    applying: Lag,
    is_unfit: bool,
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
    pub now: Time,
}

#[derive(Default)]
struct Voter {
    is_unfit: bool,
    replicating: Lag,
    healthy_since: Option<Time>,
}

/// Measures how long an index takes to reach a moving target.
#[derive(Default)]
struct Lag(Option<(u64, Time)>);

impl Lag {
    /// Returns how long ago the target had a value that `reached` is still short of.
    fn measure(&mut self, reached: u64, target: u64, now: Time) -> Time {
        let (awaited, since) = *self.0.get_or_insert((target, now));
        if reached >= awaited {
            self.0 = Some((target, now));
        }
        if reached >= target {
            Time::ZERO
        } else {
            now.saturating_sub(since)
        }
    }
}

impl Placement {
    /// Runs one tick of placement. Returns the voter to transfer leadership to now, if there is one.
    pub fn tick(&mut self, facts: &PlacementFacts) -> Option<MemberId> {
        let PlacementFacts { raft, table, now, .. } = *facts;
        if table.preferred_zones.is_empty() && table.drained_zones.is_empty() {
            *self = Self {
                expected: raft.leader(),
                transfers_total: self.transfers_total,
                failures_total: self.failures_total,
                ..Self::default()
            };
            return None;
        }
        let voters = raft.voters();
        self.is_unfit = !self.is_fit_to_lead(&voters, facts);
        if !raft.leads() || raft.transferee().is_some() {
            return None;
        }
        if self.expected != Some(raft.id()) {
            // The transfer timed out.
            self.observe_leader(raft.id(), table, now);
        }
        self.check_voters(&voters, facts);
        // A member cannot campaign until it has applied all membership changes.
        if raft.has_pending_change() {
            return None;
        }
        let target = self.target(facts)?;
        self.transfers_total += 1;
        self.expected = Some(target);
        Some(target)
    }

    /// Records that `candidate` is taking over through a leadership transfer.
    pub fn expect_leader(&mut self, candidate: MemberId, table: &Membership) {
        // Without an expected leader, compare with the rank of a member that is in no zone.
        if table.leader_rank(candidate.0) < table.leader_rank(MemberId::to_raw(self.expected)) {
            self.expected = Some(candidate);
        }
    }

    /// Records that `leader` leads now, and counts a failure if a member in a better zone was expected to.
    pub fn observe_leader(&mut self, leader: MemberId, table: &Membership, now: Time) {
        self.voters.clear();
        let Some(expected) = self.expected.replace(leader) else {
            return;
        };
        let rank = table.leader_rank(expected.0);
        if table.member(expected.0).is_some() && rank < table.leader_rank(leader.0) {
            self.failures.insert(rank, (self.failures(rank, now) + 1, now));
            self.failures_total += 1;
        }
    }

    /// Returns whether this member reports itself as unfit to lead.
    pub fn is_unfit(&self) -> bool {
        self.is_unfit
    }

    /// Records what a voter reports about itself.
    pub fn record_fitness(&mut self, voter: MemberId, is_unfit: bool) {
        if let Some(voter) = self.voters.get_mut(&voter) {
            voter.is_unfit = is_unfit;
        }
    }

    pub fn is_healthy(&self, voter: MemberId) -> bool {
        let voter = self.voters.get(&voter);
        voter.is_some_and(|voter| voter.healthy_since.is_some())
    }

    /// Forgets all failures, so that an operator's change of the preferred or drained zones takes effect promptly.
    pub fn forget_failures(&mut self) {
        self.failures.clear();
    }

    pub fn report(&self, status: &mut RaftStatus) {
        status.placement_transfers = self.transfers_total;
        status.placement_failures = self.failures_total;
    }

    /// Returns whether this member could serve as leader. It checks what the leader cannot see from Raft messages.
    fn is_fit_to_lead(&mut self, voters: &[MemberId], facts: &PlacementFacts) -> bool {
        let PlacementFacts { raft, timing, now, .. } = *facts;
        let apply_lag = self.applying.measure(raft.applied(), raft.committed(), now);
        let is_reachable = |voter: &&MemberId| **voter == raft.id() || timing.responds_to_pings(**voter, now);
        voters.iter().filter(is_reachable).count() > voters.len() / 2
            && apply_lag < timing.flags().scaled(limits::PLACEMENT_LAG_MAX)
            && facts.is_eligible
    }

    fn check_voters(&mut self, voters: &[MemberId], facts: &PlacementFacts) {
        let PlacementFacts { raft, timing, now, .. } = *facts;
        self.voters.retain(|id, _| voters.contains(id));
        for &id in voters.iter().filter(|id| **id != raft.id()) {
            let is_staying = facts.table.member(id.0).is_some_and(|member| !member.is_dismissed);
            let matched = raft.matched(id);
            let voter = self.voters.entry(id).or_default();
            let lag = voter.replicating.measure(matched, raft.last_index(), now);
            let is_healthy = is_staying
                && !voter.is_unfit
                && matched > 0
                && lag < timing.flags().scaled(limits::PLACEMENT_LAG_MAX) + timing.round_trip_to(id)
                && facts.contacts.reachable_for(id, now).is_some();
            voter.healthy_since = is_healthy.then(|| voter.healthy_since.unwrap_or(now));
        }
    }

    fn target(&self, facts: &PlacementFacts) -> Option<MemberId> {
        let PlacementFacts { table, timing, now, .. } = *facts;
        let own_rank = table.leader_rank(facts.raft.id().0);
        let due = self.voters.iter().filter_map(|(&id, voter)| {
            let rank = table.leader_rank(id.0);
            let due_at = voter.healthy_since? + self.delay(rank, facts);
            // Wait for a better voter that is almost due, instead of transferring twice.
            let is_due_soon = due_at <= now + limits::PLACEMENT_LOOKAHEAD;
            (is_due_soon && rank < own_rank).then_some((rank, due_at, id))
        });
        let (_, due_at, target) = due.min()?;
        // Writes wait during a transfer, so start one only to a voter that has just responded.
        let silence = 3 * timing.current().heartbeat + timing.round_trip_to(target);
        (due_at <= now && facts.contacts.was_heard_within(target, now, silence)).then_some(target)
    }

    /// Returns how long a voter in the zone with `rank` must have been healthy before it gets leadership.
    fn delay(&self, rank: usize, facts: &PlacementFacts) -> Time {
        match self.failures(rank, facts.now) {
            0 if facts.table.is_drained(facts.raft.id().0) => Time::ZERO,
            _ if kv::mutants::is("placement-without-backoff") => limits::PLACEMENT_DELAY,
            failures => DELAY.delay(failures),
        }
    }

    fn failures(&self, rank: usize, now: Time) -> u32 {
        let is_recent = |(_, at): &&(u32, Time)| now.saturating_sub(*at) < limits::PLACEMENT_FAILURES_KEPT;
        self.failures
            .get(&rank)
            .filter(is_recent)
            .map_or(0, |(count, _)| *count)
    }
}
