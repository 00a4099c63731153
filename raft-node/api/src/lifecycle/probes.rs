//! Finds out whether the client of a drained member has another endpoint, by refusing a few of its requests.
//!
//! A client without another endpoint sends a refused request again on the same connection, and it is served. A client
//! that fails to do so twice in a row has another endpoint. One miss is too little, because the request may have been
//! canceled.
//!
//! Drained members take turns by the wall clock. Otherwise two could refuse the same request, which gRPC retries only
//! once, or each could conclude that the client can use the other.

use std::time::{Duration, SystemTime};

use proto::node::Membership;
use tokio::time::Instant;

use crate::limits::PROBE_RETURN_WITHIN;

const MISSES_NEEDED: usize = 2;
/// A member's turn: the time in which it refuses requests, their time to return, and as much again for clock skew.
const TURN: Duration = PROBE_RETURN_WITHIN.saturating_mul(3);

/// Time by which the timeout of a retry is shorter at least. The Go client pauses for 25 ms between rounds of attempts.
const RETRY_AGE_MIN: Duration = Duration::from_millis(10);

/// A request that may serve as a probe.
#[derive(Clone, Copy)]
pub(super) struct Probe {
    pub fingerprint: u64,
    /// The request's timeout, which tells a retry from a new request. `None` if the client retries only once, because
    /// mistaking its retry for a new request would fail it.
    pub timeout: Option<Duration>,
}

/// The probes on one connection.
pub(super) struct Probes {
    /// The refused requests that have not returned, and the times of the refusals.
    missing: Vec<(Probe, Instant)>,
    needed: usize,
    returns: u32,
    next_at: Instant,
}

impl Probes {
    /// Creates the state of a connection. One miss confirms that a parked client still has another endpoint.
    pub fn new(was_parked: bool, now: Instant) -> Self {
        Self {
            missing: Vec::new(),
            needed: if was_parked { 1 } else { MISSES_NEEDED },
            returns: 0,
            next_at: now,
        }
    }

    /// Returns whether a request must be refused. It becomes a new probe only if `may_begin` is set.
    pub fn refuses(&mut self, request: Probe, may_begin: bool, now: Instant) -> bool {
        let is_equal = |probe: &Probe| probe.fingerprint == request.fingerprint;
        let is_retry_of = |probe: &Probe| {
            let timeouts = probe.timeout.zip(request.timeout);
            is_equal(probe) && timeouts.is_none_or(|(first, own)| own + RETRY_AGE_MIN <= first)
        };
        if let Some(at) = self.missing.iter().position(|(probe, _)| is_retry_of(probe)) {
            self.missing.swap_remove(at);
            // This may be chance, or an equal request without a timeout. So the probes go on, but ever more rarely.
            (self.returns, self.needed) = (self.returns + 1, MISSES_NEEDED);
            self.next_at = now + PROBE_RETURN_WITHIN * (1 + self.returns / 8);
            return false;
        }
        if now < self.next_at {
            return false;
        }
        // A return cancels the misses before it.
        self.missing.retain(|(_, at)| *at >= self.next_at);
        // This may be a retry that came too quickly to be recognized. It will be at its next attempt.
        let is_doubtful = (self.missing.iter()).any(|(probe, at)| is_equal(probe) && now < *at + PROBE_RETURN_WITHIN);
        let is_probe = may_begin && self.missing.len() < self.needed;
        if is_probe {
            self.missing.push((request, now));
        }
        is_probe || is_doubtful
    }

    /// Returns the time from which the client is known to have another endpoint, unless a request returns before.
    pub fn conclusive_at(&self) -> Option<Instant> {
        let misses = self.missing.iter().map(|(_, at)| *at).filter(|at| *at >= self.next_at);
        let last = misses.clone().max().filter(|_| misses.count() >= self.needed)?;
        Some(last + PROBE_RETURN_WITHIN)
    }

    /// Returns whether the client was parked, and has shown no need for this member since.
    pub fn is_on_trial(&self) -> bool {
        self.needed < MISSES_NEEDED
    }

    pub fn is_waiting(&self) -> bool {
        !self.missing.is_empty()
    }
}

/// Returns how long ago the last turn of member `own` began, at time `at`. The result is zero if only it is drained.
pub(super) fn since_turn(table: &Membership, own: u64, at: SystemTime) -> Duration {
    let drained = || table.members.iter().filter(|member| table.is_drained(member.id));
    let (count, before) = (drained().count(), drained().filter(|member| member.id < own).count());
    if count < 2 {
        return Duration::ZERO;
    }
    let since_epoch = at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let shifted = since_epoch + TURN * (count - before) as u32;
    Duration::from_millis((shifted.as_millis() % (TURN * count as u32).as_millis()) as u64)
}

#[cfg(test)]
mod tests {
    use proto::node::Member;

    use super::*;

    #[test]
    fn two_misses_in_a_row_are_conclusive() {
        let start = Instant::now();
        let at = |turns: u32| start + PROBE_RETURN_WITHIN * turns;
        let request = |fingerprint| Probe {
            fingerprint,
            timeout: None,
        };
        let mut probes = Probes::new(false, start);
        assert!(!probes.refuses(request(1), false, at(0)));
        assert_eq!(
            [1, 2, 3].map(|key| probes.refuses(request(key), true, at(0))),
            [true, true, false]
        );
        // Request 1 returns, and request 2 was canceled.
        assert_eq!(
            [1, 4].map(|key| probes.refuses(request(key), true, at(0))),
            [false, false]
        );
        assert!(probes.refuses(request(5), true, at(1)));
        assert_eq!(probes.conclusive_at(), None);
        assert!(probes.refuses(request(6), true, at(9)));
        assert_eq!(probes.conclusive_at(), Some(at(10)));
    }

    #[test]
    fn equal_request_is_a_retry_only_if_its_timeout_has_shrunk() {
        let now = Instant::now();
        let request = |timeout_ms| Probe {
            fingerprint: 1,
            timeout: Some(Duration::from_millis(timeout_ms)),
        };
        let mut probes = Probes::new(false, now);
        assert_eq!(
            [5_000, 4_999, 5_000].map(|ms| probes.refuses(request(ms), true, now)),
            [true; 3]
        );
        assert!(probes.conclusive_at().is_some());
        assert!(!probes.refuses(request(4_974), true, now));
        assert_eq!(probes.conclusive_at(), None);
    }

    #[test]
    fn drained_members_never_have_their_turns_together() {
        let member = |id| Member {
            id,
            zone: "a".to_owned(),
            ..Member::default()
        };
        let table = Membership {
            members: vec![member(9), member(4)],
            drained_zones: vec!["a".to_owned()],
            ..Membership::default()
        };
        let turns = |id| {
            let at = |second| SystemTime::UNIX_EPOCH + Duration::from_secs(second);
            let seconds = (0..12).filter(|second| since_turn(&table, id, at(*second)) < PROBE_RETURN_WITHIN);
            seconds.collect::<Vec<_>>()
        };
        assert_eq!([4, 9].map(turns), [[0, 6], [3, 9]]);
    }
}
