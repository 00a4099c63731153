//! Opens the log: sets RocksDB's options and validates what was recovered.

#![allow(clippy::disallowed_types, reason = "RocksDB logs warnings from its own threads")]

use std::{
    fs, io,
    path::Path,
    sync::{Arc, Mutex, PoisonError},
};

use kv::engine::{FileError, WhenFull, rocks::manifest};
use rocksdb::{BlockBasedOptions, DB, DBCompressionType, DBRecoveryMode, InfoLogger, LogLevel, Options, WriteBatch};

use super::{
    database::{BLOCK_BYTES, RocksLog, RocksReader},
    wal,
};
use crate::log::{
    interface::Recovered,
    mark::{MARK_FILE_NEW, Mark, MarkFile},
    recover::{LogMetadata, ValidatedLog, damage_text, validate},
    row::{ENTRIES_END, Link, decode_entry, entry_key},
};

/// Size of an SST file when disk space is ample.
const FILE_BYTES: u64 = 64 << 20;
/// Minimum ratio of the SST file size to the memtable size. Each memtable has its own WAL file, and at a high write rate
/// most entries are truncated before their memtable is flushed.
const MEMTABLES_PER_FILE: u64 = 2;
/// Maximum number of memtables. Writes stall when all of them are waiting for a flush.
const WRITE_BUFFER_COUNT_MAX: i32 = 4;
/// Number of memtables merged in one flush. If an entry and its deletion are in the same flush, neither is written.
const WRITE_BUFFERS_PER_FLUSH: i32 = 2;
/// Maximum number of WAL files kept for recycling. It equals the number of WAL files that can be in use at once.
const SPARE_WALS_MAX: usize = 4;
/// SST file size below which the log is configured to minimize disk usage. In that mode, WAL files are not recycled,
/// because a recycled file never shrinks. Every flush also triggers a compaction, to reclaim the space of truncated
/// entries in the newest files.
const THRIFTY_FILE_BYTES: u64 = 16 << 20;
/// Memtable size below which memory is tight, and the number of level-0 files at which writes then slow down. They stop
/// at twice as many. A read or a compaction holds one block of each file, and a block is as large as its entry.
const SMALL_MEMTABLE_BYTES: usize = 4 << 20;
const SMALL_LEVEL_0_FILES: i32 = 8;
/// Size of level 1, as a number of memtables.
const LEVEL_MEMTABLES: u64 = 8;
/// Maximum input size of one compaction, as a number of SST files.
const COMPACTION_FILES_MAX: u64 = 12;
/// Interval in bytes at which RocksDB writes back an SST file, so that a WAL fsync does not wait behind a whole flush.
const BYTES_PER_SYNC: u64 = 1 << 20;
/// Number of bytes by which RocksDB preallocates the MANIFEST. It is small because every startup creates a new
/// MANIFEST, even on a full disk.
const MANIFEST_STEP_BYTES: usize = 64 << 10;
/// Number of background jobs: one flush and one compaction, which is enough for a single writer.
const BACKGROUND_JOBS_MAX: i32 = 2;
/// Maximum number of RocksDB warnings included in the error message of a failed open. Later warnings tend to repeat.
const WARNINGS_MAX: usize = 16;

/// Tuning options of the log.
#[derive(Clone, Copy, Debug)]
pub struct LogOptions {
    /// Target size of an SST file.
    pub file_bytes: u64,
    pub memtable_bytes_max: usize,
    /// Whether RocksDB may preallocate its files.
    pub allows_fallocate: bool,
}

impl Default for LogOptions {
    fn default() -> Self {
        Self {
            file_bytes: FILE_BYTES,
            memtable_bytes_max: usize::MAX,
            allows_fallocate: true,
        }
    }
}

impl LogOptions {
    fn memtable_bytes(self) -> usize {
        self.memtable_bytes_max
            .min((self.file_bytes / MEMTABLES_PER_FILE) as usize)
    }
}

/// A valid log that is open only for reading.
pub struct InspectedLog {
    log: RocksLog,
    /// Number of records after the last valid entry.
    torn_rows: u64,
}

impl InspectedLog {
    pub fn log(&self) -> &RocksLog {
        &self.log
    }
}

impl RocksLog {
    /// Opens the log in `directory`, or creates a log if the directory is empty or missing. If the log is corrupt, no
    /// file is changed, and the error message explains how to recover.
    pub fn open(directory: &Path) -> Result<RocksLog, FileError> {
        Self::open_sized(directory, FILE_BYTES, usize::MAX)
    }

    /// Like [`Self::open`], with SST files of `file_bytes` and memtables of at most `memtable_bytes_max`.
    pub fn open_sized(directory: &Path, file_bytes: u64, memtable_bytes_max: usize) -> Result<RocksLog, FileError> {
        let options = LogOptions {
            file_bytes,
            memtable_bytes_max,
            ..LogOptions::default()
        };
        Self::open_inspected(directory, Self::inspect(directory)?, options)
    }

    /// Validates the log in `directory` without changing a file. Returns `None` if the log has yet to be created.
    pub fn inspect(directory: &Path) -> Result<Option<InspectedLog>, FileError> {
        with_explanation(directory, |complaints| {
            let refused = |error: io::Error| FileError::refused(directory, "reading its files", &error);
            let names = file_names(directory).map_err(refused)?;
            if names.iter().all(|name| name == MARK_FILE_NEW) {
                return Ok(None);
            }
            let mark_file = MarkFile::open_or_create(directory)?;
            if mark_file.written() == Mark::default() && !names.iter().any(|name| name == "CURRENT") {
                return Ok(None);
            }
            // Check first that every WAL is readable, because RocksDB would skip an unreadable WAL.
            wal::read_all(directory)?;
            let wal_tail = wal::last_tail(directory).map_err(refused)?;
            let tuning = LogOptions::default();
            let db = DB::open_for_read_only(&options(false, tuning, complaints), directory, false);
            let reader = reader_of(db, directory, tuning)?;
            let metadata = reader.metadata()?;
            let rows = reader.rows(metadata.truncated.id.index + 1, None);
            let ValidatedLog { last, torn_rows } = validate(mark_file.written(), &metadata, rows)
                .map_err(|error| error.map(|what| format!("{what}; the files were {}", database_files(&names))))?;
            let log = Self::new(reader, mark_file, metadata, last, torn_rows + wal_tail.torn);
            Ok(Some(InspectedLog { log, torn_rows }))
        })
    }

    /// Opens the log for writing, given what [`Self::inspect`] has returned, and discards its torn tail. The entries are
    /// not scanned again.
    pub fn open_inspected(
        directory: &Path,
        inspected: Option<InspectedLog>,
        tuning: LogOptions,
    ) -> Result<RocksLog, FileError> {
        // This closes the read-only instance, so that the WAL is not held in memory twice.
        let (mut expected, last, torn_rows) =
            inspected.map_or_default(|InspectedLog { log, torn_rows }| (log.recovered.clone(), log.last, torn_rows));
        with_explanation(directory, |complaints| {
            let mark_file = MarkFile::open_or_create(directory)?;
            // Create a database only if MARK is empty. Otherwise the member would forget its earlier votes and entries.
            let is_mark_empty = mark_file.written() == Mark::default();
            let db = DB::open(&options(is_mark_empty, tuning, complaints), directory);
            let reader = reader_of(db, directory, tuning)?;
            let metadata = reader.metadata()?;
            let mut log = Self::new(reader, mark_file, metadata, last, 0);
            let torn_tail_cut = std::mem::take(&mut expected.torn_tail_cut);
            if log.recovered != expected || !log.has_tail(torn_rows)? {
                let what = "its files changed while it was being opened".to_owned();
                return Err(FileError::Refused(what));
            }
            log.recovered.torn_tail_cut = torn_tail_cut;
            if torn_rows > 0 {
                let mut batch = WriteBatch::default();
                batch.delete_range(&entry_key(last.id.index + 1)[..], ENTRIES_END);
                log.reader.write_synced(&batch);
            }
            Ok(log)
        })
    }

    fn new(reader: RocksReader, mark_file: MarkFile, metadata: LogMetadata, last: Link, torn_tail_cut: u64) -> Self {
        let LogMetadata {
            hard_state,
            truncated,
            install_intent,
        } = metadata;
        let recovered = Recovered {
            hard_state: hard_state.clone(),
            truncated: truncated.id,
            last: last.id,
            torn_tail_cut,
            install_intent: install_intent.clone(),
        };
        RocksLog {
            reader,
            mark_file,
            recovered,
            truncated,
            last,
            hard_state,
            install_intent,
            row: Vec::new(),
            changes: None,
        }
    }

    /// Returns whether the database ends with the entry `self.last` and `torn_rows` further records.
    fn has_tail(&self, torn_rows: u64) -> Result<bool, FileError> {
        let index = self.last.id.index;
        let row = self.reader.rows(index, Some(index + 1)).next().transpose()?;
        let link = row.and_then(|(_, row)| decode_entry(index, &row, None).ok());
        let has_last = self.last == self.truncated || link.is_some_and(|(_, link)| link == self.last);
        let mut later = self.reader.rows(index + 1, None);
        let later = later.try_fold(0, |count, row| row.map(|_| count + 1))?;
        Ok(has_last && later == torn_rows)
    }
}

/// Runs `open`, and adds RocksDB's warnings and the remedy to its error.
fn with_explanation<T>(
    directory: &Path,
    open: impl FnOnce(&RocksWarnings) -> Result<T, FileError>,
) -> Result<T, FileError> {
    let complaints = RocksWarnings::default();
    open(&complaints).map_err(|error| {
        let complaints = complaints.lock().unwrap_or_else(PoisonError::into_inner);
        // If RocksDB lacks permission to read some records, it reports that only as a warning in its info log.
        let refusals = complaints.iter().map(|complaint| FileError::of_rocksdb(complaint));
        let refusal = refusals
            .into_iter()
            .find(|error| matches!(error, FileError::Refused(_)));
        match refusal.unwrap_or(error) {
            FileError::Damaged(what) => FileError::Damaged(damage_text(directory, &what, &complaints)),
            // RocksDB has no error kind for a lock conflict, so match on the message.
            FileError::Refused(what) if what.contains("lock file") || what.contains("lock hold by") => {
                FileError::Refused(format!("{} is in use by another process: {what}", directory.display()))
            }
            FileError::Refused(what) => FileError::Refused(format!("{}: {what}", directory.display())),
        }
    })
}

fn reader_of(db: Result<DB, rocksdb::Error>, directory: &Path, tuning: LogOptions) -> Result<RocksReader, FileError> {
    let db = db.map_err(|error| {
        FileError::of_rocksdb(error.as_ref())
            .map(|words| format!("RocksDB cannot open what CURRENT points to: {words}"))
    })?;
    Ok(RocksReader {
        db: Arc::new(db),
        directory: directory.into(),
        memtable_bytes: tuning.memtable_bytes(),
        is_thrifty: tuning.file_bytes < THRIFTY_FILE_BYTES,
        when_full: WhenFull::default(),
    })
}

/// The warnings that RocksDB logged while opening. RocksDB reports dropped records and their files only in these
/// warnings.
type RocksWarnings = Arc<Mutex<Vec<String>>>;

fn options(create: bool, tuning: LogOptions, complaints: &RocksWarnings) -> Options {
    let file_bytes = tuning.file_bytes;
    let memtable_bytes = tuning.memtable_bytes();
    // These options have no setters. A resume count of 0 stops RocksDB from resuming after a failed write,
    // unless the disk was full.
    let named = format!("max_bgerror_resume_count=0;allow_fallocate={}", tuning.allows_fallocate);
    let options = Options::default().get_options_from_string(named);
    let mut options = options.expect("RocksDB knows the options");
    options.create_if_missing(create);
    options.set_paranoid_checks(true);
    options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    options.set_track_and_verify_wals_in_manifest(true);
    if file_bytes < THRIFTY_FILE_BYTES {
        options.set_level_zero_file_num_compaction_trigger(1);
    } else {
        options.set_recycle_log_file_num(SPARE_WALS_MAX);
    }
    if memtable_bytes < SMALL_MEMTABLE_BYTES && file_bytes >= THRIFTY_FILE_BYTES {
        options.set_level_zero_slowdown_writes_trigger(SMALL_LEVEL_0_FILES);
        options.set_level_zero_stop_writes_trigger(2 * SMALL_LEVEL_0_FILES);
    }
    options.set_write_buffer_size(memtable_bytes);
    options.set_max_write_buffer_number(WRITE_BUFFER_COUNT_MAX);
    options.set_min_write_buffer_number_to_merge(WRITE_BUFFERS_PER_FLUSH);
    options.set_allow_concurrent_memtable_write(false);
    options.set_target_file_size_base(file_bytes);
    options.set_max_bytes_for_level_base(LEVEL_MEMTABLES * memtable_bytes as u64);
    options.set_max_compaction_bytes(COMPACTION_FILES_MAX * file_bytes);
    options.set_bytes_per_sync(BYTES_PER_SYNC);
    options.set_max_background_jobs(BACKGROUND_JOBS_MAX);
    options.set_manifest_preallocation_size(MANIFEST_STEP_BYTES);
    manifest::limit(&mut options);
    options.set_stats_dump_period_sec(0);
    // Most entries are short-lived, so only the deeper levels are worth compressing.
    let (none, lz4) = (DBCompressionType::None, DBCompressionType::Lz4);
    options.set_compression_per_level(&[none, none, lz4, lz4, lz4, lz4, lz4]);
    let mut blocks = BlockBasedOptions::default();
    blocks.set_block_size(BLOCK_BYTES);
    blocks.disable_cache();
    options.set_block_based_table_factory(&blocks);
    let complaints = Arc::clone(complaints);
    let logger = InfoLogger::new_callback_logger(LogLevel::Warn, move |level, line| {
        // RocksDB's log header lines bypass the level filter and arrive as `Info`, so check the level again.
        let complains = matches!(level, LogLevel::Warn | LogLevel::Error | LogLevel::Fatal);
        let mut complaints = complaints.lock().unwrap_or_else(PoisonError::into_inner);
        if complains && complaints.len() < WARNINGS_MAX {
            complaints.push(line.trim().to_owned());
        }
    });
    options.set_info_logger(logger);
    options
}

/// Returns the sorted names in `directory`, which may be missing.
fn file_names(directory: &Path) -> io::Result<Vec<String>> {
    let files = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        files => files?,
    };
    let names = files.map(|file| Ok(file?.file_name().to_string_lossy().into_owned()));
    let mut names = names.collect::<io::Result<Vec<_>>>()?;
    names.sort();
    Ok(names)
}

/// Lists the MANIFEST, WAL and SST files among `names`, for the error message of a failed validation.
fn database_files(names: &[String]) -> String {
    let is_listed = |name: &&str| name.starts_with("MANIFEST") || name.ends_with(".log") || name.ends_with(".sst");
    let listed: Vec<&str> = names.iter().map(String::as_str).filter(is_listed).collect();
    listed.join(", ")
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::Entry;

    use super::*;
    use crate::log::{
        interface::{Log, LogWrite},
        row::{HARD_STATE_KEY, INSTALL_INTENT_KEY, TRUNCATED_KEY},
    };

    /// Writes 5 entries, of which MARK covers 2, and then garbage under `key`, which RocksDB's checksums do not reveal.
    fn garbled(key: &[u8]) -> tempfile::TempDir {
        let directory = tempfile::tempdir().unwrap();
        let mut log = RocksLog::open(directory.path()).unwrap();
        for index in 1..=5 {
            let entries = vec![Entry {
                index,
                term: 1,
                ..Entry::default()
            }];
            log.write(&[LogWrite {
                entries,
                hard_state: None,
            }]);
            if index == 2 {
                log.mark();
            }
        }
        log.reader.db.put(key, "garbage").unwrap();
        assert!(matches!(log.verify_checksums(), Err(FileError::Damaged(_))));
        directory
    }

    #[test]
    fn broken_entry_after_the_durable_index_is_deleted_with_all_later_entries() {
        let directory = garbled(&entry_key(4));
        for cut in [2, 0] {
            let log = RocksLog::open(directory.path()).unwrap();
            assert_eq!((log.recovered().last.index, log.recovered().torn_tail_cut), (3, cut));
            log.verify_checksums().unwrap();
        }
    }

    #[test]
    fn broken_durable_record_is_reported_as_damage() {
        for (key, expected) in [
            (HARD_STATE_KEY, "the HardState is corrupt"),
            (TRUNCATED_KEY, "the truncation is corrupt"),
            (INSTALL_INTENT_KEY, "the install intent is corrupt"),
            (&entry_key(2), "entry 2, which MARK says was synced, is corrupt"),
            (&[&entry_key(2)[..], b"x"].concat(), "is not the key of an entry"),
        ] {
            let error = RocksLog::open(garbled(key).path()).err();
            assert!(
                matches!(&error, Some(FileError::Damaged(text)) if text.contains(expected)),
                "{error:?}"
            );
        }
    }

    #[test]
    fn manifest_is_replaced_and_counts_as_log_size() {
        let directory = tempfile::tempdir().unwrap();
        let manifest = || {
            let current = fs::read_to_string(directory.path().join("CURRENT")).unwrap();
            directory.path().join(current.trim())
        };
        let mut log = RocksLog::open(directory.path()).unwrap();
        let first = manifest();
        // The MANIFEST records each file's last key, so a long key takes the place of thousands of flushes.
        let key = vec![b'z'; 20_000];
        for index in 1..=30 {
            let entries = vec![Entry {
                index,
                term: 1,
                ..Entry::default()
            }];
            log.write(&[LogWrite {
                entries,
                hard_state: None,
            }]);
            log.reader.db.delete(&key).unwrap();
            log.reader.change_wal();
        }
        log.mark();
        log.reader.db.cancel_all_background_work(true);
        assert_ne!(manifest(), first);
        let property = |name: &str| log.reader.db.property_int_value(name).unwrap().unwrap();
        let rows_bytes = property("rocksdb.cur-size-all-mem-tables") + property("rocksdb.live-sst-files-size");
        assert_eq!(log.bytes(), rows_bytes + fs::metadata(manifest()).unwrap().len());
        drop(log);
        assert_eq!(RocksLog::open(directory.path()).unwrap().recovered().last.index, 30);
    }
}
