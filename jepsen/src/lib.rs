//! A Jepsen-style test harness. It runs the same workloads, faults and checkers against two backends ("worlds"): a
//! deterministic simulator and real processes.
//!
//! ```text
//!   workload/ requests   ->  world/{sim, process}  ->  history  ->  checkers/  ->  report
//!   injected faults      ->  world/{sim, process}
//! ```
//!
//! The checkers share no code with the system under test. They take etcd's semantics from `model`, which is written
//! from the specification, and use nothing from `kv` or `raft-node`.

pub mod campaign;
pub mod checkers;
pub mod commands;
pub mod expectations;
pub mod full;
pub mod history;
pub mod judge_file;
pub mod model;
pub mod report;
pub mod results;
pub mod rng;
pub mod scenarios;
pub mod seeded;
pub mod tally;
pub mod workload;
pub mod world;
