//! The order in which the voters campaign, and the delay that keeps two of them from splitting the vote.
//!
//! Voters in better zones campaign first. Within a zone the order rotates with the term, so that a member that cannot
//! win is not always first. The order never affects who gets a vote: any voter with a complete log can win.
//!
//! A member waits for one step per voter ahead of it, or for its round trip to that voter if that is longer. That
//! voter's vote request then arrives before this member has finished its own pre-vote. Near voters thus follow each
//! other closely, and a distant voter does not slow down an election among the near ones.

use std::collections::BTreeMap;

use proto::node::Membership;

use super::{known_leader::Tenure, timing::AdaptiveTiming};
use crate::{consensus::Raft, member_id::MemberId, time::Time};

/// Maximum number of distinct positions. In a cluster with more voters, several voters share a position.
const POSITIONS_MAX: usize = 7;

/// The order of `voters` in `term`, as member `own` sees it.
pub struct CampaignOrder<'a> {
    own: MemberId,
    term: u64,
    voters: Vec<MemberId>,
    last_elected: Tenure,
    table: &'a Membership,
}

impl<'a> CampaignOrder<'a> {
    /// Returns the order of all voters in the current term.
    pub fn new(raft: &Raft, table: &'a Membership, last_elected: Tenure) -> Self {
        Self {
            own: raft.id(),
            term: raft.term(),
            voters: raft.voters(),
            last_elected,
            table,
        }
    }

    /// Returns the order of the voters other than `lost`.
    pub fn without(mut self, lost: MemberId) -> Self {
        self.voters.retain(|voter| *voter != lost);
        self
    }

    pub fn voter_count(&self) -> usize {
        self.voters.len()
    }

    /// Returns the number of terms that have begun since the last one with a known leader.
    pub fn terms_since_leader(&self) -> u64 {
        self.term.saturating_sub(self.last_elected.term)
    }

    /// Returns how long this member waits for the voters that campaign before it.
    pub fn delay(&self, step: Time, timing: &AdaptiveTiming) -> Time {
        let own = self.position(self.own);
        let mut ahead = BTreeMap::new();
        for &voter in self.voters.iter().filter(|voter| self.position(**voter) < own) {
            // The last leader is probably down, so its distance does not matter.
            let round_trip = if self.last_elected.is(voter, self.term) {
                Time::ZERO
            } else {
                timing.round_trip_to(voter)
            };
            ahead.insert(self.position(voter), step.max(round_trip));
        }
        ahead.into_values().sum()
    }

    /// Returns whether this member's campaign takes precedence over that of `rival`.
    pub fn is_ahead_of(&self, rival: MemberId) -> bool {
        // The last leader has just lost its quorum, so it is not worth abandoning a campaign for.
        self.position(self.own) <= self.position(rival) || self.last_elected.is(rival, self.term)
    }

    /// Returns the sort key of `voter`.
    fn position(&self, voter: MemberId) -> (usize, u64) {
        let zone = self.table.leader_rank(voter.0);
        (zone, rotation(voter, &self.voters, self.term))
    }
}

/// Returns the position of `member` among `voters` in `term`, without regard to zones.
fn rotation(member: MemberId, voters: &[MemberId], term: u64) -> u64 {
    let index = voters.iter().filter(|voter| **voter < member).count();
    (index as u64).wrapping_add(term) % voters.len().clamp(1, POSITIONS_MAX) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn voters_get_distinct_positions_that_rotate_with_the_term() {
        let voters = [30, 10, 20].map(MemberId);
        let positions = |term| voters.map(|voter| rotation(voter, &voters, term));
        assert_eq!([0, 1, 2].map(positions), [[2, 0, 1], [0, 1, 2], [1, 2, 0]]);
    }
}
