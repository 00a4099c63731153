//! Garbage collection of blob files, which hold the out-of-line values.
//!
//! RocksDB deletes a blob file once all its values are deleted. To free any other blob file, its live values must be
//! rewritten. RocksDB's garbage collection does that in every compaction, even if it frees little space: after 100
//! deletes in 1 GB of values, it rewrote half of the values. Collection is therefore enabled only while the garbage
//! ratio is high, which bounds the write amplification.
//!
//! Each flush also writes a blob file, however few values it has, and only a rewrite merges such files. RocksDB can
//! rewrite only the oldest files, so a merge passes over all values. It starts once the files are small on average,
//! which bounds its cost for each flush by that average.

use std::fs;

use super::{COMPACTION_FILES_MAX, Family, RocksEngine, db::column};

/// Maximum number of full blob files that one call rewrites, starting with the oldest. The rewritten files and the output
/// of concurrent compactions must together fit in the disk space reserved for compaction.
const REWRITE_FILES_MAX: u64 = COMPACTION_FILES_MAX / 2;
/// Number of blob files that are tolerated whatever their size.
const SMALL_FILES_MAX: u64 = 64;
/// Number of further blob files that are tolerated for each full file's worth of values.
const FILES_PER_FULL_FILE_MAX: u64 = 16;
const GC_ENABLED: &str = "enable_blob_garbage_collection";
const GC_AGE_CUTOFF: &str = "blob_garbage_collection_age_cutoff";

impl RocksEngine {
    /// Rewrites some blob files if at least `garbage_ratio_min` (0 to 1) of their bytes is garbage. Call it
    /// periodically from a thread that may block. Returns whether it rewrote any.
    pub fn rewrite_values(&self, garbage_ratio_min: f64) -> bool {
        let property = |name: &str| self.property(Family::Val, name);
        let gone = property("rocksdb.live-blob-file-garbage-size") as f64;
        if gone == 0.0 || gone < garbage_ratio_min * property("rocksdb.live-blob-file-size") as f64 {
            return false;
        }
        self.rewrite_oldest(REWRITE_FILES_MAX)
    }

    /// Rewrites some blob files if there are too many for their size. Call it periodically from a thread that may block.
    /// Returns whether it rewrote any.
    pub fn merge_value_files(&self) -> bool {
        let files = self.property(Family::Val, "rocksdb.num-blob-files");
        let bytes = self.property(Family::Val, "rocksdb.live-blob-file-size");
        if files <= SMALL_FILES_MAX + FILES_PER_FULL_FILE_MAX * bytes / self.file_bytes || self.has_pinned_files() {
            return false;
        }
        let names = self.blob_files();
        let mut bytes_left = REWRITE_FILES_MAX * self.file_bytes;
        let too_large = names.iter().position(|name| {
            let bytes = fs::metadata(self.db.path().join(name)).map_or(0, |file| file.len());
            bytes_left = bytes_left.saturating_sub(bytes);
            bytes_left == 0
        });
        // A rewrite takes two compactions. The second applies the same cutoff to the files that the first has left, and
        // so may reach twice as far.
        self.rewrite_oldest(too_large.map_or(u64::MAX, |fitting| REWRITE_FILES_MAX.max(fitting as u64 / 2)))
    }

    /// Moves the live values of the `count` oldest blob files to new ones. Returns false if that cannot begin.
    fn rewrite_oldest(&self, count: u64) -> bool {
        let values = column(&self.db, Family::Val);
        // RocksDB's age cutoff is a fraction of all blob files, and the resulting file count is rounded down.
        let files = self.property(Family::Val, "rocksdb.num-blob-files").max(1) as f64;
        let oldest = ((count as f64 + 0.5) / files).min(1.0).to_string();
        // Setting options writes a file, which fails on a full disk. The next call retries.
        let options = [(GC_ENABLED, "true"), (GC_AGE_CUTOFF, &oldest)];
        let is_enabled = self.db.set_options_cf(&values, &options).is_ok();
        if is_enabled {
            self.rewrite(Family::Val, None, None);
        }
        drop(self.db.set_options_cf(&values, &[(GC_ENABLED, "false")]));
        is_enabled
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        RocksOptions,
        engine::{Batch, Engine},
    };
    use bytes::Bytes;
    use rocksdb::WaitForCompactOptions;
    use std::{collections::BTreeSet, path::Path};
    use xxhash_rust::xxh3::xxh3_64_with_seed;

    const FILES: u8 = 20;
    const IN_EACH: u8 = 10;
    const VALUE_BYTES: usize = 10_000;

    /// Returns incompressible bytes.
    fn noise(file: u8, value: u8) -> Bytes {
        let word = |word: usize| xxh3_64_with_seed(&[file, value], word as u64).to_le_bytes();
        (0..VALUE_BYTES / 8).flat_map(word).collect()
    }

    /// Returns an engine with `FILES` blob files.
    fn filled(path: &Path) -> RocksEngine {
        let engine = RocksEngine::open(path, &RocksOptions::default()).expect("a new directory");
        for file in 0..FILES {
            let mut batch = Batch::default();
            for value in 0..IN_EACH {
                batch.put(Family::Val, vec![file, value].into(), noise(file, value));
            }
            engine.write(&batch);
            engine.flush();
        }
        engine
    }

    fn delete(engine: &RocksEngine, are_gone: impl Fn(u8, u8) -> bool) {
        let mut batch = Batch::default();
        for (file, value) in (0..FILES).flat_map(|file| (0..IN_EACH).map(move |value| (file, value))) {
            if are_gone(file, value) {
                batch.delete(Family::Val, vec![file, value].into());
            }
        }
        engine.write(&batch);
        engine.flush();
        settle(engine);
    }

    fn settle(engine: &RocksEngine) {
        let waited = engine.db.wait_for_compact(&WaitForCompactOptions::default());
        waited.expect("the engine is open");
    }

    fn files(path: &Path) -> BTreeSet<String> {
        let names = fs::read_dir(path)
            .expect("the path exists")
            .map(|file| file.expect("the read succeeds").file_name());
        let names = names.map(|name| name.to_string_lossy().into_owned());
        names.filter(|name| name.ends_with(".blob")).collect()
    }

    #[test]
    fn blob_files_with_little_garbage_are_not_rewritten() {
        let directory = tempfile::tempdir().expect("a directory");
        let engine = filled(directory.path());
        let before = files(directory.path());
        assert_eq!(before.len(), usize::from(FILES));
        delete(&engine, |file, value| file == 3 || value == 0);
        engine.rewrite_values(0.2);
        settle(&engine);
        let after = files(directory.path());
        assert!(
            after.is_subset(&before) && after.len() == before.len() - 1,
            "{before:?}\n{after:?}"
        );
    }

    #[test]
    fn small_blob_files_of_an_existing_directory_are_merged_in_bounded_steps() {
        const LARGE_FILES: u8 = 20;
        const LAST_FILE: u8 = 250;
        const SMALL_VALUE_BYTES: usize = 100;
        let directory = tempfile::tempdir().expect("a directory");
        let options = RocksOptions {
            file_bytes: 200_000,
            ..RocksOptions::default()
        };
        // The large files are the oldest, so the merge must pass them first.
        let values = |file: u8| match file {
            ..LARGE_FILES => (0..IN_EACH).map(|value| noise(file, value)).collect(),
            _ => vec![noise(file, 0).slice(..SMALL_VALUE_BYTES)],
        };
        let engine = RocksEngine::open(directory.path(), &options).expect("a new directory");
        let write = |file: u8| {
            let mut batch = Batch::default();
            for (position, value) in (0..).zip(values(file)) {
                batch.put(Family::Val, vec![file, position].into(), value);
            }
            engine.write(&batch);
            engine.flush();
        };
        (0..LARGE_FILES).for_each(write);
        assert!(!engine.merge_value_files());
        (LARGE_FILES..=LAST_FILE).for_each(write);
        drop(engine);

        let engine = RocksEngine::open(directory.path(), &options).expect("the directory is intact");
        settle(&engine);
        for step in 0.. {
            let before = files(directory.path());
            if !engine.merge_value_files() {
                break;
            }
            let size = |name: &String| fs::metadata(directory.path().join(name)).map_or(0, |file| file.len());
            let written: u64 = files(directory.path()).difference(&before).map(size).sum();
            assert!(written <= REWRITE_FILES_MAX * options.file_bytes, "{written}");
            assert!(step < 20, "the merge does not end");
        }
        let left = files(directory.path()).len() as u64;
        assert!(left <= SMALL_FILES_MAX + 11 * FILES_PER_FULL_FILE_MAX, "{left}");
        for file in 0..=LAST_FILE {
            for (position, value) in (0..).zip(values(file)) {
                assert_eq!(engine.get(Family::Val, &[file, position]), Some(value));
            }
        }
    }

    #[test]
    fn blob_files_with_much_garbage_are_rewritten() {
        let directory = tempfile::tempdir().expect("a directory");
        let engine = filled(directory.path());
        let bytes = engine.disk_bytes();
        // The oldest files have no garbage.
        delete(&engine, |file, value| file >= FILES / 2 && value % 3 != 0);
        assert!((0..FILES).any(|_| !engine.rewrite_values(0.1)));
        let left = engine.disk_bytes();
        assert!(left < bytes / 10 * 8, "{left} of {bytes}");
        for (file, value) in (0..FILES).flat_map(|file| (0..IN_EACH).map(move |value| (file, value))) {
            let found = engine.get(Family::Val, &[file, value]);
            let is_there = file < FILES / 2 || value % 3 == 0;
            assert_eq!(found, is_there.then(|| noise(file, value)));
        }
    }
}
