//! Ends this member's leadership: tells the voters, and records the reason for the operator.

use proto::node::{Lane, peer_frame::Body};

use super::{known_leader::Tenure, timing::Timing};
use crate::{
    consensus::Raft,
    limits,
    outbox::Outbox,
    status::{Departure, RaftStatus},
    time::Time,
};

/// The reasons why this member has lost leadership, or is about to.
#[derive(Default)]
pub struct Departures {
    /// Why this member is about to give up leadership, and when that was recorded.
    expected: Option<(Departure, Time)>,
    last: Option<Departure>,
    count: u64,
    slow_disk_count: u64,
}

impl Departures {
    /// Records the reason to report if this member loses leadership soon.
    pub fn expect(&mut self, why: Departure, now: Time) {
        self.expected = Some((why, now));
    }

    /// Steps down, unless raft-rs already has. Tells the voters, so that they need not wait for a timeout.
    pub fn resign(&mut self, why: Departure, raft: &mut Raft, outbox: &mut Outbox, now: Time) {
        if raft.leads() {
            raft.become_follower();
        }
        self.expect(why, now);
        for voter in raft.voters().into_iter().filter(|voter| *voter != raft.id()) {
            outbox.send(voter, Lane::Urgent, Body::Resigned(raft.term()).into());
        }
    }

    /// Records that this member has lost leadership, and is now in `term`.
    pub fn record(&mut self, term: u64, last_elected: Tenure, timing: Timing, now: Time) {
        let why = match self.expected.take() {
            Some((why, at)) if now.saturating_sub(at) <= timing.scaled(limits::HAND_OVER_MAX) => why,
            _ if term == last_elected.term => Departure::NoMajority,
            _ => Departure::Deposed,
        };
        self.count += 1;
        self.slow_disk_count += u64::from(why == Departure::SlowDisk);
        self.last = Some(why);
    }

    pub fn report(&self, status: &mut RaftStatus) {
        status.departures = self.count;
        status.slow_disk_departures = self.slow_disk_count;
        status.departure = self.last;
    }
}
