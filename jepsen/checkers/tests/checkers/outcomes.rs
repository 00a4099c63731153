//! Tests how the linearizability search uses the canonical log to resolve writes with an unknown outcome.
//!
//! ```text
//!   applied     in the log                   took effect by the time its revision was first observed
//!   absent      not in a complete log        never takes effect
//!   ambiguous   two identical writes, or an incomplete log
//!   lost        acknowledged but not in the log: the search must detect this on its own
//! ```
//!
//! Only the search's anomalies are checked here. Times are in nanoseconds.

use super::generate::expectations;
use checkers::{
    canonical,
    expectations::{Expectations, SearchLimits},
    history::{
        Event, KeyValue, NEVER, Operation, Outcome, Range, RangeReply, Record, Reply, Request, Watch, WatchRequest,
        WatchStep,
    },
    linearizable, revision, workload,
};

/// Returns expectations for a log that may lack its last revisions.
fn incomplete() -> Expectations {
    Expectations {
        members: 1,
        ..Expectations::default()
    }
}

fn complete() -> Expectations {
    Expectations {
        members: 1,
        ..expectations()
    }
}

/// Returns the names of the anomalies that the search finds.
fn search(history: &[Record], expectations: &Expectations) -> Vec<String> {
    let (log, _) = canonical::read(history, expectations);
    let (claims, _) = revision::check(history, &log, expectations);
    let anomalies = linearizable::check(history, &log, &claims, expectations);
    anomalies.into_iter().map(|anomaly| anomaly.name).collect()
}

const WRONG: [&str; 1] = ["not linearizable"];

fn kv(value: &str, revisions: (i64, i64), version: i64) -> KeyValue {
    KeyValue {
        key: "a".to_owned(),
        value: value.to_owned(),
        create_revision: revisions.0,
        mod_revision: revisions.1,
        version,
        lease: 0,
    }
}

fn operation(invoked: u64, returned: u64, request: Request, outcome: Outcome) -> Record {
    Record::Operation(Operation {
        // Each operation has its own process, so only real time orders them.
        process: invoked as u32,
        member: 0,
        incarnation: 0,
        invoked,
        returned,
        request,
        outcome,
    })
}

fn put_of(value: &str) -> Request {
    workload::put("a", value)
}

fn put(invoked: u64, returned: u64, value: &str, revision: i64) -> Record {
    let prev_kv = None;
    operation(
        invoked,
        returned,
        put_of(value),
        Outcome::Ok(Reply::Put { revision, prev_kv }),
    )
}

fn unknown_put(invoked: u64, value: &str) -> Record {
    operation(invoked, NEVER, put_of(value), Outcome::Unknown("timeout".to_owned()))
}

fn get(invoked: u64, returned: u64, revision: i64, found: Option<KeyValue>) -> Record {
    let range = Range {
        key: "a".to_owned(),
        ..Range::default()
    };
    let count = i64::from(found.is_some());
    let reply = RangeReply {
        revision,
        kvs: found.into_iter().collect(),
        more: false,
        count,
    };
    operation(
        invoked,
        returned,
        Request::Range(range),
        Outcome::Ok(Reply::Range(reply)),
    )
}

/// Returns a full watch that receives all of `kvs` in one response at time `at`.
fn watch(at: u64, kvs: &[KeyValue]) -> Vec<Record> {
    let step = |at, step| {
        Record::Watch(Watch {
            watcher: 0,
            member: 0,
            incarnation: 0,
            at,
            step,
        })
    };
    let request = WatchRequest {
        key: "\0".to_owned(),
        range_end: "\0".to_owned(),
        start_revision: 1,
        ..WatchRequest::default()
    };
    let event = |kv: &KeyValue| Event {
        is_delete: false,
        kv: kv.clone(),
        prev_kv: None,
    };
    let mut steps = vec![
        step(1, WatchStep::Asked(request)),
        step(2, WatchStep::Created { revision: 1 }),
    ];
    if let Some(last) = kvs.last() {
        let events = WatchStep::Events {
            revision: last.mod_revision,
            events: kvs.iter().map(event).collect(),
            fragment: false,
        };
        steps.push(step(at, events));
    }
    steps
}

fn with(mut history: Vec<Record>, more: impl IntoIterator<Item = Record>) -> Vec<Record> {
    history.extend(more);
    history
}

#[test]
fn write_with_unknown_outcome_must_be_visible_to_reads_once_a_watch_has_seen_it() {
    let logged = watch(40, &[kv("1", (2, 2), 1)]);
    let before = with(logged.clone(), [unknown_put(10, "1"), get(20, 30, 1, None)]);
    assert!(search(&before, &complete()).is_empty());
    let after = with(logged, [unknown_put(10, "1"), get(50, 60, 1, None)]);
    assert_eq!(search(&after, &complete()), WRONG);
    assert_eq!(search(&after, &incomplete()), WRONG);
    // The write was never observed, so it may have taken effect after the read.
    let unseen = with(watch(40, &[]), [unknown_put(10, "1"), get(50, 60, 1, None)]);
    assert!(search(&unseen, &incomplete()).is_empty());
}

#[test]
fn write_missing_from_a_complete_log_never_takes_effect() {
    let other = kv("2", (2, 2), 1);
    let logged = with(watch(40, std::slice::from_ref(&other)), [put(3, 5, "2", 2)]);
    let seen = |found: KeyValue| {
        let read = get(50, 60, found.mod_revision, Some(found));
        with(logged.clone(), [unknown_put(10, "1"), read])
    };
    assert!(search(&seen(other), &complete()).is_empty());
    let absent = seen(kv("1", (2, 3), 2));
    assert_eq!(search(&absent, &complete()), WRONG);
    // An incomplete log cannot prove that the write never took effect.
    assert!(search(&absent, &incomplete()).is_empty());
}

#[test]
fn one_logged_put_can_match_either_of_two_identical_puts_but_not_both() {
    let logged = watch(40, &[kv("1", (2, 2), 1)]);
    let found = || Some(kv("1", (2, 2), 1));
    let first = [unknown_put(10, "1"), get(15, 18, 2, found()), unknown_put(20, "1")];
    assert!(search(&with(logged.clone(), first), &complete()).is_empty());
    let second = [
        unknown_put(10, "1"),
        get(15, 18, 1, None),
        unknown_put(20, "1"),
        get(25, 28, 2, found()),
    ];
    assert!(search(&with(logged.clone(), second), &complete()).is_empty());
    let twice = [
        unknown_put(10, "1"),
        unknown_put(20, "1"),
        get(50, 60, 3, Some(kv("1", (2, 3), 2))),
    ];
    assert_eq!(search(&with(logged, twice), &complete()), WRONG);
}

#[test]
fn write_with_unknown_outcome_takes_effect_at_most_once() {
    // Two writes of the same value are both missing from the log, so the checker cannot tell which write created which
    // revision.
    let twice = [
        unknown_put(10, "1"),
        unknown_put(20, "1"),
        get(30, 40, 2, Some(kv("1", (2, 2), 1))),
        get(50, 60, 3, Some(kv("1", (2, 3), 2))),
    ];
    let twice = with(watch(70, &[]), twice);
    assert!(search(&twice, &incomplete()).is_empty());
    let thrice = with(twice, [get(70, 80, 4, Some(kv("1", (2, 4), 3)))]);
    assert_eq!(search(&thrice, &incomplete()), WRONG);
}

#[test]
fn search_detects_a_lost_acknowledged_write() {
    // The log, the read and the headers are all consistent with the first put never having happened.
    let logged = watch(50, &[kv("2", (2, 2), 1)]);
    let lost = [
        put(10, 20, "1", 2),
        put(30, 40, "2", 2),
        get(60, 70, 2, Some(kv("2", (2, 2), 1))),
    ];
    assert_eq!(search(&with(logged, lost), &complete()), WRONG);
    let nothing = [put(10, 20, "1", 2), get(30, 40, 1, None)];
    assert_eq!(search(&with(watch(50, &[]), nothing), &complete()), WRONG);
}

/// Returns a history with `count` overlapping writes, as if all had waited for the same election, and a read of each
/// write.
fn overlapping_writes(count: i64) -> Vec<Record> {
    let version = |at: i64| kv(&at.to_string(), (2, at + 1), at);
    let states: Vec<_> = (1..=count).map(version).collect();
    let mut history = watch(90_000, &states);
    for at in 1..=count {
        // Neither the calls nor the returns are in execution order.
        let call = 10 + (at * 7919 % count) as u64;
        history.push(if at % 5 == 0 {
            unknown_put(call, &at.to_string())
        } else {
            put(call, 50_000 + call, &at.to_string(), at + 1)
        });
        history.push(get(10 + count as u64 - call % 10, 60_000, at + 1, Some(version(at))));
    }
    history
}

#[test]
fn overlapping_operations_need_few_search_steps() {
    let expectations = Expectations {
        search: SearchLimits {
            steps_max: 10_000,
            ..SearchLimits::default()
        },
        ..complete()
    };
    assert!(search(&overlapping_writes(2_000), &expectations).is_empty());
}

/// One range request reads all receipts, so the receipt keys form a single partition. The search keeps one state of
/// that partition per put.
#[test]
fn large_partition_stays_within_the_memory_limit() {
    let receipt = |at: i64| KeyValue {
        key: format!("receipt/{at:04}"),
        ..kv("paid", (at + 1, at + 1), 1)
    };
    let receipts: Vec<_> = (1..=5_000).map(receipt).collect();
    let mut history = watch(90_000, &receipts);
    for kv in &receipts {
        let request = workload::put(kv.key.clone(), kv.value.clone());
        let (revision, prev_kv) = (kv.mod_revision, None);
        let called = 10 + 2 * revision as u64;
        let done = Outcome::Ok(Reply::Put { revision, prev_kv });
        history.push(operation(called, called + 1, request, done));
    }
    let all = Range {
        key: "receipt/".to_owned(),
        range_end: "receipt0".to_owned(),
        ..Range::default()
    };
    let reply = |kvs: &[KeyValue]| {
        Outcome::Ok(Reply::Range(RangeReply {
            revision: 5_001,
            kvs: kvs.to_vec(),
            more: false,
            count: kvs.len() as i64,
        }))
    };
    let expectations = Expectations {
        search: SearchLimits {
            memory_bytes_max: 20 << 20,
            ..SearchLimits::default()
        },
        ..complete()
    };
    let read = |kvs| operation(60_000, 60_001, Request::Range(all.clone()), reply(kvs));
    assert!(search(&with(history.clone(), [read(&receipts)]), &expectations).is_empty());
    assert_eq!(search(&with(history, [read(&receipts[1..])]), &expectations), WRONG);
}
