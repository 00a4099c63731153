//! Appends to a cluster's sequence of change objects.

use aws_lc_rs::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use bytes::Bytes;
use prost::Message;
use proto::node::{ArchivedEntry, Piece, Place};

use crate::{Archive, Error, names};

/// A writer positioned at the end of a cluster's change objects.
#[derive(Debug)]
pub struct Line {
    archive: Archive,
    cluster: u64,
    next: u64,
    /// The checksum of the last object.
    before: Bytes,
    place: Option<Place>,
    /// The last archived entry at the time of `find`.
    last: Option<ArchivedEntry>,
    has_snapshot: bool,
}

impl Line {
    /// Returns a writer positioned after the cluster's last object.
    pub async fn find(archive: &Archive, cluster: u64) -> Result<Self, Error> {
        let snapshots = archive.snapshots(cluster).await?;
        let mut line = Self {
            archive: archive.clone(),
            cluster,
            next: 1,
            before: Bytes::new(),
            place: None,
            last: None,
            has_snapshot: !snapshots.is_empty(),
        };
        let mut from = 0;
        if let Some(last) = snapshots.last() {
            (line.next, line.place) = (last.name.number, Some(last.name.place));
            from = last.name.number.saturating_sub(1);
        }
        if let Some((number, _)) = archive.numbers(cluster, from).await?.last() {
            let (piece, sum) = archive.piece(cluster, *number).await?;
            (line.next, line.before, line.place) = (number + 1, sum, end(&piece));
            line.last = piece.entries.into_iter().last();
        }
        Ok(line)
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
    pub fn place(&self) -> Option<Place> {
        self.place
    }

    /// Returns the number of the next object.
    pub fn next(&self) -> u64 {
        self.next
    }

    /// Writes `entries` as the next object and returns its size in bytes.
    pub async fn append(&mut self, entries: Vec<ArchivedEntry>) -> Result<usize, Error> {
        let piece = Piece {
            number: self.next,
            before: self.before.clone(),
            from: self.place,
            entries,
        };
        let (bytes, sum) = sealed(&piece);
        let path = names::piece(self.cluster, self.next);
        // An existing object may be this member's own earlier write, whose response was lost.
        if !self.archive.create(&path, bytes.clone()).await? && self.archive.read(&path).await? != bytes {
            return Err(Error::Overtaken);
        }
        (self.next, self.before, self.place) = (self.next + 1, sum, end(&piece));
        Ok(bytes.len())
    }

    /// Restarts after `place` because earlier changes are unavailable. Skips a number to mark the gap, if there is one.
    pub fn begin_anew(&mut self, place: Place) {
        self.next += u64::from(self.place.is_some());
        (self.before, self.place) = (Bytes::new(), Some(place));
    }
}

fn sealed(piece: &Piece) -> (Bytes, Bytes) {
    let mut bytes = piece.encode_to_vec();
    let sum = digest(&SHA256, &bytes);
    bytes.extend_from_slice(sum.as_ref());
    (bytes.into(), Bytes::copy_from_slice(sum.as_ref()))
}

/// Verifies and decodes an object. Returns it with its checksum, or `None` if it is corrupt.
pub(crate) fn opened(mut bytes: Bytes) -> Option<(Piece, Bytes)> {
    let sum = bytes.split_off(bytes.len().checked_sub(SHA256_OUTPUT_LEN)?);
    let is_whole = digest(&SHA256, &bytes).as_ref() == sum;
    let piece = is_whole.then(|| Piece::decode(bytes).ok()).flatten()?;
    Some((piece, sum))
}

/// Returns the position at which an object ends.
pub(crate) fn end(piece: &Piece) -> Option<Place> {
    piece.entries.last().map_or(piece.from, |entry| entry.place)
}
