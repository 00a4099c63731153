//! A Jepsen-style test harness. It runs the same workloads, faults and checkers against two backends ("worlds"): a
//! deterministic simulator and real processes.
//!
//! ```text
//!   checkers::workload  ->  sim or dipper_process  ->  checkers::history  ->  checkers  ->  report
//!   injected faults     ->  sim or dipper_process
//! ```
//!
//! The backends and the checkers are separate crates. This one has the commands, the full run and the reports.

pub mod commands;
pub mod full;
pub mod judge_file;
pub mod report;
pub mod results;
pub mod seeded;
