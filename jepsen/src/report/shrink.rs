//! Shrinks a history by greedy delta debugging, keeping the same anomaly.
//!
//! ```text
//!   all -> without process 7? -> without key "x"? -> without the first half? -> without this one?
//! ```
//!
//! A record may be removed only if the removal cannot itself cause the anomaly. Watch records are kept because they
//! define the canonical log. For an anomaly from the linearizability search, only reads are removed, because the search
//! cannot explain a read whose write is missing. Removed writes leave unexplained revisions, so candidates are checked
//! with `Expectations::closed` off. `timeline` draws the result.

use checkers::{
    Anomaly, check_all,
    expectations::Expectations,
    history::{Operation, Record, Request, operations},
};
use std::collections::BTreeSet;

/// Maximum number of smaller histories to try. Each attempt runs the checkers on a whole history.
const ATTEMPTS_MAX: usize = 400;

/// A shrunk history, and the anomaly that the checkers report for that history.
pub struct Shrunk {
    pub history: Vec<Record>,
    pub anomaly: Anomaly,
}

/// Shrinks `history`. The result has an anomaly with the same checker and name as `anomaly`.
pub fn shrink(history: &[Record], anomaly: &Anomaly, expectations: &Expectations) -> Shrunk {
    let mut search = Shrink {
        closed: anomaly.name == "unexplained write",
        best: Shrunk {
            history: history.to_vec(),
            anomaly: anomaly.clone(),
        },
        expectations,
        attempts: 0,
    };
    // First try removing contiguous parts of the history: halves, then quarters, then eighths.
    for parts in [2, 4, 8] {
        search.without_parts(parts);
    }
    search.without_groups(|operation| operation.process.to_string());
    search.without_groups(|operation| first_key(&operation.request).to_owned());
    search.without_singles();
    search.best
}

struct Shrink<'a> {
    best: Shrunk,
    expectations: &'a Expectations,
    /// Whether the anomaly is an unexplained write. If so, no write may be removed.
    closed: bool,
    attempts: usize,
}

impl Shrink<'_> {
    fn without_parts(&mut self, parts: usize) {
        for part in (0..parts).rev() {
            let indexes = self.removable();
            let size = indexes.len().div_ceil(parts).max(1);
            let removed: BTreeSet<_> = indexes.into_iter().skip(part * size).take(size).collect();
            self.attempt(&removed);
        }
    }

    fn without_groups(&mut self, group: fn(&Operation) -> String) {
        let names: BTreeSet<String> = operations(&self.best.history)
            .map(|(_, operation)| group(operation))
            .collect();
        for name in names {
            let of_group: BTreeSet<_> = operations(&self.best.history)
                .filter(|(_, operation)| group(operation) == name)
                .map(|(index, _)| index)
                .collect();
            let removed = self.removable().into_iter().filter(|index| of_group.contains(index));
            let removed = removed.collect();
            self.attempt(&removed);
        }
    }

    /// Tries removing operations one at a time. Starts from the end, because operations after an anomaly rarely cause
    /// it.
    fn without_singles(&mut self) {
        for index in self.removable().into_iter().rev() {
            self.attempt(&BTreeSet::from([index]));
        }
    }

    /// Returns the history indexes of the operations that may be removed.
    fn removable(&self) -> Vec<usize> {
        let keeps_writes = self.closed || self.best.anomaly.checker == "linearizable";
        let removable = operations(&self.best.history).filter(|(_, operation)| {
            let is_read = matches!(operation.request, Request::Range(_));
            is_read || !keeps_writes
        });
        let shown = &self.best.anomaly.operations;
        removable
            .map(|(index, _)| index)
            .filter(|index| !shown.contains(index))
            .collect()
    }

    fn attempt(&mut self, removed: &BTreeSet<usize>) {
        if removed.is_empty() || self.attempts == ATTEMPTS_MAX {
            return;
        }
        self.attempts += 1;
        let kept = self.best.history.iter().enumerate();
        let history: Vec<Record> = kept
            .filter(|(index, _)| !removed.contains(index))
            .map(|(_, record)| record.clone())
            .collect();
        let expectations = Expectations {
            closed: self.closed,
            ..self.expectations.clone()
        };
        let wanted = &self.best.anomaly;
        let found = check_all(&history, &expectations)
            .into_iter()
            .find(|found| found.checker == wanted.checker && found.name == wanted.name);
        if let Some(anomaly) = found {
            self.best = Shrunk { history, anomaly };
        }
    }
}

/// Returns the key used to group operations. Requests without a key form one group.
fn first_key(request: &Request) -> &str {
    match request {
        Request::Range(range) => &range.key,
        Request::Put(put) => &put.key,
        Request::DeleteRange(delete) => &delete.key,
        Request::Txn(txn) => {
            let compared = txn.compares.first().map(|compare| compare.key.as_str());
            let done = txn.success.first().map(first_key);
            compared.or(done).unwrap_or_default()
        }
        _ => "",
    }
}
