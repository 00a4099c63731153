//! Checks a grow-only set: once an element is acknowledged or read, every later read must contain it.

use super::evidence::{anomaly, full_prefix_reads, must_be_current};
use crate::{
    Anomaly,
    canonical::Log,
    history::{Outcome, Record, Request, operations},
};
use std::collections::{BTreeMap, BTreeSet};

pub fn check(history: &[Record], log: &Log, prefix: &str) -> Vec<Anomaly> {
    let mut anomalies = Vec::new();
    for (revision, events) in log.from(2) {
        for event in events
            .iter()
            .filter(|event| event.is_delete && event.kv.key.starts_with(prefix))
        {
            let text = format!("revision {revision} deletes {}", event.kv.key);
            anomalies.push(anomaly("lost element", text, &[]));
        }
    }
    // Maps each element to (time, history index). Every read called after that time must contain the element, because
    // the record at that index acknowledged or returned the element.
    let mut known: BTreeMap<&str, (u64, usize)> = BTreeMap::new();
    let mut attempted: BTreeSet<&str> = BTreeSet::new();
    for (index, operation) in operations(history) {
        let Request::Put(put) = &operation.request else {
            continue;
        };
        if !put.key.starts_with(prefix) || matches!(operation.outcome, Outcome::Failed(_)) {
            continue;
        }
        attempted.insert(&put.key);
        if matches!(operation.outcome, Outcome::Ok(_)) {
            note(&mut known, &put.key, operation.returned, index);
        }
    }
    for (index, operation, reply) in full_prefix_reads(history, prefix) {
        for kv in &reply.kvs {
            note(&mut known, &kv.key, operation.returned, index);
        }
    }
    for (index, operation, reply) in full_prefix_reads(history, prefix) {
        let read: BTreeSet<&str> = reply.kvs.iter().map(|kv| kv.key.as_str()).collect();
        let under = read.iter().filter(|element| element.starts_with(prefix));
        for phantom in under.filter(|element| !attempted.contains(*element)) {
            let text = format!("process {} reads {phantom}, which nobody added", operation.process);
            anomalies.push(anomaly("phantom element", text, &[index]));
        }
        let lost = known
            .iter()
            .find(|(element, (since, _))| *since < operation.invoked && !read.contains(*element));
        if let Some((element, (_, shown_by))) = lost.filter(|_| must_be_current(operation)) {
            let text = format!(
                "process {} does not read {element}, which was there before",
                operation.process
            );
            anomalies.push(anomaly("lost element", text, &[*shown_by, index]));
        }
    }
    anomalies
}

fn note<'a>(known: &mut BTreeMap<&'a str, (u64, usize)>, element: &'a str, at: u64, index: usize) {
    let since = known.entry(element).or_insert((at, index));
    *since = (*since).min((at, index));
}
