//! The identity and deadline of a request's sender.

use crate::tracing::Trace;
use bytes::Bytes;
use kv::Principal;
use tokio::time::Instant;

/// The sender, deadline and trace context of a request, as passed to every handler.
#[derive(Clone, Debug)]
pub struct Caller {
    /// The time at which the request times out.
    pub deadline: Instant,
    /// Whether the request must fail if this member has no leader.
    pub requires_leader: bool,
    /// Whether a login accepts a token for status requests only, if this member has no quorum.
    pub accepts_status_token: bool,
    /// The authenticated user. Empty while authentication is disabled.
    pub principal: Principal,
    /// The request's tracing span.
    pub trace: Trace,
    /// The client's address, as text.
    pub client: Bytes,
}

impl Caller {
    /// Returns a `Caller` for an internal request, which comes from the member itself instead of a client.
    pub fn member(deadline: Instant) -> Self {
        Self {
            deadline,
            requires_leader: false,
            accepts_status_token: false,
            principal: Principal::MEMBER,
            trace: Trace::default(),
            client: Bytes::new(),
        }
    }
}
