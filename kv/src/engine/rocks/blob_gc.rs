//! Garbage collection of blob files, which hold the out-of-line values.
//!
//! RocksDB deletes a blob file once all its values are deleted. To free any other blob file, its live values must be
//! rewritten. RocksDB's garbage collection does that in every compaction, even if it frees little space: after 100
//! deletes in 1 GB of values, it rewrote half of the values. Collection is therefore enabled only while the garbage
//! ratio is high, which bounds the write amplification.

use super::{COMPACTION_FILES_MAX, Family, RocksEngine, db::column};

/// Maximum number of blob files that one call to `rewrite_values` rewrites, starting with the oldest. The rewritten
/// files and the output of concurrent compactions must together fit in the disk space reserved for compaction.
const REWRITE_FILES_MAX: u64 = COMPACTION_FILES_MAX / 2;
const GC_ENABLED: &str = "enable_blob_garbage_collection";
const GC_AGE_CUTOFF: &str = "blob_garbage_collection_age_cutoff";

impl RocksEngine {
    /// Rewrites some blob files if at least `garbage_ratio_min` (0 to 1) of their bytes is garbage. Call it
    /// periodically from a thread that may block. Returns whether it rewrote any.
    pub fn rewrite_values(&self, garbage_ratio_min: f64) -> bool {
        let values = column(&self.db, Family::Val);
        let property = |name: &str| self.property(Family::Val, name);
        let gone = property("rocksdb.live-blob-file-garbage-size") as f64;
        if gone == 0.0 || gone < garbage_ratio_min * property("rocksdb.live-blob-file-size") as f64 {
            return false;
        }
        // RocksDB's age cutoff is a fraction of all blob files, and the resulting file count is rounded down.
        let files = property("rocksdb.num-blob-files").max(1) as f64;
        let oldest = ((REWRITE_FILES_MAX as f64 + 0.5) / files).min(1.0).to_string();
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
    use std::{collections::BTreeSet, fs, path::Path};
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
