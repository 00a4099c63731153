//! Timeouts of peer connections. They grow with `--election-timeout`, because a high value indicates a slow network.
//!
//! No round trip is known before the first connection, so the minimums for connecting allow for round trips of 1 s. The
//! timeouts that detect a dead connection are short, and grow with the measured round trip.

use std::time::Duration;

use proto::node::Lane;

use crate::limits;

/// Peer connection timeouts, derived from the election timeout. The constants in `limits.rs` are their minimums.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timeouts {
    pub election: Duration,
}

impl Timeouts {
    /// Returns the timeouts for an open connection with the given round-trip time. They last at least 4 round trips,
    /// which allows TCP to retransmit a lost packet.
    pub fn for_round_trip(self, round_trip: Duration) -> Self {
        let election = self.election.max(2 * round_trip.min(limits::PEER_ROUND_TRIP_MAX));
        Self { election }
    }

    /// Returns how long a TCP connect may take. It needs one round trip.
    pub fn connect(self) -> Duration {
        limits::PEER_DIAL.max(self.election)
    }

    /// Returns how long each read or write of an HTTP request may take. It needs one round trip.
    pub fn http(self) -> Duration {
        host::limits::PEER_HANDSHAKE.max(2 * self.election)
    }

    /// Returns how long the TLS handshake and the Hello may take. They need up to four round trips.
    pub fn handshake(self) -> Duration {
        limits::PEER_HELLO.max(2 * self.election)
    }

    /// Returns how long a connection may have unacknowledged bytes without any progress.
    pub fn stall(self, lane: Lane) -> Duration {
        let minimum = match lane {
            Lane::Urgent => limits::PEER_STALL_URGENT,
            Lane::Bulk => limits::PEER_STALL_BULK,
            Lane::Snapshot => limits::PEER_STALL_SNAPSHOT,
        };
        minimum.max(2 * self.election)
    }

    /// Returns how long a connection may go without a ping or a pong.
    pub fn silence(self, lane: Lane) -> Duration {
        let minimum = match lane {
            Lane::Urgent => limits::PEER_SILENCE_URGENT,
            Lane::Bulk | Lane::Snapshot => limits::PEER_SILENCE,
        };
        minimum.max(2 * self.election)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connect_timeout_outlasts_the_first_syn_retransmission() {
        let election = Duration::from_millis(500);
        assert!(Timeouts { election }.connect() > Duration::from_secs(1));
    }

    #[test]
    fn dead_connection_timeouts_grow_only_on_links_with_long_round_trips() {
        let ms = Duration::from_millis;
        for (round_trip, stall, silence) in [(0, 1, 3), (250, 1, 3), (1_000, 4, 4), (60_000, 10, 10)] {
            let timeouts = Timeouts { election: ms(500) }.for_round_trip(ms(round_trip));
            assert_eq!(timeouts.stall(Lane::Urgent), ms(1_000 * stall), "{round_trip}");
            assert_eq!(timeouts.silence(Lane::Urgent), ms(1_000 * silence), "{round_trip}");
        }
    }

    #[test]
    fn peer_timeouts_grow_with_the_election_timeout() {
        let election = Duration::from_secs(50);
        let timeouts = Timeouts { election };
        assert!(timeouts.connect() >= election);
        assert!(timeouts.handshake() >= 2 * election);
        for lane in [Lane::Urgent, Lane::Bulk, Lane::Snapshot] {
            assert!(timeouts.stall(lane) >= 2 * election, "{lane:?}");
            assert!(timeouts.silence(lane) >= 2 * election, "{lane:?}");
        }
    }
}
