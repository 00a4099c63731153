//! Tests the figures and remarks of made-up recordings.

use std::time::UNIX_EPOCH;

use checkers::{
    history::{Fault, NEVER, Reply, Request},
    workload::{get, put},
};
use dipper_client::{ServerError, etcdserverpb::ResponseHeader};

use super::*;

const SECOND: u64 = 1_000_000_000;

/// Returns a recording of 10 s that starts in term 1.
fn recording(records: impl IntoIterator<Item = (Record, u64)>) -> Recording {
    let (history, terms): (Vec<_>, Vec<_>) = records.into_iter().unzip();
    let header = |raft_term| ResponseHeader {
        raft_term,
        ..ResponseHeader::default()
    };
    Recording {
        endpoints: Vec::new(),
        prefix: String::new(),
        started: UNIX_EPOCH,
        load_end: 10 * SECOND,
        history,
        headers: terms.into_iter().map(header).enumerate().collect(),
        first_term: 1,
        surveys: Vec::new(),
        doubts: Vec::new(),
    }
}

fn operation(request: Request, invoked: u64, returned: u64, outcome: Outcome) -> Record {
    Record::Operation(Operation {
        process: 0,
        member: 0,
        incarnation: 0,
        invoked,
        returned,
        request,
        outcome,
    })
}

fn write(at: u64, term: u64) -> (Record, u64) {
    let reply = Reply::Put {
        revision: 2,
        prev_kv: None,
    };
    (operation(put("k", ""), at, at + 1, Outcome::Ok(reply)), term)
}

fn stall(at: u64) -> (Record, u64) {
    (operation(get("k"), at, NEVER, Outcome::Unknown(String::new())), 0)
}

fn error(at: u64, error: &ServerError) -> (Record, u64) {
    let outcome = Outcome::Failed(error.text().to_owned());
    (operation(Request::LeaseRevoke { id: 1 }, at, at + 1, outcome), 0)
}

fn fault(from: u64) -> (Record, u64) {
    let fault = Fault {
        from,
        until: from + 1,
        what: String::new(),
    };
    (Record::Fault(fault), 0)
}

fn has_remark(summary: &Summary, text: &str) -> bool {
    summary.remarks.iter().any(|remark| remark.contains(text))
}

#[test]
fn stalled_requests_are_an_outage_and_idle_time_is_not() {
    let [a, b, c, d, end] = [1, 2, 3, 4, 10].map(|second| second * SECOND);
    let recording = recording([write(0, 1), write(a, 1), stall(b), write(c, 1), stall(d)]);
    assert_eq!(effects::outages(&recording), [b..c + 1, d..end]);
}

#[test]
fn each_fault_gets_the_effects_until_the_next_one() {
    let summary = Summary::of(&recording([
        write(0, 2),
        fault(SECOND),
        write(2 * SECOND, 2),
        fault(3 * SECOND),
        stall(4 * SECOND),
        write(5 * SECOND, 4),
        write(5 * SECOND + 1, 2),
        fault(6 * SECOND),
        error(7 * SECOND, &ServerError::NoLeader),
    ]));
    assert_eq!(
        summary.effects.iter().map(Effect::describe).collect::<Vec<_>>(),
        [
            "no election, failure or outage",
            "1 election, 1 failed or unknown request, 1.000 s of write outage",
            "1 failed or unknown request"
        ]
    );
    assert!(!has_remark(&summary, "caused no election"));
}

#[test]
fn expected_errors_and_delays_are_neither_failures_nor_evidence_of_a_fault() {
    let slow = operation(get("k"), SECOND, 2 * SECOND, Outcome::Ok(Reply::MoveLeader));
    let recording = recording([
        fault(0),
        error(1, &ServerError::LeaseNotFound),
        write(SECOND, 1),
        (slow, 1),
    ]);
    assert_eq!(outcomes(&recording.history), "3 completed, 0 failed, 0 unknown");
    let mut summary = Summary::of(&recording);
    assert!(has_remark(&summary, "caused no election"));
    summary.verdict = Verdict::Pass;
    assert!(summary.conclusion().ends_with("no fault had a visible effect"));
}

#[test]
fn puts_before_a_fault_takes_effect_do_not_count_as_tested_under_it() {
    let writes = |from: u64| (0..COMPLETED_MIN as u64).map(move |at| write(from + at, 1));
    let before = || [fault(0)].into_iter().chain(writes(SECOND)).chain([stall(2 * SECOND)]);
    let remark = "puts during or after the faults";
    assert!(has_remark(&Summary::of(&recording(before())), remark));
    let recovered = recording(before().chain(writes(3 * SECOND)));
    assert!(!has_remark(&Summary::of(&recovered), remark));
}
