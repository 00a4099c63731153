//! Workload-specific invariants beyond etcd's own guarantees: bank totals, sets, payments and locks.
//!
//! Each check maps the canonical log and the reads to anomalies. `Promise` documents the key and value conventions.
//! Transactional lists and registers are checked in `cycles`.

mod bank;
mod evidence;
mod lock;
pub mod mutex;
mod payments;
mod set;

use super::{Anomaly, canonical::Log, revision::Claims};
use crate::{
    expectations::{Expectations, Promise},
    history::Record,
};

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
