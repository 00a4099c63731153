//! Turns the time or revision that a user asks for into an exact position of a timeline, or refuses.

use proto::node::Place;

use crate::{
    Error, Snapshot, Timeline, change_object,
    timeline::{if_intact, partition_point},
};

/// The point in time to restore to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Until {
    /// The end of the archive.
    End,
    /// A time, in Unix milliseconds.
    Time(u64),
    /// A revision.
    Revision(i64),
}

/// A position in a timeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Target {
    /// The revision. It may be in the middle of a log entry.
    pub revision: i64,
    /// Unix time in milliseconds of the last change, or of the snapshot if that is later.
    pub time_ms: u64,
    /// The log index of the last entry to replay.
    pub(crate) index: u64,
    /// The number after the last change object that is needed.
    pub(crate) end: u64,
}

impl Target {
    /// Returns the position of a snapshot.
    pub fn of_snapshot(snapshot: &Snapshot) -> Self {
        Self::at(snapshot.position(), snapshot.time_ms(), snapshot.name.number)
    }

    /// Returns the revision and the log index. Entries that change no key share their revision with an earlier one.
    pub fn position(&self) -> Place {
        Place {
            revision: self.revision,
            index: self.index,
        }
    }

    pub(crate) fn at(position: Place, time_ms: u64, end: u64) -> Self {
        Self {
            revision: position.revision,
            time_ms,
            index: position.index,
            end,
        }
    }
}

impl Timeline {
    /// Returns the position that `until` stands for. Fails with [`Error::Missing`] unless the archive determines it.
    pub async fn resolve(&self, until: Until) -> Result<Target, Error> {
        let snapshots = self.snapshots().await?;
        let Some(newest) = snapshots.last() else {
            let text = format!("{} has no snapshot of cluster {:016x}", self.archive.name(), self.id);
            return Err(Error::Missing(text));
        };
        match until {
            Until::End => self.resolve_end(newest).await,
            Until::Revision(revision) => self.resolve_revision(&snapshots, revision).await,
            Until::Time(time_ms) => self.resolve_time(&snapshots, time_ms).await,
        }
    }

    async fn resolve_end(&self, newest: &Snapshot) -> Result<Target, Error> {
        let mut target = Target::of_snapshot(newest);
        // A listing also finds the objects after a missing one, which then fails the replay.
        let Some(last) = self.list_from(target.end).await?.pop() else {
            return Ok(target);
        };
        let state = match self.read(last.number).await {
            Ok(object) => object.state(),
            Err(Error::Corrupt(why)) => {
                let advice = "`dipperctl snapshot list` shows the last revision that --revision can restore";
                return Err(Error::Corrupt(format!("{why}. {advice}")));
            }
            Err(error) => return Err(error),
        };
        target.end = last.number + 1;
        if let Some(to) = state.to.filter(|to| to.index > target.index) {
            target = Target::at(to, state.last_change_ms, target.end);
        }
        Ok(target)
    }

    async fn resolve_revision(&self, snapshots: &[Snapshot], revision: i64) -> Result<Target, Error> {
        let start = snapshots.iter().rfind(|start| start.position().revision <= revision);
        let Some(start) = start else {
            let first = snapshots[0].position().revision;
            let text = format!("the archive starts after the requested revision, at revision {first}");
            return Err(Error::Missing(text));
        };
        if start.position().revision == revision {
            return Ok(Target::of_snapshot(start));
        }
        let ends_earlier = |number| async move {
            let object = if_intact(self.read(number).await)?;
            Ok(object.is_some_and(|object| object.to().revision < revision))
        };
        let number = partition_point(start.name.number, ends_earlier).await?;
        let object = match self.read(number).await {
            Err(Error::Missing(_)) => None,
            read => Some(read?).filter(|object| object.from().revision < revision),
        };
        for entry in object.map_or(Ok(Vec::new()), |object| self.entries(object))? {
            if let Some(position) = entry.place.filter(|position| position.revision >= revision) {
                let position = Place { revision, ..position };
                return Ok(Target::at(position, change_object::time_ms(&entry), number + 1));
            }
        }
        let mut reached = start.position().revision;
        if number > start.name.number {
            reached = reached.max(self.read(number - 1).await?.to().revision);
        }
        let is_last = snapshots.iter().all(|other| other.position().revision <= revision);
        Err(if is_last && self.list_from(number).await?.is_empty() {
            Error::Missing(format!("the archive ends at revision {reached}"))
        } else {
            gap_after(reached)
        })
    }

    /// Returns the snapshots from which `target` may be reached, newest first. The later ones are fallbacks for the
    /// case that the first is damaged.
    pub async fn bases(&self, target: &Target) -> Result<Vec<Snapshot>, Error> {
        let mut bases = self.snapshots().await?;
        bases.retain(|base| {
            let Place { revision, index } = base.position();
            base.name.number <= target.end && index <= target.index && revision <= target.revision
        });
        bases.reverse();
        let mut unusable = 0;
        for base in &bases {
            let is_target = base.position().index == target.index && base.name.number == target.end;
            if is_target || self.is_continued(base).await? {
                break;
            }
            unusable += 1;
        }
        // If none is continued, the replay reports why.
        bases.drain(..unusable % bases.len().max(1));
        Ok(bases)
    }
}

/// Returns the error for a target that lies in or behind a gap.
pub fn gap_after(revision: i64) -> Error {
    Error::Missing(format!(
        "the archive has a gap after revision {revision}. Choose a time or a revision that `dipperctl snapshot list` \
         shows"
    ))
}
