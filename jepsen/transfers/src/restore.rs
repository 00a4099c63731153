//! Restores a backup into a cluster. A staged restore runs the product's planner, a request at a time. The other routes
//! are one event each.

use std::time::Duration;

use kv::backup::{LeasePolicy, Loads, Summary};
use proto::{
    etcdserverpb::RangeRequest,
    node::{Custody, RestoreStep, command::Op, restore_step::Step},
};
use transfer::restore::plan::{Action, Planner, Request, Route, continues, obstacle};

use crate::{
    cluster::State,
    rules::{Broken, Cause},
    world::World,
};

/// A command that stages a restore.
pub struct Restoring {
    at: usize,
    id: u64,
    planner: Planner<kv::MemoryEngine>,
    backup: State,
    /// The state of the cluster that the command has saved as the way back.
    mirror: State,
    /// The request that has had no response yet.
    unanswered: Option<Step>,
    is_uploading: bool,
}

/// A commit that was sent, with what the rules need to judge it.
pub struct Commit {
    pub id: u64,
    pub backup: State,
    pub way_back: State,
}

impl World {
    /// Begins to restore `backup`, which the cluster `writer` has saved, into the cluster `at`.
    pub fn restore(&mut self, at: usize, writer: usize, backup: State) -> Result<(), Broken> {
        let view = self.clusters[at].view();
        let status = self.clusters[at].status();
        if view.custody() == Custody::Moved || obstacle(&status).is_some() {
            return Ok(());
        }
        let route = Route::of(&status, false);
        let leases = LeasePolicy::default();
        let summary = Summary::of(&backup, (route != Route::Empty).then_some(&view), leases, || {});
        let count = RangeRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            revision: backup.revision(),
            count_only: true,
            ..RangeRequest::default()
        };
        let keys_then = view.range(&count).ok().map(|range| range.count.unsigned_abs());
        let request = Request {
            leases,
            lock_wait: Duration::from_secs(6),
            seen_revision: backup.revision(),
            is_other_history: writer != at || !continues(&status, &backup, &summary, keys_then),
            ..Request::default()
        };
        let id = self.serial();
        let loads = match route {
            Route::Staged => {
                self.note("start of a restore", format_args!("{id} into {at}"));
                self.restores.push(Restoring {
                    at,
                    id,
                    planner: Planner::new(request, &status, backup.clone(), view.clone(), id),
                    backup,
                    mirror: view,
                    unanswered: None,
                    is_uploading: false,
                });
                return Ok(());
            }
            Route::Empty => Loads::into_empty(backup.clone(), &view.lease_page(0), view.moved().table(), leases, id),
            Route::Upgrading => Loads::over(backup.clone(), view.clone(), leases, backup.revision(), id),
        };
        let raised = request.raised(view.revision());
        if self.destination(at).replace(None, raised, Some(loads)).is_err() {
            return Ok(());
        }
        self.note("restore", format_args!("into {at}: {route:?}"));
        let replaced = (route == Route::Upgrading).then_some(&view);
        self.rules.replace(at, replaced)?;
        self.rules
            .restored(at, &mut self.clusters[at], &backup, replaced, self.now_ms)
    }

    /// Gives one of the staged restores a turn.
    pub fn advance_restore(&mut self) -> Result<(), Broken> {
        let chosen = self.rng.below(self.restores.len() as u64) as usize;
        let mut restoring = self.restores.swap_remove(chosen);
        if self.clusters[restoring.at].is_stopped(self.now_ms) || self.is_faulty(5) {
            self.note("kill of a restore", format_args!("{}", restoring.id));
            return Ok(());
        }
        match self.take_turn(&mut restoring)? {
            Ok(true) => {}
            Ok(false) => self.restores.push(restoring),
            Err(why) => {
                self.note("failure of a restore", format_args!("{}: {why}", restoring.id));
                drop(self.apply(restoring.at, op(restoring.id, Step::Abandon(true)), &Cause::default())?);
            }
        }
        Ok(())
    }

    /// Returns whether the restore is committed, or why it has failed.
    fn take_turn(&mut self, restoring: &mut Restoring) -> Result<Result<bool, String>, Broken> {
        if let Some(step) = restoring.unanswered.take() {
            return self.send_step(restoring, step);
        }
        if restoring.is_uploading
            && let Some(chunk) = restoring.planner.next_chunk()
        {
            return self.send_step(restoring, Step::Stage(Box::new(chunk)));
        }
        let action = restoring
            .planner
            .next(&restoring.mirror, Duration::from_millis(self.now_ms));
        restoring.is_uploading = matches!(action, Ok(Action::Upload));
        let step = match action {
            Err(outdated) => return Ok(Err(format!("{outdated:?}"))),
            Ok(Action::Upload) => return Ok(Ok(false)),
            Ok(Action::CatchUp) => return Ok(self.catch_up(restoring).map(|()| false)),
            Ok(Action::Prepare(prepare)) => Step::Prepare(prepare),
            Ok(Action::Close(close)) => Step::Close(close),
            Ok(Action::Commit(commit)) => {
                self.commits.push(Commit {
                    id: restoring.id,
                    backup: restoring.backup.clone(),
                    way_back: restoring.mirror.clone(),
                });
                Step::Commit(commit)
            }
        };
        self.send_step(restoring, step)
    }

    /// Makes the cluster's state the mirror, if the cluster still has all changes since.
    fn catch_up(&mut self, restoring: &mut Restoring) -> Result<(), String> {
        let view = self.clusters[restoring.at].view();
        view.refuse_if_cleared().map_err(|error| error.to_string())?;
        let entries = view.changes_after(&restoring.mirror.place(), usize::MAX);
        let entries = entries.map_err(|_| "the history is lost")?;
        let reached = entries.last().and_then(|entry| entry.place);
        if reached.unwrap_or(restoring.mirror.place()).revision != view.revision() {
            return Err("the history has a gap".into());
        }
        restoring.mirror = view;
        Ok(())
    }

    /// Sends a request, which may be lost, or arrive again much later.
    fn send_step(&mut self, restoring: &mut Restoring, step: Step) -> Result<Result<bool, String>, Broken> {
        let request = op(restoring.id, step.clone());
        if self.is_faulty(50) {
            self.late.push((restoring.at, request, Cause::default()));
            restoring.unanswered = Some(step);
            return Ok(Ok(false));
        }
        let result = self.apply(restoring.at, request, &Cause::default())?;
        if self.is_faulty(50) {
            restoring.unanswered = Some(step);
            return Ok(Ok(false));
        }
        Ok(result
            .map(|_| matches!(step, Step::Commit(_)))
            .map_err(|error| error.to_string()))
    }

    /// Checks the rules for a restore if the cluster `at`, which was in the state `before`, has committed or finished one.
    pub fn check_restore(&mut self, at: usize, before: &State) -> Result<(), Broken> {
        let after = self.clusters[at].view();
        let is_swapping = after.membership().is_swapping();
        let restore = after.membership().restore.as_ref();
        let Some(id) = restore
            .map(|restore| restore.id)
            .filter(|_| before.membership().is_swapping() != is_swapping)
        else {
            return Ok(());
        };
        let commit = self.commits.iter().find(|commit| commit.id == id);
        let commit = commit.ok_or("a restore was committed that no command has sent")?;
        let (backup, way_back) = (commit.backup.clone(), commit.way_back.clone());
        if is_swapping {
            self.note("commit of a restore", format_args!("{id} into {at}"));
            return self.rules.replace(at, Some(&way_back));
        }
        self.note("end of a restore", format_args!("{id} into {at}"));
        // A watch resumes at the revision after the last one that it has seen.
        if after.compact_revision() <= before.revision() + 1 {
            return Err(format!("a watch continues across the restore of cluster {at}"));
        }
        self.rules
            .restored(at, &mut self.clusters[at], &backup, Some(&way_back), self.now_ms)
    }
}

pub fn op(id: u64, step: Step) -> Op {
    Op::RestoreStep(RestoreStep { id, step: Some(step) })
}
