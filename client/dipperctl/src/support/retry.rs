//! Retries for long-running commands that must survive a cluster outage.

use std::{mem, time::Duration};

use dipper_client::{Client, Code, Error, ServerError};

use crate::{failure::explain, output::print_note};

const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Retries `call` until it succeeds or fails with a non-transient error. `call` must be idempotent, because it is also
/// retried after an unknown outcome.
pub async fn retry<T>(client: &Client, mut call: impl AsyncFnMut(&Client) -> Result<T, Error>) -> Result<T, Error> {
    let mut has_warned = false;
    loop {
        match call(client).await {
            Err(error) if is_transient(&error) => {
                if !mem::replace(&mut has_warned, true) {
                    let endpoints = client.endpoints().collect::<Vec<_>>().join(",");
                    print_note(&format!("{endpoints} is unavailable, retrying: {}", explain(&error)));
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
            result => return result,
        }
    }
}

fn is_transient(error: &Error) -> bool {
    match error {
        Error::Unavailable { .. } | Error::Timeout { .. } | Error::UnknownOutcome { .. } => true,
        Error::Server { code, row, .. } => {
            matches!(code, Code::Unavailable | Code::DeadlineExceeded)
                || *row == Some(ServerError::RequestTooManyRequests)
        }
        Error::Compacted { .. } | Error::BadEndpoint { .. } => false,
    }
}
