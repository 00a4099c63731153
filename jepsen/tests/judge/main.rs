//! Runs the Jepsen harness against Dipper and tests the harness itself. Each module covers one subject.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod catalogue;
mod checkers;
mod process;
mod report;
mod scripts;
