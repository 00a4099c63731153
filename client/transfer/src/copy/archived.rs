//! Follows an archive. Unlike a watch, an archive also carries changes to users and the author of each change.

use std::{
    convert::Infallible,
    time::{Duration, Instant},
};

use archive::{Error, Tail, Timeline};
use proto::{
    Prefixes, STANDBY_LAG_MAX,
    node::{SourceMark, Standby},
};
use tokio::time::sleep;

use super::{fill::Fill, heartbeat, target::Target};
use crate::{
    checks::{Skipped, destination::one_cluster},
    failure::Failure,
    frontend::{Backup, Site},
    observe::probe,
    plan::{
        Refusal, Side,
        continuity::{self, Doubt},
        needs_fill,
    },
    report::{self, Progress},
    requests,
    restore::{VERSION_POLL_INTERVAL, VERSION_TIMEOUT},
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// An archive's timeline, as the program that runs `follow` reads it.
#[expect(async_fn_in_trait, reason = "a command runs on one thread")]
pub trait Source {
    /// Returns the location that the standby records.
    fn location(&self) -> String;

    async fn timeline(&self) -> Result<Timeline, Failure>;

    /// Returns the newest revision that can be restored.
    async fn revision(&self) -> Result<i64, Failure>;

    /// Restores the newest state into scratch space.
    async fn state(&self) -> Result<Backup, Failure>;

    /// Formats a Unix time in milliseconds.
    fn format_time(time_ms: u64) -> String;
}

/// Fills `destination` if it needs that or `refills` is set, and follows `source` until an error occurs. Refills the standby
/// at a gap, unless it may have writes that the cluster has lost.
pub async fn follow<S: Source>(
    source: &S,
    destination: &impl Site,
    (prefixes, refills, skipped): (&Prefixes, bool, &Skipped),
) -> Result<Infallible, Failure> {
    if is_fill_due(destination, refills).await? {
        one_cluster(destination).await?;
        fill(&Fill::new(destination, prefixes, skipped).await?, source).await?;
    }
    loop {
        let timeline = source.timeline().await?;
        let gap = Box::pin(replay(timeline.clone(), destination, prefixes, S::format_time)).await?;
        let refill = Fill::new(destination, prefixes, skipped).await?.automatic();
        let (revision, mark) = refill.position();
        let end = (timeline.id(), source.revision().await?);
        match continuity::check_archive_refill(mark, revision, end, &timeline.restores().await?) {
            Err(doubt) => return Err(Failure::refused(gap).advise(heartbeat::advice(doubt))),
            Ok(()) if end.1 == revision => return Err(Failure::refused(gap)),
            Ok(()) => report::note(&format!(
                "The archive has a gap after revision {revision}. Refilling the standby"
            )),
        }
        fill(&refill, source).await?;
    }
}

async fn fill(fill: &Fill<'_, impl Site>, source: &impl Source) -> Result<(), Failure> {
    let revision = source.revision().await?;
    if !fill.is_behind(revision).await? {
        return Ok(());
    }
    report::note(&format!("Reading revision {revision} from the archive"));
    let mark = mark_of(&source.timeline().await?);
    Box::pin(fill.load(source.state().await?, Standby::default(), source.location(), mark)).await
}

fn mark_of(timeline: &Timeline) -> SourceMark {
    SourceMark {
        id: timeline.id(),
        ..SourceMark::default()
    }
}

/// Waits for `destination`, and returns whether it must be filled.
async fn is_fill_due(destination: &impl Site, refills: bool) -> Result<bool, Failure> {
    let client = destination.client()?;
    requests::status(&client).await?;
    let began = Instant::now();
    loop {
        let probe = probe(&client, &Prefixes::default()).await;
        let cluster = probe.up(Side::Destination)?;
        match needs_fill(cluster, refills) {
            _ if cluster.is_finishing_refill() => sleep(POLL_INTERVAL).await,
            Err(Refusal::TooOld(_)) if began.elapsed() < VERSION_TIMEOUT => sleep(VERSION_POLL_INTERVAL).await,
            is_due => return Ok(is_due?),
        }
    }
}

/// Replays the new entries of `timeline` at the destination. Returns the description of a gap.
async fn replay(
    timeline: Timeline,
    destination: &impl Site,
    prefixes: &Prefixes,
    format_time: fn(u64) -> String,
) -> Result<String, Failure> {
    let mut progress = Progress::new();
    let mut target = Target::find(destination.client()?, prefixes).await?;
    let Some(from) = target.archive_position() else {
        let text =
            "the destination was not filled from an archive. To replace its keys with the archive's, add --refill";
        return Err(Failure::refused(text));
    };
    let mut tail = Tail::after(timeline.clone(), from);
    let (mut next_heartbeat, mut next_check) = (Instant::now(), Instant::now());
    loop {
        let now_ms = host::unix_ms().cast_unsigned();
        let lag = (tail.current_ms()).map(|current_ms| Duration::from_millis(now_ms.saturating_sub(current_ms)));
        if lag.is_some() && Instant::now() >= next_heartbeat {
            heartbeat::send(&target.client, lag, mark_of(&timeline), Vec::new()).await;
            next_heartbeat = Instant::now() + heartbeat::INTERVAL;
        }
        let is_idle = lag > Some(STANDBY_LAG_MAX / 2);
        if is_idle && Instant::now() >= next_check {
            if let Ok(Some(id)) = timeline.successor().await {
                let text = format!("the archive continues in another timeline, {id:016x}, which needs --cluster");
                return Err(Failure::refused(text).advise(heartbeat::advice(Doubt::OtherHistory)));
            }
            next_check = Instant::now() + STANDBY_LAG_MAX;
        }
        let entries = match tail.next().await {
            Err(Error::Storage(why)) => {
                progress.report(format!("at revision {}, retrying: {why}", target.revision()));
                sleep(POLL_INTERVAL).await;
                continue;
            }
            Err(Error::Missing(gap)) => return Ok(gap),
            read => read?,
        };
        let Some(last) = entries.last().and_then(|entry| entry.journal.as_ref()) else {
            let state = match tail.current_ms().filter(|_| is_idle) {
                Some(time_ms) => format!("but the archive has not been written since {}", format_time(time_ms)),
                None => "caught up with the archive".to_owned(),
            };
            progress.report(format!("at revision {}, {state}", target.revision()));
            sleep(POLL_INTERVAL).await;
            continue;
        };
        let time = format_time(last.time_ms);
        target.replay_entries(entries).await?;
        progress.report(format!("at revision {} ({time})", target.revision()));
    }
}
