//! Measures the mean time that a write waits for this member's disk, and for stalls of its apply thread and its process.
//! Leaders and followers measure it alike, so placement can compare them.
//!
//! A leader has more work than its followers, and its successor would inherit that work. The measurement therefore
//! omits the waits that load causes: short waits for a CPU, a backlog that the apply thread is working through, and the
//! network. A ping cannot tell a slow link from one that is full of the leader's own entries.

use crate::{
    consensus::Raft,
    limits,
    time::{Lag, Time},
};

/// The mean wait in the last window of time, and the waits in the current one.
#[derive(Default)]
pub struct LatencyMeter {
    latest_ms: u32,
    window_since: Time,
    /// The sum of each wait in ms, multiplied by the ms for which it applied.
    weighted_waits: u128,
    next_entry: Lag,
}

impl LatencyMeter {
    pub fn latest_ms(&self) -> u32 {
        self.latest_ms
    }

    /// Records that the process did not run for `length`.
    pub fn record_stall(&mut self, length: Time) {
        self.weighted_waits += length.as_millis().pow(2);
    }

    /// Records one tick. `disk_lag` is the age of the oldest log write that is not durable.
    pub fn tick(&mut self, disk_lag: Time, raft: &Raft, now: Time) {
        let next = raft.committed().min(raft.applied() + 1);
        let without_progress = self.next_entry.measure(raft.applied(), next, now);
        // On average, a tick finds the work half done.
        self.weighted_waits += 2 * disk_lag.max(without_progress).as_millis() * limits::TICK.as_millis();
        let window = now.saturating_sub(self.window_since);
        if window >= limits::LATENCY_WINDOW {
            self.window_since = now;
            self.latest_ms = (std::mem::take(&mut self.weighted_waits) / window.as_millis()) as u32;
        }
    }
}

pub fn is_much_slower(one_ms: u32, other_ms: u32) -> bool {
    one_ms / limits::SLOWER_RATIO >= other_ms && one_ms - other_ms >= limits::SLOWER_MARGIN_MS
}
