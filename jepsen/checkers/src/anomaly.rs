//! The result of every checker.

use serde::{Deserialize, Serialize};

/// Name of the anomaly that reports a lack of evidence, and not a violation.
pub const NOT_JUDGED: &str = "not judged";

/// Behaviour that a correct etcd never shows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Anomaly {
    /// Name of the checker that found the anomaly.
    pub checker: String,
    /// The kind of anomaly, such as `lost update`. The name of a kind does not depend on the history.
    pub name: String,
    /// Human-readable description of what was expected and what was found.
    pub text: String,
    /// History indexes of the records that demonstrate the anomaly.
    pub operations: Vec<usize>,
}

impl Anomaly {
    pub fn new(checker: &str, name: &str, text: impl Into<String>, operations: &[usize]) -> Anomaly {
        Anomaly {
            checker: checker.to_owned(),
            name: name.to_owned(),
            text: text.into(),
            operations: operations.to_vec(),
        }
    }
}
