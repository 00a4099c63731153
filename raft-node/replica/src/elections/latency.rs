//! Estimates the time that a write would take if this member led: the round trip to a quorum, plus the mean wait for
//! its disk, its apply thread and its CPU. Leaders and followers measure it alike, so placement can compare them.

use proto::node::Latency;

use super::timing::AdaptiveTiming;
use crate::{consensus::Raft, limits, time::Time};

/// The estimate from the last window of time, and the waits in the current one.
#[derive(Default)]
pub struct LatencyMeter {
    latest: Latency,
    window_since: Time,
    /// The sum of each wait in ms, multiplied by the ms for which it applied.
    weighted_waits: u128,
}

impl LatencyMeter {
    pub fn latest(&self) -> Latency {
        self.latest
    }

    /// Records that the event loop ran `late`.
    pub fn record_cpu_wait(&mut self, late: Time) {
        self.weighted_waits += late.as_millis().pow(2);
    }

    /// Records the `age` of the oldest work that the disk or the apply thread has not finished.
    pub fn tick(&mut self, age: Time, raft: &Raft, timing: &AdaptiveTiming, now: Time) {
        // On average, a tick finds the work half done.
        self.weighted_waits += 2 * age.as_millis() * limits::TICK.as_millis();
        let window = now.saturating_sub(self.window_since);
        if window < limits::LATENCY_WINDOW {
            return;
        }
        self.window_since = now;
        let wait_ms = std::mem::take(&mut self.weighted_waits) / window.as_millis();
        let ping_ms = |percentile| timing.round_trip_to_quorum(raft, percentile, now).as_millis();
        self.latest = Latency {
            typical_ms: (wait_ms + ping_ms(50)) as u32,
            worst_ms: (wait_ms + ping_ms(100)) as u32,
            // Jitter grows with the distance.
            excess_ms: (wait_ms + ping_ms(50).saturating_sub(ping_ms(0) * 3 / 2)) as u32,
        };
    }
}

pub fn is_much_slower(one_ms: u32, other_ms: u32) -> bool {
    one_ms / limits::SLOWER_RATIO >= other_ms && one_ms - other_ms >= limits::SLOWER_MARGIN_MS
}
