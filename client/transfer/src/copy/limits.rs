//! Explains a request that the destination rejected because of one of its limits.

use dipper_client::{Client, Error, ServerError, follow::ArchivedEvent};

use super::request_size::{REVISION_EVENTS_MAX, encoded_len};
use crate::{checks::alarms::full_destination, failure::Failure};

/// Upper bounds for the bytes that a request adds to each event, and to all of them.
const EVENT_OVERHEAD_BYTES: usize = 16;
const REQUEST_OVERHEAD_BYTES: usize = 4 << 10;

/// Returns the failure for an `error` of the request that carried `events`.
pub fn explain(error: Error, destination: &Client, events: &[ArchivedEvent]) -> Failure {
    let flag = match error.row() {
        Some(ServerError::NoSpace) => return full_destination(destination),
        Some(ServerError::TooManyOps) => format!("--max-txn-ops={REVISION_EVENTS_MAX}"),
        _ if is_too_large(&error) => {
            let bytes = encoded_len(events) + events.len() * EVENT_OVERHEAD_BYTES + REQUEST_OVERHEAD_BYTES;
            format!("--max-request-bytes={bytes}")
        }
        _ => return error.into(),
    };
    let text = format!(
        "the destination rejected revision {} ({error}). Restart its members with {flag} or more and run this \
         command again, or start from a new snapshot: with --refill, or for an etcd with a restore",
        events.first().map_or(0, |event| event.revision)
    );
    Failure::refused(text)
}

/// Returns whether the server or its gRPC layer rejected a request for its size.
pub fn is_too_large(error: &Error) -> bool {
    let Error::Server { text, row, .. } = error else {
        return false;
    };
    *row == Some(ServerError::RequestTooLarge) || text.contains("received message larger than max")
}
