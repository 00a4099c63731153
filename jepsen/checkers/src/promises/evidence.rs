//! Selects the reads that can break a promise, and reports a broken one.

use crate::{
    Anomaly,
    history::{Operation, Outcome, RangeReply, Record, Reply, Request, operations},
    model::contains,
    revision::is_linearizable,
};

const CHECKER: &str = "promises";

/// Returns the acknowledged reads that cover all keys under `prefix`, including their values.
pub(super) fn full_prefix_reads<'a>(
    history: &'a [Record],
    prefix: &'a str,
) -> impl Iterator<Item = (usize, &'a Operation, &'a RangeReply)> {
    let is_whole = move |request: &Request| match request {
        Request::Range(range) => {
            let last = format!("{prefix}{}", char::MAX);
            let covers =
                contains(&range.key, &range.range_end, prefix) && contains(&range.key, &range.range_end, &last);
            covers && range.limit <= 0 && range.revision <= 0 && !range.keys_only && !range.count_only
        }
        _ => false,
    };
    let reads = operations(history).filter(move |(_, operation)| is_whole(&operation.request));
    reads.filter_map(|(index, operation)| match &operation.outcome {
        Outcome::Ok(Reply::Range(reply)) => Some((index, operation, reply)),
        _ => None,
    })
}

pub(super) fn must_be_current(operation: &Operation) -> bool {
    is_linearizable(&operation.request)
}

pub(super) fn anomaly(name: &str, text: String, indexes: &[usize]) -> Anomaly {
    Anomaly::new(CHECKER, name, text, indexes)
}
