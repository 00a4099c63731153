//! Checks quorum, and whether members agree on the leader, version, flags and state.

use std::collections::BTreeMap;

use proto::etcdserverpb::AlarmType;

use super::{Finding, advice, bad, reachable, well};
use crate::{Cluster, Member, Told, unix_ms};

const LEADER_CHANGES_MAX_PER_HOUR: f64 = 4.0;
/// Maximum lag in log entries. A member further behind has been down or is too slow.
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
    let about = "members";
    let voters: Vec<_> = cluster.members.iter().filter(|member| !member.is_learner).collect();
    let there = voters.iter().filter(|member| member.told.is_ok()).count();
    let mut findings = Vec::new();
    if there * 2 <= voters.len() {
        let text = format!(
            "only {there} of {} answer: no write succeeds before a majority is back",
            voters.len()
        );
        findings.push(bad(about, text, []));
    }
    for member in &cluster.members {
        let Member {
            id,
            name,
            has_started,
            endpoint,
            told,
            ..
        } = member;
        let Err(why) = told else { continue };
        findings.push(if *has_started {
            let mend = [
                format!("systemctl restart dipper  # where {name} is; `journalctl -u dipper` says why it ended"),
                format!("dipperctl member replace {name}  # if its machine or its disk is lost"),
            ];
            bad(about, format!("{name} does not answer at {endpoint}: {why}"), mend)
        } else {
            let mend = [format!("dipperctl member remove {id:x}  # if nobody starts it")];
            bad(about, format!("member {name} was added, and has never started"), mend)
        });
    }
    if findings.is_empty() {
        findings.push(well(about, format!("all {} answer", cluster.members.len())));
    }
    let add = "dipperctl member add NAME --peer-urls http://HOST:2380";
    match voters.len() {
        1 => findings.push(advice(
            about,
            "one member alone: nobody is served while it is away",
            add.to_owned(),
        )),
        even if even.is_multiple_of(2) => {
            let text = format!(
                "{even} members with a vote survive no more failures than {} would",
                even - 1
            );
            findings.push(advice(about, text, add.to_owned()));
        }
        _ => {}
    }
    findings
}

pub fn leader(cluster: &Cluster) -> Vec<Finding> {
    let about = "leader";
    let mut findings = Vec::new();
    for (Member { name, .. }, told) in reachable(cluster) {
        let Told { status, now, .. } = told;
        if status.leader == 0 {
            let mend = [format!(
                "ping HOST  # from where {name} is to the others; their peer ports must be open"
            )];
            findings.push(bad(about, format!("{name} knows no leader: its clients wait"), mend));
        }
        let highest = reachable(cluster).map(|(_, told)| told.status.applied_index).max();
        let behind = highest.unwrap_or_default().saturating_sub(status.applied_index);
        if behind > LAG_ENTRIES_MAX {
            let mend = ["dipperctl endpoint status --cluster -w table  # the distance has to shrink".to_owned()];
            findings.push(bad(about, format!("{name} is {behind} entries behind"), mend));
        }
        let started = now.get("process_start_time_seconds");
        let hours = started.map_or(0.0, |started| (unix_ms() as f64 / 1000.0 - started) / 3600.0);
        let changes = now.get("etcd_server_leader_changes_seen_total").unwrap_or_default() - 1.0;
        if changes >= LEADER_CHANGES_MAX_PER_HOUR && changes > hours * LEADER_CHANGES_MAX_PER_HOUR {
            let text =
                format!("{name} has seen the leader change {changes} times since it started: writes wait each time");
            let mend = ["dipperctl doctor --watch 1m  # a slow disk or network is named below".to_owned()];
            findings.push(bad(about, text, mend));
        }
    }
    if findings.is_empty() {
        let leads = reachable(cluster).find(|(member, told)| told.status.leader == member.id);
        findings.extend(
            leads.map(|(member, told)| well(about, format!("{} leads in term {}", member.name, told.status.term))),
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
    let about = "version";
    let told = reachable(cluster).filter_map(|(member, told)| Some((member, told.start.as_ref()?.version.as_str())));
    let values = group_by_value(
        told.map(|(member, version)| (member, if version.is_empty() { "an earlier one" } else { version })),
    );
    match values.len() {
        0 => Vec::new(),
        1 => vec![well(
            about,
            format!("{} everywhere", values.keys().next().copied().unwrap_or_default()),
        )],
        _ => {
            let text = format!("an upgrade is not complete: {}", format_groups(&values));
            vec![bad(
                about,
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
    let about = "flags";
    let told: Vec<_> = reachable(cluster)
        .filter_map(|(member, told)| Some((member, &told.start.as_ref()?.flags)))
        .filter(|(_, flags)| !flags.is_empty())
        .collect();
    let differ = COMMON_FLAGS.iter().filter_map(|flag| {
        let values = group_by_value(
            told.iter()
                .map(|(member, flags)| (*member, flags.get(*flag).map_or("", String::as_str))),
        );
        let mend = [format!(
            "sudoedit /etc/default/dipper  # the same --{flag} everywhere, then restart one member after the other"
        )];
        (values.len() > 1).then(|| bad(about, format!("--{flag} differs: {}", format_groups(&values)), mend))
    });
    let differ: Vec<_> = differ.collect();
    if differ.is_empty() && told.len() > 1 {
        return vec![well(about, "the same where they have to be")];
    }
    differ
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
