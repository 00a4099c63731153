//! Retries for long-running commands that must survive a cluster outage.

use std::{
    mem,
    time::{Duration, Instant},
};

use dipper_client::{Client, Code, Error, ServerError};

use crate::report;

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
                    report::outage(&client, &error).await;
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
            result => return result,
        }
    }
}

/// Returns whether `error` is that of an outage.
pub(crate) fn is_transient(error: &Error) -> bool {
    match error {
        Error::Unavailable { .. } | Error::Timeout { .. } => !error.is_tls_mismatch(),
        Error::UnknownOutcome { .. } => true,
        Error::Server { code, row, .. } => {
            matches!(code, Code::Unavailable | Code::DeadlineExceeded)
                || *row == Some(ServerError::RequestTooManyRequests)
        }
        Error::Compacted { .. } | Error::BadEndpoint { .. } => false,
    }
}
