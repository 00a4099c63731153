//! Takes a standby of all keys across the moves of prefixes out of its source, or into it.
//!
//! A move ends the link's watch, and later watches leave out the removal of the old copy. The standby replays those
//! changes from the source's journal instead, as from an archive. It then refuses the same keys as its source.

use dipper_client::{
    Client, Error, ServerError,
    follow::{ArchivedEntry, ChangeAuth, Journal, Place},
    mvccpb::Event,
};
use proto::{
    Prefixes,
    node::{PrefixMoves, change_auth::Change},
};

use super::{feed, target::Target};
use crate::{failure::Failure, requests::move_status};

/// The state in which a replay has left the standby.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Replayed {
    Watchable,
    /// A move is neither confirmed nor abandoned yet, so all keys cannot be watched.
    Closed,
}

/// Returns the moves of a cluster.
pub async fn table(client: &Client) -> Result<PrefixMoves, Error> {
    Ok(move_status(client, &Prefixes::default())
        .await?
        .moves
        .unwrap_or_default())
}

/// Returns the prefixes that the two clusters may not both serve at the standby's revision.
pub async fn incomparable(source: &Client, target: &Target) -> Result<Prefixes, Error> {
    let of_source = table(source).await?;
    if of_source.last_id == 0 || target.is_etcd() {
        return Ok(Prefixes::default());
    }
    let moves = of_source.moves.into_iter().chain(table(&target.client).await?.moves);
    let arrived = of_source.arrived.into_iter().map(|arrived| arrived.prefix);
    Ok(Prefixes::new(moves.flat_map(|moved| moved.prefixes).chain(arrived)))
}

/// Returns whether `events` have every revision from the one after `revision` to their last.
pub fn are_contiguous(events: &[Event], mut revision: i64) -> bool {
    events.iter().map(feed::revision).all(|next| {
        let is_contiguous = next <= revision + 1;
        revision = revision.max(next);
        is_contiguous
    })
}

/// Replays the source's journal up to its current revision. Returns `None` if the source has never moved keys, or if the
/// journal has nothing for this destination.
pub async fn replay(source: &Client, target: &mut Target) -> Result<Option<Replayed>, Failure> {
    if table(source).await?.last_id == 0 {
        return Ok(None);
    }
    let began = target.revision();
    loop {
        let page = match feed::changes(source, &Prefixes::default(), target.revision() + 1).await {
            Err(error) if error.row() == Some(&ServerError::Compacted) => {
                return Ok((target.revision() > began).then_some(Replayed::Watchable));
            }
            page => page?,
        };
        let mut entries = page.entries;
        if target.is_etcd() {
            let mut journals = entries.iter().flat_map(|entry| &entry.journal);
            if journals.any(|journal| !journal.users.is_empty()) {
                return Err(Failure::diverged("etcd cannot follow the source's move of a prefix"));
            }
            return Ok(None);
        }
        let Some(moves) = page.moves else {
            target.replay_entries(entries).await?;
            continue;
        };
        let is_closed = moves.moves.iter().any(|moved| !moved.is_confirmed);
        // The table may have changed at a revision that the watch has passed.
        let place = Place {
            revision: page.last_revision,
            index: page.applied_index,
        };
        if entries.last().is_none_or(|last| last.place != Some(place)) {
            entries.push(ArchivedEntry {
                place: Some(place),
                journal: Some(Journal {
                    first: place.revision + 1,
                    ..Journal::default()
                }),
                events: Vec::new(),
            });
        }
        let last = entries.last_mut().and_then(|last| last.journal.as_mut());
        last.expect("every entry has a journal").users.push(ChangeAuth {
            change: Some(Change::Moves(moves)),
        });
        target.replay_entries(entries).await?;
        return Ok(Some(if is_closed {
            Replayed::Closed
        } else {
            Replayed::Watchable
        }));
    }
}
