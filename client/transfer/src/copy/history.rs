//! Extends the destination's history back to the last change of its prefixes.
//!
//! A restored cluster is compacted at its snapshot's revision. A watch resumes after its last event, which for a quiet
//! prefix may be much older. Nothing in the prefixes has changed between the two, so the destination can serve it.

use dipper_client::{
    Client, Error, ServerError,
    follow::{ExtendHistory, Step},
};
use proto::Prefixes;

use super::feed::{changes, revision};
use crate::{
    report::Progress,
    requests::{move_status, take_step},
};

/// Number of revisions that the first step of the search reads. Each further step reads twice as many.
const FIRST_STEP: i64 = 16;

/// Searches the source backwards from the start of the destination's history, and extends that as far as it can.
pub async fn extend_history(source: &Client, destination: &Client, prefixes: &Prefixes) -> Result<(), Error> {
    let none = Prefixes::default();
    let compacted = move_status(destination, &none).await?.compact_revision;
    let of_source = move_status(source, &none).await?;
    let arrived = of_source.moves.unwrap_or_default().arrived.into_iter();
    let arrived = arrived.filter(|arrived| Prefixes::new([arrived.prefix.clone()]).overlaps(prefixes));
    let mut oldest = arrived.fold(of_source.compact_revision.max(1), |oldest, arrived| {
        oldest.max(arrived.revision + 1)
    });
    let (mut from, mut step) = (compacted + 1, FIRST_STEP);
    let mut progress = Progress::new();
    while from > oldest {
        progress.report(format!(
            "looking for the last change of {prefixes} before revision {from}"
        ));
        let first = oldest.max(from - step);
        match last_change(source, prefixes, (first, from - 1)).await {
            Ok(None) => (from, step) = (first, 2 * step),
            Ok(Some(last)) => {
                from = last + 1;
                break;
            }
            Err(error) if error.row() == Some(&ServerError::Compacted) => {
                oldest = move_status(source, &none).await?.compact_revision.max(first + 1);
            }
            Err(error) => return Err(error),
        }
    }
    if from < compacted {
        take_step(destination, Step::ExtendHistory(ExtendHistory { from, compacted })).await?;
    }
    Ok(())
}

/// Returns the last revision from `first` to `last` that changed a key with `prefixes`.
async fn last_change(source: &Client, prefixes: &Prefixes, (first, last): (i64, i64)) -> Result<Option<i64>, Error> {
    let (mut next, mut found) = (first, None);
    while next <= last {
        let page = changes(source, prefixes, next).await?;
        let revisions = page.events.iter().map(revision);
        found = found.max(revisions.filter(|revision| *revision <= last).max());
        if page.complete_revision == page.last_revision {
            break;
        }
        next = page.complete_revision + 1;
    }
    Ok(found)
}
