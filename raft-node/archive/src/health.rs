//! The archive's health as one member sees it. It is derived from the storage, on followers too.

use crate::Clock;

/// Time after which a check of the storage no longer counts, for example because the next one hangs.
const CHECK_VALID_MS: u64 = 30_000;

/// The newest point that can be restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Restorable {
    /// The revision.
    pub revision: i64,
    /// Unix time in milliseconds.
    pub time_ms: u64,
}

/// The result of a member's latest check of the archive.
#[derive(Clone, Copy, Debug)]
pub struct Health {
    /// `None` if the newest archived state cannot be restored, or has not been read yet.
    pub restorable: Option<Restorable>,
    /// A timeline that is marked as holding writes which the cluster lacks.
    pub lost_writes_in: Option<u64>,
    /// A timeline that another cluster has written since this cluster's began.
    pub shared_with: Option<u64>,
    /// Whether the restorable point included every change that the member had applied.
    is_current: bool,
    /// Monotonic time at which the archive was last current or had advanced.
    progressed_ms: u64,
}

impl Health {
    /// Returns the health before the first check.
    pub fn new(clock: Clock) -> Self {
        Self {
            restorable: None,
            lost_writes_in: None,
            shared_with: None,
            is_current: false,
            progressed_ms: clock.monotonic_ms,
        }
    }

    /// Records a successful check.
    pub fn update(&mut self, clock: Clock, restorable: Option<Restorable>, is_current: bool) {
        self.is_current = is_current && restorable.is_some();
        let revision = |point: Option<Restorable>| point.map(|point| point.revision);
        if self.is_current || revision(restorable) > revision(self.restorable) {
            self.progressed_ms = clock.monotonic_ms;
        }
        self.restorable = restorable;
    }

    /// Records that the storage could not be checked or written.
    pub(crate) fn invalidate(&mut self) {
        self.is_current = false;
    }

    /// Returns 0 if the member's current state can be restored. Otherwise returns the age of the newest restorable
    /// point, or the time since there last was one. A wall clock that is behind cannot hide a stall.
    pub fn age_seconds(&self, clock: Clock) -> u64 {
        let stalled_ms = clock.monotonic_ms.saturating_sub(self.progressed_ms);
        if self.is_current && stalled_ms < CHECK_VALID_MS {
            return 0;
        }
        let by_wall_clock = |point: Restorable| clock.wall_ms.saturating_sub(point.time_ms);
        (stalled_ms.max(self.restorable.map_or(0, by_wall_clock)) / 1000).max(1)
    }
}
