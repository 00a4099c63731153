//! The synchronization primitives and the clock of `inbox.rs` and `driver/scheduler.rs`.
//!
//! The crate in `raft-node/handoff` compiles those two files against its own version of this module, to test them with
//! shuttle. They must not block or read the time by other means.

pub use std::{
    sync::{Condvar, Mutex, MutexGuard, atomic::AtomicU64},
    time::Instant,
};
