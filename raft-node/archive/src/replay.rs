//! Reads a timeline's entries in order: from a snapshot up to a target, or across gaps.

use std::ops::Range;

use proto::node::{ArchivedEntry, Place};

use crate::{
    Error, Snapshot, Target, Timeline,
    change_object::{ChangeObject, Link},
    objects::Objects,
    target::{gap_after, with_repair_advice},
};

/// A reader of the entries between a snapshot and a target. It fails rather than skip one, but does not need objects
/// that hold none of them, such as heartbeats.
pub struct Changes {
    timeline: Timeline,
    objects: Objects,
    /// The number of the next object.
    number: u64,
    previous: Option<Link>,
    position: Place,
    target: Target,
    /// Whether an object has shown that no further entry precedes the target.
    is_complete: bool,
}

impl Timeline {
    /// Returns a reader of the changes after `snapshot`, up to `target`.
    pub(crate) fn changes(&self, snapshot: &Snapshot, target: Target) -> Changes {
        Changes {
            timeline: self.clone(),
            objects: self.objects_from(snapshot.name.number),
            number: snapshot.name.number,
            previous: None,
            position: snapshot.position(),
            target,
            is_complete: snapshot.position().index >= target.index,
        }
    }

    /// Returns a reader of all entries that reach `revision` or a later one.
    pub async fn entries_from(&self, revision: i64) -> Result<Entries, Error> {
        let mut snapshots = self.snapshots().await?;
        let start = self
            .search_start(&snapshots, |start| start.position().revision < revision)
            .await?;
        snapshots.drain(..start.unwrap_or(0));
        snapshots.reverse();
        Ok(Entries {
            timeline: self.clone(),
            snapshots,
            changes: None,
            revision,
            gaps: Vec::new(),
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
        while !self.is_complete || self.number < self.target.end {
            let object = self.next_object().await?;
            let to = object.to();
            self.is_complete |= object.complete_index() >= self.target.index;
            // Only in the first archive format can the same index belong to another history, which a later gap reveals.
            if self.is_complete && object.piece.state.is_some() {
                self.target.end = 0;
            }
            if to.index <= self.position.index {
                continue;
            }
            let wanted = self.position.index + 1..=self.target.index;
            let mut entries = self.timeline.entries(object)?;
            entries.retain(|entry| entry.place.is_some_and(|position| wanted.contains(&position.index)));
            if let Some(position) = entries.last().and_then(|entry| entry.place) {
                self.position = position;
                return Ok(Some(entries));
            }
        }
        if self.position.revision < self.target.revision {
            return Err(gap_after(self.position.revision));
        }
        Ok(None)
    }

    /// Returns the next intact object, provided that no change is missing before it.
    async fn next_object(&mut self) -> Result<ChangeObject, Error> {
        let is_next = |object: &ChangeObject, changes: &Self| match &changes.previous {
            _ if object.piece.number > changes.number => object.resumes(changes.position),
            Some(previous) => object.follows(previous),
            None => object.from().index <= changes.position.index,
        };
        let found = self.objects.next_intact().await?;
        let Some(object) = found.filter(|object| is_next(object, self)) else {
            return Err(match self.timeline.read(self.number).await {
                Ok(_) | Err(Error::Missing(_)) => gap_after(self.position.revision),
                Err(error) => with_repair_advice(error),
            });
        };
        (self.number, self.previous) = (object.piece.number + 1, Some(object.link()));
        Ok(object)
    }
}

/// A reader of entries that continues after gaps, and records them.
pub struct Entries {
    timeline: Timeline,
    /// The snapshots at which reading can resume, newest first.
    snapshots: Vec<Snapshot>,
    changes: Option<Changes>,
    /// The next revision that the caller expects.
    revision: i64,
    gaps: Vec<Range<i64>>,
}

impl Entries {
    /// Returns the revisions that were skipped so far.
    pub fn gaps(&self) -> &[Range<i64>] {
        &self.gaps
    }

    /// Returns the next entries, or `None` at the end of the archive.
    pub async fn next(&mut self) -> Result<Option<Vec<ArchivedEntry>>, Error> {
        loop {
            let Some(changes) = &mut self.changes else {
                let Some(snapshot) = self.snapshots.pop() else {
                    return Ok(None);
                };
                self.skip_to(snapshot.position().revision + 1);
                let unbounded = Place {
                    revision: i64::MAX,
                    index: u64::MAX,
                };
                self.changes = Some(self.timeline.changes(&snapshot, Target::at(unbounded, 0, 0)));
                continue;
            };
            match changes.next().await {
                Ok(Some(mut entries)) => {
                    let reached = changes.position.revision;
                    entries.retain(|entry| entry.place.is_some_and(|position| position.revision >= self.revision));
                    self.revision = self.revision.max(reached + 1);
                    return Ok(Some(entries));
                }
                Ok(None) | Err(Error::Missing(_) | Error::Corrupt(_)) => {
                    let number = changes.number;
                    self.changes = None;
                    self.snapshots.retain(|snapshot| snapshot.name.number > number);
                    if self.snapshots.is_empty() && !self.timeline.list_from(number + 1).await?.is_empty() {
                        self.skip_to(i64::MAX);
                    }
                }
                Err(error) => return Err(error),
            }
        }
    }

    fn skip_to(&mut self, revision: i64) {
        // Revision 1 is the empty store, which no entry creates.
        if self.revision.max(2) < revision {
            self.gaps.push(self.revision..revision);
            self.revision = revision;
        }
    }
}
