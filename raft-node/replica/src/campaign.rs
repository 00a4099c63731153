//! The order in which the voters campaign, and the delay that keeps two of them from splitting the vote.
//!
//! Voters in better zones campaign first. Within a zone the order rotates with the term, so that a member that cannot
//! win is not always first. The order never affects who gets a vote: any voter with a complete log can win.
//!
//! A member waits for one step per voter ahead of it, or for its round trip to that voter if that is longer. That
//! voter's vote request then arrives before this member has finished its own pre-vote. Near voters thus follow each
//! other closely, and a distant voter does not slow down an election among the near ones.
//!
//! On wide-area links, the voters notice the leader's loss at different times, so two pre-votes can still overlap. Both
//! would succeed and split the vote. A member that grants a pre-vote therefore yields to that rival for one round trip.
//! If both are campaigning, the one that comes later in the order yields.

use std::collections::BTreeMap;

use raft::{INVALID_ID, StateRole, eraftpb::Message};

use super::{Time, replica::Replica, succession::Vacancy};
use crate::log::LogReader;

/// Maximum number of distinct positions. In a cluster with more voters, several voters share a position.
const POSITIONS_MAX: usize = 7;
/// Round trip from which members yield. Below it, the steps keep the campaigns apart.
const YIELD_FROM_ROUND_TRIP: Time = Time::from_millis(10);
/// Maximum number of times that a member yields to one rival in a term. A rival that can send but not receive never wins.
const YIELDS_MAX: u32 = 2;

/// The rivals that a member has yielded to in `term`.
#[derive(Default)]
pub(super) struct Yields {
    term: u64,
    counts: BTreeMap<u64, u32>,
    until: Time,
}

/// Returns the position of `member` among `voters` in `term`, without regard to zones.
fn rotation(member: u64, voters: &[u64], term: u64) -> u64 {
    let index = voters.iter().filter(|voter| **voter < member).count();
    (index as u64).wrapping_add(term) % voters.len().clamp(1, POSITIONS_MAX) as u64
}

impl<W, R: LogReader> Replica<W, R> {
    /// Returns how long this member waits for the `voters` that campaign before it in the current term.
    pub(super) fn campaign_delay(&self, voters: &[u64], step: Time) -> Time {
        let term = self.raw.raft.term;
        let position = |voter| self.campaign_position(voter, voters);
        let own = position(self.id);
        let mut ahead = BTreeMap::new();
        for &voter in voters.iter().filter(|voter| position(**voter) < own) {
            // The last leader is probably down, so its distance does not matter.
            let was_leader = (voter, term) == self.leaders.last_elected;
            let round_trip = if was_leader {
                Time::ZERO
            } else {
                self.round_trips.to(voter)
            };
            ahead.insert(position(voter), step.max(round_trip));
        }
        ahead.into_values().sum()
    }

    /// Returns the sort key of `voter` in the campaign order of the current term.
    fn campaign_position(&self, voter: u64, voters: &[u64]) -> (usize, u64) {
        let zone = self.members.table.leader_rank(voter);
        (zone, rotation(voter, voters, self.raw.raft.term))
    }

    /// Returns whether this member is waiting for a rival's vote request instead of campaigning.
    pub(super) fn is_yielding(&self) -> bool {
        self.yields.term == self.raw.raft.term && self.now < self.yields.until
    }

    /// Passes a pre-vote request to raft-rs, and yields to its sender if it is granted.
    pub(super) fn step_pre_vote(&mut self, request: Message) {
        let (rival, queued) = (request.from, self.raw.raft.msgs.len());
        // An error only means that raft-rs ignored the request.
        drop(self.raw.step(request));
        if self.raw.raft.msgs.get(queued).is_some_and(|response| !response.reject) {
            self.yield_to(rival);
        }
    }

    /// Postpones this member's campaign after it has granted a pre-vote to `rival`.
    fn yield_to(&mut self, rival: u64) {
        let (term, state, voters) = (self.raw.raft.term, self.raw.raft.state, self.voters());
        let position = |voter| self.campaign_position(voter, &voters);
        let is_campaigning = state == StateRole::PreCandidate;
        // The last leader has just lost its quorum, so it is not worth abandoning a campaign for.
        let is_ahead = position(self.id) <= position(rival) || (rival, term) == self.leaders.last_elected;
        if self.timing.round_trip < YIELD_FROM_ROUND_TRIP || (is_campaigning && is_ahead) {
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
        self.yields.until = self.now + self.timing.round_trip + self.flags.campaign_spacing();
        if is_campaigning {
            self.raw.raft.become_follower(term, INVALID_ID);
            self.leaders.vacancy = Some(Vacancy::new(term, self.yields.until, voters.len(), self.flags));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn voters_get_distinct_positions_that_rotate_with_the_term() {
        let voters = [30, 10, 20];
        let positions = |term| voters.map(|voter| rotation(voter, &voters, term));
        assert_eq!([0, 1, 2].map(positions), [[2, 0, 1], [0, 1, 2], [1, 2, 0]]);
    }
}
