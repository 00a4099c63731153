//! Tests the checkers on one prefix of a cluster whose other clients write and compact.

use checkers::{
    NOT_JUDGED, check_all,
    expectations::Expectations,
    history::{
        Event, KeyValue, Operation, Outcome, RangeReply, Record, Reply, Request, Watch, WatchRequest, WatchStep,
    },
    workload::{get, put},
};

/// The number of revisions from one put to the next. It is too large to iterate over.
const STRIDE: i64 = 1 << 50;

fn operation(at: i64, request: Request, reply: Reply) -> Record {
    Record::Operation(Operation {
        process: 0,
        member: 0,
        incarnation: 0,
        invoked: at as u64,
        returned: at as u64,
        request,
        outcome: Outcome::Ok(reply),
    })
}

fn version(number: i64) -> KeyValue {
    KeyValue {
        key: "k".to_owned(),
        value: number.to_string(),
        create_revision: STRIDE,
        mod_revision: number * STRIDE,
        version: number,
        lease: 0,
    }
}

/// Returns 4 puts, and for each list a watch that starts after the put before its first number and delivers the list.
fn history(watches: &[&[i64]]) -> Vec<Record> {
    let mut history = Vec::new();
    for number in 1..=4 {
        let reply = Reply::Put {
            revision: number * STRIDE,
            prev_kv: None,
        };
        history.push(operation(number, put("k", number.to_string()), reply));
    }
    for (watcher, numbers) in (0..).zip(watches) {
        let request = WatchRequest {
            start_revision: (numbers[0] - 1) * STRIDE + 1,
            ..WatchRequest::everything()
        };
        let mut steps = vec![WatchStep::Asked(request), WatchStep::Created { revision: 0 }];
        steps.extend(numbers.iter().map(|number| WatchStep::Events {
            revision: number * STRIDE,
            events: vec![Event {
                is_delete: false,
                kv: version(*number),
                prev_kv: None,
            }],
            fragment: false,
        }));
        steps.push(WatchStep::Canceled {
            revision: 0,
            compact_revision: 5 * STRIDE,
            reason: String::new(),
        });
        history.extend(steps.into_iter().map(|step| {
            Record::Watch(Watch {
                watcher,
                member: 0,
                incarnation: 0,
                at: 9,
                step,
            })
        }));
    }
    history
}

fn findings(history: &[Record]) -> Vec<String> {
    let expectations = Expectations {
        shared: true,
        drained: true,
        ..Expectations::default()
    };
    check_all(history, &expectations)
        .into_iter()
        .map(|found| found.name)
        .collect()
}

#[test]
fn foreign_revisions_and_compactions_are_no_anomalies() {
    assert_eq!(findings(&history(&[&[1, 2, 3, 4]])), [""; 0]);
    assert_eq!(findings(&history(&[&[1, 2], &[3, 4]])), [""; 0]);
}

#[test]
fn revision_that_no_watch_passed_is_neither_accepted_nor_blamed() {
    assert_eq!(findings(&history(&[&[1, 2], &[4]])), [NOT_JUDGED]);
    assert_eq!(findings(&history(&[&[1, 2, 3]])), [NOT_JUDGED]);
    assert_eq!(findings(&history(&[])), [NOT_JUDGED]);
}

#[test]
fn skipped_event_is_not_taken_for_a_foreign_revision() {
    assert_eq!(findings(&history(&[&[1, 2, 3, 4], &[1, 3, 4]])), ["missed event"]);
    assert_eq!(findings(&history(&[&[1, 3, 4]]))[0], "write and watches disagree");
}

#[test]
fn stale_read_is_found_despite_a_gap() {
    let mut history = history(&[&[1]]);
    let reply = RangeReply {
        revision: 3 * STRIDE,
        kvs: vec![version(3)],
        more: false,
        count: 1,
    };
    history.push(operation(5, get("k"), Reply::Range(reply)));
    assert_eq!(findings(&history), ["stale read", NOT_JUDGED]);
}
