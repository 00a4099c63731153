//! The order in which the voters campaign, and the delay that keeps two of them from splitting the vote.
//!
//! Voters in better zones campaign first. Within a zone the order rotates with the term, so that a member that cannot
//! win is not always first. The order never affects who gets a vote: any voter with a complete log can win.
//!
//! A member waits for one step per voter ahead of it, or for its round trip to that voter if that is longer. That
//! voter's vote request then arrives before this member has finished its own pre-vote. Near voters thus follow each
//! other closely, and a distant voter does not slow down an election among the near ones.

use std::collections::BTreeMap;

use super::{Time, replica::Replica};
use crate::log::LogReader;

/// Maximum number of distinct positions. In a cluster with more voters, several voters share a position.
const POSITIONS_MAX: usize = 7;

/// Returns the position of `member` among `voters` in `term`, without regard to zones.
fn rotation(member: u64, voters: &[u64], term: u64) -> u64 {
    let index = voters.iter().filter(|voter| **voter < member).count();
    (index as u64).wrapping_add(term) % voters.len().clamp(1, POSITIONS_MAX) as u64
}

impl<W, R: LogReader> Replica<W, R> {
    /// Returns how long this member waits for the `voters` that campaign before it in the current term.
    pub(super) fn campaign_delay(&self, voters: &[u64], step: Time) -> Time {
        let term = self.raw.raft.term;
        let position = |voter| (self.members.table.leader_rank(voter), rotation(voter, voters, term));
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
