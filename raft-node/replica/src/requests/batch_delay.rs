//! Decides when the leader closes a batch, and when it announces the commit index.
//!
//! A batch is one entry. Regardless of its size, an entry costs every member a message, an fsync and several wake-ups.
//! One batch is in flight at a time, and writes that arrive meanwhile form the next batch. On a CPU-bound machine, this
//! alone gives batches of only 8 writes, because the fsync is short and responses wait for a CPU rather than for the
//! disk. So under load the leader adds a short batching delay:
//!
//! ```text
//!   close now      recent batches were small (no more writes are expected), or the batch has the
//!                  largest recent size, counting at most BATCH_TARGET_WRITES
//!   else wait      until it has, or no write arrived for BATCH_IDLE_GAP, or BATCH_DELAY_MAX after the previous batch
//! ```
//!
//! The largest recent batch estimates the number of clients: each client waits for its response, so a batch cannot have
//! more writes than there are clients. A steady stream of independent writes instead settles at one batch per
//! `BATCH_DELAY_MAX`. Waiting for only a fraction of that size would make its batches shrink until the delay is off.
//!
//! If batches follow each other closely and no client of a follower is waiting, the commit index is piggybacked on the
//! next batch. Sending it separately would cost a message, its responses and an apply on each follower. That work would

use crate::{limits, time::Time};

/// Number of recent batches used to estimate the number of clients.
const RECENT_BATCHES: usize = 16;

/// The state of the adaptive batching delay.
#[derive(Debug, Default)]
pub struct BatchDelay {
    closed_at: Time,
    /// Time between the last two batches.
    interval: Time,
    /// Whether the last batch contains writes forwarded by peers, which need the commit index to respond to their
    /// clients.
    is_awaited: bool,
    /// Ring buffer of recent batch sizes.
    sizes: [usize; RECENT_BATCHES],
    /// Number of batches so far.
    closed: usize,
    grew_at: Time,
    /// Number of waiting writes at the last call to `record_arrival`.
    seen: usize,
}

impl BatchDelay {
    /// Records that `writes` writes are waiting now.
    pub fn record_arrival(&mut self, now: Time, writes: usize) {
        if writes != self.seen {
            (self.seen, self.grew_at) = (writes, now);
        }
    }

    /// Records that a batch of `writes` writes was closed.
    pub fn close(&mut self, now: Time, writes: usize, is_awaited: bool) {
        self.interval = now.saturating_sub(self.closed_at);
        (self.closed_at, self.is_awaited, self.seen) = (now, is_awaited, 0);
        self.sizes[self.closed % RECENT_BATCHES] = writes;
        self.closed += 1;
    }

    /// Returns whether there is a batch, and it must be closed now.
    pub fn is_due(&self, now: Time) -> bool {
        self.seen > 0 && self.until() <= now
    }

    /// Returns whether there is a batch, and it waits for more writes.
    pub fn is_delaying(&self, now: Time) -> bool {
        self.seen > 0 && self.until() > now
    }

    /// Returns the number of further writes that a delayed batch waits for.
    pub fn missing_writes(&self) -> usize {
        self.wanted() - self.seen
    }

    /// Returns whether the commit index should be left for the next batch to carry. A follower's clients do not wait
    /// for that batch. `may_propose` tells that only the delay holds the batch back.
    pub fn defers_commit_notice(&self, may_propose: bool, now: Time) -> bool {
        (may_propose && self.is_delaying(now) && !self.is_awaited) || self.announce_by() > now
    }

    /// Returns the batch size worth waiting for: that of the largest recent batch.
    fn wanted(&self) -> usize {
        match self.sizes.iter().fold(0, |most, writes| most.max(*writes)) {
            most if most < limits::BATCH_DELAY_FROM_WRITES => 0,
            most => most.min(limits::BATCH_TARGET_WRITES),
        }
    }

    /// Returns the latest time at which to send the last batch's commit index to the followers. Until then, the leader
    /// waits for a next batch that can carry the index. A time in the past means that the index must be sent now.
    pub fn announce_by(&self) -> Time {
        if self.is_awaited || self.interval > limits::COMMIT_ANNOUNCE_DELAY_MAX {
            return Time::ZERO;
        }
        self.closed_at + limits::COMMIT_ANNOUNCE_DELAY_MAX
    }

    /// Returns the time at which to close the batch. A time in the past means that the batch must be closed now.
    pub fn until(&self) -> Time {
        let wanted = self.wanted();
        if self.seen >= wanted {
            return Time::ZERO;
        }
        (self.grew_at + limits::BATCH_IDLE_GAP).min(self.closed_at + limits::BATCH_DELAY_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    const NOW: Time = Duration::from_secs(5);
    const LARGE: usize = limits::BATCH_DELAY_FROM_WRITES;

    fn after(sizes: &[usize]) -> BatchDelay {
        let mut batch_delay = BatchDelay::default();
        for writes in sizes {
            batch_delay.close(NOW, *writes, false);
        }
        batch_delay
    }

    #[test]
    fn write_is_proposed_without_batching_delay_if_recent_batches_were_small() {
        let mut batch_delay = after(&[LARGE - 1]);
        batch_delay.record_arrival(NOW, 1);
        assert!(batch_delay.until() <= NOW);
        let mut batch_delay = after(&[[LARGE].as_slice(), &[1; RECENT_BATCHES]].concat());
        batch_delay.record_arrival(NOW, 1);
        assert!(
            batch_delay.until() <= NOW,
            "a large batch is forgotten after {RECENT_BATCHES} small ones"
        );
    }

    #[test]
    fn each_new_write_extends_the_batching_delay_until_the_batch_reaches_its_expected_size() {
        let mut batch_delay = after(&[LARGE, 1, 1]);
        batch_delay.record_arrival(NOW, 1);
        assert_eq!(batch_delay.until(), NOW + limits::BATCH_IDLE_GAP);
        let later = NOW + limits::BATCH_IDLE_GAP / 2;
        batch_delay.record_arrival(later, 1);
        assert_eq!(batch_delay.until(), NOW + limits::BATCH_IDLE_GAP, "no write arrived");
        batch_delay.record_arrival(later, 2);
        assert_eq!(batch_delay.until(), later + limits::BATCH_IDLE_GAP);
        batch_delay.record_arrival(later, LARGE);
        assert!(batch_delay.until() <= later, "all expected writes arrived");
    }

    #[test]
    fn steady_stream_of_writes_keeps_its_batch_size() {
        let mut batch_delay = after(&[6]);
        for write in 1..=600 {
            let (now, writes) = (NOW + Duration::from_micros(500) * write, batch_delay.seen + 1);
            batch_delay.record_arrival(now, writes);
            if batch_delay.until() <= now {
                batch_delay.close(now, writes, false);
            }
        }
        assert_eq!(batch_delay.sizes, [6; RECENT_BATCHES]);
    }

    #[test]
    fn batch_is_closed_when_it_is_full_or_reaches_the_maximum_delay() {
        let mut batch_delay = after(&[10 * limits::BATCH_TARGET_WRITES]);
        batch_delay.record_arrival(NOW, limits::BATCH_TARGET_WRITES);
        assert!(batch_delay.until() <= NOW);
        batch_delay.record_arrival(NOW + limits::BATCH_DELAY_MAX, 1);
        assert!(batch_delay.until() <= NOW + limits::BATCH_DELAY_MAX);
    }

    #[test]
    fn commit_notice_waits_for_next_batch_only_if_batches_are_frequent_and_no_follower_needs_it() {
        let soon = limits::COMMIT_ANNOUNCE_DELAY_MAX / 2;
        let announce_by = |interval: Time, is_awaited| {
            let mut batch_delay = after(&[1]);
            batch_delay.close(NOW + interval, 1, is_awaited);
            batch_delay.announce_by()
        };
        assert_eq!(announce_by(soon, false), NOW + soon + limits::COMMIT_ANNOUNCE_DELAY_MAX);
        assert_eq!(announce_by(soon, true), Time::ZERO, "a client of a follower waits");
        assert_eq!(
            announce_by(3 * limits::COMMIT_ANNOUNCE_DELAY_MAX, false),
            Time::ZERO,
            "the next batch is not expected soon"
        );
    }
}
