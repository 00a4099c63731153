//! Runs a command: observes the two clusters, asks the plan for the next step, and takes it.
//!
//! This module decides nothing but timeouts. `steps` takes the steps, `preflight` makes the checks before a move, and
//! `lost_source` looks for the source of a standby that is to be opened.

mod job;
mod lost_source;
mod preflight;
mod steps;

use std::time::{Duration, SystemTime};

use dipper_client::Client;
use proto::Prefixes;
use tokio::time::{Instant, sleep, sleep_until};

use self::steps::Steps;
pub use self::{job::Job, steps::Totals};
use crate::{
    checks::kubernetes,
    copy::standby,
    failure::{Cause, Failure},
    frontend::{Operator, Site},
    observe::{probe, probe_quickly},
    plan::{Aftermath, Intent, Outcome, Period, Plan, Probe, Refusal, Request, Side, Step},
    report,
    restore::{VERSION_POLL_INTERVAL, VERSION_TIMEOUT},
};

/// Time for the steps of a command that continues an earlier one with a closed source.
const RESUME_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for opening an unresponsive destination. It covers an election.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for the source to record that the destination is open. The clients are switched only after the command's exit.
const FINISH_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for reopening an unresponsive source, and for deleting an arrival.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for a probe of a failed command, during which writes are still paused.
const STOP_PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Time past the longest pause after which an operator may have finished the move with another command.
const OVERDUE_AFTER: Duration = Duration::from_secs(5);
const WAIT_INTERVAL: Duration = Duration::from_millis(100);

/// The result of a command that has succeeded.
pub struct Report {
    pub outcome: Outcome,
    /// The time for which this command kept an open source closed.
    pub pause: Option<Duration>,
    pub totals: Totals,
}

/// The result of a command that has failed.
pub struct Stopped {
    pub failure: Failure,
    pub aftermath: Aftermath,
}

impl From<Failure> for Stopped {
    fn from(failure: Failure) -> Self {
        Self {
            failure,
            aftermath: Aftermath::Unchanged,
        }
    }
}

/// Runs a command to its end. One with [`Intent::Follow`] ends only with an error.
pub async fn run(job: &Job<'_, impl Site, impl Operator>) -> Result<Report, Stopped> {
    let source = job.source.client()?;
    let destination = job.destination.client()?;
    let prefixes = &job.command.prefixes;
    if job.command.intent == Intent::Follow {
        kubernetes::check_standby(&source, &destination, prefixes).await?;
    }
    let mut runner = Runner {
        job,
        plan: Plan::new(job.command.clone()),
        steps: Steps::new(source.clone(), destination.clone()),
        probes: None,
        began: Instant::now(),
        period: Period::Starting,
        deadline: None,
        pause: None,
        has_reported_outage: false,
    };
    let report = Box::pin(runner.run()).await?;
    if report.outcome == Outcome::Following {
        let follow = standby::follow(
            &source,
            (job.destination, &destination),
            prefixes,
            &job.skipped,
            job.operator,
        );
        return Err(Box::pin(follow).await.into());
    }
    Ok(report)
}

struct Runner<'a, S, O> {
    job: &'a Job<'a, S, O>,
    plan: Plan,
    steps: Steps,
    /// The latest probes of the source and the destination.
    probes: Option<(Probe, Probe)>,
    began: Instant,
    period: Period,
    /// The end of the period, and its length.
    deadline: Option<(Instant, Duration)>,
    pause: Option<Pause>,
    has_reported_outage: bool,
}

/// The time for which this command has closed an open source.
#[derive(Clone, Copy)]
struct Pause {
    /// By the wall clock, which unlike `Instant` advances while the host is suspended.
    began: SystemTime,
    max: Duration,
    /// Set once the destination is open.
    length: Option<Duration>,
}

impl Pause {
    fn length(self) -> Duration {
        self.length.unwrap_or_else(|| self.began.elapsed().unwrap_or_default())
    }

    fn is_overdue(self) -> bool {
        let limit = self.max.saturating_add(OVERDUE_AFTER);
        !self.began.elapsed().is_ok_and(|elapsed| elapsed <= limit)
    }
}

impl<S: Site, O: Operator> Runner<'_, S, O> {
    async fn run(&mut self) -> Result<Report, Stopped> {
        let mut first_failure = None;
        let outcome = loop {
            match self.advance().await {
                Ok(Some(outcome)) => break outcome,
                Ok(None) => {}
                Err(failure) => {
                    first_failure.get_or_insert(failure);
                    self.plan.fail();
                }
            }
        };
        match (outcome, first_failure) {
            (Outcome::Failed(aftermath), failure) => Err(Stopped {
                failure: failure.expect("a plan fails only after a failure"),
                aftermath,
            }),
            (outcome, _) => Ok(Report {
                outcome,
                pause: self.pause.map(Pause::length),
                totals: self.steps.totals,
            }),
        }
    }

    /// Takes one step, or returns the outcome.
    async fn advance(&mut self) -> Result<Option<Outcome>, Failure> {
        self.follow_period()?;
        if self.plan.needs_probes() {
            self.probes = Some(within(self.limit(), self.observe()).await?);
        }
        if self.pause.is_some_and(Pause::is_overdue) {
            self.plan.mark_overdue();
        }
        let Some((source, destination)) = self.probes.clone() else {
            return Ok(Some(Outcome::Failed(Aftermath::Unchanged)));
        };
        let step = match self.plan.next(&source, &destination) {
            // A new cluster raises its version just after its members have started.
            Err(Refusal::TooOld(_) | Refusal::NoLeaseGrace) if self.began.elapsed() < VERSION_TIMEOUT => {
                sleep(VERSION_POLL_INTERVAL).await;
                return Ok(None);
            }
            Err(refusal) => return Err(preflight::explain(self.job, refusal, &source, &destination).await),
            Ok(step) => step,
        };
        self.follow_period()?;
        let limit = self.limit();
        match step {
            Step::Done(outcome) => return Ok(Some(outcome)),
            Step::Wait(Side::Source) => within(limit, self.wait(Side::Source, &source)).await?,
            Step::Wait(Side::Destination) => within(limit, self.wait(Side::Destination, &destination)).await?,
            // If this request were canceled or repeated, it could arrive after the one that clears the alarm.
            Step::Send(_, Request::Alarm(request)) if self.period == Period::Paused => {
                self.steps.close(request).await?;
            }
            step => {
                self.has_reported_outage = false;
                within(limit, self.steps.take(self.job, step, &source, &destination)).await?;
            }
        }
        self.plan.succeed();
        Ok(None)
    }

    async fn observe(&self) -> Result<(Probe, Probe), Failure> {
        let (source, destination) = (self.steps.client(Side::Source), self.steps.client(Side::Destination));
        let prefixes = self.plan.probed_prefixes();
        if self.job.command.intent == Intent::End {
            let standby = probe(destination, &Prefixes::default()).await;
            return Ok((lost_source::find(self.job, &standby).await?, standby));
        }
        if self.period != Period::Stopping {
            return Ok(tokio::join!(probe(source, &prefixes), probe(destination, &prefixes)));
        }
        // Connections take a while to recover after a suspend.
        let is_hurried = !self.pause.is_some_and(Pause::is_overdue) && !self.has_reported_outage;
        let limit = if is_hurried { STOP_PROBE_TIMEOUT } else { OPEN_TIMEOUT };
        let look = async |client: &Client| probe_quickly(&client.with_deadline(limit), &prefixes).await;
        Ok(tokio::join!(look(source), look(destination)))
    }

    async fn wait(&mut self, side: Side, probe: &Probe) -> Result<(), Failure> {
        if let Probe::Silent(error) | Probe::Stalled(error) = probe
            && !std::mem::replace(&mut self.has_reported_outage, true)
        {
            report::outage(self.steps.client(side), error).await;
        }
        sleep(WAIT_INTERVAL).await;
        Ok(())
    }

    /// Starts the timeout of the plan's period, if that has changed.
    fn follow_period(&mut self) -> Result<(), Failure> {
        let period = self.plan.period();
        if std::mem::replace(&mut self.period, period) == period {
            return Ok(());
        }
        let length = match period {
            Period::Starting | Period::Copying => None,
            Period::Paused => Some(self.plan.pause_max().unwrap_or(RESUME_TIMEOUT)),
            Period::Opening => Some(OPEN_TIMEOUT),
            Period::Finishing => Some(FINISH_TIMEOUT),
            Period::Stopping => Some(STOP_TIMEOUT),
        };
        if matches!(period, Period::Paused | Period::Opening) {
            self.job.operator.protect()?;
        }
        if let Some(max) = self.plan.pause_max() {
            report::note("closing the source; if this command is killed, run it again to see which cluster is open");
            self.pause = Some(Pause {
                began: SystemTime::now(),
                max,
                length: None,
            });
        }
        if let (Period::Finishing, Some(pause)) = (period, &mut self.pause) {
            pause.length = Some(pause.length());
        }
        self.has_reported_outage = false;
        self.deadline = length.and_then(|length| Some((Instant::now().checked_add(length)?, length)));
        Ok(())
    }
}

impl<'a, S, O> Runner<'a, S, O> {
    fn limit(&self) -> Limit<'a, O> {
        Limit {
            // Until a command has something to undo, an interrupt simply ends the process.
            operator: (self.period != Period::Starting).then_some(self.job.operator),
            deadline: self.deadline,
            is_pause: self.plan.pause_max().is_some(),
        }
    }
}

/// The events that cut a probe or a step short.
struct Limit<'a, O> {
    operator: Option<&'a O>,
    deadline: Option<(Instant, Duration)>,
    is_pause: bool,
}

/// Runs `work` until it completes, the deadline passes, or the operator interrupts it.
async fn within<T>(
    limit: Limit<'_, impl Operator>,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let timeout = async {
        let (end, length) = limit.deadline?;
        sleep_until(end).await;
        Some(length)
    };
    let interrupt = async {
        limit.operator?.interrupted().await;
        Some(())
    };
    tokio::select! {
        biased;
        Some(length) = timeout => Err(Failure::refused(if limit.is_pause {
            format!("the switchover took longer than --max-pause ({length:?})")
        } else {
            format!("a cluster did not respond within {length:?}")
        })),
        Some(()) = interrupt => Err(Cause::Interrupted.into()),
        result = Box::pin(work) => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_is_overdue_after_a_suspend_or_a_backward_clock_step() {
        let (now, max) = (SystemTime::now(), Duration::from_secs(100));
        let since = |began| Pause {
            began,
            max,
            length: None,
        };
        assert!(!since(now).is_overdue());
        assert!(since(now - 2 * max).is_overdue());
        assert!(since(now + max).is_overdue());
    }
}
