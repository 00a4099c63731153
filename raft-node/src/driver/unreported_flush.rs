//! Delays reporting a flush to the Raft thread just after a checkpoint was made. The report would truncate log entries
//! that a follower needs after installing the checkpoint.

use std::time::Instant;

use replica::log::EntryId;

use crate::limits;

/// A flush that has not been reported to the Raft thread yet. The report lets Raft truncate the log up to `flushed`.
#[derive(Default)]
pub struct UnreportedFlush {
    pub flushed: Option<EntryId>,
    /// When the last checkpoint was made.
    pub made_at: Option<Instant>,
}

impl UnreportedFlush {
    /// Returns and clears the unreported flush. Returns `None` while a recent checkpoint still needs the log.
    pub fn take(&mut self, now: Instant) -> Option<EntryId> {
        let is_held = |made_at: Instant| now.saturating_duration_since(made_at) < limits::CHECKPOINT_LEAVES_WITHIN;
        if self.made_at.is_some_and(is_held) {
            return None;
        }
        self.flushed.take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flush_report_is_delayed_after_a_checkpoint() {
        let made_at = Instant::now();
        let later = EntryId { index: 9, term: 1 };
        let mut unreported = UnreportedFlush {
            flushed: Some(later),
            made_at: Some(made_at),
        };
        assert_eq!(unreported.take(made_at), None);
        let left = made_at + limits::CHECKPOINT_LEAVES_WITHIN;
        assert_eq!((unreported.take(left), unreported.take(left)), (Some(later), None));
        unreported = UnreportedFlush {
            flushed: Some(later),
            made_at: None,
        };
        assert_eq!(unreported.take(made_at), Some(later));
    }
}
