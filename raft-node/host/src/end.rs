//! Exits the process without running C++ destructors.
//!
//! Detached threads may still be using RocksDB. `exit` would destroy RocksDB's C++ globals while those threads use
//! them, which occasionally crashes the process after a clean stop.

#![allow(unsafe_code, reason = "the standard library always runs C++ destructors on exit")]

use std::io::Write as _;

/// Exits the process without running destructors. All durable data must already be on disk.
pub fn end_process(status: i32) -> ! {
    // Ignore errors: the reader of stdout may be gone.
    drop(std::io::stdout().flush());
    // SAFETY: `_exit` reads none of this process's memory and does not return.
    unsafe { libc::_exit(status) }
}
