//! Removes and inserts whole records for a restore. These changes have no revision and no event. A fill also
//! inserts the events that its source's last revision already had.
//!
//! A crash could not roll them back, so the rest of their batch is one atomic write. The store ends a batch after such
//! an entry, which bounds the size of that write.

use bytes::Bytes;

use super::{Writer, key_cache::KeyMetadata};
use crate::{
    engine::{Engine, Family},
    format::{
        event::{self, Before},
        layout,
        record::{Record, Revision, Value, row_hash, value_key},
    },
};

impl<E: Engine> Writer<'_, E> {
    /// Removes a live key whose row the caller has read, and its out-of-line value.
    pub(crate) fn remove_record(&mut self, key: &Bytes, row: &Bytes) {
        let live = self.metadata_of(key, row);
        // A rollback by a release up to 0.4.0 left a value both inline and in its blob.
        if live.is_blob || self.is_large(live.value_bytes as usize) {
            self.set(Family::Val, value_key(live.modified, live.value_bytes as usize), None);
        }
        self.set_without_event(key, Some(live), None);
    }

    /// Inserts the record of a key that does not exist.
    pub(crate) fn insert_record(&mut self, key: &Bytes, record: &Record) {
        let mut row = record.encode();
        let mut metadata = KeyMetadata::new(&record.with(Value::Inline(&record.value)), row_hash(key, &row));
        if self.is_large(record.value.len()) {
            metadata.is_blob = true;
            row = self.write_blob(record, metadata.hash);
        }
        // etcd's files can hold keys whose lease no longer exists. As in an import, those are not indexed.
        if self.registry.leases.contains_key(&record.lease) {
            self.attach(key, 0, record.lease);
        }
        self.set_without_event(key, None, Some((metadata, row)));
    }

    /// Inserts an event of the current revision: the put of the inserted `record`, or else a delete. Like an imported
    /// event, it has no previous value.
    pub(crate) fn insert_event(&mut self, position: i64, key: &Bytes, record: Option<&Record>) {
        let at = Revision {
            main: self.state.revision,
            sub: position,
        };
        let (mut row, _) = event::encode_event(key, record, Before::Nothing, at.main, self.arena);
        if record.is_some_and(|record| self.is_large(record.value.len())) {
            row = event::without_value(&row);
        }
        self.make_atomic();
        self.set(Family::Ev, layout::event_key(at), Some(row));
    }

    /// Removes the event with the key `at`, which [`Self::insert_event`] has inserted.
    pub(crate) fn remove_event(&mut self, at: &Bytes) {
        self.make_atomic();
        self.set(Family::Ev, at.clone(), None);
    }

    fn make_atomic(&mut self) {
        if !self.is_atomic {
            self.is_atomic = true;
            // The saved count index is stale, and no events tell by how much.
            self.set_with_state(Bytes::from_static(layout::COUNT_INDEX_REVISION), None);
        }
    }

    fn set_without_event(&mut self, key: &Bytes, was: Option<KeyMetadata>, is: Option<(KeyMetadata, Bytes)>) {
        self.make_atomic();
        let (is, row) = is.unzip();
        self.attach(key, was.map_or(0, |was| was.lease), 0);
        self.account(key, was, is);
        self.set(Family::Cur, key.clone(), row);
    }
}
