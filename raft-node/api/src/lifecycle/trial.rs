//! Decides whether a drained member may park a connection of etcd's Go client, which uses every member that it reaches.
//!
//! The member refuses the connection's requests until one of the first two returns, and then serves it for a while. If
//! neither returns, the client has another endpoint. One miss is too little, because its request may be canceled.
//!
//! Drained members need no coordination. None serves a client while it counts misses, so two of them cannot each
//! conclude that the client can use the other.

use std::time::Duration;

use tokio::time::Instant;

use super::{library::Refusal, refusals::Attempt};
use crate::limits::REFUSED_REQUEST_RETURNS_WITHIN as RETURNS_WITHIN;

/// Time by which the timeout of a retry is shorter at least. The Go client pauses for 25 ms between rounds of attempts.
const RETRY_AGE_MIN: Duration = Duration::from_millis(10);

/// What the refusals on one connection have shown.
pub(super) struct Trial {
    /// Whether the client was parked, and has shown no need for this member since.
    pub was_parked: bool,
    /// The first refused requests, with the times of their refusals.
    missing: Vec<(Attempt, Instant)>,
    returns: u32,
    served_until: Instant,
}

impl Trial {
    pub fn new(was_parked: bool, now: Instant) -> Self {
        Self {
            was_parked,
            missing: Vec::new(),
            returns: 0,
            served_until: now,
        }
    }

    /// Returns whether `attempt` must be refused.
    pub fn refuses(&mut self, attempt: Attempt, now: Instant) -> bool {
        if self.missing.iter().any(|(first, _)| is_retry(first, &attempt)) {
            // The trial is repeated, ever more rarely, because round robin also returns a request by chance.
            self.returns += 1;
            self.served_until = now + RETURNS_WITHIN * (1 + self.returns / 4);
            self.missing.clear();
            self.was_parked = false;
        }
        let is_urgent = attempt.timeout.is_some_and(|timeout| timeout < RETURNS_WITHIN / 2);
        if is_urgent || now < self.served_until {
            return false;
        }
        if self.is_full() {
            // A reset whose retry is not recognized would pause the client's renewals for 500 ms.
            return attempt.refusal != Refusal::Reset;
        }
        self.missing.push((attempt, now));
        true
    }

    /// Returns the time from which the client is known to have another endpoint, unless a request returns before.
    pub fn conclusive_at(&self) -> Option<Instant> {
        let (_, refused_at) = self.missing.last().filter(|_| self.is_full())?;
        Some(*refused_at + RETURNS_WITHIN)
    }

    /// Returns whether enough requests are missing. One confirms that a parked client still has another endpoint.
    fn is_full(&self) -> bool {
        self.missing.len() >= if self.was_parked { 1 } else { 2 }
    }
}

/// Returns whether `later` may be a retry of `first`. Only a shorter timeout tells one from a new, equal request.
fn is_retry(first: &Attempt, later: &Attempt) -> bool {
    let timeouts = first.timeout.zip(later.timeout);
    // gRPC repeats a reset request immediately.
    let has_aged = first.refusal == Refusal::Reset || timeouts.is_none_or(|(first, own)| own + RETRY_AGE_MIN <= first);
    first.fingerprint == later.fingerprint && has_aged
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn request(fingerprint: u64, timeout_ms: u32, now: Instant) -> Attempt {
        Attempt {
            fingerprint,
            timeout: Some(timeout_ms * MS),
            refusal: Refusal::GoError,
            connected_at: now,
        }
    }

    #[test]
    fn two_misses_in_a_row_are_conclusive() {
        let start = Instant::now();
        let at = |ms: u32| start + ms * MS;
        let mut trial = Trial::new(false, start);
        for key in [1, 2, 3] {
            assert!(trial.refuses(request(key, 5_000, start), start));
        }
        // Request 1 returns, and request 2 was canceled.
        for key in [1, 3, 4] {
            assert!(!trial.refuses(request(key, 4_975, start), at(25)));
        }
        assert!(trial.refuses(request(5, 5_000, start), at(1_025)));
        assert_eq!(trial.conclusive_at(), None);
        assert!(trial.refuses(request(6, 5_000, start), at(9_000)));
        assert_eq!(trial.conclusive_at(), Some(at(10_000)));
    }

    #[test]
    fn equal_request_is_a_retry_only_if_its_timeout_has_shrunk() {
        let now = Instant::now();
        let mut trial = Trial::new(false, now);
        for timeout_ms in [5_000, 4_999, 5_000] {
            assert!(trial.refuses(request(1, timeout_ms, now), now));
        }
        assert!(trial.conclusive_at().is_some());
        assert!(!trial.refuses(request(1, 4_974, now), now));
        assert_eq!(trial.conclusive_at(), None);
    }

    #[test]
    fn client_of_two_drained_members_keeps_one_of_them() {
        for interval_ms in [30, 200, 499, 990, 1_010, 2_500] {
            // Each bit chooses the member of one attempt, as concurrent requests do to round robin.
            for mut picks in 0..=u8::MAX {
                let start = Instant::now();
                let mut trials = vec![Trial::new(false, start), Trial::new(false, start)];
                for key in 0..100 {
                    let is_served = (0..10).any(|retries| {
                        let now = start + (key * interval_ms + retries * 3) * MS;
                        trials.retain(|trial| trial.conclusive_at().is_none_or(|at| now < at));
                        assert!(
                            !trials.is_empty(),
                            "parked by both, with a request every {interval_ms} ms"
                        );
                        picks = picks.rotate_left(1);
                        let picked = usize::from(picks) % trials.len();
                        !trials[picked].refuses(request(key.into(), 5_000 - retries * 3, start), now)
                    });
                    assert!(is_served, "request {key}, with one every {interval_ms} ms");
                }
            }
        }
    }
}
