//! Authorizes a watch stream, and checks it again when users or roles change.
//!
//! ```text
//! the user loses access to a range    its watches are canceled, with the reason
//! the user's password changes         no effect, because the permissions are the same
//! authentication is enabled while     the stream closes with UNAVAILABLE; etcd's clients then log in and resume
//! the stream is anonymous             each watch after its last event
//! ```
//! A client that presented a certificate or token before authentication was enabled needs no new login.

use std::{collections::HashMap, sync::Arc};

use bytes::Bytes;
use kv::{Auth, PrevKv, Principal, View, engine::Engine};
use proto::{Error, KeyRange};
use tonic::metadata::MetadataMap;

use crate::{
    member::Member,
    rpc::{call::Context, metadata::token_of},
};
use dipper_watch::Cursor;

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

/// Finds the watches that would receive an event from before their creation if the client resumed them now. Returns
/// each watch's ID and the revision after which the watch must resume.
///
/// This works around etcd's Go client. If a watch has received nothing yet, that client resumes the watch at the
/// revision at which it was opened, instead of at the next revision.
pub fn resumed_too_early<E: Engine>(view: &View<E>, cursors: &HashMap<i64, Cursor>) -> Vec<(i64, i64)> {
    let everything = KeyRange::From(Bytes::new());
    let mut pages = HashMap::new();
    let mut is_early = |opened_at: i64, range: &KeyRange| {
        let read = || view.events_in_memory(&everything, opened_at, 1, PrevKv::Without);
        let page = pages.entry(opened_at).or_insert_with(read);
        // If the revision is not cached, assume that it had a matching event. An extra progress notification is
        // harmless.
        let Some(Ok(page)) = page else { return true };
        let mut events = page.events.iter().take_while(|event| event.revision == opened_at);
        events.any(|event| range.contains(&event.key))
    };
    let without_events = cursors
        .iter()
        .filter_map(|(id, cursor)| Some((*id, cursor.without_events_since()?, cursor.range())));
    // Revision 1 is the empty store.
    let early = without_events.filter(|(_, opened_at, range)| *opened_at > 1 && is_early(*opened_at, range));
    early.map(|(id, opened_at, _)| (id, opened_at)).collect()
}
