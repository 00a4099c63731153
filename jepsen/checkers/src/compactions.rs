//! Tracks, for any point in time, which revisions may have been compacted and which were certainly compacted.
//!
//! ```text
//!   compact 5   |------|      possibly applied from the call on, certainly applied from the return on
//! ```
//!
//! Compactions do not appear in the canonical log, so they are derived from the requests in the history.

use crate::history::{Indexed, Outcome, Record, Request, operations};

pub struct Compactions<'a> {
    all: Vec<(i64, Indexed<'a>)>,
    /// Acknowledged compactions. Each entry is (return time, highest revision so far, history index), sorted by time.
    done: Vec<(u64, i64, usize)>,
    /// Compactions that may have been applied. Each entry is (call time, highest revision so far), sorted by time.
    begun: Vec<(u64, i64)>,
}

impl<'a> Compactions<'a> {
    pub fn of(history: &'a [Record]) -> Compactions<'a> {
        let all: Vec<_> = operations(history)
            .filter_map(|indexed| match &indexed.1.request {
                Request::Compact { revision } if !matches!(indexed.1.outcome, Outcome::Failed(_)) => {
                    Some((*revision, indexed))
                }
                _ => None,
            })
            .collect();
        let acknowledged = all
            .iter()
            .filter(|(_, (_, operation))| matches!(operation.outcome, Outcome::Ok(_)));
        let mut done: Vec<_> = acknowledged
            .map(|(revision, (index, operation))| (operation.returned, *revision, *index))
            .collect();
        done.sort_unstable();
        for at in 1..done.len() {
            if done[at].1 < done[at - 1].1 {
                (done[at].1, done[at].2) = (done[at - 1].1, done[at - 1].2);
            }
        }
        let mut begun: Vec<_> = all
            .iter()
            .map(|(revision, (_, operation))| (operation.invoked, *revision))
            .collect();
        begun.sort_unstable();
        for at in 1..begun.len() {
            begun[at].1 = begun[at].1.max(begun[at - 1].1);
        }
        Compactions { all, done, begun }
    }

    /// Returns the revision and history index of the highest compaction acknowledged before `time`.
    pub fn done_before(&self, time: u64) -> Option<(i64, usize)> {
        let count = self.done.partition_point(|(returned, ..)| *returned < time);
        self.done[..count]
            .last()
            .map(|(_, revision, index)| (*revision, *index))
    }

    /// Returns the highest revision that may have been compacted by `time`.
    pub fn begun_by(&self, time: u64) -> i64 {
        let count = self.begun.partition_point(|(invoked, _)| *invoked <= time);
        self.begun[..count].last().map_or(0, |(_, revision)| *revision)
    }

    /// Returns whether a different compaction at or above `revision` may have been applied before `operation` returned.
    pub fn excuses(&self, revision: i64, (index, operation): Indexed<'_>) -> bool {
        self.all.iter().any(|(other, (other_index, other_operation))| {
            *other >= revision && *other_index != index && other_operation.invoked <= operation.returned
        })
    }
}
