//! Takes the steps that a plan has chosen.

use std::time::Duration;

use dipper_client::{
    Client, Error, Reason,
    etcdserverpb::AlarmRequest,
    follow::{self, PrefixMove},
};
use tokio::time::sleep;

use super::{job::Job, preflight};
use crate::{
    checks::{self, Check, alarms},
    copy::{arrival::Arriving, etcd::Etcd, fill::Fill, link::Link, standby::Standby},
    failure::Failure,
    frontend::{Operator, Site},
    plan::{Intent, Probe, Refusal, Request, Route, Side, Step},
    report::{self, Progress},
    requests::take_step,
    retry::retry,
};

const GRACE_POLL_INTERVAL: Duration = Duration::from_millis(500);
const AWAITS_GRACE: &str = "waiting for the end of the grace period of the source's leases, which have just come from \
    etcd. If that etcd is stopped, --lease-grace 0s skips this";

/// What the steps of a command have found and done.
#[derive(Clone, Copy, Debug, Default)]
pub struct Totals {
    pub is_from_etcd: bool,
    /// Whether the source has recorded where a move took its keys.
    pub has_departure: bool,
    /// The number of keys that were deleted from an old copy or an arrival.
    pub removed_keys: i64,
    /// The revision after the last request that opened a standby or raised a revision.
    pub revision: i64,
    pub has_raised_revision: bool,
}

/// The clients of a command, and its copy.
pub struct Steps {
    source: Client,
    destination: Client,
    /// Keeps the leases of an etcd destination alive until its link does.
    renewals: Option<Etcd>,
    standby: Option<Standby>,
    arriving: Option<Arriving>,
    /// The display of a wait.
    waiting: Option<Progress>,
    pub totals: Totals,
}

impl Steps {
    pub fn new(source: Client, destination: Client) -> Self {
        Self {
            source,
            destination,
            renewals: None,
            standby: None,
            arriving: None,
            waiting: None,
            totals: Totals::default(),
        }
    }

    pub fn client(&self, side: Side) -> &Client {
        match side {
            Side::Source => &self.source,
            Side::Destination => &self.destination,
        }
    }

    /// Takes a `step` that was chosen for these probes.
    pub async fn take(
        &mut self,
        job: &Job<'_, impl Site, impl Operator>,
        step: Step,
        source: &Probe,
        destination: &Probe,
    ) -> Result<(), Failure> {
        let prefixes = &job.command.prefixes;
        if let Probe::Up(source) = source {
            self.totals.is_from_etcd = source.is_etcd();
            self.totals.has_departure |= !source.transfers.departures.is_empty();
        }
        self.waiting.take_if(|_| step != Step::AwaitLeaseGrace);
        match step {
            Step::Check(route) => {
                if route == Route::Etcd && !job.command.is_dry_run {
                    self.renewals = Some(Etcd::new(self.destination.clone()).await?);
                }
                let clusters = (source.up(Side::Source)?, destination.up(Side::Destination)?);
                Box::pin(preflight::check(job, route, clusters)).await
            }
            Step::Fill { previous_id } => {
                let fill = Fill::new(job.destination, prefixes, &job.skipped).await?;
                if fill.previous_id() != previous_id {
                    return Err(Refusal::CopyChanged.into());
                }
                Box::pin(fill.copy_cluster(&self.source, job.operator)).await
            }
            Step::Prepare => Box::pin(self.prepare(job)).await,
            Step::CopyIn(arrival) => {
                let mut arriving = Arriving::begin(&self.source, &self.destination, arrival).await?;
                Box::pin(arriving.copy()).await?;
                self.arriving = Some(arriving);
                Ok(())
            }
            Step::CopyRest {
                route: Route::Arrival,
                move_id,
                revision,
            } => {
                let arriving = self
                    .arriving
                    .as_mut()
                    .expect("an arrival is closed only after its copy");
                Box::pin(arriving.complete(revision, move_id)).await
            }
            Step::CopyRest { move_id, revision, .. } => {
                let standby = match &mut self.standby {
                    Some(standby) => standby,
                    none => none.insert(Box::pin(Standby::resume(&self.source, &self.destination, prefixes)).await?),
                };
                Box::pin(standby.copy_rest(revision)).await?;
                if self.totals.is_from_etcd {
                    checks::etcd::is_closed(&self.source, move_id as i64).await?;
                }
                Ok(())
            }
            Step::RemoveKeys(side, moved) => {
                self.totals.removed_keys += remove_keys(self.client(side), &moved).await?;
                Ok(())
            }
            Step::Send(side, request) => {
                if job.command.intent == Intent::End {
                    retry(&self.destination, alarms::clear_inherited).await?;
                }
                self.send(side, request).await
            }
            Step::AwaitLeaseGrace => {
                self.waiting
                    .get_or_insert_with(Progress::new)
                    .report(AWAITS_GRACE.to_owned());
                sleep(GRACE_POLL_INTERVAL).await;
                Ok(())
            }
            Step::Wait(_) | Step::Done(_) => Ok(()),
        }
    }

    /// Makes one attempt to raise the alarm that closes the source.
    pub async fn close(&self, request: AlarmRequest) -> Result<(), Failure> {
        let Err(error) = self.source.alarm_with(request).await else {
            return Ok(());
        };
        if error.is_unknown_outcome() {
            report::note("Warning: if the request that closes the source arrives late, abandon the move to reopen it");
        }
        Err(Failure::from(error).context("cannot close the source: "))
    }

    async fn prepare(&mut self, job: &Job<'_, impl Site, impl Operator>) -> Result<(), Failure> {
        let link = Link::open(self.source.clone(), self.destination.clone(), &job.command.prefixes).await?;
        let is_to_etcd = self.renewals.take().is_some();
        // The comparison may have taken hours.
        let check = async {
            if is_to_etcd {
                let passwords = checks::etcd::has_passwords(&self.source, &self.destination);
                job.skipped.unless(Check::Passwords, passwords).await?;
            }
            preflight::check_switch(job, self.totals.is_from_etcd).await
        };
        self.standby = Some(Standby::prepare(link, job.command.pause_max, check).await?);
        Ok(())
    }

    async fn send(&mut self, side: Side, request: Request) -> Result<(), Failure> {
        let client = self.client(side).clone();
        let header = match &request {
            Request::Alarm(request) => retry(&client, async |client| client.alarm_with(*request).await)
                .await
                .map(|_| None),
            Request::Move(step) => take_step(&client, step.clone()).await.map(|_| None),
            Request::Follow(request) => {
                let response = retry(&client, async |client| client.follow(request).await).await;
                response.map(|response| response.header)
            }
            Request::Raise(request) => {
                let response = retry(&client, async |client| client.raise_revision(request).await).await;
                self.totals.has_raised_revision = response.is_ok();
                response.map(|response| response.header)
            }
        };
        let header = header.map_err(|error| match error.reason() {
            Some(Reason::NotFollowing) => Refusal::NotFollowing.into(),
            Some(Reason::MoveAbandoned | Reason::MoveNotFound) => Refusal::Reopened.into(),
            _ => Failure::from(error),
        })?;
        self.totals.revision = header.map_or(self.totals.revision, |header| header.revision);
        Ok(())
    }
}

/// Deletes the old copy of a move, or the keys of an arrival, and returns their number.
async fn remove_keys(cluster: &Client, moved: &PrefixMove) -> Result<i64, Error> {
    let mut progress = Progress::new();
    let mut keys = 0;
    loop {
        let response = match take_step(cluster, follow::Step::RemoveCopy(moved.clone())).await {
            // The last step drops an arrival, and its response was lost.
            Err(error) if error.reason() == Some(Reason::MoveNotFound) && moved.arrival.is_some() => return Ok(keys),
            response => response?,
        };
        keys += response.removed_keys;
        let mut moves = response.moves.into_iter().flat_map(|table| table.moves);
        if !moves.any(|other| other.id == moved.id && other.removed_at == 0) {
            return Ok(keys);
        }
        progress.report(format!("{keys} keys removed"));
    }
}
