//! The identity and deadline of a request's sender.

use super::leaderless::promptly;
use crate::{member::Member, tracing::Trace};
use bytes::Bytes;
use kv::{Principal, View, engine::Engine};
use proto::{Error, node::Custody};
use std::sync::Arc;
use tokio::time::Instant;

/// The sender, deadline and trace context of a request, as passed to every handler.
#[derive(Clone, Debug)]
#[allow(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct Caller {
    /// The time at which the request times out.
    pub deadline: Instant,
    /// Whether the request must fail if this member has no leader.
    pub requires_leader: bool,
    /// Whether the client prefers "no leader" to waiting for one, because it repeats its requests automatically.
    pub fails_over: bool,
    /// Whether `dipper-client` has sent the request. The console does not count.
    pub is_dipper_client: bool,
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
    /// Returns a view that holds all acknowledged writes.
    pub async fn read_index<M: Member>(&self, member: &M) -> Result<Arc<View<M::Engine>>, Error> {
        if self.fails_over {
            promptly(member, member.read_index(self.deadline)).await
        } else {
            member.read_index(self.deadline).await
        }
    }

    /// Fails if a move has closed the cluster, whose frozen state would look current. Dipper's own tools need that state,
    /// and recognize the move.
    pub fn refuse_if_moved<E: Engine>(&self, view: &View<E>) -> Result<(), Error> {
        if !self.is_dipper_client && view.custody() == Custody::Moved {
            return Err(Error::Corrupt);
        }
        Ok(())
    }

    /// Returns a `Caller` for an internal request, which comes from the member itself instead of a client.
    pub fn member(deadline: Instant) -> Self {
        Self {
            deadline,
            requires_leader: false,
            fails_over: false,
            is_dipper_client: false,
            accepts_status_token: false,
            principal: Principal::MEMBER,
            trace: Trace::default(),
            client: Bytes::new(),
        }
    }
}
