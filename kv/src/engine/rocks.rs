//! The engine of a member: one RocksDB instance, up to five column families, no write-ahead log.
//!
//! The Raft log is the only log. Every write here skips RocksDB's own, and `atomic_flush` makes what reaches
//! the disk a consistent cut over all families: a crash reopens at some flushed batch, never between two
//! halves of one, and the Raft log is applied again from there.
//!
//! A failed read, write or flush panics with RocksDB's words (which name the file): a disk error is never an
//! answer, and a write is never tried again. Only here, in the whole crate, is RocksDB named.
//!
//! Chosen per family, with measurements in the design: `cur` answers point reads (bloom filters, also in the
//! memtable), `ev` is written and read in order (large blocks, no filters), `gone` is mostly asked for keys
//! that it does not have (bloom filters), `meta` is small. What `val` holds is large: it lies in files of its own, which no
//! compaction of keys moves.

mod snapshot;
mod values;

pub use self::snapshot::RocksSnapshot;

use super::{Batch, Engine, Family, FileError, Op, Void, apart::whole};
use bytes::Bytes;
use rocksdb::{
    BlockBasedOptions, BlockBasedTablePinningTier, BoundColumnFamily, Cache, ColumnFamilyDescriptor, DBCompressionType,
    DBPinnableSlice, DBWithThreadMode, DataBlockIndexType, FlushOptions, MultiThreaded, Options, ReadOptions, ReadTier,
    WriteBatch, WriteOptions, checkpoint::Checkpoint,
};
use std::{fs, io, path::Path, sync::Arc};

/// An instance that gets another family while it is in use.
type DB = DBWithThreadMode<MultiThreaded>;

/// When all memtables together hold as much as so many, RocksDB flushes by itself.
const MEMTABLES_MAX: i32 = 4;
/// The size, in table files, of the first level that is not written by flushes.
const LEVEL_FILES: u64 = 4;
/// The most that one compaction reads, in table files: it needs as much room on the disk until it is done.
pub const COMPACTION_FILES_MAX: u64 = 12;
/// The directory, beside RocksDB's files, of those that it has given up.
const VOID: &str = "void";
/// A file of the last level this old is rewritten if it holds what nobody can see any more; a smaller one sooner, since what
/// it holds is missed on a small disk.
const SETTLED_SECONDS: u64 = 300;
/// What one step of a check of checksums reads.
const VERIFIED_AT_ONCE_BYTES: usize = 8 << 20;
/// What its list of files grows by. A start makes a new one, also on a full disk.
pub const MANIFEST_STEP_BYTES: usize = 64 << 10;
/// Of a checkpoint only a row is read.
const CHECKPOINT_OPEN_FILES_MAX: i32 = 20;
/// RocksDB's own text log: a few small files, then the oldest goes.
const TEXT_LOG_BYTES: usize = 4 << 20;
const TEXT_LOG_FILES: usize = 4;

/// What a member decides about its engine.
#[derive(Clone, Debug)]
pub struct RocksOptions {
    /// Memory for blocks of files, their indexes and their filters.
    pub block_cache_bytes: usize,
    /// A memtable's size: two of them per family can exist while one is flushed.
    pub memtable_bytes: usize,
    /// A table file's size: small enough that a compaction is short, large enough that 100 GB are not too many files to
    /// hold open.
    pub file_bytes: u64,
    /// How many table files may be open; `None` is as many as there are.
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

/// How far a check of all checksums has come; it begins with the default.
#[derive(Clone, Debug, Default)]
pub struct Verified {
    families: usize,
    /// Of the next family, the first key that is not checked.
    key: Vec<u8>,
}

/// An open instance; clones share it.
#[derive(Clone)]
pub struct RocksEngine {
    db: Arc<DB>,
    /// How `val` is made.
    apart: Arc<Options>,
}

impl RocksEngine {
    /// Opens the instance in `path`, or makes it where there is none.
    pub fn open(path: &Path, options: &RocksOptions) -> Result<Self, FileError> {
        let is_new = is_new(path)?;
        let cache = Cache::new_hyper_clock_cache(options.block_cache_bytes, 0);
        // Why an instance cannot be opened says the open itself.
        let found = DB::list_cf(&Options::default(), path).unwrap_or_default();
        let is_there = |family: &Family| Family::ALL.contains(family) || found.iter().any(|name| name == family.name());
        let families = Family::KNOWN.into_iter().filter(is_there);
        let families =
            families.map(|family| ColumnFamilyDescriptor::new(family.name(), family_options(family, options, &cache)));
        let db = DB::open_cf_descriptors(&instance_options(options, is_new), path, families);
        let db = db.map_err(|error| {
            FileError::of_rocksdb(error.as_ref()).map(|words| format!("{}: {words}", path.display()))
        })?;
        Ok(Self {
            db: Arc::new(db),
            apart: Arc::new(family_options(Family::Val, options, &cache)),
        })
    }

    fn whole(&self, family: Family, row: Bytes) -> Bytes {
        whole(family, row, |place| {
            found(
                Family::Val,
                self.db.get_pinned_cf(&column(&self.db, Family::Val), place),
            )
        })
    }

    /// Removes the files that the instance in `path`, which is not open, had given up.
    pub fn remove_void(path: &Path) -> io::Result<()> {
        match fs::remove_dir_all(path.join(VOID)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Reads the blocks that hold rows, past the cache, and names the first damaged file. One call reads for some
    /// milliseconds: whoever goes on at once takes a processor and the disk from clients.
    pub fn verify_checksums(&self, from: &Verified) -> Result<Option<Verified>, FileError> {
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
            if bytes >= VERIFIED_AT_ONCE_BYTES {
                return Ok(Some(Verified {
                    families: from.families,
                    key: key.to_vec(),
                }));
            }
            bytes += key.len() + value.len();
            rows.next();
        }
        rows.status().map_err(|error| {
            FileError::of_rocksdb(error.as_ref()).map(|words| format!("family {}: {words}", family.name()))
        })?;
        Ok(Some(Verified {
            families: from.families + 1,
            key: Vec::new(),
        }))
    }
}

impl Engine for RocksEngine {
    type Snapshot = RocksSnapshot;

    fn snapshot(&self) -> RocksSnapshot {
        RocksSnapshot::new(&self.db)
    }

    fn get(&self, family: Family, key: &[u8]) -> Option<Bytes> {
        copied(family, self.db.get_pinned_cf(&column(&self.db, family), key)).map(|row| self.whole(family, row))
    }

    fn multi_get(&self, family: Family, keys: &[Bytes]) -> Vec<Option<Bytes>> {
        debug_assert!(keys.is_sorted());
        let found = self.db.batched_multi_get_cf(&column(&self.db, family), keys, true);
        let rows = found.into_iter().map(|row| copied(family, row));
        rows.map(|row| row.map(|row| self.whole(family, row))).collect()
    }

    fn store_apart(&self) {
        let name = Family::Val.name();
        if self.db.cf_handle(name).is_none() {
            self.db
                .create_cf(name, &self.apart)
                .unwrap_or_else(|error| panic!("making the family {name} failed: {error}"));
        }
    }

    fn write(&self, batch: &Batch) {
        let columns: Vec<_> = columns(&self.db).map(|(_, column)| column).collect();
        let mut rows = WriteBatch::with_capacity_bytes(batch.ops().iter().map(op_bytes).sum());
        for op in batch.ops() {
            match op {
                Op::Put(family, key, value) => rows.put_cf(&columns[*family as usize], key, value),
                Op::Delete(family, key) => rows.delete_cf(&columns[*family as usize], key),
            }
        }
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        self.db
            .write_opt(rows, &options)
            .unwrap_or_else(|error| panic!("writing the state failed: {error}"));
    }

    fn flush(&self) {
        let families: Vec<_> = columns(&self.db).map(|(_, column)| column).collect();
        let mut options = FlushOptions::default();
        options.set_wait(true);
        self.db
            .flush_cfs_opt(&families.iter().collect::<Vec<_>>(), &options)
            .unwrap_or_else(|error| panic!("flushing the state failed: {error}"));
    }

    fn get_persisted(&self, family: Family, key: &[u8]) -> Option<Bytes> {
        let mut options = ReadOptions::default();
        options.set_read_tier(ReadTier::Persisted);
        copied(
            family,
            self.db.get_pinned_cf_opt(&column(&self.db, family), key, &options),
        )
    }

    /// RocksDB removes a file as soon as nobody reads it, however many there are. A second name keeps what they hold.
    fn set_aside(&self, family: Family, last: &[u8]) {
        let void = self.db.path().join(VOID);
        fs::create_dir_all(&void).unwrap_or_else(|error| panic!("cannot make {}: {error}", void.display()));
        let files = self.db.live_files();
        let files = files.unwrap_or_else(|error| panic!("listing the files of {} failed: {error}", family.name()));
        // Those of level 0 it keeps.
        let own = files
            .iter()
            .filter(|file| file.column_family_name == family.name() && file.level > 0);
        for file in own.filter(|file| file.end_key.as_deref().is_some_and(|end| end <= last)) {
            let name = file.name.trim_start_matches('/');
            // It may have one already. Without one, which few file systems cannot give, the file goes at once.
            drop(fs::hard_link(self.db.path().join(name), void.join(name)));
        }
    }

    fn reclaim(&self, family: Family, last: &[u8]) -> Void {
        self.set_aside(family, last);
        self.db
            .delete_file_in_range_cf(&column(&self.db, family), &[][..], last)
            .unwrap_or_else(|error| panic!("dropping files of {} failed: {error}", family.name()));
        let void = self.db.path().join(VOID);
        let left = fs::read_dir(&void).unwrap_or_else(|error| panic!("cannot read {}: {error}", void.display()));
        Void::new(left.filter_map(Result::ok).map(|file| file.path()).collect())
    }

    fn checkpoint(&self, directory: &Path) -> Result<(), String> {
        Checkpoint::new(&self.db)
            .and_then(|checkpoint| checkpoint.create_checkpoint(directory))
            .map_err(|error| format!("cannot copy the state to {}: {error}", directory.display()))
    }

    fn get_in_checkpoint(&self, directory: &Path, family: Family, key: &[u8]) -> Result<Option<Bytes>, String> {
        let mut options = Options::default();
        // A footer or two, of as many files as there may be.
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
        let size = |column: &Arc<BoundColumnFamily<'_>>, of: &str| {
            let size = self.db.property_int_value_cf(column, of).ok().flatten();
            size.unwrap_or_default()
        };
        columns(&self.db)
            .flat_map(|(_, column)| sizes.map(|of| size(&column, of)))
            .sum()
    }
}

/// What a change takes in a `WriteBatch`: its two slices, and their lengths, kind and family.
fn op_bytes(op: &Op) -> usize {
    const NUMBERS_BYTES: usize = 12;
    let slices = match op {
        Op::Put(_, key, value) => key.len() + value.len(),
        Op::Delete(_, key) => key.len(),
    };
    NUMBERS_BYTES + slices
}

fn found(family: Family, row: Result<Option<DBPinnableSlice<'_>>, rocksdb::Error>) -> Option<DBPinnableSlice<'_>> {
    row.unwrap_or_else(|error| panic!("reading {} failed: {error}", family.name()))
}

fn copied(family: Family, row: Result<Option<DBPinnableSlice<'_>>, rocksdb::Error>) -> Option<Bytes> {
    found(family, row).map(|row| Bytes::copy_from_slice(&row))
}

/// The families that an instance has, in the order of their discriminants.
fn columns(db: &DB) -> impl Iterator<Item = (Family, Arc<BoundColumnFamily<'_>>)> {
    let column = |family: Family| Some((family, db.cf_handle(family.name())?));
    Family::KNOWN.into_iter().filter_map(column)
}

fn column(db: &DB, family: Family) -> Arc<BoundColumnFamily<'_>> {
    db.cf_handle(family.name())
        .expect("all families that rows speak of are there")
}

/// Whether an instance is to be made. RocksDB would also make one where only `CURRENT` is lost, and thereby
/// forget all data: a directory that ever held data is opened or refused.
fn is_new(path: &Path) -> Result<bool, FileError> {
    let refused = |error: io::Error| FileError::refused(path, "listing it", &error);
    let entries = match fs::read_dir(path) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(true),
        Err(error) => return Err(refused(error)),
    };
    let names = entries.map(|entry| entry.map(|entry| entry.file_name().to_string_lossy().into_owned()));
    let names = names.collect::<io::Result<Vec<_>>>().map_err(refused)?;
    if names.iter().any(|name| name == "CURRENT") {
        return Ok(false);
    }
    match names
        .iter()
        .find(|name| name.ends_with(".sst") || name.starts_with("OPTIONS-"))
    {
        Some(name) => Err(FileError::Damaged(format!(
            "{}: its file CURRENT is missing, but {name} is there",
            path.display()
        ))),
        None => Ok(true),
    }
}

fn instance_options(options: &RocksOptions, is_new: bool) -> Options {
    let mut instance = Options::default();
    instance.create_if_missing(is_new);
    instance.create_missing_column_families(is_new);
    instance.set_atomic_flush(true);
    instance.set_paranoid_checks(true);
    // Without a bound all tables are opened with the instance: a damaged footer is found then, not at some later read.
    instance.set_max_open_files(options.open_files_max.unwrap_or(-1));
    instance.set_max_background_jobs(options.background_jobs);
    instance.set_db_write_buffer_size(MEMTABLES_MAX as usize * options.memtable_bytes);
    instance.set_bytes_per_sync(1 << 20);
    instance.set_max_log_file_size(TEXT_LOG_BYTES);
    instance.set_keep_log_file_num(TEXT_LOG_FILES);
    instance.set_manifest_preallocation_size(MANIFEST_STEP_BYTES);
    instance.set_stats_dump_period_sec(0);
    instance
}

fn family_options(family: Family, chosen: &RocksOptions, cache: &Cache) -> Options {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(cache);
    table.set_cache_index_and_filter_blocks(true);
    table.set_pin_l0_filter_and_index_blocks_in_cache(true);
    table.set_format_version(6);
    let mut options = unnamed_options(family, chosen.file_bytes);
    options.set_write_buffer_size(chosen.memtable_bytes);
    // Writes go on while some are flushed.
    options.set_max_write_buffer_number(MEMTABLES_MAX);
    options.set_target_file_size_base(chosen.file_bytes);
    options.set_max_bytes_for_level_base(LEVEL_FILES * chosen.file_bytes);
    options.set_max_compaction_bytes(COMPACTION_FILES_MAX * chosen.file_bytes);
    // Most of what is young is soon merged or dropped: only what sinks is worth compressing.
    let (none, lz4) = (DBCompressionType::None, DBCompressionType::Lz4);
    options.set_compression_per_level(&[none, none, lz4, lz4, lz4, lz4, lz4]);
    match family {
        Family::Cur => {
            filtered(&mut table, &mut options);
            table.set_data_block_index_type(DataBlockIndexType::BinaryAndHash);
        }
        Family::Gone => filtered(&mut table, &mut options),
        Family::Ev => table.set_block_size(32 << 10),
        Family::Val => {
            // What is flushed soon goes from the log before that is flushed, too.
            options.set_write_buffer_size(chosen.memtable_bytes / 2);
            options.set_enable_blob_files(true);
            options.set_blob_cache(cache);
            options.set_blob_file_size(chosen.file_bytes);
            options.set_blob_compression_type(lz4);
        }
        Family::Meta => {}
    }
    // Many deletes in a row are walked by every scan until a compaction drops them. In `val` a single one holds the room of a
    // large value.
    match family {
        Family::Ev => {}
        Family::Val => options.add_compact_on_deletion_collector_factory(1, 1, 0.0),
        _ => options.add_compact_on_deletion_collector_factory(4096, 2048, 0.0),
    }
    options.set_block_based_table_factory(&table);
    options
}

/// The crate has no name for these.
///
/// RocksDB rewrites each file of the last level as soon as no snapshot needs what the file holds twice. Here every View
/// is a snapshot, so that is every file, and all of `ev` was written once more for nothing: it holds nothing twice. The
/// other families may, if a reader had an old View while they were compacted; they get their time to be merged on.
///
/// Keys that are looked up or written together are in order: in a memtable the way to one begins where the last one was
/// (writes remember that place by a prefix, and all keys share the empty one).
///
/// `cur` is rewritten every few seconds under load. Its old blocks would stay in the cache until it is full of them, which
/// is an eighth of a member's memory, and each of its pages costs a fault: they go with their file. All are looked for (10000),
/// however few are found: what rarely read files leave behind adds up to hundreds of megabytes in an hour.
fn unnamed_options(family: Family, file_bytes: u64) -> Options {
    let seconds = if family == Family::Ev {
        u64::from(u32::MAX)
    } else {
        SETTLED_SECONDS * file_bytes / RocksOptions::default().file_bytes
    };
    let named = [
        &format!("bottommost_file_compaction_delay={seconds}"),
        "memtable_batch_lookup_optimization=true",
        "memtable_insert_with_hint_prefix_extractor=capped:0",
        "uncache_aggressiveness=10000",
    ];
    Options::default()
        .get_options_from_string(named.join(";"))
        .expect("the options are RocksDB's")
}

/// Most reads of these families by apply ask for keys that are not there.
///
/// Filters and indexes stay in the cache, and count as part of it: ten bits a key, and a key for each block. Without that a
/// look-up among millions of keys takes two more turns through the cache, or through the disk. Blocks of this size keep the
/// indexes small.
fn filtered(table: &mut BlockBasedOptions, options: &mut Options) {
    table.set_bloom_filter(10.0, false);
    table.set_unpartitioned_pinning_tier(BlockBasedTablePinningTier::All);
    table.set_block_size(16 << 10);
    options.set_memtable_whole_key_filtering(true);
    options.set_memtable_prefix_bloom_ratio(0.01);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_of_a_file_that_was_rarely_read_leave_the_cache_with_it() {
        const BLOCK_BYTES: u64 = 16 << 10;
        let directory = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(directory.path(), &RocksOptions::default()).unwrap();
        let cur = column(&engine.db, Family::Cur);
        let cached = || engine.db.property_int_value_cf(&cur, "rocksdb.block-cache-usage");
        let blocks = || cached().unwrap().unwrap() / BLOCK_BYTES;
        // A block for each key.
        let write_file = || {
            for key in 0..1_500_u32 {
                let row = [0; BLOCK_BYTES as usize];
                engine.db.put_cf(&cur, key.to_be_bytes(), row).unwrap();
            }
            engine.flush();
        };
        write_file();
        // RocksDB looks for them from the start of the file.
        for key in 1_400..1_500_u32 {
            assert!(engine.db.get_cf(&cur, key.to_be_bytes()).unwrap().is_some());
        }
        assert!(blocks() >= 100, "{} blocks", blocks());
        write_file();
        engine.db.compact_range_cf(&cur, None::<&[u8]>, None::<&[u8]>);
        engine.db.cancel_all_background_work(true);
        assert!(blocks() < 10, "{} blocks", blocks());
    }
}
