//! The delay between attempts of work that is repeated until it succeeds.

use std::{
    hash::{BuildHasher, RandomState},
    time::Duration,
};

use tokio::time::{Instant, sleep_until};

/// gRPC's delays run from 1 s to 120 s, which would outlast a failover and most leases.
const DELAYS: proto::Backoff = proto::Backoff {
    min: Duration::from_millis(10),
    max: Duration::from_secs(1),
};

/// Exponential backoff with jitter, so that clients that failed together do not return together.
#[derive(Debug)]
pub(crate) struct Backoff {
    delays: proto::Backoff,
    retries_per_doubling: u32,
    retries: u32,
}

impl Default for Backoff {
    fn default() -> Self {
        Self::up_to(DELAYS.max)
    }
}

impl Backoff {
    /// Returns a backoff that doubles with each retry, up to `max`.
    pub fn up_to(max: Duration) -> Self {
        Self {
            delays: proto::Backoff { max, ..DELAYS },
            retries_per_doubling: 1,
            retries: 0,
        }
    }

    /// Returns a backoff for reopening a stream. It takes about 7 s to reach its maximum, so that it adds little to a
    /// failover.
    pub fn for_streams() -> Self {
        Self {
            delays: proto::Backoff {
                min: Duration::from_millis(25),
                ..DELAYS
            },
            retries_per_doubling: 6,
            retries: 0,
        }
    }

    /// Returns between 50% and 100% of the current delay, and counts a retry.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.delays.delay(self.retries / self.retries_per_doubling);
        self.retries = self.retries.saturating_add(1);
        let random = RandomState::new().hash_one(()) as f64 / u64::MAX as f64;
        delay.mul_f64(1.0 - random / 2.0)
    }

    /// Sleeps for the next delay, but not beyond `deadline`. Returns whether time is left for another attempt.
    pub async fn pause_before(&mut self, deadline: Instant) -> bool {
        sleep_until(deadline.min(Instant::now() + self.next_delay())).await;
        Instant::now() < deadline
    }

    pub fn reset(&mut self) {
        self.retries = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_grow_to_the_maximum_and_differ() {
        let mut backoff = Backoff::default();
        let delays: Vec<_> = (0..20).map(|_| backoff.next_delay()).collect();
        assert!(delays[0] <= DELAYS.min);
        assert!(
            delays[10..]
                .iter()
                .all(|delay| (DELAYS.max / 2..=DELAYS.max).contains(delay))
        );
        assert!(delays[10..].iter().any(|delay| *delay != delays[10]));
    }

    #[test]
    fn stream_delays_stay_short_compared_to_the_outage() {
        let (mut backoff, mut outage) = (Backoff::for_streams(), Duration::ZERO);
        for _ in 0..40 {
            let delay = backoff.next_delay();
            assert!(
                delay <= Duration::from_millis(25) + outage / 3,
                "{delay:?} after {outage:?}"
            );
            outage += delay;
        }
        assert!(backoff.next_delay() >= DELAYS.max / 2);
    }
}
