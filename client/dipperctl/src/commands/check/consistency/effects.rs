//! Finds what the clients noticed of faults: elections, failed or delayed requests, and write outages.

use std::ops::Range;

use checkers::{
    history::{Fault, NEVER, Operation, Record, Request, operations},
    shared::acknowledged_puts,
};

use super::session::{Recording, is_completed};

/// Minimum length of an outage, and minimum latency of a delayed request.
const STALL_MIN_NS: u64 = 250_000_000;

/// The observations from the start of one fault command until the start of the next.
pub struct Effect {
    pub fault: Fault,
    pub elections: usize,
    pub failed: usize,
    pub delayed: usize,
    /// Total length of the write outages.
    pub outage_ns: u64,
    /// Time of the first election, failure or outage, or `None` if the fault had no visible effect. Delays are no
    /// evidence, because a busy host causes them too.
    pub first_sign: Option<u64>,
}

impl Effect {
    pub fn describe(&self) -> String {
        let counts = [
            (self.elections, "election"),
            (self.failed, "failed or unknown request"),
            (self.delayed, "delayed request"),
        ];
        let counts = counts.into_iter().filter(|(count, _)| *count > 0);
        let mut parts = counts
            .map(|(count, noun)| match count {
                1 => format!("1 {noun}"),
                _ => format!("{count} {noun}s"),
            })
            .collect::<Vec<_>>();
        if self.outage_ns > 0 {
            parts.push(format!("{} of write outage", seconds(self.outage_ns)));
        }
        if self.first_sign.is_none() {
            parts.insert(0, "no election, failure or outage".to_owned());
        }
        parts.join(", ")
    }
}

/// Returns the effect of each fault command, given the run's [`elections`] and [`outages`].
pub fn of_faults(recording: &Recording, elections: &[u64], outages: &[Range<u64>]) -> Vec<Effect> {
    let faults = recording.history.iter().filter_map(|record| match record {
        Record::Fault(fault) => Some(fault),
        _ => None,
    });
    let mut failures = Vec::new();
    let mut delays = Vec::new();
    for operation in workload(recording) {
        if !is_completed(operation) {
            failures.push(operation.invoked);
        } else if has_stalled(operation) {
            delays.push(operation.invoked);
        }
    }
    let ends = faults.clone().skip(1).map(|next| next.from).chain([NEVER]);
    let effects = faults.zip(ends).map(|(fault, end)| {
        let within = |times: &[u64]| {
            let inside = times.iter().filter(|time| (fault.from..end).contains(time));
            inside.copied().collect::<Vec<_>>()
        };
        let [elections, failures, delays] = [elections, &failures, &delays].map(within);
        let overlaps = outages
            .iter()
            .map(|outage| outage.start.max(fault.from)..outage.end.min(end));
        let overlaps = overlaps.filter(|overlap| !overlap.is_empty()).collect::<Vec<_>>();
        let signs = elections.iter().chain(&failures).copied();
        Effect {
            fault: fault.clone(),
            elections: elections.len(),
            failed: failures.len(),
            delayed: delays.len(),
            outage_ns: overlaps.iter().map(|overlap| overlap.end - overlap.start).sum(),
            first_sign: signs.chain(overlaps.iter().map(|overlap| overlap.start)).min(),
        }
    });
    effects.collect()
}

/// Returns the number of acknowledged puts that were sent after the faults began to show, or `None` without faults.
pub fn puts_under_faults(recording: &Recording, effects: &[Effect]) -> Option<usize> {
    let first_sign = effects.iter().find_map(|effect| effect.first_sign);
    let since = first_sign.unwrap_or(effects.first()?.fault.from);
    let later = workload(recording).filter(|operation| operation.invoked >= since);
    Some(later.flat_map(acknowledged_puts).count())
}

/// Returns the times at which a response had a higher Raft term than all earlier ones.
pub fn elections(recording: &Recording) -> Vec<u64> {
    let mut times = Vec::new();
    let mut term = recording.first_term;
    for (operation, header) in recording.responses() {
        if header.raft_term > term {
            // A proxy may omit the term from some responses.
            times.extend((term > 0).then_some(operation.returned));
            term = header.raft_term;
        }
    }
    times
}

/// Returns the long periods from the call of a put, or of a request that stalled, until the next acknowledged put.
pub fn outages(recording: &Recording) -> Vec<Range<u64>> {
    let mut moments = vec![(recording.load_end, true)];
    for (_, operation) in operations(&recording.history) {
        if acknowledged_puts(operation).next().is_some() {
            moments.extend([(operation.invoked, false), (operation.returned, true)]);
        } else if matches!(operation.request, Request::Put(_)) || has_stalled(operation) {
            moments.push((operation.invoked, false));
        }
    }
    moments.retain(|(time, _)| *time <= recording.load_end);
    moments.sort_unstable();
    let waits = moments.split_inclusive(|(_, is_acknowledgement)| *is_acknowledgement);
    waits
        .map(|wait| wait[0].0..wait[wait.len() - 1].0)
        .filter(|wait| wait.end - wait.start >= STALL_MIN_NS)
        .collect()
}

pub fn seconds(nanoseconds: u64) -> String {
    format!("{:.3} s", nanoseconds as f64 / 1e9)
}

/// Returns the operations of the workloads, without the final reads.
fn workload(recording: &Recording) -> impl Iterator<Item = &Operation> {
    let all = operations(&recording.history).map(|(_, operation)| operation);
    all.filter(|operation| operation.invoked <= recording.load_end)
}

fn has_stalled(operation: &Operation) -> bool {
    operation.returned - operation.invoked >= STALL_MIN_NS
}
