//! Checks whether a member has recently refused clients at one of its limits.

use super::{Finding, advice, bad};
use crate::Cluster;

const CHECK: &str = "limits";
/// Ages of the last refusal up to which it is a failure, and up to which it is worth a note.
const BAD_SECONDS: f64 = 60.0;
const NOTE_SECONDS: f64 = 3600.0;
const FIX: &str = "The member's log line `a limit on clients was reached` names the setting to raise, usually \
                   --memory-budget. dipperctl top shows the busiest clients.";

/// Returns a finding for each limit that was reached.
pub fn limits(cluster: &Cluster) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (member, report) in cluster.reports() {
        let ages = report.now.with_prefix("dipper_limit_refusal_age_seconds{limit=\"");
        for (label, age) in ages.filter(|(_, age)| *age <= NOTE_SECONDS) {
            let (name, limit) = (&member.name, label.trim_end_matches("\"}"));
            let text = format!("{name} refused or delayed a client at its limit on {limit} {age} s ago");
            let verdict = if age <= BAD_SECONDS { bad } else { advice };
            findings.push(verdict(CHECK, text).step(FIX));
        }
    }
    findings
}
