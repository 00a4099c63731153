//! Cumulative statistics of the driver's threads that are not part of `Status`. Only the metrics page reads them.

use std::time::Duration;

use kv::{EntryOutcome, Tally};
use proto::Counted;

use crate::status::{FineHistogram, SlowHistogram};

/// Counters and latencies of applies, flushes and log writes.
#[derive(Clone, Debug, Default)]
pub struct Work {
    pub tally: Tally,
    /// Apply latency, indexed by command kind and then by outcome (0 for failure, 1 for success). Each command is
    /// recorded with the duration of its whole batch.
    pub applied: [[FineHistogram; 2]; Counted::ALL.len()],
    /// Duration of state machine flushes and checkpoints.
    pub flushes: SlowHistogram,
    /// Bytes of entries written to the Raft log.
    pub log_bytes: u64,
    /// Number of completed integrity scans that found no corruption. Each scan covers all keys.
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
