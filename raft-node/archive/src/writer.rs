//! Appends to a cluster's sequence of change objects.

use bytes::Bytes;
use proto::node::{ArchivedEntry, Piece, Place};

use crate::{Archive, Error, change_object, names};

/// A writer positioned at the end of a cluster's change objects.
#[derive(Debug)]
pub struct ChangeWriter {
    archive: Archive,
    cluster: u64,
    next: u64,
    last_checksum: Bytes,
    position: Option<Place>,
    /// The last archived entry at the time of `find`.
    last: Option<ArchivedEntry>,
    has_snapshot: bool,
}

impl ChangeWriter {
    /// Returns a writer positioned after the cluster's last object.
    pub async fn find(archive: &Archive, cluster: u64) -> Result<Self, Error> {
        let snapshots = archive.snapshots(cluster).await?;
        let mut writer = Self {
            archive: archive.clone(),
            cluster,
            next: 1,
            last_checksum: Bytes::new(),
            position: None,
            last: None,
            has_snapshot: !snapshots.is_empty(),
        };
        let mut from = 0;
        if let Some(last) = snapshots.last() {
            (writer.next, writer.position) = (last.name.number, Some(last.name.position));
            from = last.name.number.saturating_sub(1);
        }
        if let Some((number, _)) = archive.list_change_objects(cluster, from).await?.last() {
            let (object, checksum) = archive.read_change_object(cluster, *number).await?;
            (writer.next, writer.last_checksum, writer.position) = (number + 1, checksum, change_object::end(&object));
            writer.last = object.entries.into_iter().last();
        }
        Ok(writer)
    }

    /// Returns the last entry that was archived when [`Self::find`] ran.
    pub fn last(&self) -> Option<&ArchivedEntry> {
        self.last.as_ref()
    }

    /// Returns whether the archive had a snapshot when [`Self::find`] ran.
    pub fn has_snapshot(&self) -> bool {
        self.has_snapshot
    }

    /// Returns the position up to which changes are archived, or `None` for an empty archive.
    pub fn position(&self) -> Option<Place> {
        self.position
    }

    /// Returns the number of the next object.
    pub fn next(&self) -> u64 {
        self.next
    }

    /// Writes `entries` as the next object and returns its size in bytes.
    pub async fn append(&mut self, entries: Vec<ArchivedEntry>) -> Result<usize, Error> {
        let object = Piece {
            number: self.next,
            before: self.last_checksum.clone(),
            from: self.position,
            entries,
        };
        let (bytes, checksum) = change_object::encode(&object);
        let path = names::change_object(self.cluster, self.next);
        // An existing object may be this member's own earlier write, whose response was lost.
        if !self.archive.create(&path, bytes.clone()).await? && self.archive.read(&path).await? != bytes {
            return Err(Error::Conflict);
        }
        (self.next, self.last_checksum, self.position) = (self.next + 1, checksum, change_object::end(&object));
        Ok(bytes.len())
    }

    /// Restarts after `position` because earlier changes are unavailable. Skips a number to mark the gap, if any.
    pub fn restart_after(&mut self, position: Place) {
        self.next += u64::from(self.position.is_some());
        (self.last_checksum, self.position) = (Bytes::new(), Some(position));
    }
}
