//! The delay between attempts of work that is repeated until it succeeds.

use std::{
    hash::{BuildHasher, RandomState},
    time::Duration,
};

/// gRPC's delays run from 1 s to 120 s, which would outlast a failover and most leases.
const DELAYS: proto::Backoff = proto::Backoff {
    min: Duration::from_millis(10),
    max: Duration::from_secs(1),
};

/// Exponential backoff with jitter, so that clients that failed together do not return together.
#[derive(Debug, Default)]
pub(crate) struct Backoff {
    retries: u32,
}

impl Backoff {
    /// Returns between 50% and 100% of a delay that doubles with each call.
    pub fn next_delay(&mut self) -> Duration {
        let delay = DELAYS.delay(self.retries);
        self.retries = self.retries.saturating_add(1);
        let random = RandomState::new().hash_one(()) as f64 / u64::MAX as f64;
        delay.mul_f64(1.0 - random / 2.0)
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
}
