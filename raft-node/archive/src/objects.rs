//! Reads a timeline's change objects in order, past those that are missing or corrupt.

use std::ops::Range;

use futures_util::{StreamExt, stream, stream::BoxStream};

use crate::{Error, Timeline, change_object::ChangeObject, timeline::if_intact};

/// Number of objects that are read concurrently.
const CONCURRENT_READS: usize = 8;

/// The result of reading the next number.
pub enum Found {
    Intact(Box<ChangeObject>),
    Corrupt(Error),
    /// Numbers without an object. A later number has one.
    Missing(Range<u64>),
}

/// A reader of consecutive change objects.
pub struct Objects {
    timeline: Timeline,
    reads: BoxStream<'static, Result<ChangeObject, Error>>,
    /// The number that `reads` returns next.
    number: u64,
    /// The numbers of the latest listing, so that many holes need only one.
    listed: Vec<u64>,
}

impl Timeline {
    /// Returns a reader of the objects from `number` on.
    pub(crate) fn objects_from(&self, number: u64) -> Objects {
        Objects {
            timeline: self.clone(),
            reads: self.read_ahead(number),
            number,
            listed: Vec::new(),
        }
    }

    /// Returns the first intact object from `number` on.
    pub(crate) async fn first_intact(&self, number: u64) -> Result<Option<ChangeObject>, Error> {
        match if_intact(self.read(number).await)? {
            Some(object) => Ok(Some(object)),
            None => self.objects_from(number).next_intact().await,
        }
    }

    /// Returns the last intact object among `numbers`.
    pub(crate) async fn last_intact(&self, numbers: Range<u64>) -> Result<Option<ChangeObject>, Error> {
        let probed_from = numbers.end.saturating_sub(self.archive.thresholds.probes_max);
        let probed = self.last_intact_of(probed_from.max(numbers.start)..numbers.end).await?;
        if probed.is_some() || probed_from <= numbers.start {
            return Ok(probed);
        }
        // Any number of objects may be lost, and each would take a request.
        let listed = self.list_from(numbers.start).await?;
        let earlier = listed.iter().map(|object| object.number);
        self.last_intact_of(earlier.filter(|number| *number < probed_from))
            .await
    }

    async fn last_intact_of(
        &self,
        numbers: impl DoubleEndedIterator<Item = u64>,
    ) -> Result<Option<ChangeObject>, Error> {
        for number in numbers.rev() {
            if let Some(object) = if_intact(self.read(number).await)? {
                return Ok(Some(object));
            }
        }
        Ok(None)
    }

    fn read_ahead(&self, number: u64) -> BoxStream<'static, Result<ChangeObject, Error>> {
        let timeline = self.clone();
        let read = move |number| {
            let timeline = timeline.clone();
            async move { timeline.read(number).await }
        };
        stream::iter(number..).map(read).buffered(CONCURRENT_READS).boxed()
    }
}

impl Objects {
    /// Returns the next object or hole, or `None` at the end of the timeline.
    pub async fn next(&mut self) -> Result<Option<Found>, Error> {
        let (number, mut later) = (self.number, None);
        let mut read = self.reads.next().await.expect("the numbers do not end");
        if matches!(read, Err(Error::Missing(_))) {
            later = self.first_after(number).await?;
            // A live cluster may have written both objects since the first attempt.
            read = self.timeline.read(number).await;
        }
        self.number += 1;
        match read {
            Ok(object) => Ok(Some(Found::Intact(Box::new(object)))),
            Err(error @ Error::Corrupt(_)) => Ok(Some(Found::Corrupt(error))),
            Err(Error::Missing(_)) => {
                self.number = later.unwrap_or(number);
                self.reads = self.timeline.read_ahead(self.number);
                Ok(later.map(|later| Found::Missing(number..later)))
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the next intact object, or `None` at the end of the timeline.
    pub async fn next_intact(&mut self) -> Result<Option<ChangeObject>, Error> {
        while let Some(found) = self.next().await? {
            if let Found::Intact(object) = found {
                return Ok(Some(*object));
            }
        }
        Ok(None)
    }

    /// Returns the lowest number after `number` that has an object.
    async fn first_after(&mut self, number: u64) -> Result<Option<u64>, Error> {
        // A gap skips a single number, and listing everything after an old one would be slow.
        if self.timeline.exists(number + 1).await? {
            return Ok(Some(number + 1));
        }
        if self.listed.last().is_none_or(|last| *last <= number) {
            let listed = self.timeline.list_from(number + 1).await?;
            self.listed = listed.iter().map(|object| object.number).collect();
        }
        let position = self.listed.partition_point(|listed| *listed <= number);
        Ok(self.listed.get(position).copied())
    }
}
