//! Writes and reads the log's records in an open RocksDB database.

use crate::log::{
    interface::{EntryId, InstallIntent, Log, LogReader, LogWrite, MergedWrite, Recovered},
    mark::{Mark, MarkFile},
    recover::LogMetadata,
    row::{
        ENTRIES_END, HARD_STATE_KEY, INSTALL_INTENT_KEY, Link, TRUNCATED_KEY, decode_entry, decode_hard_state,
        decode_install_intent, decode_truncated, encode_entry, encode_hard_state, encode_install_intent,
        encode_truncated, entry_bytes, entry_index, entry_key,
    },
};
use kv::engine::{FileError, SpaceWait, WhenFull, is_disk_full, rocks::manifest};
use raft::eraftpb::{Entry, HardState};
use rocksdb::{
    DB, FlushOptions, IteratorMode, ReadOptions, WriteBatch, WriteOptions, properties::CURRENT_SUPER_VERSION_NUMBER,
};
use std::{path::Path, sync::Arc};

/// Block and readahead size. It is large because reads are long and sequential.
pub(super) const BLOCK_BYTES: usize = 64 << 10;
/// Upper bound on the size of a record's key and header. Used to preallocate write batches.
const ROW_BYTES: usize = 128;

/// The writer of a Raft log stored in RocksDB. It also maintains the log's MARK file.
pub struct RocksLog {
    pub(super) reader: RocksReader,
    pub(super) mark_file: MarkFile,
    pub(super) recovered: Recovered,
    pub(super) truncated: Link,
    pub(super) last: Link,
    pub(super) hard_state: HardState,
    pub(super) install_intent: Option<InstallIntent>,
    pub(super) row: Vec<u8>,
    /// The last seen value of RocksDB's super version number, which changes whenever the set of memtables or files
    /// changes.
    pub(super) changes: Option<u64>,
}

/// A handle to read the log from another thread; it keeps the database open.
#[derive(Clone)]
pub struct RocksReader {
    pub(super) db: Arc<DB>,
    pub(super) directory: Arc<Path>,
    pub(super) memtable_bytes: usize,
    pub(super) is_thrifty: bool,
    pub(super) when_full: WhenFull,
}

impl RocksLog {
    /// Verifies the checksums and hash chain of all records, bypassing caches. Used by the background scrub.
    pub fn verify_checksums(&self) -> Result<(), FileError> {
        self.reader.verify_checksums()
    }

    /// Returns the ID and chain hash of an entry in the log, or of the truncation point.
    fn link(&self, index: u64) -> Link {
        match index {
            index if index == self.last.id.index => self.last,
            index if index == self.truncated.id.index => self.truncated,
            index => match self.reader.row(index) {
                Some((_, link)) => link,
                None => self
                    .reader
                    .panic_at(index, FileError::Damaged("it is missing".to_owned())),
            },
        }
    }

    /// Moves MARK back to entry `to`. Call this before a batch removes entries that MARK covers.
    fn lower_mark(&mut self, to: Link) {
        let written = self.mark_file.written();
        self.mark_file.write(Mark {
            entry: to.id,
            chain: to.chain,
            ..written
        });
    }

    /// Closes the previous WAL after a memtable switch. RocksDB would otherwise keep that WAL open until two memtables
    /// are flushed. While it is open, every write also syncs it and records its length in the MANIFEST, at the cost of
    /// an extra fsync.
    fn close_previous_wal(&mut self) {
        let changes = self
            .reader
            .db
            .property_int_value(CURRENT_SUPER_VERSION_NUMBER)
            .ok()
            .flatten();
        if changes != self.changes {
            self.reader.sync_wals();
            self.changes = changes;
        }
    }

    /// Adds `entries` to `batch`. If they overwrite a conflicting suffix, also deletes the old entries after the last
    /// new entry.
    fn put_entries(&mut self, batch: &mut WriteBatch, entries: &[&Entry]) {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else {
            return;
        };
        let mut link = self.link(first.index - 1);
        if self.mark_file.written().entry.index >= first.index {
            self.lower_mark(link);
        }
        for index in last.index + 1..=self.last.id.index {
            batch.delete(entry_key(index));
        }
        for entry in entries {
            link = encode_entry(link, entry, &mut self.row);
            batch.put(entry_key(entry.index), &self.row);
        }
        self.last = link;
    }
}

impl Log for RocksLog {
    type Reader = RocksReader;

    fn reader(&self) -> RocksReader {
        self.reader.clone()
    }

    fn recovered(&self) -> &Recovered {
        &self.recovered
    }

    fn write(&mut self, group: &[LogWrite]) {
        let merged = MergedWrite::of(group);
        if merged.is_empty() {
            return;
        }
        merged.assert_allowed(
            self.truncated.id,
            self.last.id,
            &self.hard_state,
            self.install_intent.as_ref(),
        );
        let rows = merged.entries.iter();
        let bytes = rows.map(|entry| ROW_BYTES + entry.data.len() + entry.context.len());
        let mut batch = WriteBatch::with_capacity_bytes(ROW_BYTES + bytes.sum::<usize>());
        self.put_entries(&mut batch, &merged.entries);
        if let Some(hard_state) = merged.hard_state {
            batch.put(HARD_STATE_KEY, encode_hard_state(hard_state));
            self.hard_state.clone_from(hard_state);
        }
        self.reader.write_synced(&batch);
        self.close_previous_wal();
        let marked = self.mark_file.written();
        if (marked.term, marked.vote) != (self.hard_state.term, self.hard_state.vote) {
            self.mark();
        }
    }

    fn mark(&mut self) {
        self.mark_file.write(Mark::new(self.last, &self.hard_state));
    }

    fn settle(&mut self) {
        // Flush in the background, as RocksDB does for a full memtable. A failure surfaces at the next write.
        self.reader.flush(false);
    }

    fn truncate(&mut self, to: EntryId) {
        if to.index <= self.truncated.id.index {
            return;
        }
        assert!(
            to.index <= self.last.id.index,
            "cannot truncate at {to:?}, the log ends at {:?}",
            self.last.id
        );
        let link = self.link(to.index);
        assert_eq!(link.id, to, "the log is truncated at an entry of another term");
        let mut batch = WriteBatch::default();
        batch.put(TRUNCATED_KEY, encode_truncated(link));
        batch.delete_range(&entry_key(0)[..], &entry_key(to.index + 1)[..]);
        self.reader.write_synced(&batch);
        self.reader.delete_whole_files(to.index);
        self.truncated = link;
    }

    fn reset(&mut self, to: EntryId, hard_state: &HardState) {
        let truncated = self.truncated;
        assert!(
            to.index >= truncated.id.index,
            "a snapshot at {to:?} is older than the log's start {truncated:?}"
        );
        if self.mark_file.written().entry.index >= to.index {
            // Lower MARK to the old truncation point, which is valid whether or not the batch survives a crash.
            self.lower_mark(truncated);
        }
        let link = if to == truncated.id {
            truncated
        } else {
            Link::after_snapshot(to)
        };
        let mut batch = WriteBatch::default();
        batch.delete_range(&entry_key(0)[..], ENTRIES_END);
        batch.put(TRUNCATED_KEY, encode_truncated(link));
        batch.put(HARD_STATE_KEY, encode_hard_state(hard_state));
        batch.delete(INSTALL_INTENT_KEY);
        self.reader.write_synced(&batch);
        self.reader.delete_whole_files(u64::MAX);
        (self.truncated, self.last, self.install_intent) = (link, link, None);
        self.hard_state.clone_from(hard_state);
        self.mark();
    }

    fn set_install_intent(&mut self, intent: Option<InstallIntent>) {
        let mut batch = WriteBatch::default();
        match &intent {
            Some(intent) => batch.put(INSTALL_INTENT_KEY, encode_install_intent(intent)),
            None => batch.delete(INSTALL_INTENT_KEY),
        }
        self.reader.write_synced(&batch);
        self.install_intent = intent;
    }

    fn wait_when_full(&mut self, wait: &SpaceWait) {
        self.reader.when_full.wait(wait);
    }

    fn bytes(&self) -> u64 {
        let property = |name: &str| self.reader.db.property_int_value(name).ok().flatten().unwrap_or(0);
        let rows_bytes = property("rocksdb.cur-size-all-mem-tables") + property("rocksdb.live-sst-files-size");
        rows_bytes + manifest::bytes(&self.reader.directory)
    }
}

impl LogReader for RocksReader {
    fn entries(&self, low: u64, high: u64, bytes_max: u64) -> Vec<Entry> {
        let mut entries = Vec::new();
        let mut before: Option<Link> = None;
        let mut bytes = 0;
        for row in self.rows(low, Some(high)) {
            let (index, row) = row.unwrap_or_else(|error| self.panic_at(low, error));
            bytes += entry_bytes(&row);
            if !entries.is_empty() && bytes > bytes_max {
                break;
            }
            if before.is_none() && index != low {
                break;
            }
            let decoded = decode_entry(index, &row, before);
            let (entry, link) = decoded.unwrap_or_else(|error| self.panic_at(index, FileError::Damaged(error)));
            before = Some(link);
            entries.push(entry);
        }
        entries
    }

    fn term(&self, index: u64) -> Option<u64> {
        if let Some((_, link)) = self.row(index) {
            return Some(link.id.term);
        }
        let truncated = self
            .metadata()
            .unwrap_or_else(|error| self.panic_at(index, error))
            .truncated;
        (truncated.id.index == index).then_some(truncated.id.term)
    }
}

impl RocksReader {
    /// Verifies the checksums and hash chain of all records, bypassing caches. Used by the background scrub.
    pub fn verify_checksums(&self) -> Result<(), FileError> {
        self.verify_rows()
            .map_err(|error| error.map(|what| format!("{}: {what}", self.directory.display())))
    }

    /// Returns the maximum size of a memtable. A WAL file grows to roughly the same size.
    pub fn memtable_bytes(&self) -> usize {
        self.memtable_bytes
    }

    /// Returns whether WAL files are recycled.
    pub fn has_spare_wals(&self) -> bool {
        !self.is_thrifty
    }

    /// Appends `bytes` of padding to the current WAL, so that the file's blocks are already allocated when it is
    /// recycled. The padding contains no log records.
    pub fn lengthen_wal(&self, bytes: usize) {
        let mut filler = WriteBatch::default();
        filler.put_log_data(vec![0; bytes]);
        self.write_synced(&filler);
    }

    /// Switches to a new WAL file. RocksDB keeps the previous file for recycling.
    pub fn change_wal(&self) {
        let mut batch = WriteBatch::default();
        // Write a dummy record. RocksDB switches WALs only when it flushes a memtable, and it skips empty memtables.
        batch.delete(b"-");
        self.write_synced(&batch);
        self.flush(true);
    }

    fn flush(&self, waits: bool) {
        let mut options = FlushOptions::default();
        options.set_wait(waits);
        // RocksDB would queue this flush after a failed one, and its recovery would wait for that queue for ever.
        let flush = || {
            self.db
                .write(WriteBatch::default())
                .and_then(|()| self.db.flush_opt(&options))
        };
        self.with_space(flush)
            .unwrap_or_else(|error| self.failed("flush", &error));
    }

    /// Verifies all records. The iterator reads a consistent snapshot, so a concurrent truncation or overwrite is not
    /// mistaken for corruption.
    fn verify_rows(&self) -> Result<(), FileError> {
        self.metadata()?;
        let mut before = None;
        for row in self.rows(0, None) {
            let (index, row) = row?;
            let decoded = decode_entry(index, &row, before);
            let broken = |error: String| FileError::Damaged(format!("entry {index} is corrupt: {error}"));
            before = Some(decoded.map_err(broken)?.1);
        }
        Ok(())
    }

    /// Iterates in order over the entry records in `low..high`. If `high` is `None`, iterates to the end of the log.
    pub(super) fn rows(
        &self,
        low: u64,
        high: Option<u64>,
    ) -> impl Iterator<Item = Result<(u64, Box<[u8]>), FileError>> + '_ {
        let mut options = ReadOptions::default();
        options.set_iterate_lower_bound(entry_key(low));
        match high {
            Some(high) => options.set_iterate_upper_bound(entry_key(high.max(low))),
            None => options.set_iterate_upper_bound(ENTRIES_END),
        }
        options.set_readahead_size(BLOCK_BYTES);
        self.db.iterator_opt(IteratorMode::Start, options).map(|row| {
            let (key, row) = row.map_err(|error| unreadable("the entries", &error))?;
            let index = entry_index(&key);
            let index = index.ok_or_else(|| FileError::Damaged(format!("{key:?} is not the key of an entry")))?;
            Ok((index, row))
        })
    }

    /// Returns the entry at `index` with its ID and chain hash, or `None` if it is not in the log.
    fn row(&self, index: u64) -> Option<(Entry, Link)> {
        let row = self
            .db
            .get(entry_key(index))
            .unwrap_or_else(|error| self.panic_at(index, FileError::of_rocksdb(error.as_ref())))?;
        Some(decode_entry(index, &row, None).unwrap_or_else(|error| self.panic_at(index, FileError::Damaged(error))))
    }

    pub(super) fn metadata(&self) -> Result<LogMetadata, FileError> {
        let broken = |what: &str, error: &str| FileError::Damaged(format!("the {what} is corrupt: {error}"));
        let mut metadata = LogMetadata::default();
        if let Some(row) = self.metadata_record(HARD_STATE_KEY)? {
            metadata.hard_state = decode_hard_state(&row).map_err(|error| broken("HardState", &error))?;
        }
        if let Some(row) = self.metadata_record(TRUNCATED_KEY)? {
            metadata.truncated = decode_truncated(&row).map_err(|error| broken("truncation", &error))?;
        }
        if let Some(row) = self.metadata_record(INSTALL_INTENT_KEY)? {
            let intent = decode_install_intent(&row).map_err(|error| broken("install intent", &error));
            metadata.install_intent = Some(intent?);
        }
        Ok(metadata)
    }

    fn metadata_record(&self, key: &[u8]) -> Result<Option<Vec<u8>>, FileError> {
        let row = self.db.get(key);
        row.map_err(|error| unreadable(&String::from_utf8_lossy(key), &error))
    }

    pub(super) fn write_synced(&self, batch: &WriteBatch) {
        let mut options = WriteOptions::default();
        // Always fsync, unless the `no-sync` bug is injected to check that the durability tests detect it.
        options.set_sync(!kv::mutants::is("no-sync"));
        self.synced(self.with_space(|| self.db.write_opt(WriteBatch::from_data(batch.data()), &options)));
    }

    /// Fsyncs the WAL files, which makes RocksDB close all of them except the current file.
    fn sync_wals(&self) {
        if !kv::mutants::is("no-sync") {
            self.synced(self.with_space(|| self.db.flush_wal(true)));
        }
    }

    /// Runs `operation`, and repeats it while RocksDB refuses it because an SST file or a MANIFEST record did not fit on
    /// the disk. RocksDB replaces both kinds of file when it resumes. An error of the WAL is never retried.
    fn with_space(&self, operation: impl FnMut() -> Result<(), rocksdb::Error>) -> Result<(), rocksdb::Error> {
        let may_repeat = |error: &rocksdb::Error| {
            let message = error.as_ref();
            let is_manifest_record = message.contains("While appending to file") && message.contains("/MANIFEST-");
            is_disk_full(message) && (message.contains(".sst: ") || is_manifest_record)
        };
        self.when_full.run(may_repeat, operation)
    }

    fn synced(&self, written: Result<(), rocksdb::Error>) {
        if let Err(error) = written {
            let error = FileError::of_open_rocksdb(error.as_ref());
            self.raise(error.map(|why| {
                format!("cannot write and fsync the Raft log: {why}; stopping, because a failed fsync is never retried")
            }));
        }
    }

    /// Deletes the SST files that contain only entries up to index `last`. The caller must already have deleted those
    /// entries.
    fn delete_whole_files(&self, last: u64) {
        if let Err(error) = self.with_space(|| self.db.delete_file_in_range(entry_key(0), entry_key(last))) {
            self.failed("delete old files of", &error);
        }
    }

    fn failed(&self, verb: &str, error: &rocksdb::Error) -> ! {
        let error = FileError::of_open_rocksdb(error.as_ref());
        self.raise(error.map(|why| format!("cannot {verb} the Raft log: {why}")))
    }

    fn panic_at(&self, index: u64, error: FileError) -> ! {
        self.raise(error.map(|what| format!("cannot trust entry {index} of the Raft log: {what}")))
    }

    fn raise(&self, error: FileError) -> ! {
        error
            .map(|what| format!("{}: {what}", self.directory.display()))
            .raise()
    }
}

fn unreadable(what: &str, error: &rocksdb::Error) -> FileError {
    FileError::of_rocksdb(error.as_ref()).map(|words| format!("RocksDB cannot read {what}: {words}"))
}
