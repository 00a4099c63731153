//! Bounds and measures the MANIFEST of the state and of the Raft log.
//!
//! RocksDB appends a record to this file for every flush and compaction. By default it starts a new one only at startup
//! or at 1 GiB, and every checkpoint copies the whole file.

use std::{
    fs,
    path::{Path, PathBuf},
};

use rocksdb::Options;

/// Size at which RocksDB starts a new MANIFEST that lists only the live files. In a large database, it waits until the
/// file has 6 times the size of that list.
const REPLACED_AT_BYTES: usize = 256 << 10;

/// Bounds the MANIFEST of the instance that `options` will open.
pub fn limit(options: &mut Options) {
    options.set_max_manifest_file_size(REPLACED_AT_BYTES);
}

/// Returns the size of the MANIFEST in `directory`, or 0 if it cannot be read or has just been replaced.
pub fn bytes(directory: &Path) -> u64 {
    let metadata = path(directory).and_then(|path| fs::metadata(path).ok());
    metadata.map_or(0, |metadata| metadata.len())
}

pub(super) fn path(directory: &Path) -> Option<PathBuf> {
    let name = fs::read_to_string(directory.join("CURRENT")).ok()?;
    Some(directory.join(name.trim_matches(['/', '\n'])))
}
