//! Checks which zone's loss would stop the cluster, and reports drained zones and the leader's placement.

use std::collections::{BTreeMap, BTreeSet};

use display::quote;

use super::{Finding, ROLLING_RESTART, advice, bad, ok};
use crate::{Cluster, Command, Fix, Member};

const CHECK: &str = "zones";
const SPREAD: &str = "Spread the voting members so that every zone has fewer than half of them, such as 1+1+1 or \
                      2+2+1. See docs/operate/membership.md#zones.";

pub fn zones(cluster: &Cluster) -> Vec<Finding> {
    if cluster.members.iter().all(|member| member.zone.is_empty()) {
        return Vec::new();
    }
    let mut findings: Vec<_> = unlabelled(cluster).into_iter().collect();
    findings.extend(similar_names(cluster));
    findings.extend(layout(cluster));
    // Without a quorum, the `members` and `leader` checks report that the cluster has already stopped.
    if cluster.voters().filter(|voter| is_healthy(cluster, voter)).count() >= cluster.quorum() {
        findings.extend(current_risk(cluster));
        if findings.is_empty() {
            findings.push(survives(cluster));
        }
    }
    findings.extend(cluster.drained_zones.iter().map(|zone| drained(cluster, zone)));
    findings.extend(empty_preferred_zones(cluster));
    findings.extend(placement(cluster));
    findings
}

fn unlabelled(cluster: &Cluster) -> Option<Finding> {
    let names: Vec<_> = voters_in(cluster, "").map(|voter| voter.name.as_str()).collect();
    (!names.is_empty()).then(|| {
        let text = format!(
            "No zone is set for {}, so it is unknown whether the cluster survives the loss of a zone",
            names.join(", ")
        );
        let step = "Start every voting member with --zone.";
        advice(CHECK, text).step(step).step(ROLLING_RESTART)
    })
}

/// Reports zones whose names differ only in case or punctuation. They are probably one failure domain.
fn similar_names(cluster: &Cluster) -> Vec<Finding> {
    let mut spellings = BTreeMap::<_, BTreeSet<_>>::new();
    for zone in cluster.members.iter().map(|member| member.zone.as_str()) {
        spellings.entry(significant(zone)).or_default().insert(zone);
    }
    let finding = |names: BTreeSet<&str>| {
        let names = Vec::from_iter(names).join(" and ");
        let text = format!("{names} count as different zones. If they are one, its loss may stop the cluster");
        let step = "Give all members of a zone the same spelling in --zone.";
        advice(CHECK, text).step(step).step(ROLLING_RESTART)
    };
    spellings
        .into_values()
        .filter(|names| names.len() > 1)
        .map(finding)
        .collect()
}

/// Returns `zone` in lower case and without punctuation, except between digits: `1-12` is not `11-2`.
fn significant(zone: &str) -> String {
    let mut letters = String::new();
    for word in zone.split(['-', '_', '.']) {
        let is_digit = |letter: char| letter.is_ascii_digit();
        if letters.ends_with(is_digit) && word.starts_with(is_digit) {
            letters.push('-');
        }
        letters.push_str(&word.to_ascii_lowercase());
    }
    letters
}

/// Reports the zones that the cluster cannot lose even while all voters are healthy.
fn layout(cluster: &Cluster) -> Vec<Finding> {
    let (zones, voters, quorum) = (voter_zones(cluster), cluster.voters().count(), cluster.quorum());
    let has_two_zones = zones.len() == 2 && voters_in(cluster, "").next().is_none();
    let mut findings = Vec::new();
    for zone in zones.iter().filter(|zone| is_essential(cluster, zone)) {
        let inside = voters_in(cluster, zone).count();
        let text = format!(
            "The loss of zone {zone} would stop the cluster: it has {inside} of {voters} voting members, and a \
             quorum is {quorum}"
        );
        let mut finding = advice(CHECK, text);
        if has_two_zones {
            finding = finding
                .step("2 zones are not enough: one has at least half of the voting members, so the other is no quorum.")
                .step("Without a third zone, run a following cluster in the second one, and fail over manually.");
        }
        findings.push(finding.step(SPREAD));
        if inside >= quorum && zones.len() > 1 {
            let text = format!("A quorum fits into zone {zone}, so an acknowledged write may exist only there");
            let step = format!(
                "Keep at most {} of the {voters} voting members in zone {}. Until then, its loss can lose writes.",
                quorum - 1,
                quote(zone)
            );
            findings.push(advice(CHECK, text).step(step));
        }
    }
    findings
}

/// Reports the zones that the cluster cannot lose only because voters are unavailable or drained. A drained voter still
/// votes, but it is about to be stopped.
fn current_risk(cluster: &Cluster) -> Option<Finding> {
    let is_dependable = |voter: &&Member| is_healthy(cluster, voter) && !cluster.is_drained(voter);
    let dependable = || cluster.voters().filter(is_dependable);
    let quorum = cluster.quorum();
    if dependable().count() < quorum {
        let text = format!(
            "The quorum depends on a drained zone. Healthy voting members in other zones: {}. Needed: {quorum}",
            dependable().count()
        );
        return Some(
            bad(CHECK, text).step("Do not stop a drained member until a quorum in the other zones is healthy."),
        );
    }
    let is_at_risk = |zone: &&str| dependable().filter(|voter| voter.zone != *zone).count() < quorum;
    let zones = voter_zones(cluster).into_iter();
    let at_risk: Vec<_> = zones
        .filter(|zone| is_at_risk(zone) && !is_essential(cluster, zone))
        .collect();
    if at_risk.is_empty() {
        return None;
    }
    let missing = cluster.voters().filter(|voter| !is_dependable(voter)).map(|voter| {
        let state = if is_healthy(cluster, voter) {
            "drained"
        } else {
            "unavailable"
        };
        format!("{} ({state})", voter.name)
    });
    let text = format!(
        "Without {}, the loss of zone {} would stop the cluster",
        missing.collect::<Vec<_>>().join(", "),
        at_risk.join(" or ")
    );
    Some(advice(CHECK, text).step("Bring these members back into service before any other maintenance."))
}

fn survives(cluster: &Cluster) -> Finding {
    let zones = voter_zones(cluster).into_iter();
    let counts = zones.map(|zone| format!("{} in {zone}", voters_in(cluster, zone).count()));
    let counts = counts.collect::<Vec<_>>().join(", ");
    let text = format!("The cluster survives the loss of any one zone. Voting members: {counts}");
    ok(CHECK, text)
}

fn drained(cluster: &Cluster, zone: &str) -> Finding {
    let mut finding = match leader(cluster).filter(|leader| leader.zone == zone) {
        Some(Member { name, .. }) => advice(
            CHECK,
            format!("Zone {zone} is drained, but still has the leader, {name}"),
        )
        .step("The leader moves once a voting member in another zone is healthy and has caught up."),
        None => advice(CHECK, format!("Zone {zone} is drained")),
    };
    if cluster.can_commit() {
        finding = finding
            .step("When the maintenance is finished, let leadership and clients return:")
            .steps([Fix::Run(Command::Undrain(zone.to_owned()))]);
    }
    finding
}

fn empty_preferred_zones(cluster: &Cluster) -> impl Iterator<Item = Finding> {
    let preferred = cluster.preferred_zones.iter();
    let empty = preferred.filter(|zone| voters_in(cluster, zone).next().is_none());
    empty.map(|zone| {
        advice(CHECK, format!("The preferred zone {zone} has no voting member")).shell_step(
            "Add a voting member there, or set the list without this zone:",
            "dipperctl zone prefer ZONE...",
        )
    })
}

/// Compares the leader's zone with the first preferred zone that is not drained and has a healthy voter.
fn placement(cluster: &Cluster) -> Option<Finding> {
    let Member { name, zone, .. } = leader(cluster)?;
    let can_lead = |voter: &Member| is_healthy(cluster, voter) && !cluster.is_drained(voter);
    let mut preferred = cluster.preferred_zones.iter();
    let best = preferred.find(|zone| voters_in(cluster, zone).any(can_lead))?;
    if zone == best {
        return Some(ok(
            CHECK,
            format!("The leader, {name}, is in the preferred zone {best}"),
        ));
    }
    let text = format!("The leader, {name}, is outside the preferred zone {best}, which has a healthy voting member");
    let finding = advice(CHECK, text)
        .step("The leader moves once that member has been healthy for 5 s, or for up to 5 minutes after failures.")
        .step(format!(
            "If it stays, check the members in zone {} for restarts, lag, slow disks and broken links.",
            quote(best)
        ));
    Some(finding)
}

/// Returns the member that reports itself as the leader of the highest term.
fn leader(cluster: &Cluster) -> Option<&Member> {
    let reports = cluster.reports();
    let leaders = reports.filter(|(member, report)| report.status.leader == member.id);
    Some(leaders.max_by_key(|(_, report)| report.status.term)?.0)
}

/// Returns whether `voter` can be part of a quorum: it is running, is not cut off from the leader in both samples, is
/// not paused, and has not been rolled back.
fn is_healthy(cluster: &Cluster, voter: &Member) -> bool {
    let Ok(report) = &voter.report else {
        return cluster.is_running(voter);
    };
    let has_leader = report.status.leader != 0 || report.before.has_leader() == Some(true);
    has_leader && !voter.is_paused() && report.now.get("dipper_rolled_back").unwrap_or_default() == 0.0
}

/// Returns whether the voters outside `zone` are too few for a quorum.
fn is_essential(cluster: &Cluster, zone: &str) -> bool {
    cluster.voters().filter(|voter| voter.zone != zone).count() < cluster.quorum()
}

fn voter_zones(cluster: &Cluster) -> BTreeSet<&str> {
    let zones = cluster.voters().map(|voter| voter.zone.as_str());
    zones.filter(|zone| !zone.is_empty()).collect()
}

fn voters_in<'a>(cluster: &'a Cluster, zone: &'a str) -> impl Iterator<Item = &'a Member> {
    cluster.voters().filter(move |voter| voter.zone == zone)
}
