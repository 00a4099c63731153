//! Chooses the next step of a command from the observed state of its two clusters. This module does no I/O.
//!
//! ```text
//!   loop {
//!       if plan.needs_probes() { observe both clusters }
//!       plan.next(source, destination)  -->  a step: take it, then plan.succeed() or plan.fail()
//!                                       -->  a refusal: plan.fail()
//!                                       -->  Step::Done
//!   }
//! ```
//! A first run, a repeat, a resume and an abort are all this loop. The command may die at any point, and any request may
//! be lost, repeated or late. `jepsen/transfers` runs it against real stores.
//!
//! | module | decides |
//! |---|---|
//! | `start` | how the keys reach the destination, up to the moment at which the source is closed |
//! | `switchover` | the steps with a closed source, and their abort |
//! | `resume` | how to continue the move of an earlier command |
//! | `abandon` | whether the source may serve the keys again |
//! | `release` | whether an old copy may be deleted, or a standby opened without its source |
//! | `continuity` | whether a standby that cannot continue may be refilled without an operator |

mod abandon;
pub mod continuity;
mod observed;
mod refusal;
mod release;
mod resume;
mod start;
mod step;
mod switchover;

use std::time::Duration;

use proto::Prefixes;

use self::step::{Decision, Exposure, Hold, Stage};
pub use self::{
    observed::{Cluster, Probe},
    refusal::{Refusal, Remedy},
    start::{Earlier, earlier_moves, needs_fill},
    step::{Aftermath, Command, Intent, Outcome, Request, Route, Side, Step},
};

/// A command, and what it has done so far.
#[derive(Clone, Debug)]
pub struct Plan {
    command: Command,
    stage: Stage,
    /// The stage once the current step has succeeded.
    after_step: Stage,
}

/// The part of a command that decides its timeouts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Period {
    /// The command holds nothing that it would have to undo.
    Starting,
    /// It copies and compares keys that the source still serves.
    Copying,
    /// The source is closed, and the command can still give up.
    Paused,
    /// The destination may be opening.
    Opening,
    /// The destination is open.
    Finishing,
    /// The command has failed, and undoes what it can.
    Stopping,
}

impl Plan {
    pub fn new(command: Command) -> Self {
        Self {
            command,
            stage: Stage::Start,
            after_step: Stage::Start,
        }
    }

    pub fn command(&self) -> &Command {
        &self.command
    }

    /// Returns the next step. Report its result with [`Self::succeed`] or [`Self::fail`], and a refusal with the latter.
    pub fn next(&mut self, source: &Probe, destination: &Probe) -> Result<Step, Refusal> {
        let decision = decide(&self.command, &self.stage, source, destination)?;
        if let Some(stage) = decision.during {
            self.stage = stage;
        }
        self.after_step = decision.after.unwrap_or_else(|| self.stage.clone());
        Ok(decision.step)
    }

    /// Records that the last step has taken effect.
    pub fn succeed(&mut self) {
        self.stage = self.after_step.clone();
    }

    /// Records a refusal, an interrupt, or a step that failed or may still take effect. The next steps undo what they can.
    pub fn fail(&mut self) {
        self.stage = match self.stage.clone() {
            Stage::Start | Stage::Fenced(_) | Stage::Abandoned => Stage::Done(Outcome::Failed(Aftermath::Unchanged)),
            Stage::Checked(_) | Stage::Filled => Stage::Done(Outcome::Failed(Aftermath::NotClosed)),
            Stage::Copying(hold) | Stage::Prepared(hold) | Stage::Announced(hold) => {
                switchover::after_reopening(hold, Aftermath::NotClosed)
            }
            Stage::Closed(hold) | Stage::Copied(hold) | Stage::Confirming(hold) => {
                Stage::Stopping(hold, Exposure::None)
            }
            Stage::Committed(hold) => Stage::Stopping(hold, Exposure::Committed),
            Stage::Opened(hold) => Stage::Done(hold.moved(false)),
            Stage::Stopping(hold, Exposure::None) if hold.is_own && hold.is_whole() => {
                Stage::Done(Outcome::Failed(Aftermath::StillClosed))
            }
            Stage::Stopping(..) => Stage::Done(Outcome::Failed(Aftermath::Unknown)),
            Stage::Reopened(_) => Stage::Done(Outcome::Failed(Aftermath::StillClosed)),
            Stage::Discarding(..) => Stage::Done(Outcome::Failed(Aftermath::CopyRemains)),
            done @ Stage::Done(_) => done,
        };
    }

    /// Records that the pause has lasted so long that an operator may have opened the destination by force.
    pub fn mark_overdue(&mut self) {
        if let Stage::Stopping(_, exposure @ Exposure::None) = &mut self.stage {
            *exposure = Exposure::Overdue;
        }
    }

    /// Returns whether [`Self::next`] needs new probes. Otherwise it takes the last ones.
    pub fn needs_probes(&self) -> bool {
        !matches!(self.stage, Stage::Committed(_) | Stage::Opened(_) | Stage::Done(_))
    }

    /// Returns the prefixes in which a probe must look for a key. That takes a round trip, so the pause omits it.
    pub fn probed_prefixes(&self) -> Prefixes {
        match self.stage {
            Stage::Closed(_) | Stage::Copied(_) | Stage::Stopping(..) => Prefixes::default(),
            _ => self.command.prefixes.clone(),
        }
    }

    pub fn period(&self) -> Period {
        match self.stage {
            Stage::Start | Stage::Checked(_) | Stage::Filled | Stage::Fenced(_) | Stage::Abandoned => Period::Starting,
            Stage::Copying(_) | Stage::Prepared(_) | Stage::Announced(_) => Period::Copying,
            Stage::Closed(_) | Stage::Copied(_) => Period::Paused,
            Stage::Confirming(_) | Stage::Committed(_) => Period::Opening,
            Stage::Opened(_) | Stage::Done(_) => Period::Finishing,
            Stage::Stopping(..) | Stage::Reopened(_) | Stage::Discarding(..) => Period::Stopping,
        }
    }

    /// Returns the time for which this command may keep the source closed, unless it only continues an earlier one.
    pub fn pause_max(&self) -> Option<Duration> {
        match &self.stage {
            Stage::Closed(hold) | Stage::Copied(hold) if hold.is_first => Some(self.command.pause_max),
            _ => None,
        }
    }
}

fn decide(command: &Command, stage: &Stage, source: &Probe, destination: &Probe) -> Result<Decision, Refusal> {
    match stage {
        Stage::Start => match command.intent {
            Intent::Follow | Intent::Move => start::decide(command, stage, source, destination),
            Intent::Resume => resume::decide(command, source, destination),
            Intent::Abandon => abandon::decide(command, stage, source, destination),
            Intent::RemoveCopy => release::remove_copy(command, source, destination),
            Intent::End => release::end(command, source, destination),
        },
        Stage::Checked(_) | Stage::Filled | Stage::Copying(_) | Stage::Prepared(_) | Stage::Announced(_) => {
            start::decide(command, stage, source, destination)
        }
        Stage::Closed(hold) => switchover::copy_rest(hold, source, destination),
        Stage::Copied(hold) | Stage::Confirming(hold) => switchover::commit(command, hold, source, destination),
        Stage::Committed(hold) => Ok(switchover::open(command, hold)),
        Stage::Opened(hold) => Ok(switchover::finish(hold)),
        Stage::Stopping(hold, exposure) => Ok(switchover::stop(hold, *exposure, source, destination)),
        Stage::Reopened(hold) => Ok(switchover::report_reopened(hold, source, destination)),
        Stage::Discarding(hold, aftermath) => discard(hold, *aftermath, source, destination),
        Stage::Fenced(_) | Stage::Abandoned => abandon::decide(command, stage, source, destination),
        Stage::Done(outcome) => Ok(Decision::done(outcome.clone())),
    }
}

/// Deletes the copy that a failed command has made in a cluster that is in use.
fn discard(hold: &Hold, aftermath: Aftermath, source: &Probe, destination: &Probe) -> Result<Decision, Refusal> {
    let Probe::Up(destination) = destination else {
        return Ok(Decision::wait(Side::Destination));
    };
    match hold.arrival_in(destination) {
        None => Ok(Decision::done(Outcome::Failed(aftermath))),
        Some(arrival) if arrival.completed_by().is_none() => Ok(abandon::remove(arrival)),
        Some(arrival) => match source {
            Probe::Up(source) => abandon::discard(source, arrival),
            _ => Ok(Decision::wait(Side::Source)),
        },
    }
}
