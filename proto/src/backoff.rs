//! Exponential backoff without jitter. The caller counts its failures and does the waiting, so deterministic code can
//! use it too.

use std::time::Duration;

/// A delay that starts at `min` and doubles with each retry, up to `max`.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    pub min: Duration,
    pub max: Duration,
}

impl Backoff {
    /// Returns the delay that follows `retries` earlier delays: `min` × 2^`retries`, but at most `max`.
    pub fn delay(self, retries: u32) -> Duration {
        self.min.saturating_mul(2_u32.saturating_pow(retries)).min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_up_to_the_maximum() {
        let backoff = Backoff {
            min: Duration::from_millis(50),
            max: Duration::from_millis(500),
        };
        let delays_ms = [0, 1, 2, 3, 4, 32, u32::MAX].map(|retries| backoff.delay(retries).as_millis());
        assert_eq!(delays_ms, [50, 100, 200, 400, 500, 500, 500]);
    }
}
