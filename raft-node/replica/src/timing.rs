//! Timeouts that scale with `--heartbeat-interval` and `--election-timeout`.
//!
//! Operators raise those flags for slow networks and disks, so every timeout that assumes a fast network or disk must
//! grow with them. The constants in `limits.rs` are the values for the default flags, and are also the minimums.

use std::time::Duration;

use crate::limits;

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

/// The timing flags of a member.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timing {
    pub heartbeat: Duration,
    pub election: Duration,
}

impl Timing {
    pub fn from_ticks(heartbeat_ticks: usize, election_ticks: usize) -> Self {
        Self {
            heartbeat: limits::TICK * heartbeat_ticks as u32,
            election: limits::TICK * election_ticks as u32,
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
