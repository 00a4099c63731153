//! What the threads have done since the start, beyond what a `Status` has: read by a scrape, and by nobody else.

use std::time::Duration;

use kv::{EntryOutcome, Tally};
use proto::Counted;

use crate::status::{FineHistogram, SlowHistogram};

/// Counts and durations of the threads, for metrics.
#[derive(Clone, Debug, Default)]
pub struct Work {
    pub tally: Tally,
    /// By kind of command, and by whether it was refused or not: how long the batch took in which it was applied.
    pub applied: [[FineHistogram; 2]; Counted::ALL.len()],
    /// One flush of the state, or one checkpoint.
    pub flushes: SlowHistogram,
    /// Entries that were written to the log.
    pub log_bytes: u64,
    /// How often all keys were read and found as they were written.
    pub row_checks: u64,
}

impl Work {
    /// Adds one batch.
    pub fn add(&mut self, outcomes: &[EntryOutcome], took: Duration) {
        let mut tally = Tally::default();
        for outcome in outcomes {
            tally.merge(&outcome.tally);
        }
        let kinds = self.applied.as_flattened_mut().iter_mut();
        for (applied, count) in kinds.zip(tally.commands.as_flattened()) {
            applied.observe_each(took, *count);
        }
        self.tally.merge(&tally);
    }
}
