//! The RocksDB handle, and the lookups that the engine and its snapshots share.

use std::{fmt::Display, sync::Arc};

use bytes::Bytes;
use rocksdb::{BoundColumnFamily, DBPinnableSlice, DBWithThreadMode, MultiThreaded};

use crate::engine::{Family, FileError};

/// The RocksDB handle type.
pub(super) type DB = DBWithThreadMode<MultiThreaded>;

/// Panics because the call that `doing` describes has failed.
#[cold]
#[track_caller]
pub(super) fn failed(doing: impl Display, error: &rocksdb::Error) -> ! {
    let error = FileError::of_open_rocksdb(error.as_ref());
    error.map(|message| format!("{doing} failed: {message}")).raise()
}

pub(super) fn copied(family: Family, row: Result<Option<DBPinnableSlice<'_>>, rocksdb::Error>) -> Option<Bytes> {
    let row = row.unwrap_or_else(|error| failed(format_args!("reading {}", family.name()), &error));
    row.map(|row| Bytes::copy_from_slice(&row))
}

/// Returns the instance's column families in discriminant order. One that is open read-only may lack `val`.
pub(super) fn columns(db: &DB) -> impl Iterator<Item = (Family, Arc<BoundColumnFamily<'_>>)> {
    let column = |family: Family| Some((family, db.cf_handle(family.name())?));
    Family::ALL.into_iter().filter_map(column)
}

pub(super) fn column(db: &DB, family: Family) -> Arc<BoundColumnFamily<'_>> {
    db.cf_handle(family.name())
        .expect("every referenced column family exists")
}
