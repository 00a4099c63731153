//! Builds the failures that tell the operator what to do next.

use dipper_client::Client;

use crate::failure::{Exit, Failure};

/// Returns the failure for a destination that can no longer converge with the source.
pub fn diverged(why: &str) -> Failure {
    Failure::new(
        Exit::Error,
        format!(
            "{why}. Check the endpoints. To replace the standby's keys, add --refill; restore an etcd from a new snapshot"
        ),
    )
}

/// Returns the failure for a command that does not fit the state of its clusters.
pub fn refusal(text: impl Into<String>) -> Failure {
    Failure::new(Exit::Error, text.into())
}

/// Appends a sentence to a failure's message.
pub fn with_advice(Failure { exit, message, .. }: Failure, advice: &str) -> Failure {
    Failure::new(exit, format!("{message}. {advice}"))
}

/// Returns a client's endpoints as they are written on the command line.
pub fn endpoints(client: &Client) -> String {
    client.endpoints().collect::<Vec<_>>().join(",")
}
