//! Cumulative statistics of the driver's threads that are not part of `Status`. Only the metrics page reads them.

use std::time::Duration;

use kv::{EntryOutcome, Tally};
use proto::Counted;

use crate::status::{FineHistogram, SlowHistogram};

/// Counters and latencies of applies, flushes and log writes.
#[derive(Clone, Debug, Default)]
pub struct Work {
    pub tally: Tally,
    /// Duration of the batch in which each command was applied, by command kind and outcome (failed, succeeded).
    pub applied: [[FineHistogram; 2]; Counted::ALL.len()],
    /// Duration of state flushes and checkpoints.
    pub flushes: SlowHistogram,
    /// Bytes of entries written to the Raft log.
    pub log_bytes: u64,
    /// Number of integrity scans of all keys that found no corruption.
    pub row_checks: u64,
}

impl Work {
    /// Records one applied batch.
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
