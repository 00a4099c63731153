//! Checks that the members agree on the version and on the flags that must match.

use std::collections::BTreeMap;

use super::{Finding, ROLLING_RESTART, bad, ok};
use crate::{Cluster, Member};

/// Flags that must have the same value on all members.
const COMMON_FLAGS: [&str; 15] = [
    "heartbeat-interval",
    "election-timeout",
    "max-txn-ops",
    "max-request-bytes",
    "max-learners",
    "strict-reconfig-check",
    "quota-backend-bytes",
    "auto-compaction-mode",
    "auto-compaction-retention",
    "backup-retention",
    "client-cert-auth",
    "peer-client-cert-auth",
    "auth-token-ttl",
    "bcrypt-cost",
    "tls-min-version",
];

pub fn versions(cluster: &Cluster) -> Vec<Finding> {
    let check = "version";
    let dippers = cluster.reports().filter(|(_, report)| report.is_dipper());
    let versions = dippers.filter_map(|(member, report)| Some((member, report.config.as_ref()?.version.as_str())));
    let groups = group_by_value(versions);
    match groups.keys().collect::<Vec<_>>()[..] {
        [] => Vec::new(),
        [version] => vec![ok(check, format!("All checked members run {version}"))],
        _ => {
            let text = format!("Members run different versions: {}", format_groups(&groups));
            let finding = bad(check, text).step("Finish the upgrade by installing the same version on every member.");
            vec![finding.step(ROLLING_RESTART)]
        }
    }
}

pub fn flags(cluster: &Cluster) -> Vec<Finding> {
    let check = "flags";
    let member_flags: Vec<_> = cluster
        .reports()
        .filter_map(|(member, report)| Some((member, &report.config.as_ref()?.flags)))
        .filter(|(_, flags)| !flags.is_empty())
        .collect();
    let mismatches = COMMON_FLAGS.iter().filter_map(|flag| {
        // A release that does not know the flag has no value to compare.
        let values = member_flags.iter();
        let values = values.filter_map(|(member, flags)| Some((*member, flags.get(*flag)?.as_str())));
        let groups = group_by_value(values);
        (groups.len() > 1).then(|| {
            bad(check, format!("--{flag} differs: {}", format_groups(&groups)))
                .step(format!("Set the same --{flag} on every member."))
                .step(ROLLING_RESTART)
        })
    });
    let mismatches: Vec<_> = mismatches.collect();
    if mismatches.is_empty() && member_flags.len() > 1 {
        return vec![ok(check, "Cluster-wide flags match")];
    }
    mismatches
}

/// Groups member names by the value that they report.
fn group_by_value<'a>(values: impl Iterator<Item = (&'a Member, &'a str)>) -> BTreeMap<&'a str, Vec<&'a str>> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for (member, value) in values {
        groups.entry(value).or_default().push(member.name.as_str());
    }
    groups
}

fn format_groups(groups: &BTreeMap<&str, Vec<&str>>) -> String {
    let each = groups.iter().map(|(value, names)| {
        let value = if value.is_empty() { "unset" } else { value };
        format!("{value} on {}", names.join(", "))
    });
    each.collect::<Vec<_>>().join("; ")
}
