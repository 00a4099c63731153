//! Reading an archive while it is written, for a cluster that follows it. The next object is asked for by its number: a list of a
//! month's objects takes too long to be made every second.

use proto::node::{ArchivedEntry, Place};

use crate::{Archive, Error, names};

/// After so many looks that found nothing the objects are listed: a gap leaves out numbers.
const LIST_EVERY_LOOKS: u32 = 100;

/// The entries behind a place, as they are written.
#[derive(Debug)]
pub struct Tail {
    archive: Archive,
    cluster: u64,
    place: Place,
    /// The number of the next object, once one is known.
    number: Option<u64>,
    looks: u32,
}

impl Tail {
    /// Begins behind the last entry that a state has.
    pub fn behind(archive: Archive, cluster: u64, place: Place) -> Self {
        Self {
            archive,
            cluster,
            place,
            number: None,
            looks: 0,
        }
    }

    /// The new entries of the next object; none if there is no such object yet. It may be called again after [`Error::Storage`].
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
                "the archive {} does not go on behind revision {}: it has a gap there, its retention has passed, or it is that \
                 of another cluster. Restore the destination anew",
                self.archive.name(),
                self.place.revision
            )));
        }
        self.place = entries.last().and_then(|entry| entry.place).unwrap_or(self.place);
        (self.number, self.looks) = (Some(number + 1), 0);
        Ok(entries)
    }

    async fn next_number(&mut self) -> Result<Option<u64>, Error> {
        let Some(number) = self.number else {
            return self.first_number().await;
        };
        if self.archive.has(&names::piece(self.cluster, number)).await? {
            return Ok(Some(number));
        }
        self.looks = (self.looks + 1) % LIST_EVERY_LOOKS;
        if self.looks > 0 {
            return Ok(None);
        }
        let later = self.archive.numbers(self.cluster, number).await?;
        Ok(later.first().map(|(number, _)| *number))
    }

    /// The last object that begins by the place, or else the first one.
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
