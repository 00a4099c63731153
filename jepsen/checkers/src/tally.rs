//! Counts the operations of a history, in total and per workload.
//!
//! Each workload has its own key prefix, so a key identifies its workload. A request without a key is attributed to the
//! workload of its process. The exception is the admin workload, which shares the prefix `kv/` with `KvMix`. Admin
//! processes are recognized by their compaction requests.

use crate::{
    history::{Operation, Outcome, Record, Request},
    workload::Kind,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Request counts by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tally {
    pub operations: u64,
    /// Acknowledged requests that may have changed the state.
    pub writes: u64,
    /// Acknowledged range and lease TTL requests.
    pub reads: u64,
    /// Rejected requests, which certainly had no effect.
    pub refused: u64,
    /// Requests with an unknown outcome.
    pub unknown: u64,
}

impl Tally {
    pub fn add(&mut self, other: &Self) {
        self.operations += other.operations;
        self.writes += other.writes;
        self.reads += other.reads;
        self.refused += other.refused;
        self.unknown += other.unknown;
    }

    fn count(&mut self, operation: &Operation) {
        self.operations += 1;
        let is_read = matches!(operation.request, Request::Range(_) | Request::LeaseTimeToLive { .. });
        match &operation.outcome {
            Outcome::Ok(_) if is_read => self.reads += 1,
            Outcome::Ok(_) => self.writes += 1,
            Outcome::Failed(_) => self.refused += 1,
            Outcome::Unknown(_) => self.unknown += 1,
        }
    }
}

/// Counts all operations of a history.
pub fn total(history: &[Record]) -> Tally {
    let mut tally = Tally::default();
    operations(history).for_each(|operation| tally.count(operation));
    tally
}

/// Counts operations by workload name. Omits requests that belong to no workload, such as the final requests of a run.
pub fn by_workload(history: &[Record]) -> BTreeMap<String, Tally> {
    let mut kinds: BTreeMap<u32, Kind> = BTreeMap::new();
    for operation in operations(history) {
        if matches!(operation.request, Request::Compact { .. }) {
            kinds.insert(operation.process, Kind::Admin);
        } else if let Some(kind) = key_of(&operation.request).and_then(kind_of) {
            kinds.entry(operation.process).or_insert(kind);
        }
    }
    let mut tallies: BTreeMap<String, Tally> = BTreeMap::new();
    for operation in operations(history) {
        if let Some(kind) = kinds.get(&operation.process) {
            tallies.entry(format!("{kind:?}")).or_default().count(operation);
        }
    }
    tallies
}

fn operations(history: &[Record]) -> impl Iterator<Item = &Operation> {
    history.iter().filter_map(|record| match record {
        Record::Operation(operation) => Some(operation),
        _ => None,
    })
}

/// Returns the first key in a request.
fn key_of(request: &Request) -> Option<&str> {
    match request {
        Request::Range(range) => Some(&range.key),
        Request::Put(put) => Some(&put.key),
        Request::DeleteRange(delete) => Some(&delete.key),
        Request::Txn(txn) => {
            let compared = txn.compares.first().map(|compare| compare.key.as_str());
            compared.or_else(|| txn.success.iter().chain(&txn.failure).find_map(key_of))
        }
        _ => None,
    }
}

/// Returns the workload that uses `key`.
pub fn kind_of(key: &str) -> Option<Kind> {
    let mut parts = key.split('/');
    Some(match (parts.next()?, parts.next()?) {
        ("register", _) => Kind::Register,
        ("set", _) => Kind::Set,
        ("append", _) => Kind::ListAppend,
        ("rw", _) => Kind::RwTxn,
        ("kv", _) => Kind::KvMix,
        ("pods", _) => Kind::Kubernetes,
        ("watch", _) => Kind::Watch,
        ("lease", _) => Kind::Lease,
        ("lock" | "marks", "unguarded") => Kind::UnguardedLock,
        ("lock" | "marks", _) => Kind::GuardedLock,
        ("bank", _) => Kind::Bank,
        ("payments", _) => Kind::Payments,
        _ => return None,
    })
}
