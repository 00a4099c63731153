//! Follows an archive. Unlike a watch, an archive also carries changes to users and the author of each change.

use std::{
    convert::Infallible,
    time::{Duration, Instant},
};

use archive::{Error, Tail, Timeline};
use proto::{Prefixes, node::Standby};
use tokio::time::sleep;

use super::{fill::Fill, target::Target};
use crate::{
    checks::{Skipped, destination::one_cluster},
    failure::Failure,
    frontend::{Backup, Site},
    observe::probe,
    plan::{Refusal, Side, needs_fill},
    report::{self, Progress},
    requests,
    restore::{VERSION_POLL_INTERVAL, VERSION_TIMEOUT},
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Fills `destination` from the archive at `location`, if it needs that. `revision` finds the archive's newest one, and
/// `read` its state.
pub async fn fill(
    destination: &impl Site,
    (prefixes, refills, skipped): (&Prefixes, bool, &Skipped),
    location: String,
    revision: impl AsyncFnOnce() -> Result<i64, Failure>,
    read: impl AsyncFnOnce() -> Result<Backup, Failure>,
) -> Result<(), Failure> {
    if !is_fill_due(destination, refills).await? {
        return Ok(());
    }
    one_cluster(destination).await?;
    let fill = Fill::new(destination, prefixes, skipped).await?;
    let revision = revision().await?;
    if !fill.is_behind(revision).await? {
        return Ok(());
    }
    report::note(&format!("Reading revision {revision} from the archive"));
    fill.load(read().await?, Standby::default(), location).await
}

/// Waits for `destination`, and returns whether it must be filled.
async fn is_fill_due(destination: &impl Site, refills: bool) -> Result<bool, Failure> {
    let client = destination.client()?;
    requests::status(&client).await?;
    let began = Instant::now();
    loop {
        let probe = probe(&client, &Prefixes::default()).await;
        match needs_fill(probe.up(Side::Destination)?, refills) {
            Err(Refusal::TooOld(_)) if began.elapsed() < VERSION_TIMEOUT => sleep(VERSION_POLL_INTERVAL).await,
            is_due => return Ok(is_due?),
        }
    }
}

/// Replays the new entries of `timeline` at the destination until an error occurs. `format_time` takes Unix milliseconds.
pub async fn follow(
    timeline: Timeline,
    destination: &impl Site,
    prefixes: &Prefixes,
    format_time: fn(u64) -> String,
) -> Result<Infallible, Failure> {
    let mut progress = Progress::new();
    let mut target = Target::find(destination.client()?, prefixes).await?;
    let Some(from) = target.archive_position() else {
        let text =
            "the destination was not filled from an archive. To replace its keys with the archive's, add --refill";
        return Err(Failure::refused(text));
    };
    let mut tail = Tail::after(timeline, from);
    loop {
        let entries = match tail.next().await {
            Err(Error::Storage(why)) => {
                progress.report(format!("at revision {}, retrying: {why}", target.revision()));
                sleep(POLL_INTERVAL).await;
                continue;
            }
            read => read?,
        };
        let Some(last) = entries.last().and_then(|entry| entry.journal.as_ref()) else {
            progress.report(format!("at revision {}, caught up with the archive", target.revision()));
            sleep(POLL_INTERVAL).await;
            continue;
        };
        let time = format_time(last.time_ms);
        target.replay_entries(entries).await?;
        progress.report(format!("at revision {} ({time})", target.revision()));
    }
}
