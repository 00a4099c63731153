//! Authorizes a watch stream, and checks it again when users or roles change.
//!
//! ```text
//! the user loses access to a range    its watches are canceled, with the reason
//! the user's password changes, or     the stream closes with UNAVAILABLE; etcd's clients then log in and resume
//! authentication is enabled while     each watch after its last event
//! the stream is anonymous
//! ```
//! A client that presented a certificate or token before authentication was enabled needs no new login. Nor does one
//! whose token has merely expired.

use std::sync::Arc;

use bytes::Bytes;
use kv::{Auth, Principal, View};
use proto::{Error, KeyRange};
use tonic::metadata::MetadataMap;

use crate::{
    lifecycle::library::Library,
    member::Member,
    rpc::{call::Context, metadata::token_of},
};

// etcd's Go client and jetcd give up their watches after `Unauthenticated`, and resume them after `Unavailable`.
const AUTH_ENABLED: Error = Error::Unavailable("auth: authentication was enabled, log in and resume");
const PASSWORD_CHANGED: Error = Error::Unavailable("auth: the password was changed, log in and resume");

/// The user of a watch stream, whose permissions may change while it is open.
pub struct WatchAuth {
    /// The token that the client presented while authentication was disabled.
    token: Option<Bytes>,
    principal: Result<Principal, Error>,
    /// The users and roles against which all watches were last authorized.
    auth: Arc<Auth>,
    /// Whether the stream was opened while authentication was disabled. An anonymous stream that is opened later
    /// stays open, and each of its watches is rejected, as in etcd.
    opened_without_auth: bool,
    login_reason: Option<Error>,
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
            login_reason: None,
            auth,
        }
    }

    /// Returns the user's name, which is empty without valid credentials.
    pub fn user(&self) -> Bytes {
        self.principal.clone().unwrap_or_default().name
    }

    /// Returns the error that must close the stream, if its client has to log in.
    pub fn login_reason(&self) -> Option<&Error> {
        self.login_reason.as_ref()
    }

    /// Loads the users and roles of `view`, and returns whether they changed since the last call.
    pub fn refresh_auth<M: Member>(&mut self, context: &Context<M>, view: &View<M::Engine>) -> bool {
        if Arc::ptr_eq(&self.auth, view.auth()) {
            return false;
        }
        self.auth = Arc::clone(view.auth());
        if self.lacks_first_login() {
            self.principal = context.principal(self.token.as_deref());
        }
        let is_outdated = |principal| self.auth.check_credentials(principal) == Err(Error::AuthOldRevision);
        if self.lacks_first_login() {
            self.login_reason = Some(AUTH_ENABLED);
        } else if self.principal.as_ref().is_ok_and(is_outdated) {
            self.login_reason = Some(PASSWORD_CHANGED);
        }
        true
    }

    fn lacks_first_login(&self) -> bool {
        self.opened_without_auth && self.auth.is_enabled() && self.user().is_empty()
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
        let principal = self.principal.as_ref();
        principal.is_ok_and(|principal| self.auth.may_read(principal, range).is_ok())
    }
}

/// Refuses a stream of Node's `etcd3` whose token predates its user's password. That library logs in again only for a
/// unary request. It reopens a refused stream until then, whereas a refused watch is lost and blocks the others.
pub fn check_reopened<M: Member>(member: &M, metadata: &MetadataMap) -> Result<(), Error> {
    let token = token_of(metadata).filter(|_| Library::of(metadata.as_ref()) == Library::Node);
    if token.is_some_and(|token| member.tokens().predates_password(member.view().auth(), token)) {
        return Err(Error::InvalidAuthToken);
    }
    Ok(())
}
