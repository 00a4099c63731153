//! Derives the verdict and the report's figures from a recording, without I/O.

use std::{collections::BTreeSet, ops::Range};

use checkers::{
    Anomaly, NOT_JUDGED, check_all, expectations_of,
    history::{Fault, Operation, Outcome, Record, Request, Watch, WatchStep, operations},
    shared::{acknowledged_puts, final_read, lost_writes},
    tally::{self, Tally, kind_of},
    workload::Kind,
};

use super::recorder::{Recording, WORKLOADS};
use crate::output::terminal::escape;

/// Minimum number of acknowledged puts of each workload and at each endpoint, and of reads, for a pass.
const COMPLETED_MIN: usize = 25;
const OUTAGE_MIN_NS: u64 = 250_000_000;
const TEXT_BYTES_MAX: usize = 400;

#[derive(Clone, Copy)]
pub enum Verdict {
    Pass,
    Fail,
    Inconclusive,
}

impl Verdict {
    pub fn name(self) -> &'static str {
        match self {
            Self::Pass => "PASS",
            Self::Fail => "FAIL",
            Self::Inconclusive => "INCONCLUSIVE",
        }
    }

    pub fn meaning(self) -> &'static str {
        match self {
            Self::Pass => "all responses and watch events of this run were consistent",
            Self::Fail => "the cluster, or a proxy in front of it, violated the consistency guarantees",
            Self::Inconclusive => "no violation was found, but the evidence is not enough for a pass",
        }
    }
}

pub struct Summary {
    pub verdict: Verdict,
    /// The count and the smallest example of each kind of violation, root causes first.
    pub violations: Vec<(usize, Anomaly)>,
    pub figures: Vec<(&'static str, String)>,
    pub remarks: Vec<String>,
    pub faults: Vec<Fault>,
    pub outages: Vec<Range<u64>>,
}

impl Summary {
    pub fn of(recording: &Recording) -> Self {
        let history = &recording.history;
        let anomalies = check_all(history, &expectations_of(history)).into_iter();
        let (undecided, violations): (Vec<_>, Vec<_>) = anomalies.partition(|found| found.name == NOT_JUDGED);
        let lost = lost_writes(history).map(|keys| keys.iter().map(|(count, _)| count).sum::<i64>());
        let mut doubts = BTreeSet::from_iter(missing_load(recording));
        doubts.extend(recording.doubts.iter().cloned());
        doubts.extend(undecided.into_iter().map(|found| found.text));
        doubts.extend(lost.is_none().then(|| "no endpoint served the final read".to_owned()));
        let verdict = match (violations.is_empty(), doubts.is_empty()) {
            (false, _) => Verdict::Fail,
            (true, false) => Verdict::Inconclusive,
            (true, true) => Verdict::Pass,
        };

        let (mut faults, mut events) = (Vec::new(), 0);
        for record in history {
            match record {
                Record::Fault(fault) => faults.push(fault.clone()),
                Record::Watch(Watch {
                    step: WatchStep::Events { events: batch, .. },
                    ..
                }) => events += batch.len(),
                _ => {}
            }
        }
        let outages = outages(recording);
        let longest = outages.iter().map(|outage| outage.end - outage.start).max();
        let longest = longest.map_or_else(String::new, |length| format!(", longest {}", seconds(length)));
        let lost = match (lost, verdict) {
            (None, _) => "unknown".to_owned(),
            (Some(0), Verdict::Pass) => "0".to_owned(),
            (Some(0), _) => "none proven".to_owned(),
            (Some(count), _) => format!("at least {count}"),
        };
        let doubts = doubts.iter().map(|doubt| format!("Incomplete: {doubt}"));
        Self {
            verdict,
            violations: smallest_of_each_kind(violations),
            figures: vec![
                ("Requests", outcomes(&tally::total(history))),
                ("Watch events", events.to_string()),
                ("Fault commands", faults.len().to_string()),
                ("Write outages of 250 ms or more", format!("{}{longest}", outages.len())),
                ("Lost writes", lost),
            ],
            remarks: doubts.chain(absent_endpoints(recording)).collect(),
            faults,
            outages,
        }
    }
}

/// Describes each workload and endpoint that did too little to be judged.
fn missing_load(recording: &Recording) -> Vec<String> {
    let puts = || operations(&recording.history).flat_map(|(_, operation)| acknowledged_puts(operation));
    let mut counts = vec![("reads".to_owned(), tally::total(&recording.history).reads as usize)];
    for (kind, name) in WORKLOADS {
        // A put without a lease says nothing about leases.
        let relevant = puts().filter(|put| kind != Kind::Lease || put.lease != 0);
        let count = relevant.filter(|put| kind_of(&put.key) == Some(kind)).count();
        counts.push((format!("puts of the {name} workload"), count));
    }
    for (index, endpoint) in recording.endpoints.iter().enumerate() {
        counts.push((
            format!("puts at {endpoint}"),
            sent_to(recording, index).flat_map(acknowledged_puts).count(),
        ));
    }
    counts.retain(|(_, count)| *count < COMPLETED_MIN);
    let describe = |(subject, count)| format!("{count} {subject} completed, and a pass needs {COMPLETED_MIN}");
    counts.into_iter().map(describe).collect()
}

/// Describes the endpoints that were down at the end. That is no inconsistency, and a fault may have intended it.
fn absent_endpoints(recording: &Recording) -> impl Iterator<Item = String> {
    let request = final_read();
    let is_final =
        move |operation: &Operation| operation.request == request && matches!(operation.outcome, Outcome::Ok(_));
    let endpoints = recording.endpoints.iter().enumerate();
    endpoints
        .filter(move |(index, _)| !sent_to(recording, *index).any(&is_final))
        .map(|(_, endpoint)| {
            format!("Warning: {endpoint} did not serve the final read, so its final state is unchecked")
        })
}

pub fn sent_to(recording: &Recording, endpoint: usize) -> impl Iterator<Item = &Operation> {
    let all = operations(&recording.history).map(|(_, operation)| operation);
    all.filter(move |operation| operation.member as usize == endpoint)
}

/// Returns the long periods from the call of a put, or of a request that stalled, until the next acknowledged put.
fn outages(recording: &Recording) -> Vec<Range<u64>> {
    let mut moments = vec![(recording.load_end, true)];
    for (_, operation) in operations(&recording.history) {
        if acknowledged_puts(operation).next().is_some() {
            moments.extend([(operation.invoked, false), (operation.returned, true)]);
        } else if matches!(operation.request, Request::Put(_))
            || operation.returned - operation.invoked >= OUTAGE_MIN_NS
        {
            moments.push((operation.invoked, false));
        }
    }
    moments.retain(|(time, _)| *time <= recording.load_end);
    moments.sort_unstable();
    let waits = moments.split_inclusive(|(_, is_acknowledgement)| *is_acknowledgement);
    waits
        .map(|wait| wait[0].0..wait[wait.len() - 1].0)
        .filter(|wait| wait.end - wait.start >= OUTAGE_MIN_NS)
        .collect()
}

/// Of equally small examples, keeps the first, because later ones may be its consequences.
fn smallest_of_each_kind(anomalies: Vec<Anomaly>) -> Vec<(usize, Anomaly)> {
    let mut kinds: Vec<(usize, Anomaly)> = Vec::new();
    for anomaly in anomalies {
        let Some((count, smallest)) = kinds.iter_mut().find(|(_, known)| known.name == anomaly.name) else {
            kinds.push((1, anomaly));
            continue;
        };
        *count += 1;
        if anomaly.operations.len() < smallest.operations.len() {
            *smallest = anomaly;
        }
    }
    kinds
}

pub fn outcomes(tally: &Tally) -> String {
    let completed = tally.reads + tally.writes;
    format!(
        "{completed} completed, {} failed, {} unknown",
        tally.refused, tally.unknown
    )
}

pub fn seconds(nanoseconds: u64) -> String {
    format!("{:.3} s", nanoseconds as f64 / 1e9)
}

/// Escapes control characters, and omits the middle of a long text.
pub fn shorten(text: &str) -> String {
    if text.len() <= TEXT_BYTES_MAX {
        return escape(text);
    }
    let [from, to] = [TEXT_BYTES_MAX / 2, text.len() - TEXT_BYTES_MAX / 2].map(|at| text.floor_char_boundary(at));
    escape(&format!("{} … {}", &text[..from], &text[to..]))
}

#[cfg(test)]
mod tests {
    use checkers::{
        history::{NEVER, Reply},
        workload::{get, put},
    };

    use super::*;

    #[test]
    fn stalled_requests_are_an_outage_and_idle_time_is_not() {
        let operation = |request, invoked, returned, outcome| {
            Record::Operation(Operation {
                process: 0,
                member: 0,
                incarnation: 0,
                invoked,
                returned,
                request,
                outcome,
            })
        };
        let write = |at| {
            operation(
                put("k", ""),
                at,
                at + 1,
                Outcome::Ok(Reply::Put {
                    revision: 2,
                    prev_kv: None,
                }),
            )
        };
        let stall = |at| operation(get("k"), at, NEVER, Outcome::Unknown(String::new()));
        let [a, b, c, d, load_end] = [1, 2, 3, 4, 5].map(|second| second * 1_000_000_000);
        let recording = Recording {
            endpoints: Vec::new(),
            prefix: String::new(),
            started: std::time::UNIX_EPOCH,
            load_end,
            history: vec![write(0), write(a), stall(b), write(c), stall(d)],
            doubts: Vec::new(),
        };
        assert_eq!(outages(&recording), [b..c + 1, d..load_end]);
    }
}
