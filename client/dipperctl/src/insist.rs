//! Calls of commands that run for long, and outlast a cluster that is away.

use std::{mem, time::Duration};

use dipper_client::{Client, Code, Error, ServerError};

use crate::failure::explain;

const TRY_AGAIN_AFTER: Duration = Duration::from_millis(200);

/// Calls a cluster until it answers. The call may be done twice.
pub async fn insist<T>(client: &Client, mut call: impl AsyncFnMut(&Client) -> Result<T, Error>) -> Result<T, Error> {
    let mut was_told = false;
    loop {
        match call(client).await {
            Err(error) if passes(&error) => {
                if !mem::replace(&mut was_told, true) {
                    let endpoints = client.endpoints().collect::<Vec<_>>().join(",");
                    eprintln!("{endpoints} does not answer, and is asked again: {}", explain(&error));
                }
                tokio::time::sleep(TRY_AGAIN_AFTER).await;
            }
            answered => return answered,
        }
    }
}

fn passes(error: &Error) -> bool {
    match error {
        Error::Unavailable { .. } | Error::Timeout { .. } | Error::UnknownOutcome { .. } => true,
        Error::Server { code, row, .. } => {
            matches!(code, Code::Unavailable | Code::DeadlineExceeded)
                || *row == Some(ServerError::RequestTooManyRequests)
        }
        Error::Compacted { .. } | Error::BadEndpoint { .. } => false,
    }
}
