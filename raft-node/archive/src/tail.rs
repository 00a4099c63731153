//! Tails an archive for a cluster that follows it. The next object is polled by number, because listing a month of
//! objects is too slow to do every second.

use proto::node::{ArchivedEntry, Place};

use crate::{Archive, Error, names};

/// Number of empty polls after which the objects are listed, to detect a gap in the numbers.
const LIST_EVERY_POLLS: u32 = 100;

/// A reader that returns new entries as they are archived.
#[derive(Debug)]
pub struct Tail {
    archive: Archive,
    cluster: u64,
    place: Place,
    /// The number of the next object, once one is known.
    number: Option<u64>,
    empty_polls: u32,
}

impl Tail {
    /// Creates a reader that starts after `place`, the last entry that the follower has applied.
    pub fn behind(archive: Archive, cluster: u64, place: Place) -> Self {
        Self {
            archive,
            cluster,
            place,
            number: None,
            empty_polls: 0,
        }
    }

    /// Returns the new entries of the next object, or none if it does not exist yet. May be retried after
    /// [`Error::Storage`].
    pub async fn next(&mut self) -> Result<Vec<ArchivedEntry>, Error> {
        let Some(number) = self.next_number().await? else {
            return Ok(Vec::new());
        };
        let (piece, _) = self.archive.piece(self.cluster, number).await?;
        let mut entries = piece.entries;
        entries.retain(|entry| entry.place.is_some_and(|place| place.index > self.place.index));
        let first = entries.first().and_then(|entry| entry.journal.as_ref());
        let is_next = first.is_none_or(|journal| journal.first == self.place.revision + 1);
        if piece.from.unwrap_or_default().index > self.place.index || !is_next {
            return Err(Error::Missing(format!(
                "the archive {} does not continue after revision {}: it has a gap there, its retention has passed, \
                 or it belongs to another cluster. Restore the destination again",
                self.archive.name(),
                self.place.revision
            )));
        }
        self.place = entries.last().and_then(|entry| entry.place).unwrap_or(self.place);
        (self.number, self.empty_polls) = (Some(number + 1), 0);
        Ok(entries)
    }

    async fn next_number(&mut self) -> Result<Option<u64>, Error> {
        let Some(number) = self.number else {
            return self.first_number().await;
        };
        if self.archive.has(&names::piece(self.cluster, number)).await? {
            return Ok(Some(number));
        }
        self.empty_polls = (self.empty_polls + 1) % LIST_EVERY_POLLS;
        if self.empty_polls > 0 {
            return Ok(None);
        }
        let later = self.archive.numbers(self.cluster, number).await?;
        Ok(later.first().map(|(number, _)| *number))
    }

    /// Finds the last object that starts at or before `self.place`, or else the first object, by binary search.
    async fn first_number(&self) -> Result<Option<u64>, Error> {
        let numbers = self.archive.numbers(self.cluster, 0).await?;
        let mut rest = &numbers[..];
        while rest.len() > 1 {
            let (earlier, later) = rest.split_at(rest.len() / 2);
            let (piece, _) = self.archive.piece(self.cluster, later[0].0).await?;
            let begins_by_then = piece.from.unwrap_or_default().index <= self.place.index;
            rest = if begins_by_then { later } else { earlier };
        }
        Ok(rest.first().map(|(number, _)| *number))
    }
}
