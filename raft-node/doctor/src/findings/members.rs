//! Checks the quorum, each member's availability, and how many failures the cluster tolerates.

use std::cmp::Ordering;

use proto::{LAST_RELEASE, STANDBY_LAG_MAX};

use super::{Finding, advice, alarms::is_corrupt, bad, membership::is_automatic, ok, quoted_name, series_values};
use crate::{Cluster, Command, Endpoint, Fix, Member, MemberReport, NoReport, cluster::Liveness};

const CHECK: &str = "members";

pub fn availability(cluster: &Cluster) -> Vec<Finding> {
    let mut findings = Vec::new();
    let (running, voters) = (cluster.running_voters(), cluster.voters().count());
    let fenced = cluster
        .reports()
        .filter(|(member, report)| !member.is_learner && report.is_fenced());
    let fenced = fenced.count();
    if running < cluster.quorum() {
        let text = format!(
            "No quorum: {running} of {voters} voting members reachable, {} needed. Writes fail",
            cluster.quorum()
        );
        findings.push(restore_quorum(bad(CHECK, text), cluster.is_dipper()));
    } else if running < voters && running - fenced < cluster.quorum() {
        let text = format!(
            "No quorum: {running} of {voters} voting members reachable, of which {fenced} on an old copy of the data. \
             Writes fail"
        );
        findings.push(restore_quorum(bad(CHECK, text), cluster.is_dipper()));
    }
    for member in &cluster.members {
        if cluster.is_outdated(member) {
            findings.push(outdated(member));
        } else if let Err(no_report) = &member.report {
            findings.push(without_report(cluster, member, no_report));
        }
    }
    // A member that has not been added yet is known only as an endpoint.
    let is_listed = |endpoint: &NoReport| {
        let mut silent = cluster.members.iter().filter_map(|member| member.report.as_ref().err());
        silent.any(|member| member.cause == endpoint.cause)
    };
    let unlisted = no_reports(&cluster.endpoints).filter(|endpoint| !is_listed(endpoint));
    findings.extend(unlisted.filter_map(waiting_endpoint));
    if findings.is_empty() {
        let text = match &cluster.members[..] {
            [only] => format!("{} is running", only.name),
            all => format!("All {} members are running", all.len()),
        };
        let learners = cluster.members.iter().filter(|member| member.is_learner);
        let learners = learners.map(|member| format!(". {} is a learner", member.name));
        findings.push(ok(CHECK, text + &learners.collect::<String>()));
    }
    findings.extend(without_metrics(cluster));
    let relayed = cluster
        .members
        .iter()
        .filter(|member| member.is_relayed && !cluster.is_outdated(member));
    let relayed: Vec<_> = relayed.map(|member| member.name.as_str()).collect();
    if !relayed.is_empty() {
        let text = format!(
            "dipperctl cannot reach {} directly. Another member supplied the status",
            relayed.join(", ")
        );
        let step = "This is normal behind a port-forward or a load balancer. Otherwise, check --advertise-client-urls.";
        findings.push(advice(CHECK, text).step(step));
    }
    findings
}

pub fn standby(cluster: &Cluster) -> Vec<Finding> {
    if !series_values(cluster, "dipper_standby").any(|(_, value)| value > 0.0) {
        return Vec::new();
    }
    let source = match &cluster.source_endpoints[..] {
        [] => String::new(),
        endpoints => format!(" at {}", endpoints.join(",")),
    };
    let text = format!("This cluster is a standby that follows another{source}, so it rejects writes from clients");
    let opening = "To open it for writes, see docs/operate/standby.md.";
    // A member that lags has missed heartbeats.
    let lags = series_values(cluster, "dipper_standby_lag_seconds").map(|(_, lag)| lag);
    vec![match lags.reduce(f64::min) {
        Some(lag) if lag > STANDBY_LAG_MAX.as_secs_f64() => {
            let text = format!(
                "This standby was last current {} ago, and may lack the later writes of its source{source}",
                display::seconds(lag)
            );
            bad("standby", text)
                .shell_step(
                    "Check the source, and dipperctl follow on its host:",
                    "journalctl -u dipper-follow",
                )
                .step("If the source is lost, open the standby with dipperctl follow --end (docs/operate/standby.md).")
        }
        Some(_) => advice(CHECK, text).step(opening),
        None => advice(CHECK, text).step(format!(
            "Until its cluster version rises, its lag is not checked. {opening}"
        )),
    }]
}

fn outdated(member: &Member) -> Finding {
    let (name, url) = (&member.name, &member.peer_url);
    let order = member
        .report
        .as_ref()
        .ok()
        .and_then(MemberReport::compare_with_last_release);
    if order == Some(Ordering::Less) {
        let text = format!("{name} ({url}) runs an older release than {LAST_RELEASE}, so the newer members refuse it");
        return bad(CHECK, text).step(format!(
            "Upgrade all such members to {LAST_RELEASE} first, or stop all members and start them with the newest release."
        ));
    }
    let text = format!(
        "{name} ({url}) runs an older release, which cannot read this cluster's data, so the other members refuse it"
    );
    bad(CHECK, text).step("Install the version of the other members on its host, and restart it.")
}

fn without_metrics(cluster: &Cluster) -> Option<Finding> {
    let silent = cluster.reports().filter(|(_, report)| report.now.is_empty());
    let names: Vec<_> = silent.map(|(member, _)| member.name.as_str()).collect();
    let text = format!(
        "Most checks were skipped for {}: /metrics cannot be read",
        names.join(", ")
    );
    let step = "Check that the client URLs serve /metrics, and that no proxy blocks it.";
    (!names.is_empty()).then(|| advice(CHECK, text).step(step))
}

/// Diagnoses a cluster whose member list is unavailable, from the pages of the endpoints that need no login. Returns
/// nothing if an endpoint has a leader, because the failure then has another cause.
pub fn without_members(endpoints: &[Endpoint]) -> Vec<Finding> {
    let running = endpoints
        .iter()
        .filter_map(|one| Some((&one.url, one.report.as_ref().ok()?)));
    let running: Vec<_> = running.collect();
    if running.iter().any(|(_, report)| report.now.has_leader() != Some(false)) {
        return Vec::new();
    }
    let mut findings = Vec::new();
    if !running.is_empty() {
        let text = "No quorum at these endpoints, so writes and logins fail. The other checks were skipped";
        let step = "To see which members, run doctor on a voter's endpoint. With authentication, add a valid --user.";
        let finding = bad(CHECK, text).step(step);
        findings.push(restore_quorum(
            finding,
            running.iter().any(|(_, report)| report.is_dipper()),
        ));
    }
    findings.extend(running.iter().map(|(url, report)| {
        let peers = report.now.connected_peers().count();
        let text = format!("{url} has no leader, and is connected to {peers} of the other members");
        bad("leader", text)
    }));
    findings.extend(no_reports(endpoints).map(|none| waiting_endpoint(none).unwrap_or_else(|| closed(none))));
    findings
}

fn no_reports(endpoints: &[Endpoint]) -> impl Iterator<Item = &NoReport> {
    endpoints.iter().filter_map(|endpoint| endpoint.report.as_ref().err())
}

fn closed(NoReport { url, cause }: &NoReport) -> Finding {
    bad(CHECK, format!("No member responds at {url}: {cause}"))
        .step("If the member is stopped, start it. If it exits, the last line of its log says why.")
        .step("A member that waits to start keeps its client port closed, and logs the reason.")
        .step("To see that reason here, add its peer URL, its --listen-metrics-urls or another member to --endpoints.")
}

fn waiting_endpoint(endpoint: &NoReport) -> Option<Finding> {
    Some(waiting(
        &format!("The member at {}", endpoint.url),
        endpoint.waiting_reason()?,
    ))
}

fn waiting(member: &str, reason: &str) -> Finding {
    if reason == NoReport::FULL_DISK {
        return bad("space", format!("{member} is paused, because {reason}"))
            .step("Free space or inodes on the disk, or enlarge it. The member then resumes automatically.");
    }
    bad("membership", format!("{member} is waiting to start: {reason}"))
        .step("It starts automatically once that is resolved, so a restart does not help.")
        .step("Start all configured members, with the same list of members, join secret and token.")
}

fn restore_quorum(finding: Finding, is_dipper: bool) -> Finding {
    finding
        .step("Start the members that are down, with their data, or repair the network between the members.")
        .step("Members cannot be added, removed or replaced without a quorum.")
        .steps(give_up(is_dipper, "If they or their data are gone for good"))
}

/// Returns the steps that continue without a quorum, introduced by `condition`.
pub(super) fn give_up(is_dipper: bool, condition: &str) -> Vec<Fix> {
    if !is_dipper {
        let step = format!("{condition}, restart one survivor with --force-new-cluster. See docs/operate/recover.md.");
        return vec![Fix::Manual(step)];
    }
    let step = format!(
        "{condition}, run dipperctl recover. It shows what may be lost, and asks first (docs/operate/recover.md):"
    );
    vec![Fix::Manual(step), Fix::Recover]
}

fn without_report(cluster: &Cluster, member: &Member, no_report: &NoReport) -> Finding {
    let (name, NoReport { url, cause }) = (&member.name, no_report);
    if let Some(reason) = no_report.waiting_reason() {
        return waiting(name, reason);
    }
    if cause == NoReport::OTHER_CLUSTER {
        let finding = bad(CHECK, format!("{name} is missing at {url}: {cause}"))
            .step("Keep clients away from it. If it has writes that you need, save a snapshot from it.")
            .step("Stop it, and move its --data-dir and --wal-dir away.");
        return finding.steps(replace(cluster, member, "Unless you have the former data directory"));
    }
    match (cluster.liveness(member), member.has_started) {
        (Liveness::Reported | Liveness::Connected, false) => advice(CHECK, format!("Member {name} is joining")),
        (Liveness::Reported | Liveness::Connected, true) => advice(
            CHECK,
            format!("{name} is connected to the cluster, but was not checked: no status from {url}: {cause}"),
        ),
        (Liveness::Unknown, true) => {
            let text = format!("{name} may be down, or only unreachable from this host at {url}: {cause}");
            advice(CHECK, text).step("Run dipperctl doctor on a host that can reach every client URL.")
        }
        (Liveness::Down | Liveness::Unknown, false) => {
            let text = format!("Member {name} ({}) was added but has never started", member.peer_url);
            let finding = bad(CHECK, text).step("Start it with an empty data directory.");
            finding.steps(remove(cluster, member, "If it was added by mistake, remove it:"))
        }
        (Liveness::Down, true) => {
            let text = format!("{name} is unreachable at {url}: {cause}. No other member is connected to it");
            down(cluster, member, bad(CHECK, text))
        }
    }
}

fn down(cluster: &Cluster, member: &Member, finding: Finding) -> Finding {
    if is_corrupt(cluster, member.id) {
        return finding.step("Its data is corrupt, so a restart does not help. See the alarm below.");
    }
    let (name, unit) = (quoted_name(member), if cluster.is_dipper() { "dipper" } else { "etcd" });
    let finding = finding
        .shell_step(
            format!("On the host of {name}, read the log and restart the member:"),
            format!("journalctl -u {unit}"),
        )
        .steps([Fix::Shell(format!("systemctl restart {unit}"))]);
    finding.steps(replace(cluster, member, "If its data is lost"))
}

fn remove(cluster: &Cluster, member: &Member, step: &str) -> Vec<Fix> {
    if !cluster.can_commit() || is_automatic(cluster) {
        return Vec::new();
    }
    vec![Fix::Manual(step.to_owned()), Fix::Run(Command::Remove(member.id))]
}

/// Returns the steps that replace `member`, introduced by `condition`. There are none without a quorum.
pub(super) fn replace(cluster: &Cluster, member: &Member, condition: &str) -> Vec<Fix> {
    if is_automatic(cluster) {
        let step = format!("{condition}, start it with an empty data directory. It then rejoins automatically.");
        return vec![Fix::Manual(step)];
    }
    // etcd cannot replace a member, and Dipper replaces no learner.
    if member.is_learner || !cluster.is_dipper() {
        let step = format!("{condition}, remove it, and afterwards add a new member as a learner:");
        return remove(cluster, member, &step);
    }
    if !cluster.can_commit() {
        return Vec::new();
    }
    // The new member starts as a learner, so it needs a free learner slot.
    let learners = cluster.members.iter().filter(|member| member.is_learner);
    let learners: Vec<_> = learners.map(quoted_name).collect();
    if !learners.is_empty() && learners.len() >= learners_max(cluster) {
        let learners = learners.join(", ");
        return vec![
            Fix::Manual(format!(
                "{condition}, it must be replaced. If the learner {learners} is its replacement, start that."
            )),
            Fix::Manual(
                "Otherwise promote or remove the learner (see --max-learners), and run doctor again.".to_owned(),
            ),
        ];
    }
    let step = format!("{condition}, replace it and follow the instructions (add --peer-urls for a new host):");
    vec![Fix::Manual(step), Fix::Run(Command::Replace(member.id))]
}

fn learners_max(cluster: &Cluster) -> usize {
    let flags = cluster
        .reports()
        .filter_map(|(_, report)| report.config.as_ref()?.flags.get("max-learners"));
    flags.filter_map(|max| max.parse().ok()).min().unwrap_or(1)
}

pub fn fault_tolerance(cluster: &Cluster) -> Vec<Finding> {
    let voters = cluster.voters().count();
    let text = match voters {
        1 => "The cluster has 1 voting member, so it is unavailable whenever that member is down".to_owned(),
        2 => "The cluster has 2 voting members, so it is unavailable whenever either is down".to_owned(),
        even if even > 0 && even.is_multiple_of(2) => {
            format!("{even} voting members tolerate no more failures than {}", even - 1)
        }
        _ => return Vec::new(),
    };
    vec![advice(CHECK, text).steps(grow(cluster, voters))]
}

/// Returns the next step towards an odd number of voters. A new member always starts as a learner, because a voter
/// counts towards the quorum before it has started.
fn grow(cluster: &Cluster, voters: usize) -> Vec<Fix> {
    let is_running = |member| matches!(cluster.liveness(member), Liveness::Reported | Liveness::Connected);
    let is_healthy = |member| is_running(member) && member.has_started && !member.is_paused();
    if !cluster.can_commit() || !cluster.members.iter().all(is_healthy) || !cluster.alarms.is_empty() {
        return Vec::new();
    }
    let target = (voters + 1) | 1;
    if is_automatic(cluster) {
        let step =
            format!("Configure {target} members in --initial-cluster-file or --initial-cluster, and start them.");
        return vec![Fix::Manual(step)];
    }
    if let Some(learner) = cluster.members.iter().find(|member| member.is_learner) {
        let name = quoted_name(learner);
        let step = if voters == 1 {
            format!(
                "Once a host for a third member is ready, promote the learner {name} (2 members tolerate no failure):"
            )
        } else {
            format!("To grow to {target} voting members, promote the learner {name}:")
        };
        return vec![Fix::Manual(step), Fix::Run(Command::Promote(learner.id))];
    }
    let has_peer_tls = cluster.voters().any(|member| member.peer_url.starts_with("https:"));
    vec![
        Fix::Manual(format!(
            "To grow to {target} voting members, add a learner (fill in NAME and HOST), start it, and run doctor again:"
        )),
        Fix::Run(Command::AddLearner { has_peer_tls }),
    ]
}
