//! Integration tests of `dipper-client`'s public API.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod auto_sync;
mod calls;
mod drained_members;
mod elections;
mod local_server;
mod locks;
mod member_replacement;
mod namespaces;
mod package;
mod public_api;
mod quiet_watch;
mod routing;
mod silent_members;
mod sites;
mod slow_renewals;
mod unread_watch;
