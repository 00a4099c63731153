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
    position: Place,
    /// The number of the next object, once one is known.
    number: Option<u64>,
    empty_polls: u32,
}

impl Tail {
    /// Creates a reader that starts after `position`, the last entry that the follower has applied.
    pub fn after(archive: Archive, cluster: u64, position: Place) -> Self {
        Self {
            archive,
            cluster,
            position,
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
        let (object, _) = self.archive.read_change_object(self.cluster, number).await?;
        let mut entries = object.entries;
        entries.retain(|entry| entry.place.is_some_and(|position| position.index > self.position.index));
        let first = entries.first().and_then(|entry| entry.journal.as_ref());
        let is_next = first.is_none_or(|journal| journal.first == self.position.revision + 1);
        if object.from.unwrap_or_default().index > self.position.index || !is_next {
            return Err(Error::Missing(format!(
                "the archive {} does not continue after revision {}: it has a gap there, its retention has passed, \
                 or it belongs to another cluster. Restore the destination again",
                self.archive.name(),
                self.position.revision
            )));
        }
        self.position = entries.last().and_then(|entry| entry.place).unwrap_or(self.position);
        (self.number, self.empty_polls) = (Some(number + 1), 0);
        Ok(entries)
    }

    async fn next_number(&mut self) -> Result<Option<u64>, Error> {
        let Some(number) = self.number else {
            return self.first_number().await;
        };
        if self.archive.exists(&names::change_object(self.cluster, number)).await? {
            return Ok(Some(number));
        }
        self.empty_polls = (self.empty_polls + 1) % LIST_EVERY_POLLS;
        if self.empty_polls > 0 {
            return Ok(None);
        }
        let later = self.archive.list_change_objects(self.cluster, number).await?;
        Ok(later.first().map(|(number, _)| *number))
    }

    /// Finds the last object that starts at or before `self.position`, or else the first object, by binary search.
    async fn first_number(&self) -> Result<Option<u64>, Error> {
        let numbers = self.archive.list_change_objects(self.cluster, 0).await?;
        let mut rest = &numbers[..];
        while rest.len() > 1 {
            let (earlier, later) = rest.split_at(rest.len() / 2);
            let (object, _) = self.archive.read_change_object(self.cluster, later[0].0).await?;
            let starts_at_or_before = object.from.unwrap_or_default().index <= self.position.index;
            rest = if starts_at_or_before { later } else { earlier };
        }
        Ok(rest.first().map(|(number, _)| *number))
    }
}
