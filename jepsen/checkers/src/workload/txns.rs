//! Multi-key transactions for the cycle checker.
//!
//! etcd has no append operation. One transaction reads the list, and a second writes the longer list if the key is
//! unchanged. `append/KEY` holds the comma-separated elements.

use super::step::{Step, Values, appended, equal, found, get, put, txn};
use crate::{
    history::{Compare, CompareTarget, Outcome, Reply, Request, Txn},
    rng::Rng,
};
use std::collections::BTreeMap;

const KEYS: u64 = 4;
/// List length at which a client switches to new lists. The length is limited because every append copies the whole
/// list.
const ELEMENTS_MAX: usize = 60;

/// A client of the list-append workload. Remembers the value and mod revision of each key that it read, for use in the
/// transaction that appends.
#[derive(Clone, Debug, Default)]
pub struct Lists {
    seen: BTreeMap<String, (String, i64)>,
    /// The generation of lists that currently receives appends.
    round: u64,
}

impl Lists {
    pub fn next(&mut self, values: &mut Values, rng: &mut Rng) -> Step {
        let seen = std::mem::take(&mut self.seen);
        if seen.is_empty() {
            return Step::Request(reads(&keys(self.round, rng)));
        }
        if seen.values().any(|(value, _)| value.split(',').count() >= ELEMENTS_MAX) {
            self.round += 1;
        }
        let compares: Vec<Compare> = seen
            .iter()
            .map(|(key, (_, modified))| equal(key.clone(), CompareTarget::Mod(*modified)))
            .collect();
        let mut success = Vec::new();
        for (key, (value, _)) in &seen {
            if rng.permille(600) || success.is_empty() {
                success.push(put(key.clone(), appended(value, &values.next())));
            } else {
                success.push(get(key.clone()));
            }
        }
        let failure = seen.keys().map(|key| get(key.clone())).collect();
        Step::Request(Request::Txn(Txn {
            compares,
            success,
            failure,
        }))
    }

    pub fn done(&mut self, request: &Request, outcome: &Outcome) {
        let (Request::Txn(txn), Outcome::Ok(Reply::Txn { succeeded, replies, .. })) = (request, outcome) else {
            return;
        };
        if *succeeded && !txn.compares.is_empty() {
            return;
        }
        let read = if *succeeded { &txn.success } else { &txn.failure };
        for (request, reply) in read.iter().zip(replies) {
            if let (Request::Range(range), Reply::Range(reply)) = (request, reply) {
                let (value, modified) = found(reply);
                self.seen
                    .insert(range.key.clone(), (value.unwrap_or_default().to_owned(), modified));
            }
        }
    }
}

fn keys(round: u64, rng: &mut Rng) -> Vec<String> {
    let count = 1 + rng.below(3);
    let first = rng.below(KEYS);
    (0..count)
        .map(|offset| format!("append/{round}.{}", (first + offset) % KEYS))
        .collect()
}

fn reads(keys: &[String]) -> Request {
    txn(keys.iter().map(get).collect())
}

/// Returns a transaction with up to 4 register reads and writes.
pub fn read_and_write(values: &mut Values, rng: &mut Rng) -> Step {
    let count = 1 + rng.below(4);
    let first = rng.below(KEYS);
    let success = (0..count.min(KEYS)).map(|offset| {
        let key = format!("rw/{}", (first + offset) % KEYS);
        if rng.permille(500) {
            put(key, values.next())
        } else {
            get(key)
        }
    });
    let success = success.collect();
    Step::Request(txn(success))
}
