//! Time as the replica sees it.
//!
//! [`Ticks`] converts elapsed time into Raft ticks. However long the process pauses, it gets no more ticks than it
//! planned to sleep for. A burst of ticks would trigger elections and expire leases early.

use std::time::Duration;

use crate::limits;

/// Monotonic time since the process (or the simulation) began.
pub type Time = Duration;

/// Returns the number of whole ticks in `time`.
pub fn ticks(time: Duration) -> usize {
    (time.as_millis() / limits::TICK.as_millis()) as usize
}

/// A period that has just ended, in which this process did not run.
#[derive(Clone, Copy)]
pub struct ProcessStall {
    pub length: Duration,
    pub now: Time,
}

impl ProcessStall {
    /// Moves `since` forward, so that the stall does not count as time that has elapsed since then.
    pub fn discount(self, since: &mut Time) {
        *since = (*since + self.length).min(self.now);
    }
}

/// Measures how long an index takes to reach a moving target. It follows one value of the target at a time.
#[derive(Default)]
pub struct Lag {
    awaited: u64,
    since: Time,
}

impl Lag {
    /// Returns how long ago the target had a value that `reached` is still short of.
    pub fn measure(&mut self, reached: u64, target: u64, now: Time) -> Time {
        if reached >= self.awaited.min(target) {
            (self.awaited, self.since) = (target, now);
        }
        now.saturating_sub(self.since)
    }

    pub fn discount(&mut self, stall: ProcessStall) {
        stall.discount(&mut self.since);
    }
}

/// The time of the last tick, and the maximum number of ticks that the next step may process.
#[derive(Clone, Copy, Debug)]
pub struct Ticks {
    last: Time,
    planned: u32,
}

impl Ticks {
    pub fn new() -> Self {
        Self {
            last: Time::ZERO,
            planned: 1,
        }
    }

    /// Sets the maximum number of ticks for the next `take`.
    pub fn plan(&mut self, planned: u32) {
        self.planned = planned;
    }

    /// Returns the time at which the planned ticks will have elapsed.
    pub fn next(self) -> Time {
        self.last + limits::TICK * self.planned
    }

    /// Returns the number of ticks that have elapsed by `now`, capped at the planned number, and marks them as
    /// consumed.
    pub fn take(&mut self, now: Time) -> u32 {
        let passed = now.saturating_sub(self.last).as_nanos() / limits::TICK.as_nanos();
        let ticks = self.planned.min(u32::try_from(passed).unwrap_or(u32::MAX));
        if ticks > 0 {
            self.last = (self.last + limits::TICK * ticks).max(now.saturating_sub(limits::TICK));
        }
        ticks
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_pause_yields_no_more_raft_ticks_than_the_planned_sleep_would_have() {
        let tick = limits::TICK;
        let mut ticks = Ticks::new();
        assert_eq!(ticks.take(tick / 2), 0);
        assert_eq!(ticks.take(tick), 1);
        ticks.plan(3);
        assert_eq!(ticks.next(), 4 * tick);
        // An input arrives before the 3 ticks have elapsed.
        assert_eq!(ticks.take(3 * tick + tick / 2), 2);
        ticks.plan(1);
        assert_eq!((ticks.next(), ticks.take(4 * tick)), (4 * tick, 1));
        ticks.plan(3);
        // An unplanned pause of 1 s.
        assert_eq!(ticks.take(100 * tick), 3);
        ticks.plan(1);
        assert_eq!(ticks.take(100 * tick), 1, "at most one more to catch up");
        assert_eq!(ticks.take(100 * tick), 0);
    }
}
