//! The end of a process in which a member ran.
//!
//! Some of its threads may still use RocksDB: what need not be waited for is not. `exit` destroys the globals of C++ below them,
//! and once in a while one of them then ends the process with a signal, after a clean stop.

#![allow(unsafe_code, reason = "the standard library always runs the destructors of C++")]

use std::{io::Write as _, process::ExitCode};

/// Ends the process without destructors. Everything that counts is on disk.
pub fn end_process(code: ExitCode) -> ! {
    // Whoever does not read it has no right to more.
    drop(std::io::stdout().flush());
    let status = i32::from(code != ExitCode::SUCCESS);
    // SAFETY: it reads no memory of ours, and does not return.
    unsafe { libc::_exit(status) }
}
