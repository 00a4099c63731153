//! The linearizability checker. Searches for an order that respects real time and that a sequential model accepts.
//!
//! ```text
//!   A  |---- put 1 ----|                       an order that fits: put 1, get 1, put 2, get 2
//!   B       |---- put 2 ----|
//!   C         |- get 1 -|     |- get 2 -|      NP-hard in general, fast if few operations overlap
//! ```
//!
//! This checker is an independent cross-check that does not trust revision headers. Intervals are tried in the given
//! order, so callers should pass a likely order. The given order affects only speed: "linearizable" means that the
//! model accepted every step of some order, and "illegal" means that no order is left to try.
//!
//! Independent partitions are searched round-robin with a step budget that grows 8x per round, so that one intractable
//! partition cannot hide a violation in another. When a limit is exceeded the verdict is `Unknown`, which counts as a
//! failure.
//!
//! `register` and `keyvalue` implement [`Model`].

mod keyvalue;
mod partitions;
mod problem;
mod register;
mod search;

pub use keyvalue::check;
pub use partitions::check_partitions;
pub use problem::{DeadEnd, Interval, Model, Verdict};
pub use register::{Register, RegisterOperation};
pub use search::Search;
