//! Rolls back the part of a batch that was written before a crash.
//!
//! A rollback must fit in the disk space that the batch has left. It restores out-of-line values by reference, holds no
//! snapshot for long, and lets the engine free the undone events as it goes.

use crate::{
    engine::{Batch, Engine, Family, Rows},
    format::{
        event::{Before, EventRef},
        layout,
        record::{Revision, StoredRecord},
    },
    history,
    options::StoreOptions,
};
use bytes::Bytes;

/// Rolls back every event after the revision `published`, newest first. After a crash during the rollback, the next open
/// continues with the remaining events.
pub(super) fn roll_back<E: Engine>(engine: &E, published: i64, options: &StoreOptions) {
    let from = layout::revision_key(published + 1);
    let revision = |key: Bytes| layout::revision_of(&key);
    let mut events: Vec<_> = engine.snapshot().keys(Family::Ev, &from, None).map(revision).collect();
    let mut unpurged_bytes = 0;
    while !events.is_empty() {
        let (rows, mut batch, mut left) = (engine.snapshot(), Batch::default(), options.page);
        while !left.is_used_up()
            && let Some(at) = events.pop()
        {
            let bytes = undo(&rows, at, &mut batch);
            left.take(bytes);
            unpurged_bytes += bytes;
        }
        drop(rows);
        engine.write(&batch);
        if unpurged_bytes >= options.rollback_bytes_max {
            engine.purge(
                Family::Ev,
                &events.last().map_or(from.clone(), |at| layout::event_key(*at)),
            );
            unpurged_bytes = 0;
        }
    }
}

/// Adds the changes that undo the event at `at` to `batch`, and returns about how many bytes they have.
fn undo(rows: &impl Rows, at: Revision, batch: &mut Batch) -> usize {
    let row = rows.get(Family::Ev, &layout::event_key(at));
    let row = row.expect("only the rollback deletes an unpublished event");
    let prev = history::previous(rows, &row);
    let prev = prev.unwrap_or_else(|_| panic!("the previous value of the unpublished event at {at:?} is missing"));
    let event = EventRef::read(&row);
    let (key, record) = (Bytes::copy_from_slice(event.key), event.record());
    let was = prev.as_ref().map_or(0, |prev| prev.lease);
    let is = record.map_or(0, |record| record.lease);
    if is != 0 && is != was {
        batch.delete(Family::Meta, layout::lease_key(is, &key));
    }
    if was != 0 && is != was {
        batch.put(Family::Meta, layout::lease_key(was, &key), Bytes::new());
    }
    match record {
        Some(record) if record.value.is_blob() => batch.delete(Family::Val, record.value_key()),
        Some(_) => {}
        None => {
            batch.delete(Family::Gone, key.clone());
            batch.delete(Family::Meta, layout::tombstone_at(at));
        }
    }
    if let Before::Deleted(before) = event.before() {
        batch.put(Family::Gone, key.clone(), layout::event_key(before));
        batch.put(Family::Meta, layout::tombstone_at(before), key.clone());
    }
    batch.delete(Family::Ev, layout::event_key(at));
    let prev = prev.map(|prev| reinstate_blob(rows, at, prev, batch).to_row());
    let bytes = 2 * key.len() + row.len().max(prev.as_ref().map_or(0, Bytes::len));
    match prev {
        Some(prev) => batch.put(Family::Cur, key, prev),
        None => batch.delete(Family::Cur, key),
    }
    bytes
}

/// Cancels the deletion of the blob that the change at `at` replaced, and returns `prev` as a reference to it. The
/// change is not always applied again: a forced recovery may give its revision to another one.
fn reinstate_blob(rows: &impl Rows, at: Revision, prev: StoredRecord, batch: &mut Batch) -> StoredRecord {
    let Some(value_key) = rows.get(Family::Meta, &layout::replaced_at(at)) else {
        return prev;
    };
    batch.delete(Family::Meta, layout::replaced_at(at));
    // At earlier cluster versions, the event holds a copy of the value, which may or may not have a blob.
    if prev.value.is_blob() || rows.get(Family::Val, &value_key).is_none() {
        return prev;
    }
    prev.loaded().out_of_line(None)
}
