//! Checks that all members end a run with the same revision, compact revision and hash, and that this revision is the
//! last one in the canonical log.
//!
//! `revision` checks that the canonical log matches the responses that clients received.

use super::{Anomaly, canonical::Log};
use crate::{
    expectations::Expectations,
    history::{Final, Record},
};

const CHECKER: &str = "finals";

pub fn check(history: &[Record], log: &Log, expectations: &Expectations) -> Vec<Anomaly> {
    let finals: Vec<(usize, &Final)> = history
        .iter()
        .enumerate()
        .filter_map(|(index, record)| match record {
            Record::Final(last) => Some((index, last)),
            _ => None,
        })
        .collect();
    let mut anomalies = Vec::new();
    for pair in finals.windows(2) {
        let ((a_index, a), (b_index, b)) = (pair[0], pair[1]);
        let what_differs = [
            ("revision", a.revision != b.revision),
            ("compact revision", a.compact_revision != b.compact_revision),
            ("hash", a.hash != b.hash),
        ];
        for (what, _) in what_differs.iter().filter(|(_, differs)| *differs) {
            let text = format!("members differ in their {what}: {a:?}, {b:?}");
            anomalies.push(Anomaly::new(CHECKER, "diverged members", text, &[a_index, b_index]));
        }
    }
    for (index, last) in finals.iter().filter(|_| expectations.drained) {
        if last.revision != log.last() {
            let text = format!(
                "member {} ends at revision {}, the log at {}",
                last.member,
                last.revision,
                log.last()
            );
            anomalies.push(Anomaly::new(CHECKER, "members and watches differ", text, &[*index]));
        }
    }
    anomalies
}
