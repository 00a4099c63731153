//! The deadline, metadata and progress of one attempt of a call.

use std::{cell::Cell, future::poll_fn, pin::pin, time::Duration};

use tokio::time::Instant;
use tonic::{Request, metadata::MetadataValue};

/// Parameters for one attempt of a call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Attempt {
    pub deadline: Instant,
    /// Whether a member that has no leader should reject the request immediately, so that the client can try another
    /// member.
    pub requires_leader: bool,
}

impl Attempt {
    /// Returns the timeout to send to the server: the remaining time plus 1 s, so that the client's deadline expires
    /// first.
    pub fn left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now()) + Duration::from_secs(1)
    }

    pub fn millis_left(&self) -> u32 {
        self.left().as_millis().try_into().unwrap_or(u32::MAX)
    }
}

/// Wraps `message` in a request with the attempt's timeout and `hasleader` metadata.
pub(crate) fn request_under<M>(message: M, attempt: Attempt) -> Request<M> {
    let mut request = Request::new(message);
    // tonic also enforces this timeout on the client side.
    request.set_timeout(attempt.left());
    if attempt.requires_leader {
        let yes = MetadataValue::from_static("true");
        request.metadata_mut().insert("hasleader", yes);
    }
    request
}

tokio::task_local! {
    /// Whether the attempt that is being polled waits in [`download`].
    pub(super) static DOWNLOADING: Cell<bool>;
}

/// Awaits the rest of a response that has begun to arrive, and tells the `hedge` module so.
pub(crate) async fn download<F: Future>(rest: F) -> F::Output {
    let mut rest = pin!(rest);
    poll_fn(|cx| {
        let poll = rest.as_mut().poll(cx);
        // Only reads are hedged, so other calls have no flag.
        let _ = DOWNLOADING.try_with(|flag| flag.set(poll.is_pending()));
        poll
    })
    .await
}
