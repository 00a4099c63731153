//! Makes RocksDB open every blob file, so that the values stay readable if the files are deleted by accident.
//!
//! RocksDB opens a blob file at its first read, and keeps it open until the file is obsolete or the open-file limit
//! evicts it. Its API does not tell which file holds a key, so the keys come from the file itself:
//!
//! ```text
//! file     header (30), records, footer (32)
//! record   key length (8), value length (8), expiration and checksums (16), key, value
//! ```
//! These keys are only looked up, so a damaged file cannot lead to a wrong result.

use std::{collections::BTreeSet, fs::File, iter, os::unix::fs::FileExt};

use bytes::Buf;
use rocksdb::ReadOptions;

use super::{Family, RocksEngine, collector::UNPOISONED, column};

/// Maximum number of files that one call opens. It keeps a call short after the start of a large store.
const FILES_PER_CALL_MAX: usize = 64;
const FILE_HEADER_BYTES: u64 = 30;
const RECORD_HEADER_BYTES: usize = 32;
/// Upper bound on the length of a key in `val`. The footer, read as a record, has a far longer one.
const KEY_BYTES_MAX: u64 = 64;

impl RocksEngine {
    /// Opens some of the blob files that earlier calls have not visited, and returns whether more are left. Reads one
    /// value from each, bypassing the cache. Call it from a thread that may block.
    pub fn open_value_files(&self) -> bool {
        let mut visited = self.visited_blob_files.0.lock().expect(UNPOISONED);
        let (old, mut new): (Vec<_>, Vec<_>) = self.blob_files().into_iter().partition(|name| visited.contains(name));
        *visited = BTreeSet::from_iter(old);
        // Open the newest files first. The scrub starts at the oldest, so it would reach these last.
        for name in iter::from_fn(|| new.pop()).take(FILES_PER_CALL_MAX) {
            self.read_first_live_value(&name);
            visited.insert(name);
        }
        !new.is_empty()
    }

    /// Ignores errors, because the scrub reports unreadable files.
    fn read_first_live_value(&self, name: &str) {
        let Ok(file) = File::open(self.db.path().join(name)) else {
            return;
        };
        let values = column(&self.db, Family::Val);
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        for key in keys(&file) {
            // The lookup of a deleted key does not reach the file.
            if !matches!(self.db.get_pinned_cf_opt(&values, key, &options), Ok(None)) {
                return;
            }
        }
    }
}

/// Returns the keys of a blob file, up to its footer or the first unreadable record.
fn keys(file: &File) -> impl Iterator<Item = Vec<u8>> {
    let mut offset = FILE_HEADER_BYTES;
    iter::from_fn(move || {
        let mut header = [0; RECORD_HEADER_BYTES];
        file.read_exact_at(&mut header, offset).ok()?;
        let mut lengths = &header[..];
        let key_bytes = lengths.get_u64_le();
        let value_bytes = lengths.get_u64_le();
        if key_bytes > KEY_BYTES_MAX {
            return None;
        }
        let key_offset = offset + RECORD_HEADER_BYTES as u64;
        let mut key = vec![0; key_bytes as usize];
        file.read_exact_at(&mut key, key_offset).ok()?;
        offset = (key_offset + key_bytes).checked_add(value_bytes)?;
        Some(key)
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use bytes::Bytes;

    use super::*;
    use crate::{
        RocksOptions,
        engine::{Batch, Engine},
    };

    #[test]
    fn values_of_all_blob_files_stay_readable_after_the_files_are_deleted() {
        const FILES: u8 = FILES_PER_CALL_MAX as u8 + 2;
        const VALUE_BYTES: usize = 64 << 10;
        let directory = tempfile::tempdir().unwrap();
        let open = || RocksEngine::open(directory.path(), &RocksOptions::default()).unwrap();
        let value = |file| Bytes::from(vec![file; VALUE_BYTES]);
        let engine = open();
        // Only the middle one of each file's 3 values stays live.
        let mut deletes = Batch::default();
        for file in 0..FILES {
            let mut puts = Batch::default();
            for position in 0..3 {
                puts.put(Family::Val, vec![file, position].into(), value(file));
            }
            engine.write(&puts);
            engine.flush();
            for position in [0, 2] {
                deletes.delete(Family::Val, vec![file, position].into());
            }
        }
        engine.write(&deletes);
        engine.purge(Family::Val, &[]);
        drop(engine);

        let engine = open();
        let cached = || engine.property(Family::Val, "rocksdb.blob-cache-usage");
        let cached_before = cached();
        assert!(engine.open_value_files());
        assert!(!engine.open_value_files());
        assert!(cached() < cached_before + VALUE_BYTES as u64);

        let names = engine.blob_files();
        assert_eq!(names.len(), usize::from(FILES));
        for name in names {
            fs::remove_file(directory.path().join(name)).unwrap();
        }
        for file in 0..FILES {
            assert_eq!(engine.get(Family::Val, &[file, 1]), Some(value(file)));
        }
    }
}
