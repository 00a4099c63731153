//! Attributes each revision to the operation that created it.
//!
//! An acknowledged write claims the revision in its header. Any other revision is matched to at most one write with
//! an unknown outcome.
//!
//! ```text
//!   revision   2        3        4          5           6
//!   claimed    put a    put b    (none)     (none)      txn
//!                                 |          `- deletes all keys of one lease: the lease ended
//!                                 `- matches an earlier put with an unknown outcome: it was applied once
//!                                    matches a failed put: "failed write took effect"
//!                                    matches nothing: "unexplained write"
//! ```
//!
//! `order` checks the real-time order of acknowledged operations.

use super::{
    floors::Floors,
    replies::{agree, reports_change},
    report::{about, anomaly},
};
use crate::{
    Anomaly,
    canonical::Log,
    describe,
    expectations::Expectations,
    explain,
    history::{Event, Indexed, Operation, Outcome, Record, Reply, Request, operations},
    model::{Snapshot, execute, revision_of},
};
use std::collections::{BTreeMap, VecDeque};

/// A two-way map between revisions and the history indexes of the operations that created them.
#[derive(Clone, Debug, Default)]
pub struct Claims {
    by_revision: BTreeMap<i64, usize>,
    by_index: BTreeMap<usize, i64>,
}

impl Claims {
    /// Returns the index of the operation that created `revision`, or `None` for a lease expiry or an unexplained
    /// write.
    pub fn index_of(&self, revision: i64) -> Option<usize> {
        self.by_revision.get(&revision).copied()
    }

    /// Returns the revision that the operation at `index` created.
    pub fn revision_of(&self, index: usize) -> Option<i64> {
        self.by_index.get(&index).copied()
    }

    fn insert(&mut self, revision: i64, index: usize) {
        self.by_revision.insert(revision, index);
        self.by_index.insert(index, revision);
    }
}

pub fn claims(history: &[Record], log: &Log, floors: &Floors, expectations: &Expectations) -> (Claims, Vec<Anomaly>) {
    let mut claims = Claims::default();
    let mut anomalies = Vec::new();
    for indexed in operations(history) {
        if let Outcome::Ok(reply) = &indexed.1.outcome {
            anomalies.extend(acknowledged(indexed, reply, log, &mut claims));
        }
    }
    // Process lease revocations last. Revoking a lease that has no keys creates no revision, so the response header
    // then carries a revision that another operation created.
    for indexed in operations(history) {
        if let (Request::LeaseRevoke { id }, Outcome::Ok(Reply::LeaseRevoke { revision })) =
            (&indexed.1.request, &indexed.1.outcome)
        {
            anomalies.extend(revoked(indexed, *id, *revision, log, &mut claims));
        }
    }
    anomalies.extend(unclaimed(history, log, floors, expectations, &mut claims));
    (claims, anomalies)
}

/// Checks an acknowledged key-value request against the state at the revision in its header.
fn acknowledged((index, operation): Indexed<'_>, reply: &Reply, log: &Log, claims: &mut Claims) -> Option<Anomaly> {
    let is_about_keys = matches!(
        operation.request,
        Request::Range(_) | Request::Put(_) | Request::DeleteRange(_) | Request::Txn(_)
    );
    let revision = revision_of(reply).filter(|_| is_about_keys)?;
    let changed = reports_change(reply);
    let wrong = |name: &str, text: String| Some(anomaly(name, format!("{}: {text}", about(operation)), &[index]));
    if revision > log.last() {
        let name = if changed {
            "acknowledged write lost"
        } else {
            "revision beyond the log"
        };
        return wrong(name, format!("the watches end at revision {}", log.last()));
    }
    let base = log.at(revision - i64::from(changed));
    let effect = match execute(base, &operation.request) {
        Ok(effect) => effect,
        Err(refusal) => {
            return wrong(
                "impossible success",
                format!("the correct response is the error \"{}\"", refusal.text()),
            );
        }
    };
    if changed {
        if let Some(other) = claims.index_of(revision) {
            let text = format!(
                "{}: revision {revision} also belongs to another write",
                about(operation)
            );
            return Some(anomaly("one revision, two writes", text, &[other, index]));
        }
        if !same_changes(&effect.events, log.events(revision)) {
            let delivered = describe::events(log.events(revision));
            let text = format!(
                "{}: for revision {revision}, the watches delivered {delivered}",
                about(operation)
            );
            return Some(anomaly(
                "acknowledged write lost",
                text,
                &witnessed(log, revision, &[index]),
            ));
        }
        claims.insert(revision, index);
    }
    if agree(&operation.request, &effect.reply, reply) {
        return None;
    }
    let name = if changed { "wrong reply" } else { "wrong read" };
    let expected = explain::reply(&effect.reply);
    wrong(
        name,
        format!("the correct response at revision {revision} is {expected}"),
    )
}

/// Returns `indexes` after that of the watch response that reported `revision`.
fn witnessed(log: &Log, revision: i64, indexes: &[usize]) -> Vec<usize> {
    log.witness(revision).iter().chain(indexes).copied().collect()
}

fn revoked(
    (index, operation): Indexed<'_>,
    lease: i64,
    revision: i64,
    log: &Log,
    claims: &mut Claims,
) -> Option<Anomaly> {
    if revision > log.last() {
        let text = format!("{}: the watches end at revision {}", about(operation), log.last());
        return Some(anomaly("revision beyond the log", text, &[index]));
    }
    let is_free = claims.index_of(revision).is_none();
    if is_free && lease_of_end(log.at(revision - 1), log.events(revision)) == Some(lease) {
        claims.insert(revision, index);
    }
    let kept = log.at(revision).range("", "\0").find(|kv| kv.lease == lease)?;
    let text = format!("{}: {} still exists at revision {revision}", about(operation), kept.key);
    let indexes = witnessed(log, kept.mod_revision, &[index]);
    Some(anomaly("revoked lease keeps keys", text, &indexes))
}

/// Returns the ID of the lease whose attached keys are exactly the keys that `events` delete, if there is such a lease.
pub fn lease_of_end(before: Snapshot<'_>, events: &[Event]) -> Option<i64> {
    let lease = before.get(&events.first()?.kv.key)?.lease;
    if lease == 0 || events.iter().any(|event| !event.is_delete) {
        return None;
    }
    let attached: Vec<_> = before.range("", "\0").filter(|kv| kv.lease == lease).collect();
    let is_deleted = |key: &String| events.iter().any(|event| event.kv.key == *key);
    let is_end = attached.len() == events.len() && attached.iter().all(|kv| is_deleted(&kv.key));
    is_end.then_some(lease)
}

/// Returns whether both lists make the same changes in the same order, ignoring `prev_kv`.
fn same_changes(a: &[Event], b: &[Event]) -> bool {
    a.len() == b.len() && a.iter().zip(b).all(|(a, b)| a.is_delete == b.is_delete && a.kv == b.kv)
}

/// Returns whether applying the operation to the state before `revision` produces that revision's events.
fn would_make(operation: &Operation, log: &Log, revision: i64) -> bool {
    let before = log.at(revision - 1);
    match &operation.request {
        Request::Put(_) | Request::DeleteRange(_) | Request::Txn(_) => {
            execute(before, &operation.request).is_ok_and(|effect| same_changes(&effect.events, log.events(revision)))
        }
        Request::LeaseRevoke { id } => lease_of_end(before, log.events(revision)) == Some(*id),
        _ => false,
    }
}

/// Attributes the revisions that no acknowledged write created to lease expiries or to writes with an unknown outcome.
/// Returns anomalies for the revisions that remain unexplained.
fn unclaimed(
    history: &[Record],
    log: &Log,
    floors: &Floors,
    expectations: &Expectations,
    claims: &mut Claims,
) -> Vec<Anomaly> {
    let mut anomalies = Vec::new();
    let unknown = Candidates::of(history, |outcome| matches!(outcome, Outcome::Unknown(_)));
    let failed = Candidates::of(history, |outcome| matches!(outcome, Outcome::Failed(_)));
    // A revision that deletes exactly the keys of one lease may be a lease expiry, which needs no matching request.
    // Such a revision may also come from a delete with an unknown outcome.
    let (ends, open): (Vec<i64>, Vec<i64>) = log
        .from(2)
        .filter(|(revision, events)| claims.index_of(*revision).is_none() && !events.is_empty())
        .map(|(revision, _)| revision)
        .partition(|revision| lease_of_end(log.at(revision - 1), log.events(*revision)).is_some());
    let in_time = |revision: i64, (_, operation): &Indexed<'_>| floors.before(operation.invoked).0 < revision;
    let edges: Vec<Vec<Indexed<'_>>> = open
        .iter()
        .map(|revision| unknown.for_revision(log, *revision))
        .collect();
    let timely: Vec<Vec<usize>> = std::iter::zip(&open, &edges)
        .map(|(revision, edges)| {
            let timely = edges.iter().filter(|indexed| in_time(*revision, indexed));
            timely.map(|(index, _)| *index).collect()
        })
        .collect();
    for (at, index) in match_up(&timely).into_iter().enumerate() {
        let revision = open[at];
        if let Some(index) = index {
            claims.insert(revision, index);
            continue;
        }
        let what = describe::events(log.events(revision));
        let failed = failed.for_revision(log, revision);
        let failed = failed.iter().find(|indexed| in_time(revision, indexed));
        if let Some((index, operation)) = failed {
            let text = format!("{}: it was applied as revision {revision}: {what}", about(operation));
            anomalies.push(anomaly(
                "failed write took effect",
                text,
                &witnessed(log, revision, &[*index]),
            ));
        } else if let Some(index) = timely[at].first() {
            let text = format!("revision {revision} repeats {what}");
            let mut indexes = witnessed(log, revision, &[*index]);
            indexes.extend(claims.revision_of(*index).and_then(|first| log.witness(first)));
            anomalies.push(anomaly("write happened twice", text, &indexes));
        } else if let Some((index, operation)) = edges[at].first() {
            let (floor, seen_at) = floors.before(operation.invoked);
            let text = format!(
                "{}: it was sent after a client had received revision {floor}, but applied as revision {revision}",
                about(operation)
            );
            anomalies.push(anomaly(
                "write before its call",
                text,
                &witnessed(log, revision, &[*index, seen_at]),
            ));
        } else if expectations.closed {
            let text = format!("no request explains revision {revision}: {what}");
            anomalies.push(anomaly("unexplained write", text, &witnessed(log, revision, &[])));
        }
    }
    for revision in ends {
        let edges = unknown.for_revision(log, revision);
        let free = edges
            .iter()
            .find(|indexed| in_time(revision, indexed) && claims.revision_of(indexed.0).is_none());
        if let Some((index, _)) = free {
            claims.insert(revision, *index);
        }
    }
    anomalies
}

/// Operations that could explain a revision, indexed by the keys that they write.
struct Candidates<'a> {
    /// Operations that write only individual keys, listed under each key.
    by_key: BTreeMap<String, Vec<Indexed<'a>>>,
    /// Operations with range deletes, and lease revocations.
    others: Vec<Indexed<'a>>,
}

impl<'a> Candidates<'a> {
    fn of(history: &'a [Record], is_wanted: fn(&Outcome) -> bool) -> Candidates<'a> {
        let mut candidates = Candidates {
            by_key: BTreeMap::new(),
            others: Vec::new(),
        };
        for indexed in operations(history).filter(|(_, operation)| is_wanted(&operation.outcome)) {
            let mut keys = Vec::new();
            if keys_of(&indexed.1.request, &mut keys) {
                keys.sort();
                keys.dedup();
                for key in keys {
                    candidates.by_key.entry(key.clone()).or_default().push(indexed);
                }
            } else {
                candidates.others.push(indexed);
            }
        }
        candidates
    }

    fn for_revision(&self, log: &Log, revision: i64) -> Vec<Indexed<'a>> {
        let first = log.events(revision).first().map(|event| &event.kv.key);
        let by_key = first.and_then(|key| self.by_key.get(key)).into_iter().flatten();
        let all = by_key.chain(&self.others);
        all.filter(|(_, operation)| would_make(operation, log, revision))
            .copied()
            .collect()
    }
}

/// Appends to `keys` the keys that `request` may write. Returns false if the keys cannot be enumerated, as for a range
/// delete.
fn keys_of<'a>(request: &'a Request, keys: &mut Vec<&'a String>) -> bool {
    match request {
        Request::Put(put) => keys.push(&put.key),
        Request::DeleteRange(delete) if delete.range_end.is_empty() => keys.push(&delete.key),
        Request::Txn(txn) => {
            return txn
                .success
                .iter()
                .chain(&txn.failure)
                .all(|request| keys_of(request, keys));
        }
        Request::DeleteRange(_) | Request::LeaseRevoke { .. } => return false,
        _ => {}
    }
    true
}

/// Computes a maximum bipartite matching of revisions to operations, using augmenting paths.
fn match_up(wanted: &[Vec<usize>]) -> Vec<Option<usize>> {
    let mut owners: BTreeMap<usize, usize> = BTreeMap::new();
    let mut matched = vec![None; wanted.len()];
    for start in 0..wanted.len() {
        // Breadth-first search over revisions. `reached` maps each visited operation to the revision from which the
        // search first visited it.
        let mut reached: BTreeMap<usize, usize> = BTreeMap::new();
        let mut queue = VecDeque::from([start]);
        let mut free = None;
        'search: while let Some(revision) = queue.pop_front() {
            for &operation in &wanted[revision] {
                if reached.contains_key(&operation) {
                    continue;
                }
                reached.insert(operation, revision);
                let Some(owner) = owners.get(&operation) else {
                    free = Some(operation);
                    break 'search;
                };
                queue.push_back(*owner);
            }
        }
        // Walk the augmenting path backwards. Each revision on the path is matched to the operation that it reached,
        // which frees the operation that it was matched to before.
        while let Some(operation) = free {
            let revision = reached[&operation];
            owners.insert(operation, revision);
            free = matched[revision].replace(operation);
        }
    }
    matched
}
