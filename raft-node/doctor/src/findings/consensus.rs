//! Checks quorum, and whether members agree on the leader, version, flags and state.

use std::collections::BTreeMap;

use proto::etcdserverpb::AlarmType;

use super::{Finding, advice, bad, ok, reachable};
use crate::{Cluster, Member, MemberReport, unix_ms};

const LEADER_CHANGES_MAX_PER_HOUR: f64 = 4.0;
/// Maximum acceptable lag in log entries. A member that lags more has been down or is too slow.
const LAG_ENTRIES_MAX: u64 = 10_000;

/// Flags that must have the same value on all members.
const COMMON_FLAGS: [&str; 14] = [
    "heartbeat-interval",
    "election-timeout",
    "max-txn-ops",
    "max-request-bytes",
    "max-learners",
    "strict-reconfig-check",
    "quota-backend-bytes",
    "auto-compaction-mode",
    "auto-compaction-retention",
    "client-cert-auth",
    "peer-client-cert-auth",
    "auth-token-ttl",
    "bcrypt-cost",
    "tls-min-version",
];

pub fn members(cluster: &Cluster) -> Vec<Finding> {
    let check = "members";
    let voters: Vec<_> = cluster.members.iter().filter(|member| !member.is_learner).collect();
    let reachable_voters = voters.iter().filter(|member| member.report.is_ok()).count();
    let mut findings = Vec::new();
    if reachable_voters * 2 <= voters.len() {
        let text = format!(
            "only {reachable_voters} of {} answer: no write succeeds before a majority is back",
            voters.len()
        );
        findings.push(bad(check, text, []));
    }
    for member in &cluster.members {
        let Member {
            id,
            name,
            has_started,
            endpoint,
            report,
            ..
        } = member;
        let Err(why) = report else { continue };
        findings.push(if *has_started {
            let fixes = [
                format!("systemctl restart dipper  # where {name} is; `journalctl -u dipper` says why it ended"),
                format!("dipperctl member replace {name}  # if its machine or its disk is lost"),
            ];
            bad(check, format!("{name} does not answer at {endpoint}: {why}"), fixes)
        } else {
            let fixes = [format!("dipperctl member remove {id:x}  # if nobody starts it")];
            bad(check, format!("member {name} was added, and has never started"), fixes)
        });
    }
    if findings.is_empty() {
        findings.push(ok(check, format!("all {} answer", cluster.members.len())));
    }
    let add = "dipperctl member add NAME --peer-urls http://HOST:2380";
    match voters.len() {
        1 => findings.push(advice(
            check,
            "one member alone: nobody is served while it is away",
            add.to_owned(),
        )),
        even if even.is_multiple_of(2) => {
            let text = format!(
                "{even} members with a vote survive no more failures than {} would",
                even - 1
            );
            findings.push(advice(check, text, add.to_owned()));
        }
        _ => {}
    }
    findings
}

pub fn leader(cluster: &Cluster) -> Vec<Finding> {
    let check = "leader";
    let mut findings = Vec::new();
    for (Member { name, .. }, report) in reachable(cluster) {
        let MemberReport { status, now, .. } = report;
        if status.leader == 0 {
            let fixes = [format!(
                "ping HOST  # from where {name} is to the others; their peer ports must be open"
            )];
            findings.push(bad(check, format!("{name} knows no leader: its clients wait"), fixes));
        }
        let highest = reachable(cluster).map(|(_, report)| report.status.applied_index).max();
        let lag = highest.unwrap_or_default().saturating_sub(status.applied_index);
        if lag > LAG_ENTRIES_MAX {
            let fixes = ["dipperctl endpoint status --cluster -w table  # the distance has to shrink".to_owned()];
            findings.push(bad(check, format!("{name} is {lag} entries behind"), fixes));
        }
        let started = now.get("process_start_time_seconds");
        let hours = started.map_or(0.0, |started| (unix_ms() as f64 / 1000.0 - started) / 3600.0);
        let changes = now.get("etcd_server_leader_changes_seen_total").unwrap_or_default() - 1.0;
        if changes >= LEADER_CHANGES_MAX_PER_HOUR && changes > hours * LEADER_CHANGES_MAX_PER_HOUR {
            let text =
                format!("{name} has seen the leader change {changes} times since it started: writes wait each time");
            let fixes = ["dipperctl doctor --watch 1m  # a slow disk or network is named below".to_owned()];
            findings.push(bad(check, text, fixes));
        }
    }
    if findings.is_empty() {
        let leader = reachable(cluster).find(|(member, report)| report.status.leader == member.id);
        findings.extend(
            leader.map(|(member, report)| ok(check, format!("{} leads in term {}", member.name, report.status.term))),
        );
    }
    findings
}

/// Groups member names by the value that they report.
fn group_by_value<'a>(values: impl Iterator<Item = (&'a Member, &'a str)>) -> BTreeMap<&'a str, Vec<&'a str>> {
    let mut by_text = BTreeMap::<_, Vec<_>>::new();
    for (member, text) in values {
        by_text.entry(text).or_default().push(member.name.as_str());
    }
    by_text
}

fn format_groups(values: &BTreeMap<&str, Vec<&str>>) -> String {
    let each = values.iter().map(|(text, names)| {
        let text = if text.is_empty() { "nothing" } else { text };
        format!("{text} at {}", names.join(", "))
    });
    each.collect::<Vec<_>>().join("; ")
}

pub fn versions(cluster: &Cluster) -> Vec<Finding> {
    let check = "version";
    let versions =
        reachable(cluster).filter_map(|(member, report)| Some((member, report.config.as_ref()?.version.as_str())));
    let values = group_by_value(
        versions.map(|(member, version)| (member, if version.is_empty() { "an earlier one" } else { version })),
    );
    match values.len() {
        0 => Vec::new(),
        1 => vec![ok(
            check,
            format!("{} everywhere", values.keys().next().copied().unwrap_or_default()),
        )],
        _ => {
            let text = format!("an upgrade is not complete: {}", format_groups(&values));
            vec![bad(
                check,
                text,
                [
                    "dipper --version  # on each machine; install the same package, and restart one after the other"
                        .to_owned(),
                ],
            )]
        }
    }
}

pub fn flags(cluster: &Cluster) -> Vec<Finding> {
    let check = "flags";
    let member_flags: Vec<_> = reachable(cluster)
        .filter_map(|(member, report)| Some((member, &report.config.as_ref()?.flags)))
        .filter(|(_, flags)| !flags.is_empty())
        .collect();
    let mismatches = COMMON_FLAGS.iter().filter_map(|flag| {
        let values = group_by_value(
            member_flags
                .iter()
                .map(|(member, flags)| (*member, flags.get(*flag).map_or("", String::as_str))),
        );
        let fixes = [format!(
            "sudoedit /etc/default/dipper  # the same --{flag} everywhere, then restart one member after the other"
        )];
        (values.len() > 1).then(|| bad(check, format!("--{flag} differs: {}", format_groups(&values)), fixes))
    });
    let mismatches: Vec<_> = mismatches.collect();
    if mismatches.is_empty() && member_flags.len() > 1 {
        return vec![ok(check, "the same where they have to be")];
    }
    mismatches
}

pub fn alarms(cluster: &Cluster) -> Vec<Finding> {
    let name = |id| {
        let member = cluster.members.iter().find(|member| member.id == id);
        member.map_or_else(|| format!("{id:x}"), |member| member.name.clone())
    };
    let findings = cluster.alarms.iter().map(|alarm| {
        let name = name(alarm.member_id);
        match alarm.alarm() {
            AlarmType::Corrupt if alarm.member_id == 0 => bad(
                "alarm",
                "the cluster serves nobody: `dipperctl move` has closed it, or its members' states differ".to_owned(),
                ["journalctl -u dipper | grep 'states of members differ'  # if so, restore a backup".to_owned()],
            ),
            AlarmType::Corrupt => bad(
                "alarm",
                format!("the state of {name} is wrong, and it has ended"),
                [format!(
                    "dipperctl member replace {name}  # then `dipperctl alarm disarm`"
                )],
            ),
            _ => bad(
                "alarm",
                format!("the quota or a disk of {name} is full: writes that add data are refused"),
                [
                    format!("df -h  # where {name} is"),
                    "dipperctl del --prefix PREFIX  # of keys that nobody needs; the alarm ends by itself".to_owned(),
                ],
            ),
        }
    });
    findings.collect()
}
