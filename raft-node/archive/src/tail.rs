//! Tails a timeline for a cluster that follows it. The next object is polled by number, because listing is too slow to
//! do every second.

use proto::node::{ArchivedEntry, Place};

use crate::{
    Error, Timeline, change_object,
    timeline::{if_intact, partition_point},
};

/// Number of empty polls after which the objects are listed, to detect a gap in the numbers.
const LIST_EVERY_POLLS: u32 = 100;
/// Number of empty polls after which the number after the next is tried, with which a new span starts.
const SKIP_EVERY_POLLS: u32 = 4;

/// A reader that returns new entries as they are archived.
#[derive(Debug)]
pub struct Tail {
    timeline: Timeline,
    position: Place,
    /// The number of the next object, once one is known.
    number: Option<u64>,
    /// The number of the last object that was read.
    last_read: Option<u64>,
    empty_polls: u32,
    /// The revision at the end of that object, and the last Unix time in milliseconds at which the cluster had it.
    end: Option<(i64, u64)>,
}

impl Tail {
    /// Creates a reader that starts after `position`, the last entry that the follower has applied.
    pub fn after(timeline: Timeline, position: Place) -> Self {
        Self {
            timeline,
            position,
            number: None,
            last_read: None,
            empty_polls: 0,
            end: None,
        }
    }

    /// Returns the last Unix time in milliseconds at which the cluster had no change beyond the returned entries.
    pub fn current_ms(&self) -> Option<u64> {
        let (_, time_ms) = self.end.filter(|(revision, _)| *revision == self.position.revision)?;
        Some(time_ms)
    }

    /// Returns the next entries, or none if there are none yet. May be retried after [`Error::Storage`].
    pub async fn next(&mut self) -> Result<Vec<ArchivedEntry>, Error> {
        while let Some(number) = self.next_number().await? {
            let object = self.timeline.read(number).await.map_err(|error| match error {
                Error::Corrupt(why) => Error::Corrupt(format!(
                    "{why}. Replace it with an intact copy, or fill the destination again with --refill"
                )),
                other => other,
            })?;
            let starts_later = object.from().index > self.position.index;
            let state = object.state();
            let mut entries = self.timeline.entries(object)?;
            entries.retain(|entry| entry.place.is_some_and(|position| position.index > self.position.index));
            let first = entries.first().and_then(|entry| entry.journal.as_ref());
            if starts_later || first.is_some_and(|journal| journal.first != self.position.revision + 1) {
                return Err(Error::Missing(format!(
                    "the archive {} does not continue after revision {}: it has a gap there, its retention has passed, \
                     or it belongs to another cluster. Fill the destination again with --refill",
                    self.timeline.archive.name(),
                    self.position.revision
                )));
            }
            (self.number, self.last_read, self.empty_polls) = (Some(number + 1), Some(number), 0);
            self.end = state.to.map(|to| (to.revision, change_object::newest_ms(&state)));
            if let Some(position) = entries.last().and_then(|entry| entry.place) {
                self.position = position;
                return Ok(entries);
            }
        }
        Ok(Vec::new())
    }

    async fn next_number(&mut self) -> Result<Option<u64>, Error> {
        let number = match self.number {
            Some(number) => number,
            None => *self.number.insert(self.first_number().await?),
        };
        if self.timeline.exists(number).await? {
            return Ok(Some(number));
        }
        self.empty_polls = (self.empty_polls + 1) % LIST_EVERY_POLLS;
        if self.empty_polls % SKIP_EVERY_POLLS == 1 && self.timeline.exists(number + 1).await? {
            // Both objects may have been written just now.
            return Ok(Some(number + u64::from(!self.timeline.exists(number).await?)));
        }
        if self.empty_polls > 0 {
            return Ok(None);
        }
        let later = self.timeline.probe_from(number).await?;
        if let Some(last_read) = self.last_read.filter(|_| later.is_empty())
            && !self.timeline.exists(last_read).await?
        {
            let name = self.timeline.archive.name();
            let text =
                format!("the archive {name} has lost objects that were read. Fill the destination again with --refill");
            return Err(Error::Missing(text));
        }
        Ok(later.first().map(|object| object.number))
    }

    /// Finds the last object that starts at or before `self.position`, or else the first object.
    async fn first_number(&self) -> Result<u64, Error> {
        let (snapshots, index) = (self.timeline.snapshots().await?, self.position.index);
        let start = self
            .timeline
            .search_start(&snapshots, |start| start.position().index <= index);
        let first = snapshots
            .get(start.await?.unwrap_or(0))
            .map_or(1, |start| start.name.number);
        let starts_at_or_before = |number| async move {
            let object = if_intact(self.timeline.read(number).await)?;
            Ok(object.is_some_and(|object| object.from().index <= index))
        };
        let after = partition_point(first, starts_at_or_before).await?;
        Ok(after.saturating_sub(1).max(first))
    }
}
