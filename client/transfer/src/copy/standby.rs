//! The steps of a destination that replays the source's revisions: a standby, or an etcd.

use std::time::Duration;

use dipper_client::{Client, ServerError};
use proto::Prefixes;

use super::{
    compare::KeyComparison,
    fill::Fill,
    heartbeat::{self, Heartbeats},
    link::Link,
    rounds::Rounds,
    users::{self, Baseline},
};
use crate::{
    checks::{Skipped, alarms},
    failure::Failure,
    frontend::{Operator, Site},
    plan::continuity,
    report::{self, Progress},
    requests::status,
    retry::retry,
};

/// A link whose destination had the source's keys and users.
pub struct Standby {
    link: Link,
    users: Baseline,
}

/// Keeps the destination up to date until an error occurs. Refills a standby whose source has compacted the changes
/// that it lacks.
pub async fn follow(
    source: &Client,
    (site, destination): (&impl Site, &Client),
    prefixes: &Prefixes,
    skipped: &Skipped,
    operator: &impl Operator,
) -> Failure {
    let refill = async |failure: Failure| {
        let Some(revision) = compacted_revision(source, destination).await else {
            return Err(failure);
        };
        let fill = Fill::new(site, prefixes, skipped).await?.automatic();
        fill.check_continuity(source).await?;
        report::note(&format!(
            "The source has compacted or restored revision {revision}. Refilling the standby"
        ));
        fill.check(source).await?;
        fill.copy_cluster(source, operator).await
    };
    loop {
        if let Err(failure) = Box::pin(replicate(source, destination, prefixes)).await
            && let Err(failure) = Box::pin(refill(failure)).await
        {
            return failure;
        }
    }
}

/// Returns the revision of `destination`, if that is a standby and `source` has compacted it.
async fn compacted_revision(source: &Client, destination: &Client) -> Option<i64> {
    let standby = status(destination).await.ok().filter(|status| status.follows)?;
    let revision = standby.header?.revision;
    let read = async |source: &Client| source.get("\0").revision(revision).count_only().await;
    (retry(source, read).await.err()?.row() == Some(&ServerError::Compacted)).then_some(revision)
}

/// Copies the source's keys, leases, compactions and users until the source's term ends. It may have been rolled back
/// then, so nothing more is replayed before its history has been checked again.
async fn replicate(source: &Client, destination: &Client, prefixes: &Prefixes) -> Result<(), Failure> {
    let mut heartbeats = Heartbeats::new(source, destination).await?;
    // Opening the link checks the source, whose users must not be copied before that.
    let mut link = Link::open(source.clone(), destination.clone(), prefixes).await?;
    let term = heartbeats.prove(&link).await?.term;
    let replicate = async {
        let mut progress = Progress::new();
        loop {
            let changes = link.receive().await?;
            // One check covers all changes that were received before it.
            let needs_check = term.is_some() && !changes.was_buffered;
            if needs_check && continuity::mark_of(&retry(source, heartbeat::position).await?).term != term {
                return Ok(());
            }
            link.replay(changes).await?;
            link.maintain().await?;
            progress.report(link.lag());
            link.pace().await;
        }
    };
    tokio::select! {
        ended = Box::pin(heartbeats.during(replicate)) => ended,
        never = Box::pin(users::follow(source, destination)) => match never {},
    }
}

impl Standby {
    /// Does all the work that is possible while the source accepts writes. `check` runs after the comparison of all keys.
    pub async fn prepare(
        link: Link,
        pause_max: Duration,
        check: impl Future<Output = Result<(), Failure>>,
    ) -> Result<Self, Failure> {
        let (source, destination) = (link.source.clone(), link.target.client.clone());
        let heartbeats = Heartbeats::new(&source, &destination).await?;
        heartbeats.during(Box::pin(Self::compare(link, pause_max, check))).await
    }

    async fn compare(
        mut link: Link,
        pause_max: Duration,
        check: impl Future<Output = Result<(), Failure>>,
    ) -> Result<Self, Failure> {
        let mut progress = Progress::new();
        let mut keys = KeyComparison::new(&link.target.prefixes);
        let compared = |keys: &KeyComparison| format!("{} keys compared", keys.compared);
        // This reports users that cannot be copied before the long comparison.
        users::synchronize(&link.source, &link.target.client).await?;
        while !keys.is_done() {
            link.catch_up(&compared(&keys), &mut progress).await?;
            keys.compare_page(&link.source, &link.target).await?;
        }
        let users = users::synchronize(&link.source, &link.target.client).await?;
        link.refresh_leases().await?;
        link.sync_leases().await?;
        alarms::check_destination(&link.target.client).await?;
        check.await?;
        let mut status = compared(&keys);
        let mut rounds = Rounds::before_pause(pause_max);
        loop {
            let round = link.catch_up(&status, &mut progress).await?;
            if rounds.is_last(round) {
                break;
            }
            if let Some(pause) = rounds.excessive_pause() {
                status = format!(
                    "waiting to switch: catching up took {} ms, so writes could pause for {pause:.1?}, which exceeds \
                     --max-pause ({pause_max:?}). If this persists, reduce the source's writes, run move nearer to \
                     both clusters, or raise --max-pause",
                    round.as_millis()
                );
            }
        }
        report::result(&format!("{} keys are the same in both clusters", keys.compared));
        Ok(Self { link, users })
    }

    /// Continues with a closed source, whose keys an earlier command has compared.
    pub async fn resume(source: &Client, destination: &Client, prefixes: &Prefixes) -> Result<Self, Failure> {
        Ok(Self {
            link: Link::resume(source.clone(), destination.clone(), prefixes).await?,
            users: users::synchronize(source, destination).await?,
        })
    }

    /// Replays the changes up to the source's `last` revision, and checks the users and the alarms.
    pub async fn copy_rest(&mut self, last: i64) -> Result<(), Failure> {
        while self.link.target.revision() < last {
            self.link.step().await?;
        }
        self.link.sync_leases().await?;
        tokio::try_join!(
            self.users.check_unchanged(&self.link.source),
            alarms::check_destination(&self.link.target.client),
            self.link.target.restart_leases()
        )?;
        Ok(())
    }
}
