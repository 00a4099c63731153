//! The crate `dipper-client` as programs use it: each file is one subject, and `cluster` starts an etcd for them.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod calls;
mod cluster;
mod package;
mod public_api;
mod unread_watch;
