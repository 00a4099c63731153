//! The end of a timeline: the archiver's state as the storage has it, and whether that state can be restored.

use bytes::Bytes;
use prost::Message;
use proto::node::{ArchivedEntry, ArchiverState, BaseSnapshot, Piece, Place};

use crate::{
    Error, Recipients, Restorable, Snapshot, Timeline,
    change_object::{self, ChangeObject},
    names::{self, SnapshotName},
    timeline::{Listed, if_intact, partition_point},
};

/// Number of objects at the end that are tried in order to recover the archiver's state from an intact one.
const RECOVERY_OBJECTS: usize = 8;

/// The end of a timeline.
#[derive(Clone, Debug, Default)]
pub struct Head {
    /// The state for the next object.
    pub state: ArchiverState,
    /// The number of the next object.
    pub next: u64,
    /// Why the end cannot be restored, if it cannot.
    pub defect: Option<String>,
    /// Number of objects that reading this head had to list.
    pub listed: usize,
    /// The log index of the newest snapshot, which may be beyond the last object.
    pub snapshot_index: u64,
    last: Option<Listed>,
    last_checksum: Bytes,
    /// The oldest of the snapshots that have the highest number.
    last_snapshot: Option<SnapshotName>,
}

impl Head {
    /// Reads the end of a timeline, and checks that its base snapshot and all later objects exist with the right sizes.
    ///
    /// `known` is an earlier base snapshot of the timeline. Older snapshots are listed only if the end is damaged.
    pub async fn read(timeline: &Timeline, known: Option<SnapshotName>) -> Result<Self, Error> {
        let known = match known {
            Some(known) => Some(known),
            None => search_base(timeline).await?,
        };
        if let Some(known) = known {
            let head = Self::read_after(timeline, &timeline.snapshots_from(known.number).await?).await?;
            if head.defect.is_none() {
                return Ok(head);
            }
        }
        Self::read_after(timeline, &timeline.snapshots().await?).await
    }

    /// Reads the end of a timeline whose newest snapshots are `snapshots`.
    async fn read_after(timeline: &Timeline, snapshots: &[Snapshot]) -> Result<Self, Error> {
        let mut objects = timeline.probe_last(snapshots).await?;
        let mut head = Self {
            next: 1,
            last_snapshot: snapshots
                .iter()
                .map(|snapshot| snapshot.name)
                .rev()
                .max_by_key(|name| name.number),
            snapshot_index: snapshots.last().map_or(0, |snapshot| snapshot.position().index),
            listed: objects.len(),
            ..Self::default()
        };
        let Some(last) = objects.last().copied() else {
            head.defect = Some("it has no changes".to_owned());
            return Ok(head);
        };
        for listed in objects.iter().rev().take(RECOVERY_OBJECTS) {
            if let Some(object) = if_intact(timeline.read(listed.number).await)? {
                head.move_to(&object);
                break;
            }
        }
        if head.last != Some(last) {
            (head.next, head.last) = (last.number + 1, Some(last));
            head.defect = Some(format!("its last change object, {}, is damaged", last.number));
            return Ok(head);
        }
        let recorded = head.state.base.clone();
        if recorded.is_none() && snapshots.iter().any(Snapshot::is_encrypted) {
            head.defect = Some("an earlier release, which cannot read encrypted objects, has continued it".to_owned());
            return Ok(head);
        }
        // The first archive format names no base. Its writer did not keep unverified snapshots apart.
        let base = snapshots.iter().rfind(|snapshot| match &recorded {
            Some(base) => snapshot.file_name() == base.file_name && snapshot.bytes() == base.bytes,
            None => snapshot.name.number <= head.next,
        });
        let Some(base) = base else {
            head.defect = Some("its snapshot is missing or has the wrong size".to_owned());
            return Ok(head);
        };
        let first = base.name.number;
        if first < objects[0].number {
            objects = timeline.probe_from(first).await?;
        }
        objects.retain(|object| (first..head.next).contains(&object.number));
        let bytes: u64 = objects.iter().map(|object| object.bytes).sum();
        if recorded.is_none() {
            (head.state.base, head.state.bytes_before) = (Some(base.as_base(0, 0)), bytes);
        }
        if objects.len() as u64 != head.next.saturating_sub(first) || bytes != head.change_bytes() {
            head.defect = Some(format!("a change object after number {first} is missing or truncated"));
        }
        Ok(head)
    }

    /// Follows the objects that another member has appended, and checks that the base snapshot and the last object
    /// still exist. Returns false if the head must be read again.
    pub async fn refresh(&mut self, timeline: &Timeline) -> Result<bool, Error> {
        let mut next = self.next;
        while timeline.exists(next).await? {
            next += 1;
            if next - self.next > timeline.archive.thresholds.probes_max {
                return Ok(false);
            }
        }
        if next > self.next {
            match if_intact(timeline.read(next - 1).await)? {
                Some(object) if object.piece.state.is_some() && self.defect.is_none() => self.move_to(&object),
                _ => return Ok(false),
            }
        } else if let Some(last) = self.last
            && timeline.head(last.number).await?.map(|object| object.size) != Some(last.bytes)
        {
            return Ok(false);
        }
        let Some(base) = self.state.base.as_ref().filter(|_| self.defect.is_none()) else {
            return Ok(true);
        };
        let path = names::snapshot(timeline.id, &base.file_name);
        Ok(timeline.archive.head(&path).await?.map(|object| object.size) == Some(base.bytes))
    }

    fn move_to(&mut self, object: &ChangeObject) {
        let (number, bytes) = (object.piece.number, object.bytes);
        self.state = object.state();
        self.state.bytes_before += bytes;
        self.last_checksum = object.checksum.clone();
        (self.next, self.last) = (number + 1, Some(Listed { number, bytes }));
    }

    /// Returns the position up to which changes are archived.
    pub fn to(&self) -> Place {
        self.state.to.unwrap_or_default()
    }

    pub fn is_empty(&self) -> bool {
        self.last.is_none()
    }

    /// Returns the name of the base snapshot.
    pub fn base(&self) -> Option<SnapshotName> {
        SnapshotName::parse(&self.state.base.as_ref()?.file_name)
    }

    /// Returns the size of the objects that a restore has to replay over the base snapshot.
    pub fn change_bytes(&self) -> u64 {
        let before_base = self.state.base.as_ref().map_or(0, |base| base.bytes_before);
        self.state.bytes_before.saturating_sub(before_base)
    }

    /// Returns the newest point that can be restored.
    pub fn restorable(&self) -> Option<Restorable> {
        let base = self.base().filter(|_| self.defect.is_none())?;
        Some(Restorable {
            revision: self.to().revision.max(base.position.revision),
            time_ms: change_object::newest_ms(&self.state),
        })
    }

    /// Returns the number at which a new span starts. It skips one number to mark the gap, unless it replaces a span that
    /// has no object. Two skipped numbers would look like lost objects.
    pub fn span_number(&self) -> u64 {
        let skips = !self.is_empty() && !self.is_span_unrecorded();
        (self.next + u64::from(skips)).max(self.last_snapshot.map_or(0, |name| name.number))
    }

    /// Returns a snapshot with which an earlier leader began the new span, but which no object continues yet.
    pub fn abandoned_snapshot(&self) -> Option<SnapshotName> {
        self.last_snapshot.filter(|name| name.number == self.span_number())
    }

    /// Returns whether [`Self::start_span`] has begun a span that has no object yet.
    pub fn is_span_unrecorded(&self) -> bool {
        self.defect.is_none() && self.last_checksum.is_empty()
    }

    /// Lets a new span start at its base snapshot instead of an abandoned one. Returns false if it already does.
    pub fn skip_to_base(&mut self) -> bool {
        let is_later = |base: &SnapshotName| self.last_checksum.is_empty() && base.position.index > self.to().index;
        let Some(base) = self.base().filter(is_later) else {
            return false;
        };
        (self.state.to, self.state.last_change_ms) = (Some(base.position), base.time_ms);
        true
    }

    /// Continues after `snapshot`, which was written with [`Self::span_number`], instead of after the last object.
    pub fn start_span(&mut self, snapshot: &Snapshot, recipients: u64) {
        // An abandoned snapshot may not have been read back, so it cannot be the base. The changes since are still useful.
        let abandoned = self.abandoned_snapshot();
        let start = abandoned
            .filter(|name| name.position.index < snapshot.position().index)
            .unwrap_or(snapshot.name);
        self.state = ArchiverState {
            to: Some(start.position),
            last_change_ms: start.time_ms,
            elapsed_ms: self.state.elapsed_ms,
            bytes_before: self.state.bytes_before,
            base: Some(snapshot.as_base(self.state.bytes_before, recipients)),
            recipients,
            ..ArchiverState::default()
        };
        (self.next, self.last_checksum, self.defect) = (snapshot.name.number, Bytes::new(), None);
    }

    /// Writes the next object. `update` sets its times. Fails with [`Error::Conflict`] if the number is taken.
    pub async fn append(
        &mut self,
        timeline: &Timeline,
        entries: Vec<ArchivedEntry>,
        recipients: Option<&Recipients>,
        update: impl FnOnce(&mut ArchiverState),
    ) -> Result<(), Error> {
        let mut state = self.state.clone();
        change_object::advance(&mut state, &entries);
        state.recipients = recipients.map_or(0, Recipients::fingerprint);
        update(&mut state);
        let mut piece = Piece {
            number: self.next,
            entries,
            ..Piece::default()
        };
        if let Some(recipients) = recipients.filter(|_| !piece.entries.is_empty()) {
            piece.encrypted = recipients.encrypt(&piece.encode_to_vec());
            piece.entries.clear();
        }
        (piece.before, piece.from, piece.state) = (self.last_checksum.clone(), self.state.to, Some(state));
        let (stored, checksum) = change_object::encode(&piece);
        let (path, bytes) = (names::change_object(timeline.id, self.next), stored.len() as u64);
        if !timeline.archive.create(&path, stored).await? {
            return Err(Error::Conflict);
        }
        self.move_to(&ChangeObject { piece, checksum, bytes });
        Ok(())
    }
}

/// Finds a recent base snapshot by a binary search for the last object. Finds none once the retention has deleted the
/// first objects, but the retention then also limits the number of snapshots.
async fn search_base(timeline: &Timeline) -> Result<Option<SnapshotName>, Error> {
    // A gap skips a single number.
    let is_before_end =
        |number| async move { Ok(timeline.exists(number).await? || timeline.exists(number + 1).await?) };
    let end = partition_point(1, is_before_end).await?;
    Ok(if_intact(timeline.read(end - 1).await)?.and_then(|object| object.base()))
}

impl Snapshot {
    pub(crate) fn as_base(&self, bytes_before: u64, recipients: u64) -> BaseSnapshot {
        BaseSnapshot {
            file_name: self.file_name().to_owned(),
            bytes: self.bytes(),
            bytes_before,
            recipients,
        }
    }
}
