//! Opens the log: sets RocksDB's options and validates what was recovered.

#![allow(clippy::disallowed_types, reason = "RocksDB logs warnings from its own threads")]

use std::{
    fs, io,
    path::Path,
    sync::{Arc, Mutex, PoisonError},
};

use kv::engine::{FileError, rocks::MANIFEST_STEP_BYTES};
use rocksdb::{BlockBasedOptions, DB, DBCompressionType, DBRecoveryMode, InfoLogger, LogLevel, Options, WriteBatch};

use super::{
    database::{BLOCK_BYTES, RocksLog, RocksReader},
    wal,
};
use crate::log::{
    interface::Recovered,
    mark::{Mark, MarkFile},
    recover::{LogMetadata, ValidatedLog, damage_text, validate},
    row::{ENTRIES_END, entry_key},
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
/// Number of background jobs: one flush and one compaction, which is enough for a single writer.
const BACKGROUND_JOBS_MAX: i32 = 2;
/// Maximum number of RocksDB warnings included in the error message of a failed open. Later warnings tend to repeat.
const WARNINGS_MAX: usize = 16;

impl RocksLog {
    /// Opens the log in `directory`, or creates a log if the directory is empty or missing. If the log is corrupt, the
    /// error message explains how to recover.
    pub fn open(directory: &Path) -> Result<RocksLog, FileError> {
        Self::open_sized(directory, FILE_BYTES, usize::MAX)
    }

    /// Like [`Self::open`], with SST files of `file_bytes` and memtables of at most `memtable_bytes_max`.
    pub fn open_sized(directory: &Path, file_bytes: u64, memtable_bytes_max: usize) -> Result<RocksLog, FileError> {
        let memtable_bytes = memtable_bytes_max.min((file_bytes / MEMTABLES_PER_FILE) as usize);
        let complaints = Arc::new(Mutex::new(Vec::new()));
        Self::open_validated(directory, file_bytes, memtable_bytes, &complaints).map_err(|error| {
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

    fn open_validated(
        directory: &Path,
        file_bytes: u64,
        memtable_bytes: usize,
        complaints: &RocksWarnings,
    ) -> Result<RocksLog, FileError> {
        let refused = |error: io::Error| FileError::refused(directory, "reading its files", &error);
        let mark_file = MarkFile::open_or_create(directory)?;
        let files_found = files_found(directory).map_err(refused)?;
        // Check first that every WAL is readable, because RocksDB would skip an unreadable WAL and delete it.
        wal::read_all(directory)?;
        let wal_tail = wal::last_tail(directory).map_err(refused)?;
        let is_mark_empty = mark_file.written() == Mark::default();
        // Create a database only if MARK is empty. Otherwise the member would forget its earlier votes and entries.
        let options = options(is_mark_empty, file_bytes, memtable_bytes, complaints);
        let db = DB::open(&options, directory).map_err(|error| {
            FileError::of_rocksdb(error.as_ref())
                .map(|words| format!("RocksDB cannot open what CURRENT points to: {words}"))
        })?;
        let reader = RocksReader {
            db: Arc::new(db),
            directory: directory.into(),
            memtable_bytes,
            is_thrifty: file_bytes < THRIFTY_FILE_BYTES,
        };
        let metadata = reader.metadata()?;
        let from = metadata.truncated.id.index + 1;
        let validated = validate(mark_file.written(), &metadata, reader.rows(from, None));
        // RocksDB has flushed the WAL and removed files by now, so list the files from before the open.
        let ValidatedLog { last, torn_rows } =
            validated.map_err(|error| error.map(|what| format!("{what}; the files were {files_found}")))?;
        if torn_rows > 0 {
            let mut batch = WriteBatch::default();
            batch.delete_range(&entry_key(last.id.index + 1)[..], ENTRIES_END);
            reader.write_synced(batch);
        }
        let recovered = Recovered {
            hard_state: metadata.hard_state.clone(),
            truncated: metadata.truncated.id,
            last: last.id,
            torn_tail_cut: torn_rows + wal_tail.torn,
            install_intent: metadata.install_intent.clone(),
        };
        let LogMetadata {
            hard_state,
            truncated,
            install_intent,
        } = metadata;
        Ok(RocksLog {
            reader,
            mark_file,
            recovered,
            truncated,
            last,
            hard_state,
            install_intent,
            row: Vec::new(),
            changes: None,
        })
    }
}

/// The warnings that RocksDB logged while opening. RocksDB reports dropped records and their files only in these
/// warnings.
type RocksWarnings = Arc<Mutex<Vec<String>>>;

fn options(create: bool, file_bytes: u64, memtable_bytes: usize, complaints: &RocksWarnings) -> Options {
    // `max_bgerror_resume_count` has no setter. Setting it to 0 stops RocksDB from resuming after a failed write.
    let options = Options::default().get_options_from_string("max_bgerror_resume_count=0");
    let mut options = options.expect("RocksDB knows the option");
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

/// Lists the MANIFEST, WAL and SST files in `directory`. The list goes into the error message if validation fails.
fn files_found(directory: &Path) -> io::Result<String> {
    let names = fs::read_dir(directory)?.map(|file| Ok(file?.file_name().to_string_lossy().into_owned()));
    let mut names = names.collect::<io::Result<Vec<_>>>()?;
    names.retain(|name| {
        let extension = Path::new(name).extension().and_then(|extension| extension.to_str());
        name.starts_with("MANIFEST") || matches!(extension, Some("log" | "sst"))
    });
    names.sort();
    Ok(names.join(", "))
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
}
