//! Reads an archive: its clusters, and the changes from a snapshot up to a restore target.
//!
//! ```text
//!   target: 12:00      11:58  11:59 | 13:01 13:02  11:59:50 | 12:01  12:02      entry times, by the leaders' clocks
//!                      included       held back    includes the held entries    no later entry can precede 12:00
//! ```
//! A leader whose clock ran ahead gave its entries timestamps that are too late. Such entries are included if an entry
//! from before the target follows them. The storage's own clock shows when no such entry can follow any more.

use std::mem;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream, stream::BoxStream};
use proto::node::{ArchivedEntry, Piece, Place};

use crate::{Archive, Error, Snapshot, change_object, names};

/// Number of objects that are read concurrently.
const CONCURRENT_READS: usize = 8;
/// An object stored this long after the target time is assumed to hold no entries from before it.
const LATE_MS: u64 = 60_000;

/// The target of a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Until {
    /// The end of the archive.
    End,
    /// A time, in Unix milliseconds.
    Time(u64),
    /// A revision.
    Revision(i64),
}

impl Until {
    fn includes(self, snapshot: &Snapshot) -> bool {
        match self {
            Self::End => true,
            Self::Time(time_ms) => snapshot.time_ms() <= time_ms,
            Self::Revision(revision) => snapshot.position().revision <= revision,
        }
    }
}

/// A reader of the changes after a snapshot.
pub struct Changes {
    objects: BoxStream<'static, Result<(Piece, u64), Error>>,
    until: Until,
    position: Place,
    /// Whether an object that reaches the snapshot's position has been read.
    has_begun: bool,
    /// Timestamp of the last entry read.
    last_ms: u64,
    /// Entries held back because their timestamps are after the target.
    held: Vec<ArchivedEntry>,
    is_done: bool,
}

impl Archive {
    /// Returns the IDs of the clusters in the archive.
    pub async fn clusters(&self) -> Result<Vec<u64>, Error> {
        let names = self.directories().await?;
        Ok(names.iter().filter_map(|name| names::cluster(name)).collect())
    }

    /// Lists the change objects numbered `from` or higher, as their number and write time by the storage's clock.
    pub async fn list_change_objects(&self, cluster: u64, from: u64) -> Result<Vec<(u64, u64)>, Error> {
        let offset = from.checked_sub(1).map(|number| names::change_object(cluster, number));
        let listed = self.list(&names::changes(cluster), offset.as_ref()).await?;
        let number = |object: object_store::ObjectMeta| {
            let written_ms = object.last_modified.timestamp_millis().max(0) as u64;
            Some((names::number(&object.location)?, written_ms))
        };
        Ok(listed.into_iter().filter_map(number).collect())
    }

    /// Reads one change object and returns it with its checksum.
    pub async fn read_change_object(&self, cluster: u64, number: u64) -> Result<(Piece, Bytes), Error> {
        let path = names::change_object(cluster, number);
        let decoded = change_object::decode(self.read(&path).await?).filter(|(object, _)| object.number == number);
        decoded.ok_or_else(|| Error::Corrupt(format!("{path} in {} has a checksum mismatch", self.name())))
    }

    /// Returns the latest snapshot at or before `until`.
    pub async fn snapshot_before(&self, cluster: u64, until: Until) -> Result<Snapshot, Error> {
        let mut snapshots = self.snapshots(cluster).await?;
        let last = snapshots.iter().rposition(|snapshot| until.includes(snapshot));
        last.map(|last| snapshots.swap_remove(last)).ok_or_else(|| {
            let text = format!(
                "the archive {} starts after the requested time or revision",
                self.name()
            );
            Error::Missing(text)
        })
    }

    /// Returns a reader of the changes after `snapshot`, up to `until`.
    pub async fn changes(&self, cluster: u64, snapshot: &Snapshot, until: Until) -> Result<Changes, Error> {
        let numbers = self.list_change_objects(cluster, snapshot.name.number).await?;
        let archive = self.clone();
        let read = move |(number, written_ms)| {
            let archive = archive.clone();
            async move { Ok((archive.read_change_object(cluster, number).await?.0, written_ms)) }
        };
        Ok(Changes {
            objects: stream::iter(numbers).map(read).buffered(CONCURRENT_READS).boxed(),
            until,
            position: snapshot.position(),
            has_begun: false,
            last_ms: snapshot.time_ms(),
            held: Vec::new(),
            is_done: false,
        })
    }
}

impl Changes {
    /// Returns the position of the last entry returned.
    pub fn position(&self) -> Place {
        self.position
    }

    /// Returns the next entries to replay, or `None` once the target is reached.
    pub async fn next(&mut self) -> Result<Option<Vec<ArchivedEntry>>, Error> {
        while !self.is_done {
            let Some((object, written_ms)) = self.objects.try_next().await? else {
                self.is_done = true;
                break;
            };
            let wanted = self.take(object, written_ms)?;
            if !wanted.is_empty() {
                return Ok(Some(wanted));
            }
        }
        match self.until {
            Until::Revision(revision) if self.position.revision < revision => {
                let text = format!("the archive ends at revision {}", self.position.revision);
                Err(Error::Missing(text))
            }
            _ => Ok(None),
        }
    }

    fn take(&mut self, object: Piece, written_ms: u64) -> Result<Vec<ArchivedEntry>, Error> {
        let read_to = self.held.last().and_then(|entry| entry.place).unwrap_or(self.position);
        let from = object.from.unwrap_or_default();
        let is_next = if self.has_begun {
            from == read_to
        } else {
            from.index <= read_to.index
        };
        if !is_next {
            return match self.until {
                // The gap lies after the target time.
                Until::Time(time_ms) if time_ms <= self.last_ms => {
                    self.is_done = true;
                    Ok(Vec::new())
                }
                _ => Err(Error::Missing(format!(
                    "the archive has a gap after revision {}: changes were compacted before they were archived. \
                     Choose a time or a revision before the gap, or after the next snapshot",
                    read_to.revision
                ))),
            };
        }
        self.has_begun |= change_object::end(&object).is_some_and(|end| end.index >= read_to.index);
        let is_new = |entry: &ArchivedEntry| entry.place.is_some_and(|position| position.index > read_to.index);
        let entries = object.entries.into_iter().filter(is_new);
        let entries: Vec<_> = entries.collect();
        let last = entries.last().and_then(|entry| entry.journal.as_ref());
        self.last_ms = last.map_or(self.last_ms, |journal| journal.time_ms);
        let mut wanted = mem::take(&mut self.held);
        wanted.extend(entries);
        let count = match self.until {
            Until::End => wanted.len(),
            Until::Time(time_ms) => {
                let is_at_or_before = |entry: &ArchivedEntry| {
                    let journal = entry.journal.as_ref();
                    // Earlier releases recorded no time, which reads as 0.
                    journal.is_some_and(|journal| (1..=time_ms).contains(&journal.time_ms))
                };
                let count = wanted.iter().rposition(is_at_or_before).map_or(0, |last| last + 1);
                self.is_done = count == 0 && !wanted.is_empty() && written_ms > time_ms.saturating_add(LATE_MS);
                count
            }
            Until::Revision(revision) => {
                let reaches_target =
                    |entry: &ArchivedEntry| entry.place.is_some_and(|position| position.revision >= revision);
                let first = wanted.iter().position(reaches_target);
                self.is_done = first.is_some();
                first.map_or(wanted.len(), |first| first + 1)
            }
        };
        self.held = wanted.split_off(count);
        if let Some(position) = wanted.last().and_then(|entry| entry.place) {
            self.position = position;
        }
        Ok(wanted)
    }
}
