//! The member's scheduler and inbox, compiled against shuttle's primitives and a virtual clock. The tests are in
//! `tests/handoff.rs`.
//!
//! This is a library because a test target would also compile the unit tests of the included files.

#![allow(clippy::unwrap_used, reason = "test code fails by panicking")]

#[path = "../../src/inbox.rs"]
pub mod inbox;
#[path = "../../src/driver/scheduler.rs"]
#[allow(clippy::len_without_is_empty, reason = "the module is private in the member")]
pub mod scheduler;
pub mod sync;

/// A replacement for `driver/log.rs`.
pub mod log {
    /// A task for the log writer. The scheduler only distinguishes these three kinds.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum LogTask {
        Write(usize),
        Truncate(usize),
        Stop,
    }
}
