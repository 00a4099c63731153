//! Waits for a running member's [`End`], and carries out its [`Plan`].

use std::sync::Arc;

use api::lifecycle::DrainDelay;
use host::{
    MemberId, StartError,
    data_dir::{Held, UnusedDir, pinned::with_configured_paths},
};
use slog::{Logger, error, info, warn};
use tokio::time::{sleep, timeout};

use super::{as_etcd, signals::StopSignals, supervisor::Supervisor};
use crate::{
    config::Config,
    ending::{End, Ending, Mark, Mode, Plan, Stop, Then, plan},
    limits::STOP_MAX,
    node::{Left, Running},
};

const NO_PANIC: &str = "a panic in any task aborts the process";

/// The result of a member's run.
pub struct Outcome {
    pub then: Then,
    /// Whether the member stopped as planned: in time, without a second signal, and with all its files.
    pub is_clean: bool,
}

impl Outcome {
    pub fn clean(then: Then) -> Self {
        Self { then, is_clean: true }
    }

    pub fn has_succeeded(&self) -> bool {
        self.is_clean && self.then != Then::Fail
    }
}

pub fn mode(config: &Config) -> Mode {
    if config.auto.is_some() {
        Mode::Automatic
    } else {
        Mode::Manual
    }
}

/// The parts of the process that take part in stopping its member.
pub struct Stopper<'a> {
    pub config: &'a Config,
    pub ending: Arc<Ending>,
    pub supervisor: Supervisor,
    pub signals: StopSignals,
    /// The data directory, if it had never been used in a cluster before this start.
    pub unused: Option<UnusedDir>,
    pub logger: Logger,
}

impl Stopper<'_> {
    /// Lets the member run until it ends, and stops it.
    pub async fn run(mut self, running: Running) -> Outcome {
        let first = tokio::select! {
            () = stop_requested(&running, &mut self.signals, self.config.drain_delay, &self.supervisor) => End::Signal,
            end = running.until_end() => end,
            never = self.supervisor.follow(&running, self.config.election_timeout) => match never {},
        };
        let end = self.ending.decide(first);
        let plan = plan(&end, mode(self.config));
        match plan.stop {
            Stop::Gracefully => self.stop_gracefully(running, &end, &plan).await,
            Stop::Leave => self.leave(running, &end, &plan).await,
            Stop::Halt => self.halt(running, &end, &plan).await,
            Stop::UndoIfUnused | Stop::Immediately => self.abandon(running, &end, &plan).await,
            Stop::OnceCopied => {
                tokio::select! {
                    () = self.signals.next() => {}
                    () = running.until_dispensable(end.reason()) => {}
                    never = self.supervisor.follow(&running, self.config.election_timeout) => match never {},
                }
                self.stop_gracefully(running, &end, &plan).await
            }
        }
    }

    async fn stop_gracefully(mut self, running: Running, end: &End, plan: &Plan) -> Outcome {
        let held = match plan.mark {
            Some(_) => running.held().await,
            None => None,
        };
        let then = self.mark(end, plan, held);
        let exits = !matches!(then, Then::Restart(_));
        if exits {
            self.supervisor.stopping();
        }
        let logger = self.logger.clone();
        let stopped = tokio::spawn(async move { running.stop(&logger).await });
        let is_clean = tokio::select! {
            stopped = stopped => stopped.is_ok() && self.ending.check_files().is_none(),
            () = sleep(STOP_MAX) => {
                // Exiting is safe even if a thread is hung, because acknowledged writes are already on disk.
                error!(self.logger, "graceful shutdown timed out: exiting immediately");
                false
            }
            () = self.signals.next() => {
                info!(self.logger, "received a second stop signal: exiting immediately");
                false
            }
        };
        if then == Then::Fail {
            print_reason(end.reason());
        }
        Outcome { then, is_clean }
    }

    /// Waits until a draining member has been removed from the cluster, or until a stop signal.
    async fn leave(mut self, running: Running, end: &End, plan: &Plan) -> Outcome {
        let member = running.member();
        let logger = self.logger.clone();
        let left = tokio::spawn(async move { running.leave(&logger).await });
        let left = tokio::select! {
            left = left => left.expect(NO_PANIC),
            () = self.signals.next() => {
                info!(self.logger, "received a stop signal before this member was removed");
                return Outcome::clean(Then::Succeed);
            }
            never = self.supervisor.wait_for_leave() => match never {},
        };
        let Left::Yes(held) = left else {
            warn!(
                self.logger,
                "this member's removal is not confirmed: restarting, to vote and serve clients until it is"
            );
            return Outcome::clean(Then::Restart(None));
        };
        let then = self.mark(end, plan, held);
        if then == Then::Succeed {
            self.supervisor.leaving();
        }
        as_etcd::log_removed(&self.logger);
        print_reason(&StartError::removed(member, "it drained its clients and left").to_string());
        Outcome::clean(then)
    }

    /// Stops the member without draining, even if a thread is hung.
    async fn halt(self, running: Running, end: &End, plan: &Plan) -> Outcome {
        let member = running.member();
        if plan.then == Then::Fail {
            self.supervisor.stopping();
        }
        let halted = timeout(STOP_MAX, tokio::spawn(running.halt())).await;
        let held = halted.ok().and_then(|held| held.expect(NO_PANIC));
        let revision = held.as_ref().map(|held| held.revision);
        let then = self.mark(end, plan, held);
        if then == Then::Fail {
            self.explain(end, member, revision);
        }
        Outcome::clean(then)
    }

    /// Ends a member without stopping its threads, unless its first start must be undone.
    async fn abandon(mut self, running: Running, end: &End, plan: &Plan) -> Outcome {
        if plan.then == Then::Succeed {
            self.supervisor.leaving();
        } else {
            self.supervisor.stopping();
        }
        let member = running.member();
        let view = running.published().view.load_full();
        let is_listed = view.membership().member(member.0).is_some() && view.applied().index > 0;
        let then = match plan.mark {
            Some(Mark::RemovedIfListed) if !is_listed => plan.then.clone(),
            _ => self.mark(end, plan, None),
        };
        self.explain(end, member, Some(view.revision()));
        // A view keeps the state open.
        drop(view);
        match self.unused.filter(|_| plan.stop == Stop::UndoIfUnused) {
            Some(unused) => {
                let undone = tokio::task::spawn_blocking(move || running.undo_first_start(unused, &self.logger));
                // A signal may interrupt the cleanup, which is no worse than a crash.
                tokio::select! {
                    _ = timeout(STOP_MAX, undone) => {}
                    () = self.signals.next() => {}
                }
            }
            // `running` owns a runtime, which must not be dropped inside this one. Process exit cleans it up.
            None => std::mem::forget(running),
        }
        Outcome::clean(then)
    }

    /// Writes the plan's mark, if it has one, with the history that the member holds. Returns what the process does next.
    fn mark(&self, end: &End, plan: &Plan, held: Option<Held>) -> Then {
        let Some(mark) = plan.mark else {
            return plan.then.clone();
        };
        if let Err(error) = self.config.auto_dir().mark_holding(mark.phase(), held) {
            error!(self.logger, "cannot record that this member must be replaced"; "error" => %error);
            return plan.then_if_unmarked();
        }
        if matches!(plan.then, Then::Restart(_)) {
            warn!(self.logger, "restarting, to rejoin the cluster if this member is declared"; "reason" => end.reason());
        }
        plan.then.clone()
    }

    /// Logs and prints why the process exits. `revision` is the last one that the member holds.
    fn explain(&self, end: &End, member: MemberId, revision: Option<i64>) {
        let revision = revision.map_or_else(
            || "an unknown revision".to_owned(),
            |revision| format!("revision {revision}"),
        );
        match end {
            End::Removed(says) => {
                as_etcd::log_removed(&self.logger);
                let removed = StartError::removed(member, says);
                info!(self.logger, "this member is exiting"; "reason" => %removed);
                print_reason(&format!("{removed}. It has writes up to {revision}"));
            }
            End::Diverged(says) => {
                let reason = diverged(self.config, says, &revision);
                error!(self.logger, "this member is exiting"; "reason" => &reason);
                print_reason(&reason);
            }
            _ => {
                error!(self.logger, "stopping after a fatal error"; "error" => end.reason());
                print_reason(end.reason());
            }
        }
    }
}

/// Resolves after a stop signal, once load balancers have noticed. A second signal skips that wait.
async fn stop_requested(running: &Running, signals: &mut StopSignals, delay: DrainDelay, supervisor: &Supervisor) {
    signals.next().await;
    if let DrainDelay::Given(delay) = delay {
        supervisor.draining(delay);
    }
    tokio::select! {
        biased;
        () = running.announce_stop() => {}
        () = signals.next() => {}
    }
}

fn print_reason(reason: &str) {
    eprintln!("dipper: {}", with_configured_paths(reason));
}

/// Returns the exit message of a diverged member that an operator must replace.
fn diverged(config: &Config, says: &str, revision: &str) -> String {
    let wal_dir = config
        .wal_dir
        .as_ref()
        .map(|dir| format!(" --wal-dir {}", dir.display()));
    format!(
        "the cluster has continued with another history than this member ({says}). This member has data up to \
         {revision}, which may include acknowledged writes that the cluster lacks. That data is untouched: save it with \
         `dipperctl snapshot save --data-dir {}{} FILE`. Then run `dipperctl member replace {}`, and start this member \
         with empty directories",
        config.data_dir.display(),
        wal_dir.unwrap_or_default(),
        config.name
    )
}
