//! Words the anomalies of the revision checker.

use crate::{Anomaly, describe, history::Operation};

const CHECKER: &str = "revision";

pub(super) fn anomaly(name: &str, text: String, operations: &[usize]) -> Anomaly {
    Anomaly::new(CHECKER, name, text, operations)
}

pub(super) fn about(operation: &Operation) -> String {
    format!("process {}: {}", operation.process, describe::operation(operation))
}
