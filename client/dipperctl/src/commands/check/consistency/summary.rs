//! Derives the verdict and the report's figures from a recording, without I/O.

use std::{collections::BTreeSet, ops::Range};

use checkers::{
    Anomaly, NOT_JUDGED, check_all, expectations_of, explain,
    history::{Operation, Outcome, Record, Watch, WatchStep, operations},
    shared::{acknowledged_puts, final_read, lost_writes},
    tally::{self, kind_of},
    workload::Kind,
};

use super::{
    effects::{self, Effect, seconds},
    members::{self, Coverage, Role},
    session::{Recording, WORKLOADS, outcomes},
};
use crate::output::terminal::escape;

/// Minimum number of reads for a pass, and of acknowledged puts: of each workload, at each endpoint and voter, and
/// under faults.
const COMPLETED_MIN: usize = 25;
const TEXT_BYTES_MAX: usize = 800;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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

    fn meaning(self) -> &'static str {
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
    pub members: Vec<Coverage>,
    pub effects: Vec<Effect>,
    pub elections: Vec<u64>,
    pub outages: Vec<Range<u64>>,
}

impl Summary {
    pub fn of(recording: &Recording) -> Self {
        let history = &recording.history;
        let anomalies = check_all(history, &expectations_of(history)).into_iter();
        let (undecided, violations): (Vec<_>, Vec<_>) = anomalies.partition(|found| found.name == NOT_JUDGED);
        let lost = lost_writes(history).map(|keys| keys.iter().map(|(count, _)| count).sum::<i64>());
        let members = members::coverage(recording);
        let elections = effects::elections(recording);
        let outages = effects::outages(recording);
        let effects = effects::of_faults(recording, &elections, &outages);
        let mut doubts = BTreeSet::from_iter(missing_load(recording, &effects));
        doubts.extend(members.iter().filter_map(untested_voter));
        if recording.surveys.iter().all(|survey| survey.responders.is_empty()) {
            doubts.insert("no endpoint served the member list, so a voter may be untested".to_owned());
        }
        doubts.extend(recording.doubts.iter().cloned());
        doubts.extend(undecided.into_iter().map(|found| found.text));
        doubts.extend(lost.is_none().then(|| "no endpoint served the final read".to_owned()));
        let verdict = match (violations.is_empty(), doubts.is_empty()) {
            (false, _) => Verdict::Fail,
            (true, false) => Verdict::Inconclusive,
            (true, true) => Verdict::Pass,
        };

        let mut events = 0;
        for record in history {
            if let Record::Watch(Watch {
                step: WatchStep::Events { events: batch, .. },
                ..
            }) = record
            {
                events += batch.len();
            }
        }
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
                ("Requests", outcomes(&recording.history)),
                ("Watch events", events.to_string()),
                ("Fault commands", effects.len().to_string()),
                ("Elections", elections.len().to_string()),
                ("Write outages of 250 ms or more", format!("{}{longest}", outages.len())),
                ("Lost writes", lost),
            ],
            remarks: doubts.chain(warnings(recording, &effects)).collect(),
            members,
            effects,
            elections,
            outages,
        }
    }

    /// Returns the meaning of the verdict, with the limit of a pass that no fault put to the test.
    pub fn conclusion(&self) -> String {
        let is_untested = self.verdict == Verdict::Pass && are_all_invisible(&self.effects);
        let limit = if is_untested {
            ", but no fault had a visible effect"
        } else {
            ""
        };
        format!("{}{limit}", self.verdict.meaning())
    }
}

/// Describes each workload and endpoint that did too little to be judged.
fn missing_load(recording: &Recording, effects: &[Effect]) -> Vec<String> {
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
    let under_faults = effects::puts_under_faults(recording, effects);
    counts.extend(under_faults.map(|count| ("puts during or after the faults".to_owned(), count)));
    counts.retain(|(_, count)| *count < COMPLETED_MIN);
    let describe = |(subject, count)| format!("{count} {subject} completed, and a pass needs {COMPLETED_MIN}");
    counts.into_iter().map(describe).collect()
}

/// Describes a voter about which the run proves too little.
fn untested_voter(member: &Coverage) -> Option<String> {
    let problem = if member.role != Role::Voter {
        return None;
    } else if member.requests == 0 {
        "was never reached. List its address in --endpoints".to_owned()
    } else if !member.has_served_final_read {
        "did not serve the final read: it did not come back, no endpoint leads to it any more, or the login failed"
            .to_owned()
    } else if member.puts < COMPLETED_MIN {
        format!("completed {} puts, and a pass needs {COMPLETED_MIN}", member.puts)
    } else {
        return None;
    };
    Some(format!("member {} {problem}", member.label()))
}

/// Describes the limits of a run that do not rule out a pass.
fn warnings(recording: &Recording, effects: &[Effect]) -> Vec<String> {
    let mut warnings = absent_endpoints(recording).collect::<Vec<_>>();
    let surveys = || recording.surveys.iter();
    if surveys().all(|survey| survey.members.is_empty()) && surveys().any(|survey| !survey.responders.is_empty()) {
        warnings.push(
            "Warning: a proxy hides the member list, so the verdict covers only the members behind it".to_owned(),
        );
    }
    // Some faults are invisible if the cluster tolerates them, such as a shifted clock.
    if are_all_invisible(effects) {
        let text = "Warning: the faults caused no election, failure or outage. Check that the fault command works";
        warnings.push(text.to_owned());
    }
    warnings
}

fn are_all_invisible(effects: &[Effect]) -> bool {
    !effects.is_empty() && effects.iter().all(|effect| effect.first_sign.is_none())
}

/// Describes the endpoints that were down at the end. A fault may have removed their members.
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

/// Returns one sentence that explains the kind of a violation.
pub fn meaning(anomaly: &Anomaly) -> &'static str {
    explain::meaning(&anomaly.name).unwrap_or("A correct cluster cannot give these responses.")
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
mod tests;
