//! Moves leadership to the best zone that has a healthy voter. `Membership::leader_rank` orders the zones.
//!
//! Elections ignore zones, except for the campaign order. Afterwards the leader transfers leadership to a voter in a
//! better zone, once that voter has been healthy for [`limits::PLACEMENT_DELAY`]. A voter is healthy while it responds,
//! keeps up with the log, and does not report itself as unfit to lead.
//!
//! A voter fails when a transfer to it does not complete, or when it loses leadership to a worse zone for any reason: a
//! crash, a partition, a hanging disk or an operator's `move-leader`. Each failure doubles the delay of its whole
//! zone, because the members of a zone may pass leadership to each other before it leaves the zone. A flapping zone thus
//! causes a logarithmic number of transfers. Every member counts the failures that it observes, because any of them may
//! be the next leader.

use std::collections::BTreeMap;

use super::{Time, replica::Replica, succession::Departure};
use crate::{limits, log::LogReader};

/// The state of leader placement.
#[derive(Default)]
pub(super) struct Placement {
    /// The other voters. Only a leader tracks them.
    voters: BTreeMap<u64, Voter>,
    /// The number of failures of each zone, by rank, and the time of the last one.
    failures: BTreeMap<usize, (u32, Time)>,
    /// The last leader, or the member in a better zone that leadership is being transferred to.
    expected: u64,
    /// The progress of this member's apply thread.
    applying: Lag,
    /// Whether this member reports itself as unfit to lead.
    pub is_unfit: bool,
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
    /// Records what a voter reports about itself.
    pub fn record_fitness(&mut self, voter: u64, is_unfit: bool) {
        if let Some(voter) = self.voters.get_mut(&voter) {
            voter.is_unfit = is_unfit;
        }
    }

    /// Forgets all failures, so that an operator's change of the preferred or drained zones takes effect promptly.
    pub fn forget_failures(&mut self) {
        self.failures.clear();
    }

    fn failures(&self, rank: usize, now: Time) -> u32 {
        let is_recent = |(_, at): &&(u32, Time)| now.saturating_sub(*at) < limits::PLACEMENT_FAILURES_KEPT;
        self.failures
            .get(&rank)
            .filter(is_recent)
            .map_or(0, |(count, _)| *count)
    }
}

impl<W, R: LogReader> Replica<W, R> {
    fn rank(&self, member: u64) -> usize {
        self.members.table.leader_rank(member)
    }

    /// Records that `candidate` is taking over through a leadership transfer.
    pub(super) fn expect_leader(&mut self, candidate: u64) {
        if self.rank(candidate) < self.rank(self.placement.expected) {
            self.placement.expected = candidate;
        }
    }

    /// Records that `leader` leads now, and counts a failure if a member in a better zone was expected to.
    pub(super) fn observe_leader(&mut self, leader: u64) {
        self.placement.voters.clear();
        let expected = std::mem::replace(&mut self.placement.expected, leader);
        if self.members.table.member(expected).is_some() && self.rank(expected) < self.rank(leader) {
            let rank = self.rank(expected);
            let count = self.placement.failures(rank, self.now) + 1;
            self.placement.failures.insert(rank, (count, self.now));
            self.status.placement_failures += 1;
        }
    }

    /// Returns the rank of `voter`'s zone if placement considers the voter healthy.
    pub(super) fn rank_if_healthy(&self, voter: u64) -> Option<usize> {
        self.placement.voters.get(&voter)?.healthy_since?;
        Some(self.rank(voter))
    }

    /// Runs one tick of placement.
    pub(super) fn place_leader(&mut self) {
        let table = &self.members.table;
        if table.preferred_zones.is_empty() && table.drained_zones.is_empty() {
            self.placement = Placement::default();
            self.placement.expected = self.leader();
            return;
        }
        let voters = self.voters();
        self.placement.is_unfit = !self.is_fit_to_lead(&voters);
        if !self.leads() || self.raw.raft.lead_transferee.is_some() {
            return;
        }
        if self.placement.expected != self.id {
            // The transfer timed out.
            self.observe_leader(self.id);
        }
        self.check_voters(&voters);
        // A member cannot campaign until it has applied all membership changes.
        if !self.raw.raft.has_pending_conf()
            && let Some(target) = self.placement_target()
        {
            self.status.placement_transfers += 1;
            self.placement.expected = target;
            self.set_departure_reason(Departure::Placed);
            self.raw.transfer_leader(target);
        }
    }

    /// Returns whether this member could serve as leader. It checks what the leader cannot see from Raft messages.
    fn is_fit_to_lead(&mut self, voters: &[u64]) -> bool {
        let (log, now) = (&self.raw.raft.raft_log, self.now);
        let apply_lag = self.placement.applying.measure(log.applied, log.committed, now);
        let is_reachable = |voter: &&u64| **voter == self.id || self.round_trips.responds(**voter, now);
        voters.iter().filter(is_reachable).count() > voters.len() / 2
            && apply_lag < self.flags.scaled(limits::PLACEMENT_LAG_MAX)
            && self.may_campaign()
            && !self.is_short_of_space
    }

    fn check_voters(&mut self, voters: &[u64]) {
        let (raft, now) = (&self.raw.raft, self.now);
        self.placement.voters.retain(|id, _| voters.contains(id));
        for &id in voters.iter().filter(|id| **id != self.id) {
            let is_staying = self.members.table.member(id).is_some_and(|member| !member.is_dismissed);
            let matched = raft.prs().get(id).map_or(0, |progress| progress.matched);
            let voter = self.placement.voters.entry(id).or_default();
            let lag = voter.replicating.measure(matched, raft.raft_log.last_index(), now);
            let is_healthy = is_staying
                && !voter.is_unfit
                && matched > 0
                && lag < self.flags.scaled(limits::PLACEMENT_LAG_MAX) + self.round_trips.to(id)
                && self.members.contact_duration(id, now).is_some();
            voter.healthy_since = is_healthy.then(|| voter.healthy_since.unwrap_or(now));
        }
    }

    /// Returns the voter to transfer leadership to now, if there is one.
    fn placement_target(&self) -> Option<u64> {
        let due = self.placement.voters.iter().filter_map(|(&id, voter)| {
            let due_at = voter.healthy_since? + self.placement_delay(id);
            // Wait for a better voter that is almost due, instead of transferring twice.
            let is_due_soon = due_at <= self.now + limits::PLACEMENT_LOOKAHEAD;
            (is_due_soon && self.rank(id) < self.rank(self.id)).then_some((self.rank(id), due_at, id))
        });
        let (_, due_at, target) = due.min()?;
        // Writes wait during a transfer, so start one only to a voter that has just responded.
        let silence = 3 * self.timing.heartbeat + self.round_trips.to(target);
        (due_at <= self.now && self.members.was_heard_within(target, self.now, silence)).then_some(target)
    }

    /// Returns how long `voter` must have been healthy before it gets leadership.
    fn placement_delay(&self, voter: u64) -> Time {
        match self.placement.failures(self.rank(voter), self.now) {
            0 if self.members.table.is_drained(self.id) => Time::ZERO,
            _ if kv::mutants::is("placement-without-backoff") => limits::PLACEMENT_DELAY,
            failures => (limits::PLACEMENT_DELAY * (1 << failures.min(16))).min(limits::PLACEMENT_DELAY_MAX),
        }
    }
}
