//! Remembers recent refusals, to recognize a request that returns because its client has no other endpoint.
//!
//! Nothing in a request marks it as a retry. It is recognized by a fingerprint of its host, RPC and first bytes, and by
//! its timeout, which is shorter than that of a new request with the same content. Without one, the two look alike.

use std::{collections::HashMap, hash::Hash, net::IpAddr, time::Duration};

use tokio::time::Instant;

use super::library::Refusal;
use crate::limits::{REFUSALS_KEPT_FOR, REFUSALS_KEPT_MAX};

/// How long a request must keep returning. A client that has another endpoint has tried it by then.
const RETURNS_FOR: Duration = Duration::from_millis(200);

/// The recent refusals of a member, and what they have shown about its clients.
pub(super) struct Refusals {
    requests: Recent<u64, Refused>,
    /// The next connections to park. A client that balances its requests reconnects right after a GOAWAY.
    pub parked: HostCounts,
    /// The logins that have returned. etcd's Go client logs in before each attempt to open a stream, so each of these
    /// admits one stream. Refusing that stream would repeat the login, which waits for this member's lag.
    pub logins: HostCounts,
}

/// A request that the member cannot serve.
#[derive(Clone, Copy)]
pub(super) struct Attempt {
    pub fingerprint: u64,
    pub timeout: Option<Duration>,
    pub refusal: Refusal,
    /// When the request's connection was opened.
    pub connected_at: Instant,
}

#[derive(Clone, Copy)]
struct Refused {
    first_at: Instant,
    /// The longest timeout with which the request has arrived.
    timeout: Duration,
    count: u32,
}

impl Refusals {
    pub fn new(now: Instant) -> Self {
        Self {
            requests: Recent::new(now),
            parked: HostCounts(Recent::new(now)),
            logins: HostCounts(Recent::new(now)),
        }
    }

    /// Records that `attempt` is refused, and returns how often that has happened. Returns `None` if the request has
    /// returned so often that it must be admitted.
    pub fn refuse(&mut self, attempt: Attempt, now: Instant) -> Option<u32> {
        let mut seen = self.requests.take(&attempt.fingerprint, now).unwrap_or(Refused {
            first_at: now,
            timeout: Duration::ZERO,
            count: 0,
        });
        let count_max = attempt.refusal.count_max();
        let has_returned = if let Some(timeout) = attempt.timeout {
            seen.timeout = seen.timeout.max(timeout);
            timeout + RETURNS_FOR <= seen.timeout
        } else {
            // A reset comes with a GOAWAY, so its retry needs a new connection.
            let is_retry = attempt.refusal != Refusal::Reset || attempt.connected_at >= seen.first_at;
            is_retry && seen.count >= count_max && now >= seen.first_at + RETURNS_FOR
        };
        // Equal requests may have been refused together, so an admitted one takes only its share of the count.
        seen.count = if has_returned {
            seen.count.saturating_sub(count_max)
        } else {
            seen.count + 1
        };
        let is_remembered = self.requests.put(attempt.fingerprint, seen);
        (is_remembered && !has_returned).then_some(seen.count)
    }
}

/// A recent count for each client host.
pub(super) struct HostCounts(Recent<IpAddr, u32>);

impl HostCounts {
    pub fn add(&mut self, host: IpAddr, now: Instant) {
        let count = self.0.take(&host, now).unwrap_or(0);
        self.0.put(host, count + 1);
    }

    /// Subtracts 1 from the count of `host`. Returns `false` if it was 0.
    pub fn take(&mut self, host: IpAddr, now: Instant) -> bool {
        let count = self.0.take(&host, now).unwrap_or(0);
        if count > 1 {
            self.0.put(host, count - 1);
        }
        count > 0
    }
}

/// A bounded map that keeps an entry for between one and two times [`REFUSALS_KEPT_FOR`].
struct Recent<K, V> {
    current: HashMap<K, V>,
    previous: HashMap<K, V>,
    began: Instant,
}

impl<K: Eq + Hash, V> Recent<K, V> {
    fn new(now: Instant) -> Self {
        Self {
            current: HashMap::new(),
            previous: HashMap::new(),
            began: now,
        }
    }

    fn take(&mut self, key: &K, now: Instant) -> Option<V> {
        if now >= self.began + 2 * REFUSALS_KEPT_FOR {
            *self = Self::new(now);
        } else if now >= self.began + REFUSALS_KEPT_FOR {
            self.previous = std::mem::take(&mut self.current);
            self.began += REFUSALS_KEPT_FOR;
        }
        self.current.remove(key).or_else(|| self.previous.remove(key))
    }

    /// Returns `false` if the map is full.
    fn put(&mut self, key: K, value: V) -> bool {
        let has_room = self.current.len() < REFUSALS_KEPT_MAX;
        self.current.extend(has_room.then_some((key, value)));
        has_room
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Sends equal requests at the given times, each on a new connection, and returns the times of those admitted.
    fn admitted(
        refusal: Refusal,
        times_ms: impl Iterator<Item = u32>,
        deadline_ms: fn(u32) -> Option<u32>,
    ) -> Vec<u32> {
        let start = Instant::now();
        let mut refusals = Refusals::new(start);
        let is_admitted = |ms: &u32| {
            let attempt = Attempt {
                fingerprint: 1,
                timeout: deadline_ms(*ms).map(|deadline| (deadline - ms) * MS),
                refusal,
                connected_at: start + *ms * MS,
            };
            refusals.refuse(attempt, start + *ms * MS).is_none()
        };
        times_ms.filter(is_admitted).collect()
    }

    #[test]
    fn returning_request_is_admitted() {
        assert_eq!(
            admitted(Refusal::GoError, (0..=200).step_by(25), |_| Some(5_000)),
            [200]
        );
        assert_eq!(
            admitted(Refusal::NodeStreamError, (0..400).step_by(100), |_| None),
            [300]
        );
        assert_eq!(
            admitted(Refusal::Reset, [0, 0, 400, 400, 400].into_iter(), |_| None),
            [400, 400]
        );
        assert_eq!(admitted(Refusal::Reset, [0, 5_000].into_iter(), |_| None), [0; 0]);
    }

    #[test]
    fn equal_requests_that_overlap_are_each_admitted_when_they_have_returned() {
        // A request begins every 10 ms. The attempts at odd times are those of requests that began 200 ms ago.
        let times = (0..500).step_by(5).filter(|ms| ms % 2 == 0 || *ms > 200);
        let deadline = |ms| Some(ms + 5_000 - ms % 2 * 200);
        assert_eq!(
            admitted(Refusal::GoError, times, deadline),
            (205..500).step_by(10).collect::<Vec<_>>()
        );
    }

    #[test]
    fn new_requests_with_equal_content_are_never_admitted() {
        for refusal in [Refusal::GoError, Refusal::Reset] {
            for interval_ms in [1, 25, 90, 400] {
                let times = (0..10_000).step_by(interval_ms);
                assert_eq!(admitted(refusal, times, |ms| Some(ms + 5_000)), [0; 0]);
            }
        }
    }
}
