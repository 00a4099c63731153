//! Checks the audit log (`--audit-log`): every member must have one, and must be able to write it.

use std::collections::BTreeSet;

use super::{Finding, ROLLING_RESTART, bad, ok, quoted_name};
use crate::{Cluster, MemberReport};

const CHECK: &str = "audit";

/// Returns the findings about the audit log. There are none unless a member has one.
pub fn audit(cluster: &Cluster) -> Vec<Finding> {
    let (mut findings, mut without, mut exempt) = (Vec::new(), Vec::new(), BTreeSet::new());
    for (member, report) in cluster.reports().filter(|(_, report)| report.config.is_some()) {
        let Some(audit) = report.notices().and_then(|notices| notices.audit.as_ref()) else {
            without.push(member.name.as_str());
            continue;
        };
        exempt.insert(exempt_users(report));
        if let Some(problem) = &audit.problem {
            let name = &member.name;
            let text = format!("{name} cannot write its audit log, and refuses audited requests: {problem}");
            let step = format!(
                "On the host of {}, free some space, restore the directory, or restart the pipe's reader. The member \
                 resumes without a restart.",
                quoted_name(member)
            );
            findings.push(bad(CHECK, text).step(step));
        }
    }
    let Some(users) = exempt.first() else { return findings };
    if !without.is_empty() {
        let text = format!(
            "Requests to {} are not recorded: --audit-log is not set",
            without.join(", ")
        );
        findings.push(
            bad(CHECK, text)
                .step("Set --audit-log on every member.")
                .step(ROLLING_RESTART),
        );
    }
    if exempt.len() > 1 {
        let finding = bad(CHECK, "--audit-exempt-users differs between the members");
        findings.push(
            finding
                .step("Set the same users on every member.")
                .step(ROLLING_RESTART),
        );
    }
    if findings.is_empty() {
        let users = users.iter().copied().collect::<Vec<_>>().join(", ");
        let users = if users.is_empty() { "none" } else { &users };
        findings.push(ok(
            CHECK,
            format!("The audit log is being written. Exempt users: {users}"),
        ));
    }
    findings
}

fn exempt_users(report: &MemberReport) -> BTreeSet<&str> {
    let users = report.flag("audit-exempt-users").unwrap_or_default().split(',');
    users.map(str::trim).filter(|user| !user.is_empty()).collect()
}
