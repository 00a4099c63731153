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

use super::replica::Replica;
use crate::{limits, log::LogReader};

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

/// Returns the number of whole ticks in `time`.
pub(crate) fn ticks(time: Duration) -> usize {
    (time.as_millis() / limits::TICK.as_millis()) as usize
}

/// The values that a member derives from round trips, because no flag sets them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Derived {
    /// The election timeout is set. It also fixes the heartbeat interval, which must stay well below it.
    Nothing,
    ElectionTimeout,
    ElectionTimeoutAndHeartbeat,
}

/// A heartbeat interval, an election timeout and the round trip that an election may need.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timing {
    pub heartbeat: Duration,
    pub election: Duration,
    /// The round trip to the farthest voter, or zero if none was measured.
    pub round_trip: Duration,
}

impl Timing {
    pub fn from_ticks(heartbeat_ticks: usize, election_ticks: usize) -> Self {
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

impl<W, R: LogReader> Replica<W, R> {
    /// Returns the election timeout that suits a peer at a distance of `round_trip`.
    pub(super) fn election_timeout_at(&self, round_trip: Duration) -> Duration {
        if self.derived == Derived::Nothing {
            return self.flags.election;
        }
        self.flags.election.max(round_trip * limits::ELECTION_ROUND_TRIPS)
    }

    /// Updates `timing` from the round trips and this member's role.
    pub(super) fn derive_timing(&mut self) {
        let others = self.members.table.voters().filter(|voter| voter.id != self.id);
        let round_trips = others.map(|voter| self.round_trips.to(voter.id));
        let (nearest, farthest) = round_trips.fold((limits::ROUND_TRIP_MAX, Duration::ZERO), |(min, max), time| {
            (min.min(time), max.max(time))
        });
        let is_following = !self.leads() && self.leader() != 0;
        let distance = if is_following {
            self.round_trips.to(self.leader())
        } else {
            farthest
        };
        self.timing.round_trip = farthest;
        self.timing.election = self.election_timeout_at(distance);
        if self.derived == Derived::ElectionTimeoutAndHeartbeat {
            let wanted = (nearest.min(farthest) / limits::HEARTBEATS_PER_ROUND_TRIP).min(limits::HEARTBEAT_DERIVED_MAX);
            self.timing.heartbeat = self.flags.heartbeat.max(limits::TICK * ticks(wanted) as u32);
        }
        self.members.silence_max = self.timing.peer_silence_max();
        self.status.round_trip = self.timing.round_trip;
        self.status.election_timeout = self.timing.election;
        self.status.heartbeat_interval = self.timing.heartbeat;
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
