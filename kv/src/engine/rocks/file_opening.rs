//! Makes RocksDB open every file, so that the data stays readable if the files are deleted by accident.
//!
//! RocksDB opens blob files, and all but 16 of the SST files that it finds at its start, at their first read. It keeps a
//! file open until that is obsolete or the open-file limit evicts it. Its API does not tell which blob file holds a key,
//! so the keys come from the file itself:
//!
//! ```text
//! file     header (30), records, footer (32)
//! record   key length (8), value length (8), expiration and checksums (16), key, value
//! ```
//! These keys are only looked up, so a damaged file cannot lead to a wrong result.

use std::{fs::File, iter, os::unix::fs::FileExt};

use bytes::Buf;
use rocksdb::{LiveFile, ReadOptions};

use super::{Family, RocksEngine, collector::UNPOISONED, column, garbage::Span};

/// Maximum number of files that one call opens. It keeps a call short after the start of a large store.
const FILES_PER_CALL_MAX: usize = 64;
const FILE_HEADER_BYTES: u64 = 30;
const RECORD_HEADER_BYTES: usize = 32;
/// Upper bound on the length of a key in `val`. The footer, read as a record, has a far longer one.
const KEY_BYTES_MAX: u64 = 64;

impl RocksEngine {
    /// Opens some of the files that earlier calls have not visited, and returns whether more are left. Reads one row from
    /// each, bypassing the cache. Call it from a thread that may block.
    pub fn open_files(&self) -> bool {
        let mut visited = self.visited_files.0.lock().expect(UNPOISONED);
        let blobs = self.blob_files().into_iter().map(|name| (name, None));
        let tables = self
            .live_files()
            .into_iter()
            .map(|file| (file.name.clone(), Some(file)));
        let (old, mut new): (Vec<_>, Vec<_>) = blobs.chain(tables).partition(|(name, _)| visited.contains(name));
        *visited = old.into_iter().map(|(name, _)| name).collect();
        // Open the newest blob files first. The scrub starts at the oldest, so it would reach these last.
        for (name, table) in iter::from_fn(|| new.pop()).take(FILES_PER_CALL_MAX) {
            match table {
                Some(table) => self.seek_first_row(&table),
                None => self.read_first_live_value(&name),
            }
            visited.insert(name);
        }
        !new.is_empty()
    }

    /// Uses an iterator, because a lookup would end at a newer version in another file.
    fn seek_first_row(&self, table: &LiveFile) {
        let Span { family, first, .. } = Span::of(table);
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        options.set_iterate_upper_bound([first, &[0]].concat());
        self.db
            .raw_iterator_cf_opt(&column(&self.db, family), options)
            .seek(first);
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
    fn rows_of_all_sst_files_stay_readable_with_an_open_file_limit() {
        const FILES: u8 = 40;
        let directory = tempfile::tempdir().unwrap();
        let options = RocksOptions {
            open_files_max: Some(1024),
            ..RocksOptions::default()
        };
        let engine = RocksEngine::open(directory.path(), &options).unwrap();
        for key in 0..FILES {
            let mut batch = Batch::default();
            batch.put(Family::Cur, vec![key].into(), vec![key].into());
            engine.write(&batch);
            engine.flush();
            engine.rewrite(Family::Cur, Some(&[key]), Some(&[key]));
        }
        drop(engine);

        let engine = RocksEngine::open(directory.path(), &options).unwrap();
        assert!(!engine.open_files());
        let tables = engine.live_files();
        assert_eq!(tables.len(), usize::from(FILES));
        for table in tables {
            fs::remove_file(directory.path().join(table.name.trim_start_matches('/'))).unwrap();
        }
        for key in 0..FILES {
            assert_eq!(engine.get(Family::Cur, &[key]), Some(vec![key].into()));
        }
    }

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
        assert!(engine.open_files());
        assert!(!engine.open_files());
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
