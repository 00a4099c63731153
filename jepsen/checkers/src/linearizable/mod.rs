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
mod register;
mod search;

pub use keyvalue::check;
pub use register::{Register, RegisterOperation};
pub use search::Search;

use crate::expectations::SearchLimits;
use std::hash::Hash;

/// A sequential specification. Each operation includes its response.
pub trait Model {
    type Operation;
    type State: Clone + Eq + Hash;

    fn initial(&self) -> Self::State;

    /// Returns the state after `operation`, or `None` if its response is impossible in `state`.
    fn step(&self, state: &Self::State, operation: &Self::Operation) -> Option<Self::State>;

    /// Returns the number of heap bytes that the given state does not share with other states.
    fn heap_bytes(&self, _state: &Self::State) -> usize {
        0
    }
}

/// An operation with its call and return times, both inclusive.
#[derive(Clone, Debug)]
pub struct Interval<O> {
    pub call: u64,
    /// Return time. [`NEVER`](crate::history::NEVER) means that the operation may take effect at any time after the
    /// call, or not at all.
    pub end: u64,
    /// The caller's identifier for the operation, usually its history index.
    pub index: usize,
    pub operation: O,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    Linearizable,
    Illegal(DeadEnd),
    /// The search gave up, for the given reason.
    Unknown(String),
}

/// The furthest point that the search reached.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeadEnd {
    /// Indexes of the operations in the longest valid order.
    pub linearized: Vec<usize>,
    /// Index of the operation that had to come next but did not fit.
    pub blocked: usize,
}

/// Step budget of each partition in the first round.
const FIRST_BUDGET: u64 = 1000;
const BUDGET_GROWTH: u64 = 8;

/// Checks independent partitions for linearizability. Returns `Illegal` as soon as any partition is found to be
/// illegal.
///
/// The order of the intervals is a hint. It affects the number of search steps but not correctness.
pub fn check_partitions<M: Model>(partitions: Vec<(M, Vec<Interval<M::Operation>>)>, limits: SearchLimits) -> Verdict {
    let mut open: Vec<_> = partitions
        .into_iter()
        .map(|(model, intervals)| Search::new(model, intervals))
        .collect();
    let mut steps = 0;
    let mut budget = FIRST_BUDGET;
    while !open.is_empty() {
        let mut undecided = Vec::new();
        let mut bytes = 0;
        for mut search in open {
            let verdict = search.run(budget);
            steps += search.take_steps();
            bytes += search.bytes();
            match verdict {
                Some(Verdict::Linearizable) => bytes -= search.bytes(),
                Some(verdict) => return verdict,
                None => undecided.push(search),
            }
            if bytes > limits.memory_bytes_max {
                return Verdict::Unknown(format!(
                    "{steps} steps need more than {} bytes",
                    limits.memory_bytes_max
                ));
            }
            if steps > limits.steps_max {
                return Verdict::Unknown(format!("undecided after {steps} steps"));
            }
        }
        open = undecided;
        budget = (budget * BUDGET_GROWTH).min(limits.steps_max);
    }
    Verdict::Linearizable
}
