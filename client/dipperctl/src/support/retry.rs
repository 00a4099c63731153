//! Retries for long-running commands that must survive a cluster outage.

use std::{
    mem,
    time::{Duration, Instant},
};

use dipper_client::{Client, Code, Error, ServerError};

use super::obstacles;
use crate::{
    failure::{explain, is_tls_mismatch},
    output::print_note,
};

const RETRY_DELAY: Duration = Duration::from_millis(200);
/// A call that has used up a deadline of this length gets no longer one.
const LONG_DEADLINE: Duration = Duration::from_mins(1);

/// Retries `call` until it succeeds or fails with a non-transient error. `call` must be idempotent, because it is also
/// retried after an unknown outcome.
///
/// An attempt that runs out of time doubles the deadline, because a large range or a slow link may always need longer.
pub async fn retry<T>(client: &Client, mut call: impl AsyncFnMut(&Client) -> Result<T, Error>) -> Result<T, Error> {
    let (mut client, mut has_warned) = (client.clone(), false);
    loop {
        let began = Instant::now();
        match call(&client).await {
            Err(error) if is_transient(&error) => {
                let deadline = client.deadline();
                if began.elapsed() >= deadline && deadline < LONG_DEADLINE {
                    client = client.with_deadline(2 * deadline);
                }
                if !mem::replace(&mut has_warned, true) {
                    Box::pin(warn(&client, &error)).await;
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
            result => return result,
        }
    }
}

async fn warn(client: &Client, error: &Error) {
    let endpoints = client.endpoints().collect::<Vec<_>>().join(",");
    let text = explain(error);
    print_note(&format!("{endpoints} is unavailable, retrying: {text}"));
    for line in obstacles::find(client, error).await {
        print_note(&line);
    }
}

fn is_transient(error: &Error) -> bool {
    match error {
        Error::Unavailable { cause } | Error::Timeout { cause } => !is_tls_mismatch(cause),
        Error::UnknownOutcome { .. } => true,
        Error::Server { code, row, .. } => {
            matches!(code, Code::Unavailable | Code::DeadlineExceeded)
                || *row == Some(ServerError::RequestTooManyRequests)
        }
        Error::Compacted { .. } | Error::BadEndpoint { .. } => false,
    }
}
