//! A brute-force reference checker that tries every order. It is slow but simple enough to trust.
//!
//! The real checkers are compared with it on histories of at most 7 operations.

use checkers::{
    history::{Event, NEVER, Operation, Outcome, Record, Watch, WatchStep},
    linearizable::{Interval, Model},
    model::{Etcd, contains},
};
use std::collections::BTreeMap;

/// Returns whether the model accepts the operations in some order that respects real time. Operations without an end
/// time may be left out.
pub fn is_linearizable<M: Model>(model: &M, intervals: &[Interval<M::Operation>]) -> bool {
    let mut open: Vec<_> = intervals.iter().collect();
    some_order(model, &model.initial(), &mut open)
}

fn some_order<M: Model>(model: &M, state: &M::State, open: &mut Vec<&Interval<M::Operation>>) -> bool {
    if open.iter().all(|interval| interval.end == NEVER) {
        return true;
    }
    for at in 0..open.len() {
        let next = open[at];
        // An operation can be next only if no other pending operation ended before its call.
        if open.iter().any(|other| other.end < next.call) {
            continue;
        }
        let Some(after) = model.step(state, &next.operation) else {
            continue;
        };
        open.remove(at);
        let found = some_order(model, &after, open);
        open.insert(at, next);
        if found {
            return true;
        }
    }
    false
}

/// Returns whether some order makes the model produce exactly this history, including headers and watches.
pub fn explains(history: &[Record]) -> bool {
    let mut open = Vec::new();
    let mut reported = Vec::new();
    for record in history {
        match record {
            // A "no leader" error does not come from the model, and means that the request had no effect.
            Record::Operation(operation) if is_no_leader(operation) => {}
            Record::Operation(operation) => open.push(operation),
            Record::Watch(watch) => reported.extend(reported_revision(watch).map(|revision| (watch.at, revision))),
            _ => {}
        }
    }
    some_run(&Etcd::default(), &mut open, &reported, history)
}

fn is_no_leader(operation: &Operation) -> bool {
    matches!(&operation.outcome, Outcome::Failed(text) if text == "etcdserver: no leader")
}

fn reported_revision(watch: &Watch) -> Option<i64> {
    match watch.step {
        WatchStep::Created { revision }
        | WatchStep::Events { revision, .. }
        | WatchStep::Progress { revision }
        | WatchStep::Canceled { revision, .. } => Some(revision),
        WatchStep::Asked(_) | WatchStep::Lost => None,
    }
}

fn some_run(etcd: &Etcd, open: &mut Vec<&Operation>, reported: &[(u64, i64)], history: &[Record]) -> bool {
    let is_done = open
        .iter()
        .all(|operation| matches!(operation.outcome, Outcome::Unknown(_)));
    if is_done && watches_are_correct(history, etcd) {
        return true;
    }
    for at in 0..open.len() {
        let next = open[at];
        if open.iter().any(|other| other.returned < next.invoked) {
            continue;
        }
        // Reject this order if a watch reported a revision before `next` was called, but the model has not reached that
        // revision yet.
        let now = etcd.timeline.revision();
        if reported
            .iter()
            .any(|(time, revision)| *time < next.invoked && *revision > now)
        {
            continue;
        }
        let mut after = etcd.clone();
        let fits = match (after.apply(&next.request), &next.outcome) {
            (Ok((reply, _)), Outcome::Ok(reported)) => reply == *reported,
            (Err(refusal), Outcome::Failed(text)) => refusal.text() == text,
            (_, Outcome::Unknown(_)) => true,
            _ => false,
        };
        if !fits {
            continue;
        }
        open.remove(at);
        let found = some_run(&after, open, reported, history);
        open.insert(at, next);
        if found {
            return true;
        }
    }
    false
}

/// Returns whether every watch session delivered a prefix of its expected events. A session whose stream did not break
/// must have delivered all expected events.
fn watches_are_correct(history: &[Record], etcd: &Etcd) -> bool {
    let mut sessions: BTreeMap<(u32, usize), Vec<&WatchStep>> = BTreeMap::new();
    let mut count = 0;
    let mut current = BTreeMap::new();
    for record in history {
        let Record::Watch(watch) = record else { continue };
        if matches!(watch.step, WatchStep::Asked(_)) {
            count += 1;
            current.insert(watch.watcher, count);
        }
        sessions
            .entry((watch.watcher, current[&watch.watcher]))
            .or_default()
            .push(&watch.step);
    }
    sessions.values().all(|steps| session_is_correct(steps, etcd))
}

fn session_is_correct(steps: &[&WatchStep], etcd: &Etcd) -> bool {
    let newest = etcd.timeline.revision();
    let [
        WatchStep::Asked(request),
        WatchStep::Created { revision: created },
        rest @ ..,
    ] = steps
    else {
        return false;
    };
    let start = if request.start_revision == 0 {
        created + 1
    } else {
        request.start_revision
    };
    let mut wanted: Vec<Event> = Vec::new();
    for events in &etcd.log {
        let of_revision = events.iter().filter(|event| event.kv.mod_revision >= start);
        let of_keys = of_revision.filter(|event| contains(&request.key, &request.range_end, &event.kv.key));
        let kinds = of_keys.filter(|event| {
            !(if event.is_delete {
                request.no_delete
            } else {
                request.no_put
            })
        });
        wanted.extend(kinds.cloned().map(|event| Event {
            prev_kv: event.prev_kv.filter(|_| request.prev_kv),
            ..event
        }));
    }
    let (mut reported, mut bookmark, mut in_fragments, mut is_lost) = (0, 0, false, false);
    for step in rest {
        match step {
            WatchStep::Events {
                revision,
                events,
                fragment,
            } => {
                let is_next =
                    wanted.len() >= reported + events.len() && wanted[reported..reported + events.len()] == events[..];
                reported += events.len();
                if !is_next || events.last().is_some_and(|last| last.kv.mod_revision > *revision) {
                    return false;
                }
                let splits = reported < wanted.len()
                    && reported > 0
                    && wanted[reported - 1].kv.mod_revision == wanted[reported].kv.mod_revision;
                if (*fragment && !request.fragment) || (splits && !fragment) || *revision > newest {
                    return false;
                }
                in_fragments = *fragment;
            }
            WatchStep::Progress { revision } => {
                let due = wanted.iter().filter(|event| event.kv.mod_revision <= *revision).count();
                let in_bounds = *revision >= request.start_revision.max(bookmark) && *revision <= newest;
                if due != reported || in_fragments || !in_bounds {
                    return false;
                }
                bookmark = *revision;
            }
            WatchStep::Lost => is_lost = true,
            _ => return false,
        }
    }
    *created <= newest && !in_fragments && (is_lost || reported == wanted.len())
}
