//! Decides when to flush the Raft log's memtables before they are full, which frees their memory.
//!
//! Under heavy load they are left to fill. Most entries are then truncated before they reach an SST file, whereas an
//! early flush would write tens of megabytes and delay the WAL's fsyncs.

use std::time::{Duration, Instant};

use crate::limits::{MODERATE_LOG_BYTES_PER_SECOND, SETTLE_BYTES, SETTLE_LOG_AFTER};

/// The log's recent writes, from which [`Self::take_due`] decides.
pub struct LogFlushPolicy {
    /// Time between checks under load. It differs between members, so that they do not flush at the same time.
    interval: Duration,
    interval_began_at: Instant,
    interval_bytes: usize,
    /// Bytes written since the last early flush.
    unflushed_bytes: usize,
    written_at: Instant,
}

impl LogFlushPolicy {
    pub fn new(interval: Duration, now: Instant) -> Self {
        Self {
            interval,
            interval_began_at: now,
            interval_bytes: 0,
            unflushed_bytes: 0,
            written_at: now,
        }
    }

    pub fn record_write(&mut self, bytes: usize, now: Instant) {
        self.interval_bytes += bytes;
        self.unflushed_bytes += bytes;
        self.written_at = now;
    }

    /// Returns whether a flush is due, and if so, counts it as done.
    pub fn take_due(&mut self, is_short_of_space: bool, now: Instant) -> bool {
        let mut was_moderate = false;
        if now - self.interval_began_at >= self.interval {
            let bytes_per_second = std::mem::take(&mut self.interval_bytes) as f64 / self.interval.as_secs_f64();
            was_moderate = bytes_per_second <= MODERATE_LOG_BYTES_PER_SECOND as f64;
            self.interval_began_at = now;
        }
        let is_idle = now - self.written_at >= SETTLE_LOG_AFTER;
        let frees_memory = (was_moderate || is_idle) && self.unflushed_bytes >= SETTLE_BYTES;
        // The WAL keeps the space of truncated entries until the memtables are flushed.
        let frees_space = is_short_of_space && self.unflushed_bytes > 0;
        let is_due = frees_memory || frees_space;
        if is_due {
            self.unflushed_bytes = 0;
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(6);
    const MODERATE: usize = MODERATE_LOG_BYTES_PER_SECOND;

    /// Writes at each (seconds, bytes per second) in turn, and returns the seconds at which a flush was due.
    fn flushes(phases: &[(usize, usize)]) -> Vec<u64> {
        let start = Instant::now();
        let mut policy = LogFlushPolicy::new(INTERVAL, start);
        let rates = phases.iter().flat_map(|&(seconds, rate)| vec![rate; seconds]);
        let mut due = Vec::new();
        for (second, bytes) in (1..).zip(rates) {
            let now = start + Duration::from_secs(second);
            if bytes > 0 {
                policy.record_write(bytes, now);
            }
            if policy.take_due(false, now) {
                due.push(second);
            }
        }
        due
    }

    #[test]
    fn moderate_load_is_flushed_only_at_the_end_of_an_interval() {
        assert_eq!(flushes(&[(20, MODERATE)]), [6, 12, 18]);
        assert_eq!(flushes(&[(20, SETTLE_BYTES / 8)]), [12]);
    }

    #[test]
    fn heavy_load_is_not_flushed_until_it_ends() {
        assert_eq!(flushes(&[(18, MODERATE + 1), (10, 1)]), [24]);
        assert_eq!(flushes(&[(18, MODERATE + 1), (10, 0)]), [19]);
    }

    #[test]
    fn any_write_is_flushed_when_space_is_low() {
        let now = Instant::now();
        let mut policy = LogFlushPolicy::new(INTERVAL, now);
        policy.record_write(1, now);
        assert!(policy.take_due(true, now));
        assert!(!policy.take_due(true, now));
    }
}
