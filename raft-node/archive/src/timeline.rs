//! A handle to one timeline of an archive, and the reads of its change objects.
//!
//! A month of changes is over a million objects. Their numbers are consecutive, so they are found by number and by
//! binary search. Only `spans` lists more than the objects after the newest snapshots. In a directory any listing reads all
//! names, so routine work uses [`Timeline::probe_from`].

use std::future::Future;

use object_store::ObjectMeta;
use prost::Message;
use proto::node::{ArchivedEntry, Piece};

use crate::{
    Archive, Error, Identities,
    change_object::{self, ChangeObject},
    names,
};

const OUT_OF_RANGE: &str = "holds a position or a time that is out of range";

/// One history of a cluster in an archive.
#[derive(Clone, Debug)]
pub struct Timeline {
    pub(crate) archive: Archive,
    pub(crate) id: u64,
    pub(crate) identities: Identities,
}

/// The listing of a change object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Listed {
    pub number: u64,
    pub bytes: u64,
}

/// Returns when an object was written, by the storage's clock.
pub fn stored_ms(object: &ObjectMeta) -> u64 {
    object.last_modified.timestamp_millis().max(0) as u64
}

/// Maps a missing or corrupt object to `None`. Other errors say nothing about the object.
pub fn if_intact<T>(read: Result<T, Error>) -> Result<Option<T>, Error> {
    match read {
        Ok(value) => Ok(Some(value)),
        Err(Error::Missing(_) | Error::Corrupt(_)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns the first number from `from` on for which `holds` is false, in logarithmically many calls. If `holds` is true
/// again for later numbers, returns any false number that follows a true one.
pub async fn partition_point<F: Future<Output = Result<bool, Error>>>(
    from: u64,
    holds: impl Fn(u64) -> F,
) -> Result<u64, Error> {
    let (mut low, mut step) = (from, 1);
    while holds(low + step - 1).await? {
        (low, step) = (low + step, step * 2);
    }
    bisect(low, low + step - 1, holds).await
}

/// Like [`partition_point`], within `low..high`. Returns `high` if `holds` is true throughout.
pub async fn bisect<F: Future<Output = Result<bool, Error>>>(
    mut low: u64,
    mut high: u64,
    holds: impl Fn(u64) -> F,
) -> Result<u64, Error> {
    while low < high {
        let middle = low.midpoint(high);
        if holds(middle).await? {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    Ok(low)
}

impl Timeline {
    /// Returns the ID, which is also the name of the timeline's directory.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Returns the ID of the newest timeline, if this one is named after a cluster that has since started another.
    pub async fn successor(&self) -> Result<Option<u64>, Error> {
        let timelines = self.archive.timelines_of(self.id).await?;
        Ok(timelines.first().map(Self::id).filter(|newest| *newest != self.id))
    }

    /// Sets the private keys for reading encrypted changes.
    #[must_use]
    pub fn with_identities(self, identities: Identities) -> Self {
        Self { identities, ..self }
    }

    /// Lists the change objects numbered `from` or higher.
    pub(crate) async fn list_from(&self, from: u64) -> Result<Vec<Listed>, Error> {
        let offset = from.checked_sub(1).map(|number| names::change_object(self.id, number));
        let parse = |object: ObjectMeta| {
            Some(Listed {
                number: names::number(&object.location)?,
                bytes: object.size,
            })
        };
        let prefix = names::changes(self.id);
        let mut listed = self.archive.list_unsorted(&prefix, offset.as_ref(), parse).await?;
        listed.sort_unstable_by_key(|object| object.number);
        Ok(listed)
    }

    /// Like [`Self::list_from`], but its cost does not depend on the earlier objects. In a directory whose modification
    /// times were altered, it can miss the objects after a long run of lost ones, so a restore does not rely on it.
    pub(crate) async fn probe_from(&self, from: u64) -> Result<Vec<Listed>, Error> {
        let prefix = names::changes(self.id);
        let Some(probed) = self.archive.probe_numbered(&prefix, from, names::padded).await? else {
            return self.list_from(from).await;
        };
        Ok(probed
            .into_iter()
            .map(|(number, bytes)| Listed { number, bytes })
            .collect())
    }

    /// Returns the metadata of a change object, if it exists.
    pub(crate) async fn head(&self, number: u64) -> Result<Option<ObjectMeta>, Error> {
        self.archive.head(&names::change_object(self.id, number)).await
    }

    pub(crate) async fn exists(&self, number: u64) -> Result<bool, Error> {
        self.archive.exists(&names::change_object(self.id, number)).await
    }

    /// Reads one change object, without decrypting it.
    pub(crate) async fn read(&self, number: u64) -> Result<ChangeObject, Error> {
        let path = names::change_object(self.id, number);
        let stored = self.archive.read(&path).await?;
        let bytes = stored.len() as u64;
        match change_object::decode::<Piece>(stored) {
            Some((piece, _)) if !change_object::is_in_range(&piece) => Err(self.corrupt(number, OUT_OF_RANGE)),
            Some((piece, checksum)) if piece.number == number => Ok(ChangeObject { piece, checksum, bytes }),
            _ => Err(self.corrupt(number, "has a checksum mismatch")),
        }
    }

    /// Returns an object's entries, decrypted if necessary.
    pub(crate) fn entries(&self, object: ChangeObject) -> Result<Vec<ArchivedEntry>, Error> {
        let piece = object.piece;
        if piece.encrypted.is_empty() {
            return Ok(piece.entries);
        }
        match Piece::decode(self.identities.decrypt(&piece.encrypted)?) {
            Ok(inner) if !change_object::is_in_range(&inner) => Err(self.corrupt(piece.number, OUT_OF_RANGE)),
            Ok(inner) if inner.number == piece.number => Ok(inner.entries),
            _ => Err(self.corrupt(piece.number, "holds the encrypted changes of another object")),
        }
    }

    fn corrupt(&self, number: u64, how: &str) -> Error {
        let path = names::change_object(self.id, number);
        Error::Corrupt(format!("{path} in {} {how}", self.archive.name()))
    }
}
