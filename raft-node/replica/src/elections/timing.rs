//! The heartbeat interval and the election timeout, and the timeouts that scale with them.
//!
//! Operators raise `--heartbeat-interval` and `--election-timeout` for slow networks and disks, so every timeout that
//! assumes a fast network or disk must grow with them. The constants in `limits.rs` are the values for the default
//! flags, and are also the minimums.
//!
//! Where the flags are not set, their defaults are raised to fit the measured round trips:
//!
//! | value | follows the round trip to | reason |
//! |---|---|---|
//! | a follower's election timeout | the leader | near followers detect a failure quickly although others are far |
//! | any other member's election timeout | the farthest voter | a quorum or a transfer may need that voter |
//! | the heartbeat interval | the nearest voter | that voter has the shortest election timeout |

use std::time::Duration;

use proto::node::Membership;

use super::round_trips::RoundTrips;
use crate::{
    config::{Derived, ReplicaConfig},
    consensus::Raft,
    limits,
    member_id::MemberId,
    status::RaftStatus,
    time::{Time, ticks},
};

/// The election timeout for which the constants in the `limits.rs` files are chosen.
const ELECTION_TIMEOUT_DEFAULT: Duration = Duration::from_millis(500);

/// Scales the timeout `default` by the ratio of `election_timeout` to the default election timeout. The result is never
/// less than `default`.
pub fn scale_timeout(default: Duration, election_timeout: Duration) -> Duration {
    let scaled_ms = default.as_millis() * election_timeout.as_millis() / ELECTION_TIMEOUT_DEFAULT.as_millis();
    default.max(Duration::from_millis(scaled_ms as u64))
}

/// Returns the timeout of a request that has no deadline of its own.
///
/// The formula is the same as etcd's. The result is at least 7 s, because that is etcd's default and clients rely on
/// it.
pub fn request_timeout(election_timeout: Duration) -> Duration {
    (Duration::from_secs(5) + 2 * election_timeout).max(Duration::from_secs(7))
}

/// A heartbeat interval, an election timeout and the round trip that an election may need.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    pub heartbeat: Duration,
    pub election: Duration,
    /// The round trip to the farthest voter, or zero if none was measured.
    pub round_trip: Duration,
}

impl Timing {
    fn from_ticks(heartbeat_ticks: usize, election_ticks: usize) -> Self {
        Self {
            heartbeat: limits::TICK * heartbeat_ticks as u32,
            election: limits::TICK * election_ticks as u32,
            round_trip: Duration::ZERO,
        }
    }

    /// Scales a timeout from `limits.rs` to this member's election timeout. See [`scale_timeout`].
    pub fn scaled(self, default: Duration) -> Duration {
        scale_timeout(default, self.election)
    }

    /// Returns how long a peer may be silent and still count as reachable. An idle follower responds only to every
    /// second heartbeat, and the result is long enough for one such response to be lost.
    pub fn peer_silence_max(self) -> Duration {
        limits::MEMBER_HEARD_WITHIN
            .max(5 * self.heartbeat)
            .max(self.election / 2)
    }

    /// Returns the delay between the campaigns of two voters when the leader is known to be gone. The first candidate
    /// needs about one round trip. The delay is therefore at least the heartbeat interval, which etcd advises setting
    /// to about one round trip.
    pub fn campaign_spacing(self) -> Duration {
        limits::CAMPAIGN_SPACING.max(self.heartbeat).max(self.election / 20)
    }
}

/// The configured timing, and the timing that results from it and the measured round trips.
pub struct AdaptiveTiming {
    flags: Timing,
    current: Timing,
    derived: Derived,
    round_trips: RoundTrips,
}

impl AdaptiveTiming {
    pub fn new(config: &ReplicaConfig) -> Self {
        let flags = Timing::from_ticks(config.heartbeat_ticks, config.election_ticks);
        Self {
            flags,
            current: flags,
            derived: config.derived,
            round_trips: RoundTrips::default(),
        }
    }

    /// Returns the configured timing. Timeouts of the disk scale with it.
    pub fn flags(&self) -> Timing {
        self.flags
    }

    /// Returns the timing in effect. Timeouts of the network scale with it.
    pub fn current(&self) -> Timing {
        self.current
    }

    /// Updates the timing in effect from the round trips and this member's role.
    pub fn derive(&mut self, raft: &Raft, table: &Membership) {
        let others = table.voters().map(|voter| MemberId(voter.id));
        let round_trips = others.filter(|id| *id != raft.id()).map(|id| self.round_trip_to(id));
        let (nearest, farthest) = round_trips.fold((limits::ROUND_TRIP_MAX, Duration::ZERO), |(min, max), time| {
            (min.min(time), max.max(time))
        });
        let distance = match raft.leader() {
            Some(leader) if !raft.leads() => self.round_trip_to(leader),
            _ => farthest,
        };
        self.current.round_trip = farthest;
        self.current.election = self.election_timeout_at(distance);
        if self.derived == Derived::ElectionTimeoutAndHeartbeat {
            let wanted = (nearest.min(farthest) / limits::HEARTBEATS_PER_ROUND_TRIP).min(limits::HEARTBEAT_DERIVED_MAX);
            self.current.heartbeat = self.flags.heartbeat.max(limits::TICK * ticks(wanted) as u32);
        }
    }

    /// Returns the election timeout that suits a peer at a distance of `round_trip`.
    pub fn election_timeout_at(&self, round_trip: Duration) -> Duration {
        if self.derived == Derived::Nothing {
            return self.flags.election;
        }
        self.flags.election.max(round_trip * limits::ELECTION_ROUND_TRIPS)
    }

    pub fn record_round_trip(&mut self, peer: MemberId, time: Duration, now: Time) {
        self.round_trips.record(peer, time, now);
    }

    /// See [`RoundTrips::to`].
    pub fn round_trip_to(&self, peer: MemberId) -> Duration {
        self.round_trips.to(peer)
    }

    /// Returns the round trip to the nearest quorum. It is zero if no quorum responds.
    pub fn round_trip_to_quorum(&self, raft: &Raft, now: Time) -> Duration {
        let voters = raft.voters();
        let to_peers = voters.iter().filter_map(|id| self.round_trips.if_responding(*id, now));
        let mut times: Vec<_> = to_peers.chain([Duration::ZERO]).collect();
        times.sort_unstable();
        times.get(voters.len() / 2).copied().unwrap_or_default()
    }

    /// See [`RoundTrips::responds`].
    pub fn responds_to_pings(&self, peer: MemberId, now: Time) -> bool {
        self.round_trips.responds(peer, now)
    }

    pub fn report(&self, status: &mut RaftStatus) {
        status.round_trip = self.current.round_trip;
        status.election_timeout = self.current.election;
        status.heartbeat_interval = self.current.heartbeat;
    }

    #[cfg(test)]
    pub fn set_derived(&mut self, derived: Derived) {
        self.derived = derived;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_grow_above_their_defaults_with_longer_heartbeat_interval_and_election_timeout() {
        let ms = Duration::from_millis;
        for (heartbeat_ticks, election_ticks, slow_sync, silence, spacing) in [
            (1, 10, 300, 500, 30),
            (3, 50, 300, 500, 30),
            (10, 100, 600, 500, 100),
            (25, 500, 3_000, 2_500, 250),
            (100, 500, 3_000, 5_000, 1_000),
        ] {
            let timing = Timing::from_ticks(heartbeat_ticks, election_ticks);
            assert_eq!(timing.scaled(limits::SLOW_SYNC), ms(slow_sync), "{timing:?}");
            assert_eq!(timing.peer_silence_max(), ms(silence), "{timing:?}");
            assert_eq!(timing.campaign_spacing(), ms(spacing), "{timing:?}");
        }
    }
}
