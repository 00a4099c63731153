//! The judge at work, and the proof that it can be trusted: each file is one subject.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod catalogue;
mod checkers;
mod process;
mod report;
mod scripts;
mod sim;
