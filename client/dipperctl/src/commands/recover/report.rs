//! Prints the plan and the result of a recovery, as text or as one line of JSON each.

use proto::{
    node::{Lineage, RunningMember},
    recovery::{Plan, SurveyedMember, surveyed_member::State},
};
use serde_json::{Value, json};

use crate::{failure::Failure, output::Output};

/// Returns the member's name, or its hexadecimal ID if it has never started.
pub fn name(member: &SurveyedMember) -> String {
    match member.name.as_str() {
        "" => format!("{:x}", member.id),
        name => name.to_owned(),
    }
}

/// Prints the members, and what a recovery with the `chosen` one does.
pub fn plan(
    output: Output,
    (cluster_id, plan): (u64, &Plan),
    chosen: Option<(&SurveyedMember, &RunningMember)>,
    refusal: &str,
) -> Result<(), Failure> {
    let mut lines = vec![format!("Members of cluster {cluster_id:016x}:")];
    let names = plan.members.iter().map(|member| name(member).chars().count());
    let width = names.max().unwrap_or(0);
    let line = |member: &SurveyedMember| format!("  {:width$}  {:16x}  {}", name(member), member.id, state(member));
    lines.extend(plan.members.iter().map(line));
    if let Some((member, report)) = chosen {
        lines.push(format!("\nPlan: {} becomes the only member.", name(member)));
        lines.extend(
            effects(plan, member, report)
                .iter()
                .map(|effect| format!("  - {effect}")),
        );
    }
    let json = json!({
        "cluster_id": format!("{cluster_id:x}"),
        "members": plan.members.iter().map(member_json).collect::<Vec<_>>(),
        "chosen": chosen.map(|(member, _)| json!({"id": format!("{:x}", member.id), "name": member.name})),
        "kept_revision": chosen.map(|(_, report)| report.revision),
        "raised_revision": Some(plan.raised_revision).filter(|revision| *revision != 0),
        "archive_error": Some(&plan.archive_error).filter(|error| !error.is_empty()),
        "automatic_membership": plan.is_automatic,
        "refusal": Some(refusal).filter(|refusal| !refusal.is_empty()),
    });
    output.lines(&lines, &json.to_string())
}

/// Prints that `member` serves alone.
pub fn recovered(output: Output, plan: &Plan, member: &SurveyedMember, now: &RunningMember) -> Result<(), Failure> {
    let next = if plan.is_automatic {
        "The other members rejoin when they run. Check their progress with 'dipperctl doctor'."
    } else {
        "Add each other member with 'dipperctl member add NAME --learner --peer-urls URL', start it with an empty data \
         directory, and promote it."
    };
    let text = format!(
        "Recovered: {} serves at revision {}.\n{next}",
        name(member),
        now.revision
    );
    let json = json!({"recovered": {"id": format!("{:x}", member.id), "name": member.name, "revision": now.revision}});
    output.line(&text, &json.to_string())
}

fn state(member: &SurveyedMember) -> String {
    let detail = &member.detail;
    let text = match (member.state(), &member.report) {
        (_, Some(report)) => running(report),
        (State::Unreachable | State::Running, _) => format!("unreachable: {detail}"),
        (State::NoReport, _) => {
            "responds, but runs an earlier release, is still starting or has lost its files".to_owned()
        }
        (State::OtherCluster, _) => format!("a member of another cluster, {detail}, responds at its URL"),
        (State::Empty, _) => "waiting: it has no data".to_owned(),
        (State::Damaged, _) => "waiting: its data is damaged, or has another history".to_owned(),
        (State::Removed, _) => "waiting: it was removed".to_owned(),
    };
    if member.is_learner { text + " (learner)" } else { text }
}

fn running(report: &RunningMember) -> String {
    let has_table = report.table.as_ref().is_some_and(|table| !table.members.is_empty());
    let Some((term, index)) = report.lineage.as_ref().map(Lineage::end).filter(|_| has_table) else {
        return "running, without data".to_owned();
    };
    let notes = [
        (report.is_fenced, ", fenced: its disk was rolled back"),
        (report.is_healthy, ", has a leader"),
    ];
    let notes: String = notes
        .iter()
        .filter(|(applies, _)| *applies)
        .map(|(_, note)| *note)
        .collect();
    format!("revision {}, last entry {index} of term {term}{notes}", report.revision)
}

fn effects(plan: &Plan, chosen: &SurveyedMember, kept: &RunningMember) -> Vec<String> {
    let mut effects = vec![format!(
        "Kept: all writes up to revision {}, and any later ones in its log.",
        kept.revision
    )];
    let others = || plan.members.iter().filter(|member| member.id != chosen.id);
    let is_ahead = |report: &RunningMember| match (&kept.lineage, &report.lineage) {
        (Some(kept), Some(other)) => other.last_index > 0 && !kept.supersedes(other),
        _ => false,
    };
    let ahead = others().filter(|member| member.report.as_ref().is_some_and(is_ahead));
    effects
        .extend(ahead.map(|member| format!("LOST: the writes that {} has and {} lacks.", name(member), name(chosen))));
    let unknown: Vec<String> = others().filter(|m| m.report.is_none() && m.id != 0).map(name).collect();
    if !unknown.is_empty() {
        effects.push(format!(
            "May be lost: later writes that {} acknowledged. If their data still exists, start them instead.",
            unknown.join(", ")
        ));
    }
    effects.push(match plan.raised_revision {
        0 => "The revision stays, because this cluster follows another one.".to_owned(),
        raised => {
            format!("The revision is raised to about {raised} and all history is compacted, so watchers reload.")
        }
    });
    effects.push(if plan.is_automatic {
        "The other members are removed, and rejoin when they run. One that may hold lost writes keeps its data in \
         diverged/."
            .to_owned()
    } else {
        "The other members are removed, and exit. Their data stays in place. Add them again with 'dipperctl member add'."
            .to_owned()
    });
    effects
}

fn member_json(member: &SurveyedMember) -> Value {
    let report = member.report.as_ref();
    let last = report.and_then(|report| report.lineage.as_ref()).map(Lineage::end);
    json!({
        "id": format!("{:x}", member.id),
        "name": member.name,
        "peer_urls": member.peer_urls,
        "is_learner": member.is_learner,
        "state": member.state().as_str_name().to_ascii_lowercase(),
        "detail": member.detail,
        "revision": report.map(|report| report.revision),
        "last_term": last.map(|(term, _)| term),
        "last_index": last.map(|(_, index)| index),
        "is_fenced": report.map(|report| report.is_fenced),
        "has_leader": report.map(|report| report.is_healthy),
    })
}
