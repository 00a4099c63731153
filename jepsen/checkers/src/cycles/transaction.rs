//! The transactions that the cycle checker takes, and the anomalies that it reports about them.

use crate::Anomaly;

const CHECKER: &str = "cycles";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    Committed,
    Aborted,
    /// The outcome is unknown. The transaction counts as committed if one of its writes was read.
    Unknown,
}

/// A transaction as its client observed it.
#[derive(Clone, Debug)]
pub struct Transaction<O> {
    /// Index of its record in the history.
    pub index: usize,
    pub invoked: u64,
    /// Return time, or [`NEVER`](crate::history::NEVER) if the outcome is unknown.
    pub returned: u64,
    pub status: Status,
    /// Operations in execution order.
    pub operations: Vec<O>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ListOperation {
    Append { key: String, element: String },
    Read { key: String, list: Vec<String> },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RegisterOperation {
    Write { key: String, value: String },
    Read { key: String, value: Option<String> },
}

pub(super) fn anomaly(name: &str, text: String, indexes: &[usize]) -> Anomaly {
    Anomaly::new(CHECKER, name, text, indexes)
}
