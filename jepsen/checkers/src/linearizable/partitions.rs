//! Searches independent partitions round-robin, within the limits on steps and memory.

use super::{
    problem::{Interval, Model, Verdict},
    search::Search,
};
use crate::expectations::SearchLimits;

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
