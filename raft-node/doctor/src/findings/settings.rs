//! Checks that the members agree on the version and on the flags that must match, and notes a held version and an
//! outdated `--initial-cluster`.

use std::collections::BTreeMap;

use display::quote;
use proto::{LAST_RELEASE, NEWEST_FEATURES, OLDEST_PEER_VERSION};

use super::{Finding, ROLLING_RESTART, advice, bad, membership::is_automatic, ok, series_values};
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

/// Notes the members that have `--hold-cluster-version`, and the features that wait for them.
pub fn version_hold(cluster: &Cluster) -> Vec<Finding> {
    let check = "version";
    let names = |is_held: bool| {
        let members = series_values(cluster, "dipper_cluster_version_held");
        let members = members.filter(|(_, value)| (*value > 0.0) == is_held);
        members
            .map(|(member, _)| member.name.as_str())
            .collect::<Vec<_>>()
            .join(", ")
    };
    let holders = names(true);
    if holders.is_empty() {
        return Vec::new();
    }
    if cluster.version() > OLDEST_PEER_VERSION {
        let text = format!(
            "--hold-cluster-version on {holders} has no effect: the cluster already uses formats that {LAST_RELEASE} \
             cannot read"
        );
        return vec![advice(check, text).step("Remove the setting, unless it should hold the next upgrade.")];
    }
    let text = format!(
        "--hold-cluster-version on {holders} keeps a rollback to {LAST_RELEASE} possible. These features wait: {}",
        NEWEST_FEATURES.join("; ")
    );
    let mut finding = advice(check, text);
    let others = names(false);
    if !others.is_empty() {
        finding = finding.step(format!(
            "Set it on {others} too. Otherwise the hold ends if the members that have it are removed."
        ));
    }
    let step = "To finish the upgrade, remove the setting from every member. Only a backup then leads back.";
    vec![finding.step(step).step(ROLLING_RESTART)]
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

/// Notes an `--initial-cluster` that names a former member. A running member ignores the flag, but the manual's restore
/// reads it. A list that only lacks later members is normal, as kubeadm writes it.
pub fn initial_cluster(cluster: &Cluster) -> Vec<Finding> {
    // The check of automatic membership compares the lists itself.
    if is_automatic(cluster) {
        return Vec::new();
    }
    let is_outdated = |list: &str| names_former_member(cluster, list);
    let outdated = cluster
        .reports()
        .filter(|(_, report)| report.flag("initial-cluster").is_some_and(is_outdated));
    let names: Vec<_> = outdated.map(|(member, _)| member.name.as_str()).collect();
    if names.is_empty() {
        return Vec::new();
    }
    let current = cluster
        .voters()
        .map(|voter| format!("{}={}", voter.name, voter.peer_url));
    let text = format!(
        "The --initial-cluster of {} names a former member, so a restore with it would not found this cluster",
        names.join(", ")
    );
    let step = format!(
        "Set it to {}. That needs no restart, but this note stays until the next one.",
        quote(&current.collect::<Vec<_>>().join(","))
    );
    vec![advice("flags", text).step(step)]
}

/// Returns whether `list` has a name none of whose URLs belongs to a member.
fn names_former_member(cluster: &Cluster, list: &str) -> bool {
    let mut is_current = BTreeMap::<_, bool>::new();
    for (name, url) in list.split(',').filter_map(|item| item.trim().split_once('=')) {
        let has_url = |member: &Member| member.peer_url.eq_ignore_ascii_case(url.trim_end_matches('/'));
        *is_current.entry(name).or_default() |= cluster.members.iter().any(has_url);
    }
    // A single name may be the flag's default.
    is_current.len() > 1 && is_current.values().any(|is_current| !is_current)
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
