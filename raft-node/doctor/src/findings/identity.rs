//! Checks that the endpoints and members are one cluster with one history, and that each member runs only once.

use std::collections::{BTreeMap, BTreeSet};

use display::quote;

use super::{Finding, advice, bad};
use crate::{Cluster, MemberReport};

const CHECK: &str = "members";
/// Two start times of one process differ by less than this, although each is computed from the host's boot time.
const START_TIME_ERROR_SECONDS: f64 = 1.5;

/// A running process, reached as a member, as an endpoint or as both.
struct Process<'a> {
    name: &'a str,
    url: &'a str,
    report: &'a MemberReport,
}

impl Process<'_> {
    fn id(&self) -> Option<u64> {
        self.report.now.member_id()
    }

    fn number(&self, series: &str) -> f64 {
        self.report.now.get(series).unwrap_or_default()
    }

    /// Returns whether `other` has the same cluster ID and member ID.
    fn has_identity_of(&self, other: &Self) -> bool {
        self.report.cluster_id == other.report.cluster_id && self.id() == other.id()
    }

    fn is_same_as(&self, other: &Self) -> bool {
        let [own, others] = [self, other].map(|process| process.number("process_start_time_seconds"));
        self.has_identity_of(other) && (own - others).abs() < START_TIME_ERROR_SECONDS
    }

    /// Returns whether both samples have the same value of `series`.
    fn is_constant(&self, series: &str) -> bool {
        let now = self.report.now.get(series);
        now.is_some() && now == self.report.before.get(series)
    }

    /// Returns the leader that the process has had in both samples.
    fn steady_leader(&self) -> Option<u64> {
        let is_steady =
            self.is_constant("etcd_server_has_leader") && self.is_constant("etcd_server_leader_changes_seen_total");
        Some(self.report.status.leader).filter(|leader| *leader != 0 && is_steady)
    }

    fn knows(&self, member: u64) -> bool {
        self.id() == Some(member) || self.report.now.peers().any(|(id, _)| id == member)
    }

    /// Returns whether the two follow different leaders for a reason other than an election that one has yet to notice.
    fn is_split_from(&self, other: &Self) -> bool {
        let (Some(own), Some(others)) = (self.steady_leader(), other.steady_leader()) else {
            return false;
        };
        let both_lead = self.id() == Some(own) && other.id() == Some(others);
        own != others && (both_lead || !self.knows(others) || !other.knows(own))
    }
}

pub fn identity(cluster: &Cluster) -> Vec<Finding> {
    let processes = processes(cluster);
    let mut findings = duplicates(cluster);
    findings.extend(two_clusters(&processes).or_else(|| two_histories(&processes)));
    findings.extend(two_processes(&processes));
    findings
}

fn processes(cluster: &Cluster) -> Vec<Process<'_>> {
    let members = cluster.reports().map(|(member, report)| Process {
        name: &member.name,
        url: &member.endpoint,
        report,
    });
    let endpoints = cluster.endpoints.iter().filter_map(|endpoint| {
        let (url, report) = (endpoint.url.as_str(), endpoint.report.as_ref().ok()?);
        let name = report.flag("name").unwrap_or("a member");
        Some(Process { name, url, report })
    });
    let mut processes: Vec<Process<'_>> = Vec::new();
    for process in members
        .chain(endpoints)
        .filter(|process| process.report.cluster_id != 0)
    {
        if !processes.iter().any(|known| known.is_same_as(&process)) {
            processes.push(process);
        }
    }
    processes
}

fn two_clusters(processes: &[Process<'_>]) -> Option<Finding> {
    let clusters = group(processes, |process| Some(process.report.cluster_id));
    let each = clusters
        .iter()
        .map(|(id, side)| format!("cluster {id:x} {}", describe(side)));
    let each = each.collect::<Vec<_>>().join("; ");
    let text = format!("The endpoints belong to {} clusters: {each}", clusters.len());
    (clusters.len() > 1).then(|| keep_one(bad(CHECK, text)))
}

fn two_histories(processes: &[Process<'_>]) -> Option<Finding> {
    let is_split = |process: &Process<'_>| processes.iter().any(|other| process.is_split_from(other));
    let sides = group(processes, Process::steady_leader);
    let each = sides
        .iter()
        .map(|(id, side)| format!("leader {id:x} {}", describe(side)));
    let each = each.collect::<Vec<_>>().join("; ");
    let text = format!(
        "{} clusters with the same cluster ID accept different writes: {each}",
        sides.len()
    );
    let cause = "One side was forced or restored while the other was unreachable. With automatic membership and one list \
                 of members, one side gives way within seconds and keeps its data in diverged/. Otherwise:";
    processes
        .iter()
        .any(is_split)
        .then(|| keep_one(bad(CHECK, text).step(cause)))
}

fn group<'a>(
    processes: &'a [Process<'a>],
    key: impl Fn(&Process<'a>) -> Option<u64>,
) -> BTreeMap<u64, Vec<&'a Process<'a>>> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for (key, process) in processes.iter().filter_map(|process| Some((key(process)?, process))) {
        groups.entry(key).or_default().push(process);
    }
    groups
}

/// Describes one of several clusters by what an operator needs in order to choose between them.
fn describe(side: &[&Process<'_>]) -> String {
    let highest = |series| side.iter().map(|process| process.number(series)).fold(0.0, f64::max);
    let members: Vec<_> = side.iter().map(|one| format!("{} at {}", one.name, one.url)).collect();
    format!(
        "(revision {}, {} keys) has {}",
        highest("etcd_debugging_mvcc_current_revision"),
        highest("etcd_debugging_mvcc_keys_total"),
        members.join(", ")
    )
}

fn keep_one(finding: Finding) -> Finding {
    finding
        .step("Choose the cluster that has your data, and give clients only its endpoints.")
        .shell_step(
            "If the other has writes that you need, save them:",
            "dipperctl --endpoints=ITS_URL snapshot save other.db",
        )
        .step("Stop the members of the other cluster, and move their --data-dir and --wal-dir away.")
        .step("With automatic membership, start them empty with the full list of members. They then rejoin.")
        .step("Otherwise, run doctor again with the endpoints of the chosen cluster, and replace or add them.")
}

fn two_processes(processes: &[Process<'_>]) -> Vec<Finding> {
    // A restart between the samples of a member and of its endpoint also yields two start times.
    let steady = processes
        .iter()
        .filter(|process| process.is_constant("process_start_time_seconds"));
    let steady: Vec<_> = steady.collect();
    let twin = |(index, process): (usize, &&Process<'_>)| {
        let mut earlier = steady[..index].iter();
        let other = earlier.find(|other| other.has_identity_of(process) && other.url != process.url)?;
        let text = format!(
            "Two processes run as {}: at {} and at {}",
            other.name, other.url, process.url
        );
        let step = "One runs on a copy of the data directory. Stop it, or remove it from the endpoints of all clients.";
        Some(bad(CHECK, text).step(step))
    };
    steady.iter().enumerate().filter_map(twin).collect()
}

/// Reports the second processes that the members refuse at their peer ports.
fn duplicates(cluster: &Cluster) -> Vec<Finding> {
    let notices = cluster.reports().filter_map(|(_, report)| report.notices());
    let duplicates: BTreeSet<_> = notices.flat_map(|notices| &notices.duplicates).collect();
    let finding = |(id, address): (&u64, &String)| {
        let name = &cluster.member(*id)?.name;
        let text = format!("A second process at {address} uses the identity of {name}. The members refuse it");
        Some(advice(CHECK, text).step(format!(
            "It runs on a copy of the data directory of {}. Stop it, or give the copies their own list of members.",
            quote(name)
        )))
    };
    duplicates.into_iter().filter_map(finding).collect()
}
