//! Opens the instance and sets RocksDB's options.
//!
//! Options are tuned per column family. `cur` serves point reads (bloom filters, also in the memtable). `ev` is written
//! and read sequentially (large blocks, no filters). Most lookups in `gone` miss (bloom filters). `meta` is small.
//! `val` keeps its large values in blob files, which compactions of keys do not rewrite.

use std::{fs, io, path::Path, sync::Arc};

use rocksdb::{
    BlockBasedOptions, BlockBasedTablePinningTier, Cache, ColumnFamilyDescriptor, DBCompressionType,
    DataBlockIndexType, Options,
};

use super::{
    COMPACTION_FILES_MAX, RocksEngine, RocksOptions, block_cache, collector::Collector, db::DB, manifest,
    snapshot::SnapshotGate,
};
use crate::engine::{Family, FileError, WhenFull};

/// Limit on the total size of all memtables, as a multiple of `memtable_bytes`. RocksDB flushes at this limit.
const MEMTABLES_MAX: i32 = 4;
/// Target size of the base level, as a number of SST files.
const LEVEL_FILES: u64 = 4;
/// Limit on the base level, as a number of memtables. With small memtables, every few flushes would otherwise rewrite a
/// far larger level.
const LEVEL_MEMTABLES_MAX: u64 = 16;
/// How often a scan releases the files that compactions have replaced, per SST file that it reads. A low-priority scan
/// can be several times slower than a compaction.
const SCAN_STEPS_PER_FILE: u64 = 4;
/// Maximum part of the block cache that is set aside for `ev` and for large values. They are rarely read twice, and
/// their files live long, so in a shared cache they would accumulate until it is full.
const EVENT_BLOCK_CACHE_BYTES_MAX: usize = 8 << 20;
/// Seconds after which RocksDB rewrites a bottommost file that holds obsolete versions. The delay is shorter for
/// smaller `file_bytes`, because the wasted space matters more on a small disk.
const BOTTOMMOST_DELAY_SECONDS: u64 = 300;
/// Rotation limits of RocksDB's info log. Above the minimum, its files have 1/16 of the size of an SST file.
const TEXT_LOG_BYTES_MIN: usize = 512 << 10;
const TEXT_LOG_FILES: usize = 4;

impl RocksEngine {
    /// Opens the RocksDB instance in `path`. Creates a new instance if `path` holds none, and adds `val` to one that an
    /// earlier release has left without it.
    pub fn open(path: &Path, options: &RocksOptions) -> Result<Self, FileError> {
        let is_new = is_new(path)?;
        let mut instance = instance_options(options, is_new);
        // The lack of any other column family is damage.
        instance.create_missing_column_families(is_new || lacks_only_val(path));
        Self::open_with(path, options, &Family::ALL, |families| {
            DB::open_cf_descriptors(&instance, path, families)
        })
    }

    /// Opens the instance in `path` without changing a file, or returns `None` if `path` holds none. A write panics.
    ///
    /// [`Self::open`] deletes the files that the MANIFEST does not list, and a truncated MANIFEST looks like an older one.
    pub fn open_read_only(path: &Path, options: &RocksOptions) -> Result<Option<Self>, FileError> {
        if is_new(path)? {
            return Ok(None);
        }
        let instance = instance_options(options, false);
        let open = |families| DB::open_cf_descriptors_read_only(&instance, path, families, false);
        let mut families = Family::ALL.to_vec();
        if lacks_only_val(path) {
            families.retain(|family| *family != Family::Val);
        }
        Self::open_with(path, options, &families, open).map(Some)
    }

    fn open_with(
        path: &Path,
        options: &RocksOptions,
        families: &[Family],
        open: impl FnOnce(Vec<ColumnFamilyDescriptor>) -> Result<DB, rocksdb::Error>,
    ) -> Result<Self, FileError> {
        let event_bytes = EVENT_BLOCK_CACHE_BYTES_MAX.min(options.block_cache_bytes / 4);
        let event_blocks = Cache::new_hyper_clock_cache(event_bytes, 0);
        let cache = block_cache::with_pinned_blocks(options.block_cache_bytes - event_bytes);
        let collector = Arc::<Collector>::default();
        let options_of = |family| {
            let mut options = family_options(family, options, &cache, &event_blocks);
            if family == Family::Ev {
                Arc::clone(&collector).filter_events(&mut options);
            }
            options
        };
        let families = families.iter();
        let families = families.map(|family| ColumnFamilyDescriptor::new(family.name(), options_of(*family)));
        // After a full disk, RocksDB resumes only with space for the largest memtable, even that of this unused family.
        let mut unused = Options::default();
        unused.set_write_buffer_size(options.memtable_bytes);
        let unused = ColumnFamilyDescriptor::new(rocksdb::DEFAULT_COLUMN_FAMILY_NAME, unused);
        let db = open(families.chain([unused]).collect()).map_err(|error| {
            FileError::of_rocksdb(error.as_ref()).map(|message| format!("{}: {message}", path.display()))
        })?;
        let engine = Self {
            db: Arc::new(db),
            visited_files: Arc::default(),
            collector,
            flush_gate: Arc::new(SnapshotGate::new()),
            file_bytes: options.file_bytes,
            scan_step_bytes: (options.file_bytes / SCAN_STEPS_PER_FILE) as usize,
            when_full: WhenFull::default(),
        };
        match engine.missing_file() {
            Some(file) => Err(FileError::Damaged(format!("{} is missing", file.display()))),
            None => Ok(engine),
        }
    }
}

/// Returns whether a new instance must be created in `path`. Fails if `path` has database files but no `CURRENT` file,
/// because RocksDB would then create an empty instance and lose all data.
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

/// Returns whether the instance in `path` has every column family but `val`, as below cluster version 4 in earlier
/// releases.
fn lacks_only_val(path: &Path) -> bool {
    // Ignore errors here: opening the instance reports them.
    let found = DB::list_cf(&Options::default(), path).unwrap_or_default();
    let is_missing = |family: &Family| !found.iter().any(|name| name == family.name());
    Family::ALL.into_iter().filter(is_missing).eq([Family::Val])
}

fn instance_options(options: &RocksOptions, is_new: bool) -> Options {
    // A flush would preallocate a whole SST file for each column family, however little it writes, and so fill a disk that
    // has room.
    let instance = Options::default().get_options_from_string("allow_fallocate=false");
    let mut instance = instance.expect("RocksDB knows the option");
    instance.create_if_missing(is_new);
    instance.set_atomic_flush(true);
    instance.set_paranoid_checks(true);
    instance.set_max_open_files(options.open_files_max.unwrap_or(-1));
    instance.set_max_background_jobs(options.background_jobs);
    instance.set_db_write_buffer_size(MEMTABLES_MAX as usize * options.memtable_bytes);
    instance.set_bytes_per_sync(1 << 20);
    instance.set_max_log_file_size((options.file_bytes as usize / 16).max(TEXT_LOG_BYTES_MIN));
    instance.set_keep_log_file_num(TEXT_LOG_FILES);
    manifest::limit(&mut instance);
    instance.set_stats_dump_period_sec(0);
    instance
}

fn family_options(family: Family, chosen: &RocksOptions, cache: &Cache, event_blocks: &Cache) -> Options {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(if family == Family::Ev { event_blocks } else { cache });
    table.set_cache_index_and_filter_blocks(true);
    table.set_pin_l0_filter_and_index_blocks_in_cache(true);
    table.set_format_version(6);
    let mut options = Options::default();
    options.set_write_buffer_size(chosen.memtable_bytes);
    // Allows writes to continue while memtables are flushed.
    options.set_max_write_buffer_number(MEMTABLES_MAX);
    options.set_target_file_size_base(chosen.file_bytes);
    let level_bytes_max = LEVEL_MEMTABLES_MAX * chosen.memtable_bytes as u64;
    options.set_max_bytes_for_level_base(level_bytes_max.min(LEVEL_FILES * chosen.file_bytes));
    options.set_max_compaction_bytes(COMPACTION_FILES_MAX * chosen.file_bytes);
    // Data in the upper levels is soon merged or dropped, so only the lower levels are worth compressing.
    let (none, lz4) = (DBCompressionType::None, DBCompressionType::Lz4);
    options.set_compression_per_level(&[none, none, lz4, lz4, lz4, lz4, lz4]);
    match family {
        Family::Cur => {
            enable_filters(&mut table, &mut options);
            table.set_data_block_index_type(DataBlockIndexType::BinaryAndHash);
        }
        Family::Gone => enable_filters(&mut table, &mut options),
        Family::Ev => table.set_block_size(32 << 10),
        Family::Val => {
            // A smaller memtable makes the engine flush large values sooner. The Raft log can then drop the entries
            // with those values while they are still in its memtable, and never writes them to SST files.
            options.set_write_buffer_size(chosen.memtable_bytes / 2);
            options.set_enable_blob_files(true);
            options.set_blob_cache(event_blocks);
            options.set_blob_file_size(chosen.file_bytes);
            options.set_blob_compression_type(lz4);
        }
        Family::Meta => {}
    }
    // Compact files with many tombstones early, because every scan has to skip the tombstones. In `val`, a single
    // tombstone triggers a compaction, because it can free a large value.
    match family {
        Family::Ev => {}
        Family::Val => options.add_compact_on_deletion_collector_factory(1, 1, 0.0),
        _ => options.add_compact_on_deletion_collector_factory(4096, 2048, 0.0),
    }
    options.set_block_based_table_factory(&table);
    with_string_options(options, family, chosen.file_bytes)
}

/// Adds the options for which the `rocksdb` crate has no setters.
///
/// RocksDB rewrites a bottommost file as soon as no snapshot needs its old versions. Every `View` is a snapshot, so
/// this would affect every file. The rewrite is disabled for `ev`, which rarely holds two versions of a key. Other
/// column families hold old versions if a `View` was open during a compaction. For them the rewrite is only delayed, so
/// that a normal compaction can do the work first.
///
/// The keys of a batch are sorted, so the memtable options start each search at the previous key's position. Insert
/// hints are kept per prefix, and all keys share the empty prefix.
///
/// Under load, `cur` is rewritten every few seconds. Blocks of deleted files would fill the cache (1/8 of a member's
/// memory), and each newly used page costs a page fault. A file's blocks are therefore evicted when the file is
/// deleted. An aggressiveness of 10000 makes RocksDB search the cache for every block of the file, even if few are
/// cached. Otherwise, rarely read files leave hundreds of MB of stale blocks in the cache per hour.
///
/// A compaction ends a file after the row that began a new block. Files that share a key can only be compacted together,
/// so that row must rarely be a tombstone whose older version a `View` still needs. With the default deviation of 10%,
/// it always is for some row sizes, and one compaction then copies all the rows that a large delete has passed.
fn with_string_options(mut options: Options, family: Family, file_bytes: u64) -> Options {
    let seconds = if family == Family::Ev {
        u64::from(u32::MAX)
    } else {
        BOTTOMMOST_DELAY_SECONDS * file_bytes / RocksOptions::default().file_bytes
    };
    let named = [
        &format!("bottommost_file_compaction_delay={seconds}"),
        "memtable_batch_lookup_optimization=true",
        "memtable_insert_with_hint_prefix_extractor=capped:0",
        "uncache_aggressiveness=10000",
        "block_based_table_factory={block_size_deviation=60}",
    ];
    options
        .get_options_from_string(named.join(";"))
        .expect("the options are RocksDB's")
}

/// Enables bloom filters for `cur` or `gone`, where most lookups during apply are for keys that do not exist.
///
/// Filters (10 bits per key) and indexes (1 key per block) are pinned in the cache and count towards its size.
/// Otherwise a lookup among millions of keys needs 2 more cache or disk reads. The 16 KiB blocks keep the indexes
/// small.
fn enable_filters(table: &mut BlockBasedOptions, options: &mut Options) {
    table.set_bloom_filter(10.0, false);
    table.set_unpartitioned_pinning_tier(BlockBasedTablePinningTier::All);
    table.set_block_size(16 << 10);
    options.set_memtable_whole_key_filtering(true);
    options.set_memtable_prefix_bloom_ratio(0.01);
}
