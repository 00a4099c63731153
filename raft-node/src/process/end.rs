//! Exits a member's process without running C++ destructors.
//!
//! Detached threads may still be using RocksDB. `exit` would destroy RocksDB's C++ globals while those threads use
//! them, which occasionally crashes the process after a clean stop.

#![allow(unsafe_code, reason = "the standard library always runs C++ destructors on exit")]

use std::{io::Write as _, process::ExitCode};

/// Exits the process without running destructors. All durable data must already be on disk.
pub fn end_process(code: ExitCode) -> ! {
    // Ignore errors: the reader of stdout may be gone.
    drop(std::io::stdout().flush());
    let status = i32::from(code != ExitCode::SUCCESS);
    // SAFETY: `_exit` reads none of this process's memory and does not return.
    unsafe { libc::_exit(status) }
}
