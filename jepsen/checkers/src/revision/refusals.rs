//! Checks errors about compacted revisions, future revisions, missing keys and invalid requests.
//!
//! ```text
//!   compact 5 -> ok     |----|
//!   get a at 4                  |----|   must fail: revision 4 was already compacted
//!   get a at 9 -> future        |----|   correct only if no client had observed revision 9
//! ```
//!
//! An error is valid only if its cause existed at some point between the call and the return. Conversely, a request
//! must fail if a reason to reject it existed before its call. `lease` checks lease errors. Timeouts and "no leader"
//! errors are not checked.

use super::{
    claims::Claims,
    floors::Floors,
    order::is_linearizable,
    report::{about, anomaly},
};
use crate::{
    Anomaly,
    canonical::Log,
    compactions::Compactions,
    history::{Event, Indexed, Outcome, Put, Record, Reply, Request, operations},
    model::{Refusal, validate},
};

pub fn check(history: &[Record], log: &Log, claims: &Claims, floors: &Floors) -> Vec<Anomaly> {
    let compactions = Compactions::of(history);
    let ceilings = Ceilings::of(history, log, claims);
    let mut anomalies = Vec::new();
    for indexed in operations(history) {
        match &indexed.1.outcome {
            Outcome::Ok(reply) => anomalies.extend(success(indexed, reply, &compactions)),
            Outcome::Failed(text) => anomalies.extend(refusal(indexed, text, log, (floors, &ceilings), &compactions)),
            Outcome::Unknown(_) => {}
        }
    }
    anomalies
}

fn success((index, operation): Indexed<'_>, reply: &Reply, compactions: &Compactions<'_>) -> Option<Anomaly> {
    let before = compactions.done_before(operation.invoked);
    if let (Request::Compact { revision }, Reply::Compact { revision: now }) = (&operation.request, reply) {
        if revision > now {
            return Some(anomaly("compacted the future", about(operation), &[index]));
        }
        let (compacted, earlier) = before.filter(|(compacted, _)| revision <= compacted)?;
        let text = format!("{}: {compacted} was compacted before", about(operation));
        return Some(anomaly("compacted twice", text, &[earlier, index]));
    }
    let oldest = old_revisions(&operation.request).into_iter().min()?;
    let (compacted, earlier) = before.filter(|(compacted, _)| oldest < *compacted)?;
    // Check only top-level range requests, because a range inside a transaction may be in the branch that was not
    // taken.
    let is_read = matches!(operation.request, Request::Range(_));
    if !is_read || !is_linearizable(&operation.request) {
        return None;
    }
    let text = format!("{}: {compacted} was compacted before", about(operation));
    Some(anomaly("read of a compacted revision", text, &[earlier, index]))
}

/// Returns the historical revisions that a request may read.
fn old_revisions(request: &Request) -> Vec<i64> {
    match request {
        Request::Range(range) if range.revision > 0 => vec![range.revision],
        Request::Txn(txn) => txn.success.iter().chain(&txn.failure).flat_map(old_revisions).collect(),
        _ => Vec::new(),
    }
}

fn refusal(
    indexed: Indexed<'_>,
    text: &str,
    log: &Log,
    (floors, ceilings): (&Floors, &Ceilings),
    compactions: &Compactions<'_>,
) -> Option<Anomaly> {
    let (index, operation) = indexed;
    let is_error = |refusal: Refusal| refusal.matches_error(text);
    let (floor, _) = floors.before(operation.invoked);
    let old = old_revisions(&operation.request);
    let has_reason = if is_error(Refusal::Compacted) {
        match &operation.request {
            Request::Compact { revision } => *revision <= 0 || compactions.excuses(*revision, indexed),
            _ => old
                .iter()
                .any(|revision| *revision < compactions.begun_by(operation.returned)),
        }
    } else if is_error(Refusal::FutureRevision) {
        match &operation.request {
            Request::Compact { revision } => *revision > floor,
            request => !is_linearizable(request) || old.iter().any(|revision| *revision > floor),
        }
    } else if is_error(Refusal::KeyNotFound) {
        let mut kept = Vec::new();
        puts_requiring_key(&operation.request, &mut kept);
        let ceiling = ceilings.by(operation.returned);
        kept.iter().any(|put| was_missing(log, &put.key, floor, ceiling))
    } else {
        let invalid = [
            Refusal::EmptyKey,
            Refusal::ValueProvided,
            Refusal::LeaseProvided,
            Refusal::TooManyOps,
            Refusal::DuplicateKey,
        ];
        let named = invalid.into_iter().find(|refusal| is_error(*refusal))?;
        validate(&operation.request) == Err(named)
    };
    (!has_reason).then(|| anomaly("refused without a reason", about(operation), &[index]))
}

/// Collects the puts that require their key to exist (`ignore_value` or `ignore_lease`).
fn puts_requiring_key<'a>(request: &'a Request, kept: &mut Vec<&'a Put>) {
    match request {
        Request::Put(put) if put.ignore_value || put.ignore_lease => kept.push(put),
        Request::Txn(txn) => {
            for request in txn.success.iter().chain(&txn.failure) {
                puts_requiring_key(request, kept);
            }
        }
        _ => {}
    }
}

/// Returns whether the key is absent at any revision in `floor..=ceiling`.
fn was_missing(log: &Log, key: &str, floor: i64, ceiling: i64) -> bool {
    let is_its_end = |events: &[Event]| events.iter().any(|event| event.is_delete && event.kv.key == key);
    let mut between = log.from(floor + 1).take_while(|(revision, _)| *revision <= ceiling);
    log.at(floor).get(key).is_none() || between.any(|(_, events)| is_its_end(events))
}

/// An upper bound on the store's revision as a function of time. A revision can exist only after the writes that
/// created it and all earlier revisions have been called.
struct Ceilings {
    /// Each revision of the log, with the latest call time among the writes that created it or an earlier revision.
    begun: Vec<(i64, u64)>,
}

impl Ceilings {
    fn of(history: &[Record], log: &Log, claims: &Claims) -> Ceilings {
        let mut latest = 0;
        let begun = log.from(2).map(|(revision, _)| {
            if let Some(Record::Operation(operation)) = claims.index_of(revision).map(|index| &history[index]) {
                latest = latest.max(operation.invoked);
            }
            (revision, latest)
        });
        Ceilings { begun: begun.collect() }
    }

    fn by(&self, time: u64) -> i64 {
        let count = self.begun.partition_point(|(_, begun)| *begun <= time);
        self.begun[..count].last().map_or(1, |(revision, _)| *revision)
    }
}
