//! Finds files that the instance needs but its directory lacks.
//!
//! RocksDB keeps reading and writing a deleted file that it has open, and looks for a blob file only at its first read.

use std::{collections::BTreeSet, path::PathBuf};

use super::{Family, RocksEngine, manifest};

impl RocksEngine {
    /// Returns the path of a missing file, if there is one. An I/O error does not count as missing.
    pub fn missing_file(&self) -> Option<PathBuf> {
        let mut missing = self.needed_files();
        missing.retain(|path| !path.try_exists().unwrap_or(true));
        if missing.is_empty() {
            return None;
        }
        // A compaction may have replaced a file since the first list. Names are never reused.
        missing.intersection(&self.needed_files()).next().cloned()
    }

    fn needed_files(&self) -> BTreeSet<PathBuf> {
        let directory = self.db.path();
        let tables = self.live_files().into_iter().map(|file| file.name);
        let names = tables.chain(self.blob_files());
        let paths = names.map(|name| directory.join(name.trim_start_matches('/')));
        paths.chain(manifest::path(directory)).collect()
    }

    /// Returns the names of the blob files, oldest first. RocksDB's C API lists them only in this description.
    pub(super) fn blob_files(&self) -> Vec<String> {
        let values = self.db.cf_handle(Family::Val.name());
        let text = values.and_then(|values| self.db.property_value_cf(&values, "rocksdb.sstables").ok()?);
        let lines = text.iter().flat_map(|text| text.lines());
        let numbers = lines.filter_map(|line| line.strip_prefix("blob_file_number: ")?.split(' ').next());
        numbers.map(|number| format!("{number:0>6}.blob")).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::{
        RocksOptions,
        engine::{Batch, Engine},
    };

    #[test]
    fn each_kind_of_deleted_file_is_found_and_lost_data_prevents_an_open() {
        for kind in [".sst", ".blob", "MANIFEST"] {
            let directory = tempfile::tempdir().unwrap();
            let open = || RocksEngine::open(directory.path(), &RocksOptions::default());
            let (engine, mut batch) = (open().unwrap(), Batch::default());
            batch.put(Family::Val, vec![0xff].into(), vec![0; 10_000].into());
            engine.write(&batch);
            engine.flush();
            assert_eq!(engine.missing_file(), None);

            let mut files = fs::read_dir(directory.path()).unwrap().flatten();
            let file = files.find(|file| file.file_name().to_string_lossy().contains(kind));
            let path = file.unwrap().path();
            fs::remove_file(&path).unwrap();
            assert_eq!(engine.missing_file(), Some(path));
            drop(engine);
            match open() {
                // RocksDB writes a new one when it closes.
                Ok(_) => assert_eq!(kind, "MANIFEST"),
                Err(error) => assert!(error.to_string().contains(kind), "{error}"),
            }
        }
    }
}
