//! Finds what a change needs to know of the record that it replaces: its metadata, and the row that the new event
//! embeds, if any. See `reference_window` for the rules.

use super::{
    Writer,
    key_cache::{KeyMetadata, Lookup},
};
use crate::{
    engine::{Engine, Family, Rows},
    format::record::{Record, RecordRef, StoredRecord, Value, row_hash},
    history::{self, reference_window::FAR_REFERENCES_FROM, values},
};
use bytes::Bytes;
use proto::{BLOB_REFERENCES_FROM, etcdserverpb::AlarmType};

impl<E: Engine> Writer<'_, E> {
    /// Returns the latest record of a key, with an empty value.
    pub(crate) fn header(&self, key: &[u8]) -> Option<Record> {
        match self.key_cache.get(key) {
            Lookup::Live(metadata) => Some(metadata.into_record()),
            Lookup::Absent => None,
            Lookup::Unknown => history::latest(self, key).map(|record| record.with(Bytes::new())),
        }
    }

    pub(super) fn metadata(&self, key: &[u8]) -> Option<KeyMetadata> {
        match self.key_cache.get(key) {
            Lookup::Live(metadata) => Some(metadata),
            Lookup::Absent => None,
            Lookup::Unknown => self.get(Family::Cur, key).map(|row| self.metadata_of(key, &row)),
        }
    }

    /// Returns the metadata of a row of `cur`. Reads its out-of-line value only if the row has no hash.
    pub(super) fn metadata_of(&self, key: &[u8], row: &Bytes) -> KeyMetadata {
        let record = RecordRef::read(row);
        let hash = match record.value {
            Value::Inline(_) => row_hash(key, row),
            Value::Blob { hash, .. } => hash.unwrap_or_else(|| row_hash(key, &self.whole_row(row))),
        };
        KeyMetadata::new(&record, hash)
    }

    /// Returns a live key's cached metadata, if its next event needs no copy of the value.
    pub(super) fn sufficient_metadata(&self, key: &[u8]) -> Option<KeyMetadata> {
        match self.key_cache.get(key) {
            Lookup::Live(live) if self.is_referable(live) => Some(live),
            _ => None,
        }
    }

    /// Returns whether any event may refer to the value of `live`, through its blob or the event that set it.
    pub(super) fn is_referable(&self, live: KeyMetadata) -> bool {
        live.modified.main >= self.reference_rules.floor || self.has_referable_blob(live)
    }

    fn has_referable_blob(&self, live: KeyMetadata) -> bool {
        live.is_blob && self.reference_rules.version >= BLOB_REFERENCES_FROM
    }

    /// Returns the row by which an event refers to the blob of `live`, if it has one and the cluster version allows it.
    pub(super) fn blob_reference(&self, live: KeyMetadata) -> Option<Bytes> {
        let (bytes, hash) = (live.value_bytes as usize, Some(live.hash));
        self.has_referable_blob(live)
            .then(|| live.into_record().with(Value::Blob { bytes, hash }).to_row())
    }

    /// Returns the row that a put embeds, or `None` if it references the event that wrote `live`.
    pub(super) fn embedded_by_put(&self, key: &[u8], live: KeyMetadata) -> Option<Bytes> {
        if self.is_referable(live) {
            return self.blob_reference(live);
        }
        Some(self.whole_row(&self.get(Family::Cur, key).expect("a live key has a row")))
    }

    /// Returns the row that a delete embeds, or `None` if it references the event that wrote `live`.
    pub(super) fn embedded_by_delete(&mut self, live: KeyMetadata, row: &Bytes) -> Option<Bytes> {
        if self.is_referable(live) {
            return self.blob_reference(live);
        }
        let bytes = row.len().max(live.value_bytes as usize);
        let is_event_retained = live.modified.main > self.state.compact_revision;
        let must_save_space = self.embedded_bytes + bytes > self.options.embedded_bytes_max
            || self.registry.has_alarm(AlarmType::Nospace);
        if is_event_retained && must_save_space && self.reference_rules.version >= FAR_REFERENCES_FROM {
            self.reference_rules
                .far
                .add(self.state.revision + 1, live.modified.main);
            self.has_far_references = true;
            return None;
        }
        self.embedded_bytes += bytes;
        Some(self.whole_row(row))
    }

    /// Returns a row of `cur` with its value inline.
    fn whole_row(&self, row: &Bytes) -> Bytes {
        if RecordRef::read(row).value.is_blob() {
            return values::load(self, StoredRecord::decode(row)).encode();
        }
        row.clone()
    }
}
