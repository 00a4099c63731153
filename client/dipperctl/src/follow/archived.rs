//! Following an archive, which also has the users, and who made each change.

use std::time::Duration;

use archive::{Error, Tail};
use dipper_client::Client;
use tokio::time::sleep;

use super::{Progress, target::Target};
use crate::{
    archive::{chosen, opened},
    failure::{Exit, Failure},
    moment,
};

const LOOK_EVERY: Duration = Duration::from_millis(500);

/// Ends only with a failure.
pub async fn follow(
    place: &str,
    cluster: Option<&str>,
    destination: Client,
    progress: &mut Progress,
) -> Result<(), Failure> {
    let archive = opened(place)?;
    let cluster = chosen(&archive, place, cluster).await?;
    let mut target = Target::find(destination).await?;
    let Some(from) = target.place_in_archive() else {
        let text = format!(
            "only a cluster that `dipperctl snapshot restore --follow --from {place}` made can follow that archive"
        );
        return Err(Failure::new(Exit::Error, text));
    };
    let mut tail = Tail::behind(archive, cluster, from);
    loop {
        let entries = match tail.next().await {
            Err(Error::Storage(why)) => {
                progress.tell(format!("at revision {}, trying again: {why}", target.revision()));
                sleep(LOOK_EVERY).await;
                continue;
            }
            read => read?,
        };
        let Some(last) = entries.last().and_then(|entry| entry.journal.as_ref()) else {
            progress.tell(format!(
                "at revision {}, the last one in the archive",
                target.revision()
            ));
            sleep(LOOK_EVERY).await;
            continue;
        };
        let made = moment::shown(last.time_ms);
        target.redo_entries(entries).await?;
        progress.tell(format!("at revision {} of {made}", target.revision()));
    }
}
