//! Workload-specific invariants beyond etcd's own guarantees: bank totals, sets, payments and locks.
//!
//! Each check maps the canonical log and the reads to anomalies. `Promise` documents the key and value conventions.
//! Transactional lists and registers are checked in `cycles`.

mod bank;
mod lock;
pub mod mutex;
mod payments;
mod set;

use super::{
    Anomaly,
    canonical::Log,
    revision::{Claims, is_linearizable},
};
use crate::{
    expectations::{Expectations, Promise},
    history::{Operation, Outcome, RangeReply, Record, Reply, Request, operations},
    model::contains,
};

const CHECKER: &str = "promises";

pub fn check(history: &[Record], log: &Log, claims: &Claims, expectations: &Expectations) -> Vec<Anomaly> {
    let promises = expectations.promises.iter();
    let judged = promises.map(|promise| match promise {
        Promise::Bank { prefix, total } => bank::check(history, log, prefix, *total),
        Promise::Set { prefix } => set::check(history, log, prefix),
        Promise::Payments { receipts, accounts } => payments::check(history, log, claims, receipts, accounts),
        Promise::Lock { lock, resource } => lock::check(log, claims, lock, resource),
        // The `cycles` checker handles these workloads.
        Promise::Lists { .. } | Promise::Registers { .. } => Vec::new(),
    });
    judged.flatten().collect()
}

fn anomaly(name: &str, text: String, indexes: &[usize]) -> Anomaly {
    Anomaly::new(CHECKER, name, text, indexes)
}

/// Returns the acknowledged reads that cover all keys under `prefix`, including their values.
fn full_prefix_reads<'a>(
    history: &'a [Record],
    prefix: &'a str,
) -> impl Iterator<Item = (usize, &'a Operation, &'a RangeReply)> {
    let is_whole = move |request: &Request| match request {
        Request::Range(range) => {
            let last = format!("{prefix}{}", char::MAX);
            let covers =
                contains(&range.key, &range.range_end, prefix) && contains(&range.key, &range.range_end, &last);
            covers && range.limit <= 0 && range.revision <= 0 && !range.keys_only && !range.count_only
        }
        _ => false,
    };
    let reads = operations(history).filter(move |(_, operation)| is_whole(&operation.request));
    reads.filter_map(|(index, operation)| match &operation.outcome {
        Outcome::Ok(Reply::Range(reply)) => Some((index, operation, reply)),
        _ => None,
    })
}

fn must_be_current(operation: &Operation) -> bool {
    is_linearizable(&operation.request)
}
