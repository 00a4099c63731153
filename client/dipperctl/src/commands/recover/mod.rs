//! `recover`: makes one surviving member the cluster, after the permanent loss of a quorum.
//!
//! ```text
//!   plan --> confirmation --> tell every survivor the choice --> restart the chosen member --> wait until it serves
//! ```
//! Only the restart changes data, and the members check each step against the plan. The command keeps no state, so it
//! can be interrupted and repeated at any point.

mod report;
mod route;

use std::time::Duration;

use clap::Args;
use futures_util::future::join_all;
use host::snapshots::Import;
use proto::{
    node::{Lineage, RunningMember},
    recovery::{ContinueAlone, MakePlan, Plan, RecordChoice, SurveyedMember, recover_request::Step},
};
use tokio::time::{Instant, sleep};

use self::{report::name, route::Routes};
use crate::{
    args::global::Global,
    failure::{Exit, Failure},
    output::{Format, print_note},
    support::{confirmation::confirm, revisions},
};

/// Time for the chosen member to stop, replay its log and serve again.
const RESTART_TIMEOUT: Duration = Duration::from_mins(5);
const POLL_EVERY: Duration = Duration::from_millis(200);

#[derive(Debug, Args)]
pub struct Recover {
    /// Member that continues alone [default: the one with the newest history]
    #[arg(long, value_name = "NAME|ID", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    member: Option<String>,
    /// Highest revision that clients may have seen, if no reachable member and no archive shows it. The cluster
    /// continues 1,000,000,000 above the highest of these
    #[arg(long, value_name = "REVISION", value_parser = revisions::parser())]
    bump_above: Option<i64>,
    /// Recover without asking
    #[arg(short, long)]
    yes: bool,
}

impl Recover {
    pub async fn run(self, global: &Global) -> Result<(), Failure> {
        let output = global.output()?.require(Format::SIMPLE_AND_JSON)?;
        let routes = Routes::discover(global).await?;
        let step = Step::Plan(MakePlan {
            member: self.member.clone().unwrap_or_default(),
            reports: routes.reports().cloned().collect(),
        });
        let response = routes.send_to_any(step.clone()).await.map_err(failed)?;
        let mut plan = response.plan.unwrap_or_default();
        let planner = response.report.unwrap_or_default().id;
        let reached = consult_chosen(&routes, &mut plan, planner, step).await;
        plan.highest_revision = plan.highest_revision.max(self.bump_above.unwrap_or(0));
        if plan.raised_revision != 0 {
            let lowest = plan.highest_revision.saturating_add(Import::STEP);
            plan.raised_revision = plan.raised_revision.max(lowest);
        }
        let mut survivors = survivors(&plan);
        let chosen = survivors.find(|(member, _)| member.id == plan.chosen);
        report::plan(output, (routes.cluster_id, &plan), chosen, &response.refusal)?;
        let Some((member, before)) = chosen else {
            return Err(failed(format!("nothing was changed: {}", response.refusal)));
        };
        reached.map_err(|why| {
            failed(format!(
                "nothing was changed: {0} is unreachable from here: {why}. Run this command on the host of {0}, or add \
                 its client URL to --endpoints",
                name(member)
            ))
        })?;
        if self.bump_above.is_none() {
            check_archive_was_read(&plan)?;
        }
        revisions::warn_if_long(plan.raised_revision);
        if !self.yes {
            let question = format!(
                "Make {} the only member of cluster {:016x}?",
                name(member),
                routes.cluster_id
            );
            confirm(&question, "nothing was changed", "recover")?;
        }
        announce(&routes, &plan).await?;
        let (last_term, last_index) = before.lineage.as_ref().map_or_default(Lineage::end);
        let step = ContinueAlone {
            last_term,
            last_index,
            highest_revision: plan.highest_revision,
            is_named: self.member.is_some(),
        };
        let after = restart(&routes, (member, before), step).await?;
        report::recovered(output, &plan, member, &after)
    }
}

/// Returns the running members and their reports.
fn survivors(plan: &Plan) -> impl Iterator<Item = (&SurveyedMember, &RunningMember)> {
    (plan.members.iter()).filter_map(|member| Some((member, member.report.as_ref()?)))
}

/// Checks that the chosen member is reachable, and takes over the revisions of its own plan. It computes the new
/// revision, and its release or its archive may differ from those of the `planner`.
async fn consult_chosen(routes: &Routes<'_>, plan: &mut Plan, planner: u64, step: Step) -> Result<(), String> {
    let Some((member, _)) = survivors(plan).find(|(member, _)| member.id == plan.chosen) else {
        return Ok(());
    };
    let response = routes.send(member, (member.id != planner).then_some(step)).await?;
    if let Some(own) = response.plan.filter(|own| own.chosen == plan.chosen) {
        plan.highest_revision = plan.highest_revision.max(own.highest_revision);
        plan.raised_revision = own.raised_revision;
        if plan.archive_error.is_empty() {
            plan.archive_error = own.archive_error;
        }
    }
    Ok(())
}

/// Fails if the archive may show that the plan's new revision was used before.
fn check_archive_was_read(plan: &Plan) -> Result<(), Failure> {
    if plan.raised_revision == 0 || plan.archive_error.is_empty() {
        return Ok(());
    }
    Err(failed(format!(
        "nothing was changed: cannot read the archive: {0}. To recover without it, add --bump-above {1}. If the cluster \
         was restored or recovered after revision {1}, name the highest revision since then instead",
        plan.archive_error, plan.highest_revision
    )))
}

/// Tells every survivor which member was chosen.
async fn announce(routes: &Routes<'_>, plan: &Plan) -> Result<(), Failure> {
    let requests = survivors(plan).map(|(member, report)| async move {
        let step = Step::Choice(RecordChoice {
            chosen: plan.chosen,
            replaces: report.chosen,
        });
        (member, routes.send(member, Some(step)).await)
    });
    for (member, response) in join_all(requests).await {
        let name = name(member);
        match response {
            Ok(response) if response.refusal.is_empty() => {}
            Ok(response) => return Err(failed(format!("no data was changed: {}", response.refusal))),
            Err(why) if member.id == plan.chosen => {
                return Err(failed(format!(
                    "no data was changed: {name} is unreachable: {why}. Try again"
                )));
            }
            Err(why) => print_note(&format!(
                "Warning: cannot tell {name} which member was chosen: {why}. Do not run a second recovery there"
            )),
        }
    }
    Ok(())
}

/// Restarts the chosen member, and returns its report once it serves alone.
async fn restart(
    routes: &Routes<'_>,
    (member, before): (&SurveyedMember, &RunningMember),
    step: ContinueAlone,
) -> Result<RunningMember, Failure> {
    let (name, deadline) = (name(member), Instant::now() + RESTART_TIMEOUT);
    let forced_ms = |report: &RunningMember| report.lineage.as_ref().map(|lineage| lineage.forced_ms);
    print_note(&format!(
        "Restarting {name}. If this is interrupted, run the same command again."
    ));
    // Without a response the step may still have been taken, so only the member's report tells the outcome.
    let mut step = Some(Step::ContinueAlone(step));
    loop {
        let why = match routes.send(member, step.take()).await {
            Ok(response) => {
                let report = response.report.unwrap_or_default();
                let is_forced = forced_ms(&report) > forced_ms(before);
                if is_forced && report.is_healthy {
                    return Ok(report);
                }
                if !is_forced && !response.is_restarting && report.lineage.is_some() {
                    return Err(failed(match response.refusal.as_str() {
                        "" => format!("{name} runs again without having recovered. Check its log, and try again"),
                        refusal => format!("no data was changed: {refusal}"),
                    }));
                }
                "it has no leader yet".to_owned()
            }
            Err(why) => why,
        };
        if Instant::now() >= deadline {
            return Err(failed(format!(
                "{name} does not serve after {RESTART_TIMEOUT:?}: {why}. Check its log, and run this command again"
            )));
        }
        sleep(POLL_EVERY).await;
    }
}

fn failed(text: String) -> Failure {
    Failure::new(Exit::Error, text)
}
