//! Authorizes a watch stream, and checks it again when users or roles change.
//!
//! ```text
//! the user loses access to a range    its watches are canceled, with the reason
//! the user's password changes         no effect, because the permissions are the same
//! authentication is enabled while     the stream closes with UNAVAILABLE; etcd's clients then log in and resume
//! the stream is anonymous             each watch after its last event
//! ```
//! A client that presented a certificate or token before authentication was enabled needs no new login.

use std::sync::Arc;

use bytes::Bytes;
use kv::{Auth, Principal, View};
use proto::{Error, KeyRange};
use tonic::metadata::MetadataMap;

use crate::{
    member::Member,
    rpc::{call::Context, metadata::token_of},
};

/// The error that closes an anonymous stream when authentication is enabled.
pub const LOG_IN: Error = Error::Unavailable("auth: authentication was enabled, log in and resume");

/// The user of a watch stream, whose permissions may change while it is open.
pub struct WatchAuth {
    /// The token that the client presented while authentication was disabled.
    token: Option<Bytes>,
    principal: Result<Principal, Error>,
    /// The users and roles against which all watches were last authorized.
    auth: Arc<Auth>,
    /// Whether the stream was opened while authentication was disabled. Only such streams are closed to force a login.
    /// An anonymous stream that is opened later stays open, and each of its watches is rejected, as in etcd.
    opened_without_auth: bool,
}

impl WatchAuth {
    /// Identifies the user of a new stream.
    pub fn new<M: Member>(context: &Context<M>, metadata: &MetadataMap) -> Self {
        let auth = Arc::clone(context.member.view().auth());
        let token = token_of(metadata);
        Self {
            principal: context.principal(token),
            token: token.filter(|_| !auth.is_enabled()).map(Bytes::copy_from_slice),
            opened_without_auth: !auth.is_enabled(),
            auth,
        }
    }

    /// Returns the user's name, which is empty without valid credentials.
    pub fn user(&self) -> Bytes {
        self.principal.clone().unwrap_or_default().name
    }

    /// Returns whether the client must log in before the stream can continue.
    pub fn must_log_in(&self) -> bool {
        let is_authenticated = self
            .principal
            .as_ref()
            .is_ok_and(|principal| !principal.name.is_empty());
        self.opened_without_auth && self.auth.is_enabled() && !is_authenticated
    }

    /// Loads the users and roles of `view`, and returns whether they changed since the last call.
    pub fn refresh_auth<M: Member>(&mut self, context: &Context<M>, view: &View<M::Engine>) -> bool {
        if Arc::ptr_eq(&self.auth, view.auth()) {
            return false;
        }
        self.auth = Arc::clone(view.auth());
        if self.must_log_in() {
            self.principal = context.principal(self.token.as_deref());
        }
        true
    }

    /// Authorizes a new watch.
    pub fn may_begin(&self, range: &KeyRange) -> Result<(), Error> {
        if !self.auth.is_enabled() {
            return Ok(());
        }
        self.auth
            .may_read(self.principal.as_ref().map_err(Clone::clone)?, range)
    }

    /// Returns whether an existing watch is still authorized.
    pub fn may_continue(&self, range: &KeyRange) -> bool {
        let principal = self.principal.clone().map(Principal::for_open_stream);
        principal.is_ok_and(|principal| self.auth.may_read(&principal, range).is_ok())
    }
}
