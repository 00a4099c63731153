//! The member's scheduler and inbox, compiled against shuttle's primitives and a virtual clock. The tests are in
//! `tests/handoff.rs`.
//!
//! This is a library because a test target would also compile the unit tests of the included files.

#![allow(clippy::unwrap_used, reason = "test code fails by panicking")]

#[path = "../../src/inbox.rs"]
pub mod inbox;
#[path = "../../src/driver/scheduler.rs"]
pub mod scheduler;
pub mod sync;
