//! Lists the time ranges that can be restored from a timeline.
//!
//! This lists all change objects and reads a few per snapshot. It finds gaps, and objects that are missing or truncated.
//! Only `dipperctl snapshot verify` reads everything, and so finds flipped bits and damaged snapshots.

use crate::{
    Archive, Error, Snapshot, Timeline,
    change_object::{self, ChangeObject},
    timeline::if_intact,
};

/// A time range without gaps. A cluster can be restored to any point in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    /// Start of the range, in Unix milliseconds.
    pub from_ms: u64,
    /// End of the range, in Unix milliseconds.
    pub to_ms: u64,
    /// First revision that can be restored.
    pub from_revision: i64,
    /// Last revision that can be restored.
    pub to_revision: i64,
    /// Number of snapshots in the range.
    pub snapshots: usize,
    /// Number of those snapshots that are encrypted.
    pub encrypted_snapshots: usize,
}

impl Span {
    /// Returns the span from the first of `snapshots` to the change object `last`.
    fn of(snapshots: &[Snapshot], last: Option<&ChangeObject>) -> Self {
        let (from_ms, from_revision) = (snapshots[0].time_ms(), snapshots[0].position().revision);
        let (to_revision, to_ms) = end_of(last);
        Self {
            from_ms,
            to_ms: to_ms.max(from_ms),
            from_revision,
            to_revision: to_revision.max(from_revision),
            snapshots: snapshots.len(),
            encrypted_snapshots: snapshots.iter().filter(|snapshot| snapshot.is_encrypted()).count(),
        }
    }
}

/// Returns the revision and the time that the objects up to `last` reach.
fn end_of(last: Option<&ChangeObject>) -> (i64, u64) {
    last.map_or((0, 0), |last| {
        (last.to().revision, change_object::newest_ms(&last.state()))
    })
}

impl Archive {
    /// Returns the highest revision of all timelines, or 0 if there is none. This needs no private key.
    pub async fn highest_revision(&self) -> Result<i64, Error> {
        let mut highest = 0;
        for id in self.timeline_ids().await? {
            highest = highest.max(self.timeline(id).highest_revision().await?);
        }
        Ok(highest)
    }
}

impl Timeline {
    /// Returns the restorable ranges, oldest first.
    pub async fn spans(&self) -> Result<Vec<Span>, Error> {
        let snapshots = self.snapshots().await?;
        let Some(oldest) = snapshots.first() else {
            return Ok(Vec::new());
        };
        let whole = self.whole_objects(oldest.name.number).await?;
        let (mut spans, mut first) = (Vec::new(), 0);
        for (position, snapshot) in snapshots.iter().enumerate() {
            let next = snapshots.get(position + 1).map(|next| next.name.number);
            let mut from = snapshot.name.number;
            loop {
                let end = whole.first_missing(from);
                if next.is_some_and(|next| end >= next) {
                    break;
                }
                let last = self.last_intact(snapshots[first].name.number..end).await?;
                let last = last.map(|last| last.to());
                // As in a restore, a missing object is no gap if it held no change, or none that the snapshot lacks.
                let reached = last.filter(|to| to.index > snapshot.position().index);
                let reached = reached.unwrap_or(snapshot.position());
                let is_end = next.is_none() && !whole.has_any_from(end);
                let later = if is_end {
                    None
                } else {
                    self.first_intact(end + 1).await?
                };
                let Some(later) = later.filter(|later| later.resumes(reached)) else {
                    spans.extend(self.spans_of(&snapshots[first..=position], end).await?);
                    first = position + 1;
                    break;
                };
                // Earlier snapshots may still need the missing changes.
                if !last.is_some_and(|to| later.resumes(to)) {
                    spans.extend(self.spans_of(&snapshots[first..position], end).await?);
                    first = position;
                }
                from = later.piece.number;
            }
        }
        Ok(spans)
    }

    /// Returns the archive that holds this timeline.
    pub fn archive(&self) -> &Archive {
        &self.archive
    }

    /// Returns the highest revision that a snapshot or an intact change object shows, even if it cannot be restored.
    pub async fn highest_revision(&self) -> Result<i64, Error> {
        let snapshots = self.snapshots().await?;
        let revisions = snapshots.iter().map(|snapshot| snapshot.position().revision);
        let highest = revisions.max().unwrap_or(0);
        for listed in self.probe_last(&snapshots).await?.iter().rev() {
            if let Some(object) = if_intact(self.read(listed.number).await)? {
                return Ok(highest.max(object.to().revision));
            }
        }
        Ok(highest)
    }

    /// Describes damage that keeps the timeline's newest changes out of [`Self::spans`].
    pub async fn end_damage(&self) -> Result<Option<String>, Error> {
        let snapshots = self.snapshots().await?;
        let Some(last) = self.probe_last(&snapshots).await?.pop() else {
            return Ok(None);
        };
        if snapshots.is_empty() {
            return Ok(Some(
                "it has changes but no snapshot, so it cannot be restored".to_owned(),
            ));
        }
        match self.read(last.number).await {
            Err(Error::Corrupt(how)) => Ok(Some(format!("its last change object is damaged ({how})"))),
            Ok(_) | Err(Error::Missing(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the spans of `snapshots`, whose objects have no gap and end before number `end`. A snapshot that the
    /// changes do not continue, or have not reached, is a span of its own.
    async fn spans_of(&self, mut snapshots: &[Snapshot], end: u64) -> Result<Vec<Span>, Error> {
        let mut spans = Vec::new();
        while let Some(oldest) = snapshots.first() {
            if oldest.name.number >= end || !self.is_continued(oldest).await? {
                spans.push(Span::of(&snapshots[..1], None));
                snapshots = &snapshots[1..];
                continue;
            }
            let last = self.last_intact(oldest.name.number..end).await?;
            let (revision, time_ms) = end_of(last.as_ref());
            // A deposed leader may have taken a later snapshot, so it does not show that the cluster was idle until then.
            let is_reached =
                |snapshot: &&Snapshot| (snapshot.position().revision, snapshot.time_ms()) <= (revision, time_ms);
            let (reached, ahead) = snapshots.split_at(snapshots.iter().take_while(is_reached).count().max(1));
            spans.push(Span::of(reached, last.as_ref()));
            spans.extend(ahead.chunks(1).map(|alone| Span::of(alone, None)));
            break;
        }
        Ok(spans)
    }
}
