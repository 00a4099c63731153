//! The checkers. Each is a pure function from a history to a list of anomalies.
//!
//! ```text
//!   canonical      builds one log from every member's watch, and checks that the members agree
//!   revision       checks every operation against that log: complete, and O(n log n)
//!   watch          checks every watch against that log
//!   lease          checks every lease against real time and that log
//!   linearizable   searches for a linearization without trusting revisions, as a cross-check
//!   cycles         finds dependency cycles between transactions, with Adya's anomaly names
//!   promises       checks workload invariants: bank, set, payments, lock
//!   shared         adapts the findings to one prefix of a cluster that has other clients
//! ```
//!
//! Both the simulator and the process backend finish a run with one call:
//! ```
//! # use checkers::{check_all, expectations::Expectations};
//! let anomalies = check_all(&[], &Expectations { members: 0, ..Expectations::default() });
//! assert!(anomalies.is_empty());
//! ```
//!
//! The backends take their requests from `workload` and record a `history`. This crate shares no code with the system
//! under test. It takes etcd's semantics from `model`, which is written from the specification.

mod anomaly;
pub mod canonical;
mod compactions;
pub mod cycles;
pub mod describe;
pub mod expectations;
pub mod explain;
pub mod finals;
pub mod history;
pub mod lease;
pub mod linearizable;
pub mod model;
pub mod promises;
pub mod revision;
pub mod rng;
pub mod shared;
pub mod tally;
pub mod watch;
pub mod workload;

pub use anomaly::{Anomaly, NOT_JUDGED};

use crate::{expectations::Expectations, history::Record};

/// Runs every applicable checker and returns all anomalies.
pub fn check_all(history: &[Record], expectations: &Expectations) -> Vec<Anomaly> {
    let (log, mut anomalies) = canonical::read(history, expectations);
    let (claims, wrong) = revision::check(history, &log, expectations);
    anomalies.extend(wrong);
    anomalies.extend(watch::check(history, &log, expectations));
    anomalies.extend(lease::check(history, &log, &claims, expectations));
    anomalies.extend(promises::check(history, &log, &claims, expectations));
    anomalies.extend(cycles::check(history, expectations));
    if expectations.shared {
        anomalies = shared::review(history, anomalies);
        // The search needs a complete log, and can take minutes to confirm a known violation.
        if !anomalies.is_empty() {
            return anomalies;
        }
    }
    if expectations.search.steps_max > 0 {
        anomalies.extend(linearizable::check(history, &log, &claims, expectations));
    }
    anomalies.extend(finals::check(history, &log, expectations));
    anomalies
}

/// Returns the expectations recorded in the history, or the default.
pub fn expectations_of(history: &[Record]) -> Expectations {
    let recorded = history.iter().find_map(|record| match record {
        Record::Expectations(expectations) => Some(expectations.clone()),
        _ => None,
    });
    recorded.unwrap_or_default()
}
