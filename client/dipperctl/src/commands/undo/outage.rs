//! Carries `undo` through a short outage of the cluster.

use std::time::Duration;

use dipper_client::{Client, Error};
use transfer::retry;

/// Time for which a request is retried. It covers an election or the restart of a member.
const OUTAGE_MAX: Duration = Duration::from_mins(1);

/// Retries an idempotent request through an outage of at most [`OUTAGE_MAX`].
pub async fn with_retries<T>(client: &Client, call: impl AsyncFnMut(&Client) -> Result<T, Error>) -> Result<T, Error> {
    let result = tokio::time::timeout(OUTAGE_MAX, retry(client, call)).await;
    result.unwrap_or_else(|_| {
        let cause = format!("no response within {OUTAGE_MAX:?}");
        Err(Error::Timeout { cause })
    })
}
