//! Election timeouts, staggered so that two members rarely campaign at the same time.
//!
//! raft-rs draws a new timeout from a thread-local random source at every reset. That would make simulator runs
//! nondeterministic, so the replica sets its own timeout before every tick:
//!
//! ```text
//! base + MARGIN + step * ((rank of this member among the sorted voters + term) mod n) + 0..2 ticks (seeded)
//! ```
//!
//! With base = 50 ticks of 10 ms and three voters, the timeouts are 530, 580 and 630 ms. The order rotates with the
//! term, so a member that cannot win does not always campaign first. A voter refuses to vote for `base` ticks after the
//! leader's last message, and each voter receives that message at a slightly different time. `MARGIN` keeps the first
//! candidate from requesting votes while they would still be refused.
//!
//! If `step` is shorter than the network delay, two candidates can split the vote in every term. So `step` doubles with
//! each further term that has no leader.

/// The election timeout schedule of one member, in ticks.
#[derive(Clone, Copy, Debug)]
pub struct Stagger {
    pub base: usize,
    pub seed: u64,
}

/// Maximum number of distinct timeout offsets. In a cluster with more voters, several voters share an offset.
const STEPS_MAX: usize = 7;
const JITTER: u64 = 3;
/// Allowance, in ticks, for voters receiving the last heartbeat at different times.
const MARGIN: usize = 3;
/// Minimum difference, in ticks, between the timeouts of two voters. It covers a few round trips and two fsyncs.
const STEP_MIN: usize = 5;
/// Maximum number of times that the step doubles. After 3 doublings, the step is close to the election timeout. A
/// cluster cannot work with a network delay that long, so a larger step would not help.
const STEP_DOUBLINGS_MAX: u64 = 3;

impl Stagger {
    fn step(&self) -> usize {
        (self.base / 10).max(STEP_MIN)
    }

    /// Returns the election timeout of `member` in `term`, in ticks. `voters` need not be sorted. `led_term` is the
    /// last term known to have had a leader.
    pub fn timeout(&self, member: u64, voters: &[u64], term: u64, led_term: u64) -> usize {
        let step = self.step() << term.saturating_sub(led_term + 1).min(STEP_DOUBLINGS_MAX);
        let rank = Self::rank(member, voters, term) as usize;
        let jitter = mix(self.seed ^ member ^ term.rotate_left(32)) % JITTER;
        self.base + MARGIN + step * rank + jitter as usize
    }

    /// Returns the position of `member` in the campaign order of `term`, starting at 0.
    pub fn rank(member: u64, voters: &[u64], term: u64) -> u32 {
        let steps = voters.len().clamp(1, STEPS_MAX);
        let rank = voters.iter().filter(|voter| **voter < member).count();
        ((rank as u64).wrapping_add(term) % steps as u64) as u32
    }

    /// Returns an exclusive upper bound on all timeouts, which raft-rs needs as `max_election_tick`.
    pub fn upper_bound(&self) -> usize {
        self.base + MARGIN + (self.step() << STEP_DOUBLINGS_MAX) * (STEPS_MAX - 1) + JITTER as usize
    }
}

/// Hashes `value` with one round of splitmix64, which spreads a counter over all bits.
pub fn mix(value: u64) -> u64 {
    let mut z = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn voters_get_distinct_election_timeouts() {
        let stagger = Stagger { base: 15, seed: 7 };
        let voters = [30, 10, 20];
        for term in 0..100 {
            let mut timeouts = voters.map(|voter| stagger.timeout(voter, &voters, term, term / 10 * 10));
            timeouts.sort_unstable();
            assert!(
                timeouts[0] + 2 < timeouts[1] && timeouts[1] + 2 < timeouts[2],
                "{timeouts:?} in term {term}"
            );
            assert!(timeouts[0] >= 15 && timeouts[2] < stagger.upper_bound());
        }
    }
}
