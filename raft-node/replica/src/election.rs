//! The election and heartbeat timers.
//!
//! raft-rs draws a new election timeout from a thread-local random source at every reset. That would make simulator
//! runs nondeterministic, so the replica sets its own timeout before every tick:
//!
//! ```text
//! election timeout + MARGIN + a step for each voter ahead of this member (see campaign.rs) + 0..2 ticks (seeded)
//! ```
//!
//! With 50 ticks of 10 ms and three near voters, the timeouts are 530, 580 and 630 ms. A voter refuses to vote for 50
//! ticks after the leader's last message, and each voter receives that message at a slightly different time. `MARGIN`
//! keeps the first candidate from requesting votes while they would still be refused.
//!
//! If the step is shorter than an fsync or a scheduling delay, two candidates can split the vote in every term. So the
//! step doubles with each further term that has no leader.
//!
//! raft-rs cannot change a leader's intervals after startup, so the replica also runs the leader's timers.

use raft::eraftpb::{Message, MessageType};

use super::{replica::Replica, succession::Departure, timing::ticks};
use crate::{limits, log::LogReader};

const JITTER: u64 = 3;
/// Allowance, in ticks, for voters receiving the last heartbeat at different times.
const MARGIN: usize = 3;
/// Minimum difference, in ticks, between the timeouts of two voters. It covers a few round trips and two fsyncs.
const STEP_MIN: usize = 5;
/// Maximum number of times that the step doubles. After 3 doublings, the step is close to the election timeout. A
/// cluster cannot work with delays that long, so a larger step would not help.
const STEP_DOUBLINGS_MAX: u64 = 3;

/// The ticks since a leader's last heartbeat, and since its last quorum check or the start of a leadership transfer.
#[derive(Default)]
pub(super) struct LeaderTimers {
    heartbeat: usize,
    election: usize,
}

impl<W, R: LogReader> Replica<W, R> {
    /// Returns the number of ticks without a leader after which this member campaigns.
    pub(super) fn election_timeout(&self) -> usize {
        let (term, led_term) = (self.raw.raft.term, self.leaders.last_elected.1);
        let doublings = term.saturating_sub(led_term + 1).min(STEP_DOUBLINGS_MAX);
        let step = (ticks(self.flags.election) / 10).max(STEP_MIN) << doublings;
        let delay = self.campaign_delay(&self.voters(), limits::TICK * step as u32);
        let jitter = mix(self.seed ^ self.id ^ term.rotate_left(32)) % JITTER;
        ticks(self.timing.election) + MARGIN + ticks(delay) + jitter as usize
    }

    /// Advances the timers by one tick.
    pub(super) fn tick_timers(&mut self) {
        if self.leads() {
            self.tick_as_leader();
        } else if self.may_campaign() && !self.is_yielding() {
            let timeout = self.election_timeout();
            self.raw.raft.set_randomized_election_timeout(timeout);
            self.raw.tick();
        }
        self.check_majority();
    }

    fn tick_as_leader(&mut self) {
        let timers = &mut self.leaders.timers;
        // raft-rs zeroes its counter when a transfer starts. Otherwise the counter stays at 1, which makes raft-rs
        // refuse vote requests.
        if std::mem::replace(&mut self.raw.raft.election_elapsed, 1) == 0 {
            timers.election = 0;
        }
        timers.election += 1;
        timers.heartbeat += 1;
        if timers.election >= ticks(self.timing.election) {
            timers.election = 0;
            let mut check = Message::default();
            check.set_msg_type(MessageType::MsgCheckQuorum);
            // This local message cannot fail.
            let _ = self.raw.raft.step(check);
            if !self.leads() {
                return self.announce_resignation(Departure::NoMajority);
            }
            self.raw.raft.abort_leader_transfer();
        }
        if self.leaders.timers.heartbeat >= ticks(self.timing.heartbeat) {
            self.leaders.timers.heartbeat = 0;
            self.raw.ping();
        }
    }
}

/// Hashes `value` with one round of splitmix64, which spreads a counter over all bits.
pub fn mix(value: u64) -> u64 {
    let mut z = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}
