//! Integration tests of `dipper-client`'s public API.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod auto_sync;
mod backoff;
mod calls;
mod conditional_writes;
mod connections;
mod contenders;
mod discovery;
mod discovery_faults;
mod drained_members;
mod elections;
mod local_server;
mod locks;
mod member_replacement;
mod namespaces;
mod package;
mod proxies;
mod public_api;
mod quiet_watch;
mod restores;
mod routing;
mod service;
mod silent_members;
mod sites;
mod slow_renewals;
mod stale_handles;
mod stm;
mod test_cluster;
mod unread_watch;
