//! The production engine: one RocksDB instance with 5 column families and no WAL.
//!
//! The Raft log is the only log. Writes skip RocksDB's WAL, and `atomic_flush` keeps the column families consistent on
//! disk. After a crash the engine reopens at a batch boundary, and the Raft log is replayed from there.
//!
//! A failed read, write or flush panics with RocksDB's message, which names the file. Only a full disk is waited out
//! (`space_wait`). No other module in this crate uses RocksDB directly.

mod blob_gc;
mod block_cache;
mod collector;
mod cursor;
mod db;
mod file_opening;
mod flush_gate;
mod garbage;
pub mod manifest;
mod missing_files;
mod opening;
mod row_bytes;
mod snapshot;
#[cfg(test)]
mod tests;

pub use self::snapshot::RocksSnapshot;

use self::{
    collector::Collector,
    db::{DB, column, columns, copied, failed},
    snapshot::SnapshotGate,
};
use super::{Batch, Engine, Family, FileError, ObsoleteFiles, Op, SpaceWait, WhenFull, is_disk_full};
use bytes::Bytes;
use rocksdb::{
    FlushOptions, LiveFile, Options, ReadOptions, ReadTier, WaitForCompactOptions, WriteBatch, WriteOptions,
    checkpoint::Checkpoint,
};
use std::{collections::BTreeSet, fs, io, path::Path, sync::Arc};

/// Maximum number of SST files in the input of one compaction. A compaction temporarily needs that much free disk
/// space.
pub const COMPACTION_FILES_MAX: u64 = 12;
/// Subdirectory that holds hard links to obsolete files.
const OBSOLETE_DIRECTORY: &str = "void";
/// Number of bytes that one step of checksum verification reads.
const VERIFY_STEP_BYTES: usize = 8 << 20;
/// Open-file limit for a checkpoint, from which only one record is read.
const CHECKPOINT_OPEN_FILES_MAX: i32 = 20;

/// Tuning options of the engine.
#[derive(Clone, Debug)]
pub struct RocksOptions {
    /// Size of the cache for data, index and filter blocks.
    pub block_cache_bytes: usize,
    /// Size of one memtable. A column family has more than one during a flush.
    pub memtable_bytes: usize,
    /// Target SST file size: small enough to keep compactions short, and large enough that all files of a 100 GB
    /// database can stay open.
    pub file_bytes: u64,
    /// Maximum number of open SST and blob files, or `None` for no limit.
    pub open_files_max: Option<i32>,
    /// Threads for flushes and compactions.
    pub background_jobs: i32,
}

impl Default for RocksOptions {
    fn default() -> Self {
        Self {
            block_cache_bytes: 256 << 20,
            memtable_bytes: 32 << 20,
            file_bytes: 64 << 20,
            open_files_max: None,
            background_jobs: 2,
        }
    }
}

/// Progress of checksum verification. The default value is the start.
#[derive(Clone, Debug, Default)]
pub struct VerifyProgress {
    families: usize,
    /// The first unverified key in the current column family.
    key: Vec<u8>,
}

/// An open instance; clones share it.
#[derive(Clone)]
pub struct RocksEngine {
    db: Arc<DB>,
    visited_files: Arc<VisitedFiles>,
    collector: Arc<Collector>,
    flush_gate: Arc<SnapshotGate>,
    /// Target size of an SST or blob file.
    file_bytes: u64,
    /// Number of bytes that a scan reads with one iterator.
    scan_step_bytes: usize,
    when_full: WhenFull,
}

/// Names of the live files that [`RocksEngine::open_files`] has visited.
#[derive(Default)]
#[allow(
    clippy::disallowed_types,
    reason = "the names belong to the instance, which its clones share"
)]
struct VisitedFiles(std::sync::Mutex<BTreeSet<String>>);

impl RocksEngine {
    /// Removes the obsolete files of the instance in `path`, which must not be open.
    pub fn remove_obsolete_files(path: &Path) -> io::Result<()> {
        match fs::remove_dir_all(path.join(OBSOLETE_DIRECTORY)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Verifies the checksums of the data blocks that follow `from`, bypassing the cache. Returns the position to
    /// continue at, `None` at the end, or an error that names the first corrupt file. A call takes a few milliseconds.
    /// Pause between calls to leave CPU and disk bandwidth for clients.
    pub fn verify_checksums(&self, from: &VerifyProgress) -> Result<Option<VerifyProgress>, FileError> {
        let Some((family, _)) = columns(&self.db).nth(from.families) else {
            return Ok(None);
        };
        let mut options = ReadOptions::default();
        options.set_verify_checksums(true);
        options.fill_cache(false);
        let mut rows = self.db.raw_iterator_cf_opt(&column(&self.db, family), options);
        rows.seek(&from.key);
        let mut bytes = 0;
        while let Some((key, value)) = rows.item() {
            if bytes >= VERIFY_STEP_BYTES {
                return Ok(Some(VerifyProgress {
                    families: from.families,
                    key: key.to_vec(),
                }));
            }
            bytes += key.len() + value.len();
            rows.next();
        }
        rows.status().map_err(|error| {
            FileError::of_rocksdb(error.as_ref()).map(|message| format!("family {}: {message}", family.name()))
        })?;
        Ok(Some(VerifyProgress {
            families: from.families + 1,
            key: Vec::new(),
        }))
    }

    /// Makes this instance wait for space when its disk is full, instead of panicking.
    pub fn wait_when_full(&self, wait: &SpaceWait) {
        self.when_full.wait(wait);
    }

    /// Returns the size of the memtables, which their flush will write.
    pub fn memtable_bytes(&self) -> u64 {
        let bytes = |family| self.property(family, "rocksdb.cur-size-all-mem-tables");
        Family::ALL.into_iter().map(bytes).sum()
    }

    /// Runs an `operation` that writes, and repeats it while the disk is full.
    fn with_space<T>(&self, operation: impl FnMut() -> Result<T, rocksdb::Error>) -> Result<T, rocksdb::Error> {
        self.when_full
            .run(|error: &rocksdb::Error| is_disk_full(error.as_ref()), operation)
    }

    /// Fails while RocksDB refuses writes after an error. Call it before a flush or a compaction: RocksDB would queue
    /// the flush without running it, and its recovery would wait for that queue for ever.
    fn check_running(&self) -> Result<(), rocksdb::Error> {
        self.write_rows(WriteBatch::default())
    }

    fn write_rows(&self, rows: WriteBatch) -> Result<(), rocksdb::Error> {
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        self.db.write_opt(rows, &options)
    }

    fn live_files(&self) -> Vec<LiveFile> {
        let files = self.db.live_files();
        files.unwrap_or_else(|error| failed("listing the files of the state", &error))
    }

    fn update_flush_gate(&self) {
        // Every batch writes to `meta`, so every flush includes it.
        let is_flushing = || self.property(Family::Meta, "rocksdb.num-immutable-mem-table") > 0;
        self.flush_gate.update(is_flushing);
    }

    /// Returns a numeric property, or 0 if the column family does not exist.
    fn property(&self, family: Family, name: &str) -> u64 {
        let column = self.db.cf_handle(family.name());
        let value = column.and_then(|column| self.db.property_int_value_cf(&column, name).ok()?);
        value.unwrap_or_default()
    }
}

impl Engine for RocksEngine {
    type Snapshot = RocksSnapshot;

    fn snapshot(&self) -> RocksSnapshot {
        self.update_flush_gate();
        RocksSnapshot::new(&self.db, &self.flush_gate, self.scan_step_bytes)
    }

    fn get(&self, family: Family, key: &[u8]) -> Option<Bytes> {
        copied(family, self.db.get_pinned_cf(&column(&self.db, family), key))
    }

    fn multi_get(&self, family: Family, keys: &[Bytes]) -> Vec<Option<Bytes>> {
        debug_assert!(keys.is_sorted());
        let found = self.db.batched_multi_get_cf(&column(&self.db, family), keys, true);
        found.into_iter().map(|row| copied(family, row)).collect()
    }

    fn write(&self, batch: &Batch) {
        let columns: Vec<_> = columns(&self.db).map(|(_, column)| column).collect();
        let write = || {
            let mut rows = WriteBatch::with_capacity_bytes(batch.ops().iter().map(op_bytes).sum());
            for op in batch.ops() {
                match op {
                    Op::Put(family, key, value) => rows.put_cf(&columns[*family as usize], key, value),
                    Op::Delete(family, key) => rows.delete_cf(&columns[*family as usize], key),
                }
            }
            self.write_rows(rows)
        };
        self.with_space(write)
            .unwrap_or_else(|error| failed("writing the state", &error));
    }

    fn flush(&self) {
        let families: Vec<_> = columns(&self.db).map(|(_, column)| column).collect();
        let mut options = FlushOptions::default();
        options.set_wait(true);
        let flush = || {
            self.check_running()?;
            self.flush_gate
                .close_during(|| self.db.flush_cfs_opt(&families.iter().collect::<Vec<_>>(), &options))
        };
        self.with_space(flush)
            .unwrap_or_else(|error| failed("flushing the state", &error));
        self.update_flush_gate();
    }

    fn get_persisted(&self, family: Family, key: &[u8]) -> Option<Bytes> {
        let mut options = ReadOptions::default();
        options.set_read_tier(ReadTier::Persisted);
        let row = self.db.get_pinned_cf_opt(&column(&self.db, family), key, &options);
        // The driver polls this until all writes are durable, so the gate also opens if the writes have ended.
        self.update_flush_gate();
        copied(family, row)
    }

    /// Hard-links the files that the reclaim will drop, so that their space can be freed gradually. Otherwise RocksDB
    /// would unlink them all as soon as they are unused.
    fn prepare_reclaim(&self, family: Family, last: &[u8]) {
        let obsolete = self.db.path().join(OBSOLETE_DIRECTORY);
        if !obsolete.is_dir() {
            let is_full = |error: &io::Error| error.kind() == io::ErrorKind::StorageFull;
            self.when_full
                .run(is_full, || fs::create_dir(&obsolete))
                .unwrap_or_else(|error| panic!("cannot make {}: {error}", obsolete.display()));
        }
        let files = self.live_files();
        // RocksDB does not drop level-0 files.
        let own = files
            .iter()
            .filter(|file| file.column_family_name == family.name() && file.level > 0);
        for file in own.filter(|file| file.end_key.as_deref().is_some_and(|end| end <= last)) {
            let name = file.name.trim_start_matches('/');
            // Ignore errors. Either the link already exists, or the file system has no hard links and RocksDB will
            // delete the file in one step.
            drop(fs::hard_link(self.db.path().join(name), obsolete.join(name)));
        }
    }

    fn reclaim(&self, family: Family, last: &[u8]) -> ObsoleteFiles {
        self.prepare_reclaim(family, last);
        self.with_space(|| {
            self.db
                .delete_file_in_range_cf(&column(&self.db, family), &[][..], last)
        })
        .unwrap_or_else(|error| failed(format_args!("dropping files of {}", family.name()), &error));
        if family == Family::Ev {
            self.collector.reclaim_events(last);
        }
        let obsolete = self.db.path().join(OBSOLETE_DIRECTORY);
        let left =
            fs::read_dir(&obsolete).unwrap_or_else(|error| panic!("cannot read {}: {error}", obsolete.display()));
        ObsoleteFiles::new(left.filter_map(Result::ok).map(|file| file.path()).collect())
    }

    fn purge(&self, family: Family, from: &[u8]) {
        self.flush();
        self.rewrite(family, Some(from), None);
        self.db
            .wait_for_compact(&WaitForCompactOptions::default())
            .unwrap_or_else(|error| failed("compacting the state", &error));
    }

    fn checkpoint(&self, directory: &Path) -> Result<(), String> {
        let create = || {
            self.check_running()?;
            Checkpoint::new(&self.db)?.create_checkpoint(directory)
        };
        // A checkpoint begins with a flush.
        let created = self.flush_gate.close_during(create);
        self.update_flush_gate();
        created.map_err(|error| format!("cannot copy the state to {}: {error}", directory.display()))
    }

    fn get_in_checkpoint(&self, directory: &Path, family: Family, key: &[u8]) -> Result<Option<Bytes>, String> {
        let mut options = Options::default();
        // By default RocksDB would open every file to read its footer.
        options.set_max_open_files(CHECKPOINT_OPEN_FILES_MAX);
        options.set_skip_stats_update_on_db_open(true);
        let families = [rocksdb::DEFAULT_COLUMN_FAMILY_NAME, family.name()];
        let checkpoint = DB::open_cf_for_read_only(&options, directory, families, false);
        let row = checkpoint.and_then(|checkpoint| checkpoint.get_cf(&column(&checkpoint, family), key));
        row.map(|row| row.map(Bytes::from))
            .map_err(|error| format!("cannot read the checkpoint in {}: {error}", directory.display()))
    }

    fn disk_bytes(&self) -> u64 {
        let sizes = ["rocksdb.total-sst-files-size", "rocksdb.total-blob-file-size"];
        let sizes_of = |family| sizes.map(|name| self.property(family, name));
        let rows_bytes: u64 = Family::ALL.into_iter().flat_map(sizes_of).sum();
        rows_bytes + manifest::bytes(self.db.path())
    }

    fn is_shared(&self) -> bool {
        self.update_flush_gate();
        Arc::strong_count(&self.db) > 1
    }
}

/// Returns an operation's size in a `WriteBatch`: key, value, their lengths, the tag and the column family ID.
fn op_bytes(op: &Op) -> usize {
    const NUMBERS_BYTES: usize = 12;
    let slices = match op {
        Op::Put(_, key, value) => key.len() + value.len(),
        Op::Delete(_, key) => key.len(),
    };
    NUMBERS_BYTES + slices
}
