//! The monotonic clock of a run.
//!
//! Clients, watchers and faults all use this clock, so that their timestamps are comparable.

use std::time::Instant;

/// Nanoseconds since the start of the run. Copies share the same origin.
#[derive(Clone, Copy, Debug)]
pub struct Clock(Instant);

impl Clock {
    pub fn start() -> Self {
        Self(Instant::now())
    }

    pub fn now(self) -> u64 {
        self.0.elapsed().as_nanos() as u64
    }
}
