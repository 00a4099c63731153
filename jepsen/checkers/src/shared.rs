//! Checks a history that covers one new prefix of a cluster in which other clients write and compact.
//!
//! Keys are recorded without the prefix, and revisions as they are. A revision that no watch reported normally belongs
//! to another client, so the log is known to be complete only where a full watch passed:
//!
//! ```text
//!   watcher 0   |------------|  compacted   |--------------|
//!   watcher 1   |--------------------|  compacted  |-------|
//!                                     ^^^^^^ a gap: findings that need a complete log are dropped
//! ```
//!
//! A write that is missing from the log was either lost or skipped by every watch. [`lost_writes`] tells them apart,
//! because it uses no watch.

use crate::{
    Anomaly, NOT_JUDGED,
    canonical::is_full,
    history::{Operation, Outcome, Put, Record, Reply, Request, WatchStep, operations},
    model::revision_of,
    workload::{list, put, txn},
};
use std::collections::BTreeMap;

const CHECKER: &str = "shared";
/// Prefixes of the workloads that never delete, so that a key's version counts its puts.
const NEVER_DELETED: [&str; 3] = ["append/", "register/", "rw/"];
/// Anomalies that a gap in the log cannot cause, besides dependency cycles.
const VALID_DESPITE_GAPS: [&str; 4] = ["stale read", "missed event", "event twice", "members disagree"];
/// Anomalies that cause others, in the order in which they are reported.
const ROOT_CAUSES: [&str; 5] = [
    "lost write",
    "stale read",
    "missed event",
    "event twice",
    "write and watches disagree",
];

/// Returns the request that ends a run. Its put orders it after all acknowledged writes, and gives watches an event to
/// reach.
pub fn final_read() -> Request {
    let reads = NEVER_DELETED.map(|prefix| Request::Range(list(prefix)));
    txn(reads.into_iter().chain([put("end", "")]).collect())
}

/// Keeps those of the other checkers' anomalies that hold in a shared cluster, and adds lost writes. Root causes come
/// first.
pub(crate) fn review(history: &[Record], mut anomalies: Vec<Anomaly>) -> Vec<Anomaly> {
    if let Some(revision) = first_unwatched(history) {
        anomalies.retain(|found| found.checker == "cycles" || VALID_DESPITE_GAPS.contains(&found.name.as_str()));
        let text =
            format!("no watch passed revision {revision}: it was compacted too soon, or all watches had stopped");
        anomalies.push(Anomaly::new(CHECKER, NOT_JUDGED, text, &[]));
    }
    // etcd's proxy may respond to a keep-alive with the remaining TTL. The lease must still last that long.
    anomalies.retain(|found| found.name != "renewed with the wrong TTL");
    for found in &mut anomalies {
        let subject = found.operations.last().map(|index| &history[*index]);
        let is_put = matches!(subject, Some(Record::Operation(last)) if acknowledged_puts(last).next().is_some());
        let name = match found.name.as_str() {
            "acknowledged write lost" => "write and watches disagree",
            "stale read" if is_put => "revision went back",
            _ => continue,
        };
        name.clone_into(&mut found.name);
    }
    anomalies.extend(lost_writes(history).into_iter().flatten().map(|(_, anomaly)| anomaly));
    anomalies.sort_by_key(|found| ROOT_CAUSES.iter().take_while(|name| **name != found.name).count());
    anomalies
}

/// Returns the first revision that the checkers need and that no full watch passed.
fn first_unwatched(history: &[Record]) -> Option<i64> {
    // The start of each watcher's current session, if it is a full watch.
    let mut starts = BTreeMap::new();
    // For each start, the revision after the last one that was delivered.
    let mut spans = BTreeMap::new();
    let mut needed = None;
    for record in history {
        match record {
            Record::Operation(Operation {
                outcome: Outcome::Ok(reply),
                ..
            }) => needed = needed.max(revision_of(reply)),
            Record::Watch(watch) => match &watch.step {
                WatchStep::Asked(request) if is_full(request) => {
                    starts.insert(watch.watcher, request.start_revision);
                    spans.entry(request.start_revision).or_insert(request.start_revision);
                }
                WatchStep::Events { events, .. } => {
                    let last = events.last().map_or(0, |event| event.kv.mod_revision);
                    needed = needed.max(Some(last));
                    if let Some(end) = starts.get(&watch.watcher).and_then(|start| spans.get_mut(start)) {
                        *end = last.saturating_add(1).max(*end);
                    }
                }
                _ => {}
            },
            _ => {}
        }
    }
    let mut next = spans.keys().next().copied().unwrap_or(1);
    for (start, end) in spans {
        if start <= next {
            next = next.max(end);
        }
    }
    (next <= needed?).then_some(next)
}

/// Returns a count and an anomaly for each key whose final version is below its number of acknowledged puts, or `None`
/// without a final read. A count is a lower bound, because a put with an unknown outcome can make up for a lost one.
pub fn lost_writes(history: &[Record]) -> Option<Vec<(i64, Anomaly)>> {
    let request = final_read();
    let (read, replies) = operations(history).find_map(|(index, operation)| match &operation.outcome {
        Outcome::Ok(Reply::Txn { replies, .. }) if operation.request == request => Some((index, replies)),
        _ => None,
    })?;
    let mut versions = BTreeMap::new();
    for reply in replies {
        if let Reply::Range(range) = reply {
            versions.extend(range.kvs.iter().map(|kv| (&kv.key, kv.version)));
        }
    }
    // The history indexes of each key's acknowledged puts.
    let mut writes: BTreeMap<&String, Vec<usize>> = BTreeMap::new();
    for (index, operation) in operations(history) {
        for put in acknowledged_puts(operation) {
            writes.entry(&put.key).or_default().push(index);
        }
    }
    writes.retain(|key, _| NEVER_DELETED.iter().any(|prefix| key.starts_with(prefix)));
    let losses = writes.into_iter().filter_map(|(key, indexes)| {
        let (puts, last) = (indexes.len() as i64, *indexes.last()?);
        let version = versions.get(key).copied().unwrap_or(0);
        let text = format!(
            "{puts} puts of {key} were acknowledged up to line {}, but the final read found version {version}",
            last + 1
        );
        (version < puts).then(|| (puts - version, Anomaly::new(CHECKER, "lost write", text, &[last, read])))
    });
    Some(losses.collect())
}

/// Returns the puts that the response to `operation` confirms, except those of nested transactions.
pub fn acknowledged_puts(operation: &Operation) -> impl Iterator<Item = &Put> {
    let executed = match (&operation.request, &operation.outcome) {
        (Request::Txn(txn), Outcome::Ok(Reply::Txn { succeeded: true, .. })) => txn.success.as_slice(),
        (Request::Txn(txn), Outcome::Ok(_)) => txn.failure.as_slice(),
        (request, Outcome::Ok(_)) => std::slice::from_ref(request),
        _ => &[],
    };
    executed.iter().filter_map(|request| match request {
        Request::Put(put) => Some(put),
        _ => None,
    })
}
