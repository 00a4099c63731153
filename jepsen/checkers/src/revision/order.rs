//! Checks real-time order: an operation must not return a revision older than any revision observed before its call.
//!
//! ```text
//!   A  |----- put x -> 7 -----|
//!   B                            |--- get y -> 6 ---|      stale read: 7 had been seen
//! ```

use super::{
    claims::Claims,
    floors::Floors,
    report::{about, anomaly},
};
use crate::{
    Anomaly, describe,
    history::{Operation, Outcome, Record, Request, operations},
    model::revision_of,
};
use std::collections::BTreeMap;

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
