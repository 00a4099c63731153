//! Decides when a copy has caught up with a source that still accepts writes.

use std::time::Duration;

/// A round of catching up that takes no longer than this is the last.
const QUICK_ROUND: Duration = Duration::from_millis(500);
/// Number of rounds that a switchover takes. It needs about 10 round trips, and a few more from etcd 3.4.
const ROUNDS_PER_PAUSE: u32 = 16;

/// The rounds of one copy. Each replays the changes that were made during the one before.
pub struct Rounds {
    previous: Duration,
    pause_max: Duration,
}

impl Rounds {
    /// Returns the rounds before a switchover that must take less than `pause_max`.
    pub fn before_pause(pause_max: Duration) -> Self {
        Self {
            previous: Duration::MAX,
            pause_max,
        }
    }

    /// Returns rounds that end once they stop getting shorter.
    pub fn until_steady() -> Self {
        Self::before_pause(Duration::MAX)
    }

    /// Records a round, and returns whether it is the last.
    pub fn is_last(&mut self, round: Duration) -> bool {
        let is_steady = round >= std::mem::replace(&mut self.previous, round);
        round <= QUICK_ROUND || (is_steady && self.excessive_pause().is_none())
    }

    /// Returns the pause that a switchover after the last round could take, if that is too long.
    pub fn excessive_pause(&self) -> Option<Duration> {
        Some(self.previous.saturating_mul(ROUNDS_PER_PAUSE)).filter(|pause| *pause > self.pause_max)
    }
}
