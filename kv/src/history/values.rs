//! Loads out-of-line values. A reader selects records by their keys and revisions first, and then loads only the values
//! that it returns or compares.
//!
//! Blobs are deleted by ordinary writes, so a snapshot has every blob that its uncompacted rows refer to.

use crate::{
    engine::{Cached, Family, Rows, Snapshot, codec, corrupt},
    format::record::{Record, RecordRef, StoredRecord, Value, row_hash},
};
use bytes::Bytes;

/// Maximum number of blobs per batched lookup.
const LOOKUP_VALUES: usize = 32;
/// Size up to which a cached blob is decompressed on a thread that must not block.
const CACHED_BYTES_MAX: usize = 8 << 10;

/// Returns `record` with its value, unless that is large or may need the disk.
pub(crate) fn load_cached(snapshot: &impl Snapshot, record: StoredRecord) -> Option<StoredRecord> {
    if !record.value.is_blob() {
        return Some(record);
    }
    if record.value.len() > CACHED_BYTES_MAX {
        return None;
    }
    match snapshot.get_cached(Family::Val, &record.value_key()) {
        Cached::Hit(blob) => Some(record.with(Value::Inline(expanded(&record, blob)))),
        Cached::Miss => None,
    }
}

/// Returns `record` with its value.
pub(crate) fn load(rows: &impl Rows, record: StoredRecord) -> Record {
    if !record.value.is_blob() {
        return record.loaded();
    }
    record.with(expanded(&record, rows.get(Family::Val, &record.value_key())))
}

/// Loads the values of `records` in place. `look_up` is [`Rows::get_all`] or [`Snapshot::get_once`].
pub(crate) fn load_all<'a>(
    records: impl Iterator<Item = &'a mut StoredRecord>,
    look_up: impl Fn(Family, &[Bytes]) -> Vec<Option<Bytes>>,
) {
    let mut records: Vec<_> = records.filter(|record| record.value.is_blob()).collect();
    records.sort_unstable_by_key(|record| record.modified);
    for records in records.chunks_mut(LOOKUP_VALUES) {
        let keys: Vec<_> = records.iter().map(|record| record.value_key()).collect();
        for (record, blob) in records.iter_mut().zip(look_up(Family::Val, &keys)) {
            record.value = Value::Inline(expanded(record, blob));
        }
    }
}

/// Loads the values of key-value pairs in place.
pub(crate) fn load_pairs(rows: &impl Rows, pairs: &mut [(Bytes, StoredRecord)]) {
    let records = pairs.iter_mut().map(|(_, record)| record);
    load_all(records, |family, keys| rows.get_all(family, keys));
}

/// Computes the hash of a row of `cur` from its value, without filling the cache. If the row states another hash,
/// the result differs from both.
pub(crate) fn rehash(snapshot: &impl Snapshot, key: &[u8], row: &[u8]) -> u64 {
    let record = RecordRef::read(row);
    let Value::Blob { hash: stated, .. } = record.value else {
        return row_hash(key, row);
    };
    let mut record = record.map(Bytes::copy_from_slice);
    load_all([&mut record].into_iter(), |family, keys| {
        snapshot.get_once(family, keys)
    });
    let hash = row_hash(key, &record.to_row());
    if stated.is_none_or(|stated| stated == hash) {
        hash
    } else {
        !hash
    }
}

/// Returns the value of `record`, given its row in `val`.
fn expanded(record: &StoredRecord, blob: Option<Bytes>) -> Bytes {
    let blob = blob.unwrap_or_else(|| {
        corrupt(format_args!(
            "row: its out-of-line value is missing at {:?}",
            record.modified
        ))
    });
    if blob.len() >= record.value.len() {
        return blob;
    }
    let mut value = vec![0; record.value.len()];
    codec::decompress(&blob, &mut value).unwrap_or_else(|why| corrupt(format_args!("compressed value: {why}")));
    value.into()
}
