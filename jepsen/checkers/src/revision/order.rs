//! Checks real-time order: an operation must not return a revision older than any revision observed before its call.
//!
//! ```text
//!   A  |----- put x -> 7 -----|
//!   B                            |--- get y -> 6 ---|      stale read: 7 had been seen
//! ```
//!
//! A sorted list of (time, highest revision observed by then) makes each check O(log n).

use super::{about, anomaly, claims::Claims};
use crate::{
    Anomaly, describe,
    history::{NEVER, Operation, Outcome, Record, Request, WatchStep, operations},
    model::{FIRST_REVISION, revision_of},
};
use std::collections::BTreeMap;

/// The highest revision that any client had observed, as a function of time.
#[derive(Clone, Debug)]
pub struct Floors {
    /// Entries of (time, revision, history index). Both times and revisions ascend.
    seen: Vec<(u64, i64, usize)>,
}

impl Floors {
    /// Collects the revisions of all responses in the history.
    pub fn of(history: &[Record]) -> Floors {
        let seen = history.iter().enumerate().filter_map(|(index, record)| {
            let (at, revision) = seen_in(record)?;
            Some((at, revision, index))
        });
        Floors::from_seen(seen.collect())
    }

    fn from_seen(mut seen: Vec<(u64, i64, usize)>) -> Floors {
        seen.sort_unstable();
        let mut highest = FIRST_REVISION;
        seen.retain(|(_, revision, _)| {
            let is_new = *revision > highest;
            highest = highest.max(*revision);
            is_new
        });
        Floors { seen }
    }

    /// Returns the highest revision observed strictly before `time`, and the history index of the record that reported
    /// it. Observations at exactly `time` are excluded, because they may overlap an operation called at `time`.
    pub fn before(&self, time: u64) -> (i64, usize) {
        let earlier = self.seen.partition_point(|(at, ..)| *at < time);
        let last = self.seen[..earlier].last();
        last.map_or((FIRST_REVISION, 0), |(_, revision, index)| (*revision, *index))
    }

    /// Returns the time at which `revision` or a later one was first observed.
    pub fn first_seen(&self, revision: i64) -> u64 {
        let below = self.seen.partition_point(|(_, seen, _)| *seen < revision);
        self.seen.get(below).map_or(NEVER, |(at, ..)| *at)
    }
}

fn seen_in(record: &Record) -> Option<(u64, i64)> {
    match record {
        Record::Operation(operation) => match &operation.outcome {
            Outcome::Ok(reply) => Some((operation.returned, revision_of(reply)?)),
            _ => None,
        },
        Record::Watch(watch) => match &watch.step {
            WatchStep::Created { revision }
            | WatchStep::Events { revision, .. }
            | WatchStep::Progress { revision }
            | WatchStep::Canceled { revision, .. } => Some((watch.at, *revision)),
            WatchStep::Asked(_) | WatchStep::Lost => None,
        },
        _ => None,
    }
}

/// Returns whether the request must observe every write acknowledged before its call.
pub fn is_linearizable(request: &Request) -> bool {
    match request {
        Request::Range(range) => !range.serializable,
        Request::Txn(txn) => {
            let mut requests = txn.success.iter().chain(&txn.failure);
            // A transaction that is empty or has only serializable ranges is served from local state. Any other request
            // in a branch, including a nested transaction, makes the transaction linearizable.
            requests.any(|request| !matches!(request, Request::Range(range) if range.serializable))
        }
        Request::Put(_)
        | Request::DeleteRange(_)
        | Request::Compact { .. }
        | Request::LeaseGrant { .. }
        | Request::LeaseRevoke { .. } => true,
        // The server fills in the headers of these responses separately from executing the request, so their revisions
        // may be stale.
        Request::LeaseKeepAlive { .. } | Request::LeaseTimeToLive { .. } | Request::MoveLeader { .. } => false,
    }
}

pub fn check(history: &[Record], claims: &Claims, floors: &Floors) -> Vec<Anomaly> {
    let mut anomalies = Vec::new();
    let mut local: BTreeMap<(u32, u32, u32), Vec<(u64, i64, usize)>> = BTreeMap::new();
    for (index, operation) in operations(history) {
        let Outcome::Ok(reply) = &operation.outcome else {
            continue;
        };
        let Some(revision) = revision_of(reply) else { continue };
        if is_linearizable(&operation.request) {
            let changed = claims.revision_of(index).is_some();
            let (floor, seen_at) = floors.before(operation.invoked);
            if revision < floor {
                let name = if changed { "write before its call" } else { "stale read" };
                anomalies.push(early(name, operation, floor, &[seen_at, index]));
            } else if changed && revision == floor {
                anomalies.push(early("write before its call", operation, floor, &[seen_at, index]));
            }
        }
        local
            .entry(connection(operation))
            .or_default()
            .push((operation.returned, revision, index));
    }
    let local: BTreeMap<_, _> = local
        .into_iter()
        .map(|(key, seen)| (key, Floors::from_seen(seen)))
        .collect();
    for (index, operation) in operations(history) {
        let (Outcome::Ok(reply), false) = (&operation.outcome, is_linearizable(&operation.request)) else {
            continue;
        };
        let is_read = matches!(operation.request, Request::Range(_) | Request::Txn(_));
        let (Some(revision), Some(floors)) = (revision_of(reply), local.get(&connection(operation))) else {
            continue;
        };
        let (floor, seen_at) = floors.before(operation.invoked);
        if is_read && revision < floor {
            anomalies.push(early("member went back in time", operation, floor, &[seen_at, index]));
        }
    }
    anomalies
}

/// Identifies a client's connection to one incarnation of a member.
fn connection(operation: &Operation) -> (u32, u32, u32) {
    (operation.process, operation.member, operation.incarnation)
}

fn early(name: &str, operation: &Operation, floor: i64, indexes: &[usize]) -> Anomaly {
    let at = describe::time(operation.invoked);
    let text = format!(
        "{}: the request was sent at {at}, after a client had received revision {floor}",
        about(operation)
    );
    anomaly(name, text, indexes)
}
