//! The format of a change object: an encoded [`Piece`] followed by its SHA-256 checksum.

use aws_lc_rs::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use bytes::Bytes;
use prost::Message;
use proto::node::{ArchivedEntry, ArchiverState, Journal, Piece, Place};

use crate::names::{SnapshotName, are_in_range};

/// Encodes a message. Returns its bytes, which end with the checksum, and the checksum itself.
pub fn encode(message: &impl Message) -> (Bytes, Bytes) {
    let mut bytes = message.encode_to_vec();
    let checksum = digest(&SHA256, &bytes);
    bytes.extend_from_slice(checksum.as_ref());
    (bytes.into(), Bytes::copy_from_slice(checksum.as_ref()))
}

/// Verifies and decodes a message. Returns it with its checksum, or `None` if it is corrupt.
pub fn decode<M: Message + Default>(mut bytes: Bytes) -> Option<(M, Bytes)> {
    let checksum = bytes.split_off(bytes.len().checked_sub(SHA256_OUTPUT_LEN)?);
    let is_intact = digest(&SHA256, &bytes).as_ref() == checksum;
    let message = is_intact.then(|| M::decode(bytes).ok()).flatten()?;
    Some((message, checksum))
}

/// Returns the digest by which a member recognizes an archived entry as part of its own history. It omits alarms, so
/// that members of earlier releases, which do not record them, compute the same digest.
pub fn journal_digest(journal: &Journal) -> Bytes {
    let without_alarms = Journal {
        alarms: Vec::new(),
        ..journal.clone()
    };
    encode(&without_alarms).1
}

/// Returns whether an entry has no journal record on members of earlier releases.
fn changes_only_alarms(entry: &ArchivedEntry) -> bool {
    entry.journal.as_ref().is_some_and(|journal| {
        !journal.alarms.is_empty()
            && journal.authors.is_empty()
            && journal.leases.is_empty()
            && journal.users.is_empty()
    })
}

/// Returns whether all positions, times and sizes in `piece` are in range.
pub fn is_in_range(piece: &Piece) -> bool {
    let is_state = |state: &ArchiverState| {
        let times = [
            state.last_change_ms,
            state.complete_ms,
            state.written_ms,
            state.elapsed_ms,
        ];
        are_in_range(state.to, &times) && are_in_range(state.before_alarms, &[state.bytes_before])
    };
    let is_entry = |entry: &ArchivedEntry| are_in_range(entry.place, &[time_ms(entry)]);
    are_in_range(piece.from, &[]) && piece.state.iter().all(is_state) && piece.entries.iter().all(is_entry)
}

/// Returns the timestamp of an entry, or 0 if its leader recorded none.
pub fn time_ms(entry: &ArchivedEntry) -> u64 {
    entry.journal.as_ref().map_or(0, |journal| journal.time_ms)
}

/// Moves the end of `state` past `entries`.
pub fn advance(state: &mut ArchiverState, entries: &[ArchivedEntry]) {
    let last_comparable = entries.iter().rposition(|entry| !changes_only_alarms(entry));
    for entry in &entries[last_comparable.unwrap_or(0)..] {
        if !changes_only_alarms(entry) {
            state.journal_digest = entry.journal.as_ref().map_or_default(journal_digest);
            (state.before_alarms, state.before_alarms_digest) = (None, Bytes::new());
        } else if !state.journal_digest.is_empty() {
            (state.before_alarms, state.before_alarms_digest) = (state.to, std::mem::take(&mut state.journal_digest));
        }
        (state.to, state.last_change_ms) = (entry.place, time_ms(entry));
    }
}

/// A change object whose checksum is correct.
#[derive(Clone, Debug)]
pub struct ChangeObject {
    pub piece: Piece,
    pub checksum: Bytes,
    /// Size in the storage.
    pub bytes: u64,
}

impl ChangeObject {
    /// Returns the position before the first entry.
    pub fn from(&self) -> Place {
        self.piece.from.unwrap_or_default()
    }

    /// Returns the position after the last entry.
    pub fn to(&self) -> Place {
        let recorded = self.piece.state.as_ref().and_then(|state| state.to);
        let last_entry = || self.piece.entries.last()?.place;
        recorded.or_else(last_entry).unwrap_or(self.from())
    }

    /// Returns the archiver's state. For the first archive format, returns the part that the entries imply.
    pub fn state(&self) -> ArchiverState {
        self.piece.state.clone().unwrap_or_else(|| {
            let mut state = ArchiverState {
                to: self.piece.from,
                ..ArchiverState::default()
            };
            advance(&mut state, &self.piece.entries);
            state
        })
    }

    /// Returns whether this object directly continues `previous`.
    pub fn follows(&self, previous: &Link) -> bool {
        self.piece.before == previous.checksum && self.from() == previous.to
    }

    /// Returns whether no change lies between `position` and this object, whatever the objects before it held. In the
    /// first archive format that is unknown, because a wiped cluster reused the timeline.
    pub fn resumes(&self, position: Place) -> bool {
        let from = self.from();
        self.piece.state.is_some()
            && from.index <= position.index
            && from.revision <= position.revision
            && !kv::mutants::is("lost-heartbeat-is-a-gap")
    }

    /// Returns the snapshot that the writer had last verified.
    pub fn base(&self) -> Option<SnapshotName> {
        SnapshotName::parse(&self.piece.state.as_ref()?.base.as_ref()?.file_name)
    }

    /// Returns the log index up to which this object and its predecessors hold every change. It can exceed that of
    /// [`Self::to`], because not every log entry is a change.
    pub fn complete_index(&self) -> u64 {
        let is_complete = self.piece.state.as_ref().is_some_and(|state| state.complete_ms > 0);
        let base = self.base().filter(|_| is_complete);
        self.to().index.max(base.map_or(0, |base| base.position.index))
    }

    pub fn link(&self) -> Link {
        Link {
            checksum: self.checksum.clone(),
            to: self.to(),
        }
    }
}

/// The fields of an object that its successor repeats.
#[derive(Clone, Debug)]
pub struct Link {
    checksum: Bytes,
    to: Place,
}

impl Link {
    /// Returns the position at which the object ends.
    pub fn to(&self) -> Place {
        self.to
    }
}

/// Returns the newest time that the objects up to the one with `state` can restore.
pub fn newest_ms(state: &ArchiverState) -> u64 {
    state.complete_ms.max(state.last_change_ms)
}
