//! Estimates the network round trip to each peer from the peer transport's pings.
//!
//! The estimate is the minimum of the last few samples. A busy CPU or a full queue can only make a sample longer, so
//! the minimum measures the distance and ignores the load. A cluster in one data centre thus keeps its short timeouts
//! under load.

use std::collections::{BTreeMap, VecDeque};

use crate::{limits, member_id::MemberId, time::Time};

/// The recent round-trip samples of all peers.
#[derive(Default)]
pub(super) struct RoundTrips(BTreeMap<MemberId, Samples>);

#[derive(Default)]
struct Samples {
    times: VecDeque<Time>,
    last_at: Time,
}

impl RoundTrips {
    pub fn record(&mut self, peer: MemberId, time: Time, now: Time) {
        let samples = self.0.entry(peer).or_default();
        if samples.times.len() == limits::ROUND_TRIP_SAMPLES {
            samples.times.pop_front();
        }
        samples.times.push_back(time.min(limits::ROUND_TRIP_MAX));
        samples.last_at = now;
    }

    /// Returns the round trip to `peer`, or zero if none was measured. An unreachable peer keeps its last estimate.
    pub fn to(&self, peer: MemberId) -> Time {
        if kv::mutants::is("timing-ignores-round-trips") {
            return Time::ZERO;
        }
        let times = self.0.get(&peer).and_then(|samples| samples.times.iter().min());
        times.copied().unwrap_or_default()
    }

    /// Returns the round trip to `peer`, if it responds.
    pub fn if_responding(&self, peer: MemberId, now: Time) -> Option<Time> {
        let samples = self.0.get(&peer).filter(|_| self.responds(peer, now))?;
        samples.times.iter().min().copied()
    }

    /// Returns whether `peer` has responded to a ping recently.
    pub fn responds(&self, peer: MemberId, now: Time) -> bool {
        let samples = self.0.get(&peer);
        samples.is_some_and(|samples| now.saturating_sub(samples.last_at) < limits::PONG_WITHIN)
    }
}
