//! Follows an archive. Unlike a watch, an archive also carries changes to users and the author of each change.

use std::time::Duration;

use archive::{Error, Tail};
use dipper_client::Client;
use proto::Prefixes;
use tokio::time::sleep;

use super::{progress::Progress, target::Target};
use crate::{
    failure::{Exit, Failure},
    output::timestamp,
    support::archive::Location,
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Replays new archive entries at the destination until an error occurs.
pub async fn follow(
    source: &Location,
    destination: Client,
    prefixes: &Prefixes,
    progress: &mut Progress,
) -> Result<(), Failure> {
    let timeline = source.timeline().await?;
    let mut target = Target::find(destination, prefixes).await?;
    let Some(from) = target.archive_position() else {
        let text =
            "the destination was not filled from an archive. To replace its keys with the archive's, add --refill";
        return Err(Failure::new(Exit::Error, text));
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
        let time = timestamp::format(last.time_ms);
        target.replay_entries(entries).await?;
        progress.report(format!("at revision {} ({time})", target.revision()));
    }
}
