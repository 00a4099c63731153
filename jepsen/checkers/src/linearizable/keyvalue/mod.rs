//! Splits a key-value history into independent partitions and searches each for a linearization.
//!
//! ```text
//!   get a   put a   txn{a, b}   |   put c   get c        two partitions: {a, b} and {c}
//! ```
//!
//! Each key is its own partition, unless a transaction or a range connects it to other keys. The model uses a revision
//! only to identify a write, not to order writes. A read must return the revision of the preceding write, and a mod
//! revision compare is evaluated on these identifiers. Reads therefore expose response headers that are wrong but
//! consistent with each other.
//!
//! The canonical log narrows down writes with an unknown outcome. A write in the log took effect by the time its
//! revision was first observed, and a write missing from a complete log is dropped. If identical writes could each have
//! produced a revision, the checker may pick any of those writes, because all were called before the revision was
//! observed. Acknowledged writes always take part in the search, whether or not they are in the log.
//! ```text
//!   put 1   |------- ?            log: 5 is put 1, first seen by C       happened between its call and C's return
//!   put 2      |---- ?            log: complete, and lacks it            never happened
//!   C              |- get: 1 at 5 -|
//! ```
//!
//! Revisions also serve as a hint: operations are first tried in header order. In a correct history this order fits on
//! the first attempt, however many operations overlap. The model must still accept every step within real time, and all
//! other orders are tried if this one fails, so wrong headers cannot make a wrong history pass.
//!
//! Serializable reads, historical reads and partitions with leased keys (which expire without a request) are skipped.
//! The revision checker covers them.

mod cells;
mod compile;
mod machine;

use super::{Interval, Verdict, check_partitions};
use crate::{
    Anomaly, NOT_JUDGED,
    canonical::Log,
    describe,
    expectations::Expectations,
    history::{NEVER, Operation, Outcome, Record, Reply, Request, operations},
    model::{contains, revision_of},
    revision::{Claims, Floors},
};
use compile::Interner;
use machine::{KeyValues, Step};
use std::{collections::BTreeMap, ops::Bound};

const CHECKER: &str = "linearizable";

pub fn check(history: &[Record], log: &Log, claims: &Claims, expectations: &Expectations) -> Vec<Anomaly> {
    let timed = timed_operations(history, log, claims, expectations);
    let partitions = Partitions::of(&timed).compile(&timed);
    match check_partitions(partitions, expectations.search) {
        Verdict::Linearizable => Vec::new(),
        Verdict::Illegal(dead) => {
            let record = describe::record(&history[dead.blocked]);
            let count = dead.linearized.len();
            let text = format!(
                "{record}: {count} requests can be put in order, but the one on line {} cannot follow them",
                dead.blocked + 1
            );
            // Also report the last operations that were linearized, as context for the operation that did not fit.
            let mut indexes: Vec<_> = dead.linearized[count.saturating_sub(6)..].to_vec();
            indexes.push(dead.blocked);
            vec![Anomaly::new(CHECKER, "not linearizable", text, &indexes)]
        }
        Verdict::Unknown(why) => vec![Anomaly::new(CHECKER, NOT_JUDGED, why, &[])],
    }
}

/// An operation prepared for the search.
struct Timed<'a> {
    index: usize,
    operation: &'a Operation,
    end: u64,
    /// The revision that identifies the operation's writes, or a negative placeholder if the revision is unknown.
    name: i64,
    /// Sort key for the order in which operations are tried: by revision, then writes before reads, then by call time.
    /// Operations without a revision sort last.
    order_hint: (i64, bool, u64),
}

fn timed_operations<'a>(
    history: &'a [Record],
    log: &Log,
    claims: &Claims,
    expectations: &Expectations,
) -> Vec<Timed<'a>> {
    let floors = Floors::of(history);
    let log_is_complete = expectations.members > 0 && expectations.drained && log.last() > 1;
    let timed = operations(history).filter(|(_, operation)| is_searchable(operation));
    let timed = timed.filter_map(|(index, operation)| {
        let unnamed = -1 - index as i64;
        let (name, end) = match &operation.outcome {
            Outcome::Ok(reply) => (revision_of(reply).unwrap_or(unnamed), operation.returned),
            Outcome::Failed(_) => return None,
            Outcome::Unknown(_) => match claims.revision_of(index) {
                Some(revision) => (revision, floors.first_seen(revision)),
                None if log_is_complete => return None,
                None => (unnamed, NEVER),
            },
        };
        let revision = if name < 0 { i64::MAX } else { name };
        let is_read = claims.revision_of(index) != Some(revision);
        Some(Timed {
            index,
            operation,
            end,
            name,
            order_hint: (revision, is_read, operation.invoked),
        })
    });
    let mut timed: Vec<_> = timed.collect();
    timed.sort_by_key(|timed| timed.order_hint);
    timed
}

fn is_searchable(operation: &Operation) -> bool {
    let is_unknown_read = matches!(
        (&operation.request, &operation.outcome),
        (Request::Range(_), Outcome::Unknown(_))
    );
    let uses_current_state = match &operation.request {
        Request::Range(range) => !range.serializable && range.revision <= 0,
        Request::Txn(_) => crate::revision::is_linearizable(&operation.request),
        Request::Put(_) | Request::DeleteRange(_) => true,
        _ => false,
    };
    uses_current_state && !is_unknown_read
}

/// All keys, grouped into partitions.
struct Partitions {
    keys: BTreeMap<String, usize>,
    /// Union-find forest over key numbers. A root is its own parent.
    parents: Vec<usize>,
    /// Whether each key was ever attached to a lease.
    leased: Vec<bool>,
}

impl Partitions {
    fn of(timed: &[Timed<'_>]) -> Partitions {
        let mut keys = BTreeMap::new();
        for timed in timed {
            keys_of_request(&timed.operation.request, &mut keys);
            if let Outcome::Ok(reply) = &timed.operation.outcome {
                keys_of_reply(reply, &mut keys);
            }
        }
        for (number, slot) in keys.values_mut().enumerate() {
            *slot = number;
        }
        let mut partitions = Partitions {
            parents: (0..keys.len()).collect(),
            leased: vec![false; keys.len()],
            keys,
        };
        for timed in timed {
            partitions.connect(&timed.operation.request);
        }
        partitions
    }

    fn connect(&mut self, request: &Request) {
        let touched = self.touched(request);
        for pair in touched.windows(2) {
            let (a, b) = (self.root(pair[0]), self.root(pair[1]));
            self.parents[a] = b;
        }
        self.mark_leased(request);
    }

    fn mark_leased(&mut self, request: &Request) {
        match request {
            Request::Put(put) if put.lease != 0 => {
                let key = self.keys[&put.key];
                self.leased[key] = true;
            }
            Request::Txn(txn) => {
                for request in txn.success.iter().chain(&txn.failure) {
                    self.mark_leased(request);
                }
            }
            _ => {}
        }
    }

    fn touched(&self, request: &Request) -> Vec<usize> {
        let within = |key: &str, range_end: &str| -> Vec<usize> {
            let keys = self.keys.range::<str, _>((Bound::Included(key), Bound::Unbounded));
            keys.take_while(|(known, _)| contains(key, range_end, known))
                .map(|(_, number)| *number)
                .collect()
        };
        match request {
            Request::Range(range) if range.range_end.is_empty() => vec![self.keys[&range.key]],
            Request::Range(range) => within(&range.key, &range.range_end),
            Request::DeleteRange(delete) => within(&delete.key, &delete.range_end),
            Request::Put(put) => vec![self.keys[&put.key]],
            Request::Txn(txn) => {
                let compared = txn
                    .compares
                    .iter()
                    .flat_map(|compare| within(&compare.key, &compare.range_end));
                let nested = txn.success.iter().chain(&txn.failure);
                compared
                    .chain(nested.flat_map(|request| self.touched(request)))
                    .collect()
            }
            _ => Vec::new(),
        }
    }

    fn root(&self, mut key: usize) -> usize {
        while self.parents[key] != key {
            key = self.parents[key];
        }
        key
    }

    fn compile(&self, timed: &[Timed<'_>]) -> Vec<(KeyValues, Vec<Interval<Step>>)> {
        let mut members: BTreeMap<usize, Vec<&str>> = BTreeMap::new();
        let mut leased = BTreeMap::new();
        for (key, number) in &self.keys {
            let root = self.root(*number);
            members.entry(root).or_default().push(key);
            *leased.entry(root).or_insert(false) |= self.leased[*number];
        }
        let mut operations: BTreeMap<usize, Vec<&Timed<'_>>> = BTreeMap::new();
        for timed in timed {
            // An operation that touches no known key always sees an empty range, so it is not assigned to a partition.
            if let Some(first) = self.touched(&timed.operation.request).first() {
                operations.entry(self.root(*first)).or_default().push(timed);
            }
        }
        let free = operations.into_iter().filter(|(root, _)| !leased[root]);
        free.map(|(root, operations)| {
            let mut interner = Interner::new(members[&root].clone());
            let intervals = operations
                .into_iter()
                .map(|timed| Interval {
                    call: timed.operation.invoked,
                    end: timed.end,
                    index: timed.index,
                    operation: interner.compile(timed.operation, timed.name),
                })
                .collect();
            (interner.into_machine(), intervals)
        })
        .collect()
    }
}

fn keys_of_request(request: &Request, keys: &mut BTreeMap<String, usize>) {
    let mut note = |key: &String| {
        keys.entry(key.clone()).or_default();
    };
    match request {
        Request::Range(range) if range.range_end.is_empty() => note(&range.key),
        Request::DeleteRange(delete) if delete.range_end.is_empty() => note(&delete.key),
        Request::Put(put) => note(&put.key),
        Request::Txn(txn) => {
            for compare in txn.compares.iter().filter(|compare| compare.range_end.is_empty()) {
                note(&compare.key);
            }
            for request in txn.success.iter().chain(&txn.failure) {
                keys_of_request(request, keys);
            }
        }
        _ => {}
    }
}

fn keys_of_reply(reply: &Reply, keys: &mut BTreeMap<String, usize>) {
    match reply {
        Reply::Range(range) => {
            for kv in &range.kvs {
                keys.entry(kv.key.clone()).or_default();
            }
        }
        Reply::Txn { replies, .. } => replies.iter().for_each(|reply| keys_of_reply(reply, keys)),
        _ => {}
    }
}
