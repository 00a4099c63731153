//! A running member's part in `dipperctl recover`.
//!
//! ```text
//!   MakePlan        any member      surveys the members, and chooses one
//!   RecordChoice    every survivor  stores the choice, until it next has a leader
//!   ContinueAlone   the chosen one  surveys again, stops, and runs its program again with an `Order`
//! ```
//! All steps arrive on the client port, which checks that the caller is root. The peer port only serves reports.

pub mod force_new_cluster;
pub mod lost_files;
pub mod survey;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use archive::Archive;
use host::{
    MemberId,
    data_dir::{ChoiceFile, DataDir},
    snapshots::Import,
};
use proto::{
    Error,
    node::{Lineage, RunningMember},
    recovery::{ContinueAlone, MakePlan, Plan, RecordChoice, RecoverRequest, RecoverResponse, recover_request::Step},
};
use slog::warn;
use tokio::time::timeout;

use self::{force_new_cluster::raised_revision, survey::Survey};
use super::{Node, auto::Automatic, blocking::blocking};
use crate::{
    config::Config,
    ending::{End, Ending, Order},
    limits,
};

const CHANGED: &str = "has changed since the plan was made. Run the command again";

/// A member's state of an unfinished recovery.
pub struct Recovery {
    incarnation: String,
    archive: Option<Archive>,
    auto: Option<Arc<Automatic>>,
    /// The file, and the ID that it holds or 0.
    choice: Mutex<(ChoiceFile, u64)>,
}

impl Recovery {
    pub fn open(data_dir: &DataDir, config: &Config, auto: Option<Arc<Automatic>>) -> Arc<Self> {
        let file = data_dir.choice_file();
        let chosen = file.read();
        Arc::new(Self {
            incarnation: data_dir.incarnation.to_string(),
            archive: config.archive.as_ref().map(|(archive, _)| archive.clone()),
            auto,
            choice: Mutex::new((file, chosen)),
        })
    }

    /// Returns the archive of `--backup-to`.
    pub fn archive(&self) -> Option<&Archive> {
        self.archive.as_ref()
    }

    fn choice(&self) -> MutexGuard<'_, (ChoiceFile, u64)> {
        self.choice.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the archive's highest revision, or 0 without an archive. It may be from a history that no survivor has.
    async fn archived_revision(&self) -> Result<i64, String> {
        let Some(archive) = &self.archive else {
            return Ok(0);
        };
        let limit = limits::RECOVERY_ARCHIVE_TIMEOUT;
        match timeout(limit, archive.highest_revision()).await {
            // A member that has never seen the archive cannot tell an unmounted share from an empty directory.
            Ok(Ok(0)) => Err(format!("{} is empty or not mounted", archive.name())),
            Ok(read) => read.map_err(|error| error.to_string()),
            Err(_) => Err(format!("{} did not respond within {limit:?}", archive.name())),
        }
    }

    /// Returns what this member holds, and which member it knows to be chosen.
    pub fn report(&self, node: &Node) -> RunningMember {
        RunningMember {
            chosen: self.choice().1,
            ..node.report()
        }
    }

    pub async fn take_step(self: &Arc<Self>, node: &Node, request: RecoverRequest) -> Result<RecoverResponse, Error> {
        let is_addressed =
            (request.cluster_id, request.member_id) == (node.identity.cluster_id, node.identity.member_id);
        let (plan, refusal) = match request.step.filter(|_| is_addressed) {
            None => (None, None),
            Some(Step::Plan(step)) => self
                .make_plan(node, step)
                .await
                .map(|(plan, refusal)| (Some(plan), refusal))?,
            Some(Step::Choice(step)) => (None, self.record_choice(node, step).await?.err()),
            Some(Step::ContinueAlone(step)) => (None, self.continue_alone(node, step).await?.err()),
        };
        Ok(RecoverResponse {
            report: Some(self.report(node)),
            is_restarting: is_restarting(&node.published.ending),
            refusal: refusal.unwrap_or_default(),
            plan,
        })
    }

    pub async fn survey(&self, node: &Node, relayed: Vec<RunningMember>) -> Result<Survey, Error> {
        let (own, credentials) = (self.report(node), node.credentials.clone());
        let declared = self.auto.as_ref().map_or_default(|auto| auto.declared());
        let timeout = node.limits.election_timeout.max(limits::SURVEY_TIMEOUT_MIN);
        node.blocking(move || Survey::gather(own, relayed, &declared, (credentials, (timeout, timeout))))
            .await
    }

    /// Returns the plan, and the refusal if no member may be chosen.
    async fn make_plan(&self, node: &Node, step: MakePlan) -> Result<(Plan, Option<String>), Error> {
        let (survey, archived) = tokio::join!(self.survey(node, step.reports), self.archived_revision());
        let survey = survey?;
        let mut plan = Plan {
            members: survey.members.clone(),
            highest_revision: highest_revision(&survey, archived.as_ref().ok().copied()),
            archive_error: archived.err().unwrap_or_default(),
            is_automatic: self.auto.is_some(),
            ..Plan::default()
        };
        let refusal = survey.choose(&step.member).map(|chosen| {
            let follows = chosen.table.as_ref().is_some_and(|table| table.follows);
            plan.chosen = chosen.id;
            plan.raised_revision = raised_revision(plan.highest_revision, follows).unwrap_or(0);
        });
        Ok((plan, refusal.err()))
    }

    async fn record_choice(self: &Arc<Self>, node: &Node, step: RecordChoice) -> Result<Result<(), String>, Error> {
        let (recovery, leader) = (Arc::clone(self), node.published.leader.subscribe());
        let own = MemberId(node.identity.member_id);
        let ending = Arc::clone(&node.published.ending);
        node.blocking(move || {
            // The lock orders this with `forget_choice`, and with the acceptance of an order.
            let (file, chosen) = &mut *recovery.choice();
            let is_replaceable = *chosen == step.replaces && !is_restarting(&ending);
            if *leader.borrow() != 0 || !(*chosen == step.chosen || is_replaceable) {
                return Err(format!("member {own} {CHANGED}"));
            }
            let failed =
                |error| format!("member {own} cannot write its CHOSEN file: {error}. Fix its disk, or stop it");
            file.write(step.chosen).map_err(failed)?;
            *chosen = step.chosen;
            Ok(())
        })
        .await
    }

    async fn continue_alone(&self, node: &Node, step: ContinueAlone) -> Result<Result<(), String>, Error> {
        let own = MemberId(node.identity.member_id);
        let logger = node.logger.clone();
        if let Err(error) = node.blocking(move || super::check::check_restart(&logger)).await? {
            return Ok(Err(format!(
                "member {own} would not start again: {error}. Fix that, and run the command again"
            )));
        }
        // The plan may come from a member that does not read the archive. The survey follows, so that it is current.
        let archived = self.archived_revision().await.ok();
        let survey = self.survey(node, Vec::new()).await?;
        let named = if step.is_named { own.to_string() } else { String::new() };
        let last = (step.last_term, step.last_index);
        Ok(survey.choose(&named).and_then(|chosen| {
            let choice = self.choice();
            if (chosen.id, choice.1) != (own.0, own.0) || chosen.lineage.as_ref().map(Lineage::end) != Some(last) {
                return Err(format!("the cluster {CHANGED}"));
            }
            let revision = highest_revision(&survey, archived).max(step.highest_revision.min(Import::ABOVE_MAX));
            warn!(
                node.logger,
                "restarting to continue alone, by order of dipperctl recover"
            );
            let order = Order::new(&self.incarnation, last, revision);
            node.published.ending.raise(End::Recover(order));
            Ok(())
        }))
    }
}

/// Returns whether this member has accepted an order to continue alone.
fn is_restarting(ending: &Ending) -> bool {
    ending.has(|end| matches!(end, End::Recover(_)))
}

fn highest_revision(survey: &Survey, archived: Option<i64>) -> i64 {
    let revisions = survey.survivors.iter().map(|survivor| survivor.revision);
    revisions.chain(archived).max().unwrap_or(0)
}

/// Forgets the choice of a recovery whenever this member has a leader.
pub async fn forget_choice(node: Arc<Node>, recovery: Arc<Recovery>) {
    let mut leader = node.published.leader.subscribe();
    while leader.wait_for(|leader| *leader != 0).await.is_ok() {
        let recovery = Arc::clone(&recovery);
        let forget = move || {
            let (file, chosen) = &mut *recovery.choice();
            *chosen = 0;
            file.remove()
        };
        if let Err(error) = blocking(forget).await {
            warn!(node.logger, "cannot remove the CHOSEN file"; "error" => %error);
        }
        if leader.changed().await.is_err() {
            return;
        }
    }
}
