//! Builds the canonical log: the events of every revision, as reported by a full watch on each member.
//!
//! ```text
//!   member 0   2:put a   3:put b   4:del a
//!   member 1   2:put a   3:put b   4:del a   5:put c        -> 2 3 4 5, all agree
//!   member 2   2:put a   3:put X                            -> "members disagree" at 3
//! ```
//!
//! A full watch covers all keys from revision 1, and may resume after a broken stream. If a compaction cancels a full
//! watch, the other members' watches fill the gap. Where members disagree, the most frequently reported version is used
//! so that the rest of the history can still be checked.
//!
//! `watch` checks the guarantees of individual watches, and `revision` checks that a request explains each change.

use super::Anomaly;
use crate::{
    describe,
    expectations::Expectations,
    explain,
    history::{Event, KeyValue, Record, Watch, WatchRequest, WatchStep},
    model::{Snapshot, Timeline},
};
use std::collections::{BTreeMap, BTreeSet};

const CHECKER: &str = "canonical";

/// The canonical log: the events of every revision, and the key-value state after each revision.
#[derive(Clone, Debug, Default)]
pub struct Log {
    /// Events per revision, starting at revision 2. The log of a shared cluster omits other clients' revisions.
    revisions: BTreeMap<i64, Vec<Event>>,
    timeline: Timeline,
    /// For each revision, the history index of the first watch response that reported its events.
    witnesses: BTreeMap<i64, usize>,
}

impl Log {
    /// Creates a log from the events of each revision, starting at revision 2.
    pub fn new(revisions: Vec<Vec<Event>>) -> Log {
        let mut log = Log::default();
        for (revision, events) in (2..).zip(revisions) {
            log.push(revision, &events);
        }
        log
    }

    /// Returns the latest revision, which is 1 if nothing was written.
    pub fn last(&self) -> i64 {
        self.timeline.revision()
    }

    /// Returns the events of `revision` in order, or an empty slice if it is outside the log.
    pub fn events(&self, revision: i64) -> &[Event] {
        self.revisions.get(&revision).map_or(&[], Vec::as_slice)
    }

    /// Iterates over the revisions and their events, starting at `revision`.
    pub fn from(&self, revision: i64) -> impl Iterator<Item = (i64, &[Event])> {
        let later = self.revisions.range(revision..);
        later.map(|(revision, events)| (*revision, events.as_slice()))
    }

    /// Returns the history index of a watch response that reported the events of `revision`.
    pub fn witness(&self, revision: i64) -> Option<usize> {
        self.witnesses.get(&revision).copied()
    }

    pub fn at(&self, revision: i64) -> Snapshot<'_> {
        self.timeline.at(revision)
    }
}

/// Returns whether the watch covers all keys and has no filters.
pub fn is_full(request: &WatchRequest) -> bool {
    let everything = matches!(request.key.as_str(), "" | "\0") && request.range_end == "\0";
    everything && !request.no_put && !request.no_delete
}

/// Builds the log from the full watches, and reports disagreements, gaps and impossible changes.
pub fn read(history: &[Record], expectations: &Expectations) -> (Log, Vec<Anomaly>) {
    let mut anomalies = Vec::new();
    let mut watches = FullWatches {
        shared: expectations.shared,
        ..FullWatches::default()
    };
    for (index, record) in history.iter().enumerate() {
        if let Record::Watch(watch) = record {
            watches.observe(index, watch);
        }
    }
    for member in 0..expectations.members {
        if !watches.members.contains(&member) {
            let text =
                format!("member {member} has no watch of all keys from revision 1, so the run cannot be checked");
            anomalies.push(Anomaly::new(CHECKER, "no full watch", text, &[]));
        }
    }
    let mut log = Log::default();
    let last = watches.by_revision.keys().next_back().copied().unwrap_or(1);
    for (&revision, versions) in watches.by_revision.range(2..) {
        if !expectations.shared {
            for missing in log.last() + 1..revision {
                let text = format!("no watch reported revision {missing}, although the log reaches {last}");
                anomalies.push(Anomaly::new(CHECKER, "gap in the log", text, &[]));
                log.push(missing, &[]);
            }
        }
        let reported = versions.iter().rev().max_by_key(|reported| reported.indexes.len());
        log.witnesses
            .extend(reported.map(|reported| (revision, reported.indexes[0])));
        let reported = reported.map_or(&[][..], |reported| &reported.events);
        if versions.len() > 1 {
            anomalies.push(disagreement(revision, versions));
        }
        if let Some(wrong) = first_inconsistency(log.at(revision - 1), revision, reported) {
            let indexes = Vec::from_iter(log.witness(revision));
            anomalies.push(Anomaly::new(CHECKER, "impossible change", wrong, &indexes));
        }
        log.push(revision, reported);
    }
    (log, anomalies)
}

impl Log {
    fn push(&mut self, revision: i64, events: &[Event]) {
        self.timeline.append_at(revision, events);
        self.revisions.insert(revision, events.to_vec());
    }
}

/// The events that one or more watches reported for a revision, with the history indexes of those watch responses.
struct Reported {
    events: Vec<Event>,
    indexes: Vec<usize>,
}

#[derive(Default)]
struct FullWatches {
    /// Whether a full watch may start at any revision. `shared` then looks for gaps.
    shared: bool,
    /// Watch state by watcher number.
    sessions: BTreeMap<u32, Session>,
    members: BTreeSet<u32>,
    by_revision: BTreeMap<i64, Vec<Reported>>,
}

#[derive(Default)]
struct Session {
    /// Whether this is a full watch: the watcher started at the first revision, and every request that opened or
    /// resumed the watch covered all keys without filters.
    is_full: bool,
    pending: Vec<Event>,
}

impl FullWatches {
    fn observe(&mut self, index: usize, watch: &Watch) {
        match &watch.step {
            WatchStep::Asked(request) => {
                let is_resumed = self.sessions.contains_key(&watch.watcher);
                let from_the_beginning = self.shared || (1..=2).contains(&request.start_revision);
                let session = self.sessions.entry(watch.watcher).or_default();
                session.pending.clear();
                session.is_full = is_full(request) && (from_the_beginning || (is_resumed && session.is_full));
                if session.is_full && from_the_beginning {
                    self.members.insert(watch.member);
                }
            }
            WatchStep::Events { events, fragment, .. } => {
                let Some(session) = self.sessions.get_mut(&watch.watcher).filter(|session| session.is_full) else {
                    return;
                };
                session.pending.extend(events.iter().cloned());
                if !fragment {
                    let whole = std::mem::take(&mut session.pending);
                    self.note(index, &whole);
                }
            }
            WatchStep::Lost | WatchStep::Canceled { .. } => {
                if let Some(session) = self.sessions.get_mut(&watch.watcher) {
                    session.pending.clear();
                }
            }
            WatchStep::Created { .. } | WatchStep::Progress { .. } => {}
        }
    }

    /// Records the events of a reassembled watch response, grouped by revision.
    fn note(&mut self, index: usize, events: &[Event]) {
        for events in events.chunk_by(|a, b| a.kv.mod_revision == b.kv.mod_revision) {
            let events: Vec<_> = events.iter().map(without_prev).collect();
            let versions = self.by_revision.entry(events[0].kv.mod_revision).or_default();
            match versions.iter_mut().find(|reported| reported.events == events) {
                Some(reported) => reported.indexes.push(index),
                None => versions.push(Reported {
                    events,
                    indexes: vec![index],
                }),
            }
        }
    }
}

/// Strips `prev_kv`, whose presence depends on the watch request.
fn without_prev(event: &Event) -> Event {
    Event {
        prev_kv: None,
        ..event.clone()
    }
}

fn disagreement(revision: i64, versions: &[Reported]) -> Anomaly {
    let accounts: Vec<_> = versions
        .iter()
        .map(|reported| {
            format!(
                "{} (by {} of them)",
                describe::events(&reported.events),
                reported.indexes.len()
            )
        })
        .collect();
    let indexes: Vec<_> = versions
        .iter()
        .filter_map(|reported| reported.indexes.first().copied())
        .collect();
    let text = format!("watches delivered revision {revision} as {}", accounts.join(" and as "));
    Anomaly::new(CHECKER, "members disagree", text, &indexes)
}

/// Checks that `events` are valid changes to the state `before`, made at `revision`. Returns a description of the first
/// invalid event, if any.
fn first_inconsistency(before: Snapshot<'_>, revision: i64, events: &[Event]) -> Option<String> {
    let mut seen = BTreeSet::new();
    for event in events {
        let kv = &event.kv;
        let old = before.get(&kv.key);
        if !seen.insert(&kv.key) {
            return Some(format!("revision {revision} changes {} twice", kv.key));
        }
        let expected = if event.is_delete {
            if old.is_none() {
                return Some(format!("revision {revision} deletes {}, which did not exist", kv.key));
            }
            KeyValue {
                key: kv.key.clone(),
                mod_revision: revision,
                ..KeyValue::default()
            }
        } else {
            KeyValue {
                create_revision: old.map_or(revision, |old| old.create_revision),
                mod_revision: revision,
                version: old.map_or(1, |old| old.version + 1),
                ..kv.clone()
            }
        };
        if *kv != expected {
            let old = old.map_or_else(|| "a missing key".to_owned(), explain::key_value);
            let new = explain::key_value(kv);
            return Some(format!("revision {revision} turns {old} into {new}"));
        }
    }
    None
}
