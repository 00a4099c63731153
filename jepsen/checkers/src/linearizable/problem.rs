//! The input and the result of a search: a model, timed operations, and the verdict.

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
