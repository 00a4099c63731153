//! Tracks the revisions that clients have observed. A sorted list of (time, highest revision) makes a lookup O(log n).

use crate::{
    history::{NEVER, Outcome, Record, WatchStep},
    model::{FIRST_REVISION, revision_of},
};

/// The highest revision that any client had observed, as a function of time.
#[derive(Clone, Debug)]
pub struct Floors {
    /// Entries of (time, revision, history index). Both times and revisions ascend.
    seen: Vec<(u64, i64, usize)>,
}

impl Floors {
    /// Collects the revisions of all responses in the history.
    pub fn of(history: &[Record]) -> Floors {
        let seen = history.iter().enumerate().filter_map(|(index, record)| {
            let (at, revision) = seen_in(record)?;
            Some((at, revision, index))
        });
        Floors::from_seen(seen.collect())
    }

    pub(super) fn from_seen(mut seen: Vec<(u64, i64, usize)>) -> Floors {
        seen.sort_unstable();
        let mut highest = FIRST_REVISION;
        seen.retain(|(_, revision, _)| {
            let is_new = *revision > highest;
            highest = highest.max(*revision);
            is_new
        });
        Floors { seen }
    }

    /// Returns the highest revision observed strictly before `time`, and the history index of the record that reported
    /// it. Observations at exactly `time` are excluded, because they may overlap an operation called at `time`.
    pub fn before(&self, time: u64) -> (i64, usize) {
        let earlier = self.seen.partition_point(|(at, ..)| *at < time);
        let last = self.seen[..earlier].last();
        last.map_or((FIRST_REVISION, 0), |(_, revision, index)| (*revision, *index))
    }

    /// Returns the time at which `revision` or a later one was first observed.
    pub fn first_seen(&self, revision: i64) -> u64 {
        let below = self.seen.partition_point(|(_, seen, _)| *seen < revision);
        self.seen.get(below).map_or(NEVER, |(at, ..)| *at)
    }
}

fn seen_in(record: &Record) -> Option<(u64, i64)> {
    match record {
        Record::Operation(operation) => match &operation.outcome {
            Outcome::Ok(reply) => Some((operation.returned, revision_of(reply)?)),
            _ => None,
        },
        Record::Watch(watch) => match &watch.step {
            WatchStep::Created { revision }
            | WatchStep::Events { revision, .. }
            | WatchStep::Progress { revision }
            | WatchStep::Canceled { revision, .. } => Some((watch.at, *revision)),
            WatchStep::Asked(_) | WatchStep::Lost => None,
        },
        _ => None,
    }
}
