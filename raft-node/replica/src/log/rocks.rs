//! The Raft log in RocksDB: one instance, one family, one writer, and one synced WriteBatch per group.
//!
//! RocksDB replays its WAL in point-in-time mode: it stops at the first record that is not whole and opens happily.
//! That is right for a torn tail and wrong for a damaged one, so every open is judged by MARK (see `mark` and
//! `recover`) after a walk over all rows, which checks each checksum and the hash chain. RocksDB flushes what it
//! replayed before open returns; if the process dies before that, the next open replays the same WAL again. What
//! open returned is therefore on disk, and `mark()` may vouch for it.
//!
//! ```text
//!   write        [lower MARK]  batch+sync  [raise MARK if term or vote changed]
//!   truncate     batch (note + delete)+sync, only then whole files are deleted, which no WAL can undo
//!   reset        [lower MARK]  batch (delete all, note, HardState, no intent)+sync  raise MARK
//! ```
//!
//! WALs are written over old ones (`wal`). There is no block cache: recent entries come from the replica's cache, the
//! rest is read once, and a scrub must see the disk and not a cache.
//!
//! A reader holds the database open: the log can be opened again once writer and readers are gone.
//!
//! Deliberately not here: how it is opened and with which options (`opening`), timing and counting of syncs (the
//! driver's), and any repair. Damage is reported and left.

mod opening;
pub mod wal;

use super::mark::{Mark, MarkFile};
use super::recover::Notes;
use super::row::{
    ENTRIES_END, HARD_STATE_KEY, INSTALL_INTENT_KEY, Link, TRUNCATED_KEY, decode_entry, decode_hard_state,
    decode_install_intent, decode_truncated, encode_entry, encode_hard_state, encode_install_intent, encode_truncated,
    entry_bytes, entry_index, entry_key,
};
use super::{EntryId, InstallIntent, Log, LogReader, LogWrite, MergedWrite, Recovered};
use kv::engine::FileError;
use raft::eraftpb::{Entry, HardState};
use rocksdb::{
    DB, FlushOptions, IteratorMode, ReadOptions, WriteBatch, WriteOptions, properties::CURRENT_SUPER_VERSION_NUMBER,
};
use std::path::Path;
use std::sync::Arc;

/// Reads are long and sequential.
const BLOCK_BYTES: usize = 64 << 10;
/// More than a row's key and numbers take: a batch that grows is copied.
const ROW_BYTES: usize = 128;

/// The writer of a log in RocksDB, with its MARK.
pub struct RocksLog {
    reader: RocksReader,
    mark_file: MarkFile,
    recovered: Recovered,
    truncated: Link,
    last: Link,
    hard_state: HardState,
    install_intent: Option<InstallIntent>,
    row: Vec<u8>,
    /// RocksDB's count of changes of its memtables and files.
    changes: Option<u64>,
}

/// A handle to read the log from another thread; it keeps the database open.
#[derive(Clone)]
pub struct RocksReader {
    db: Arc<DB>,
    directory: Arc<Path>,
    memtable_bytes: usize,
    is_thrifty: bool,
}

impl RocksLog {
    /// Reads every row and checks checksums and chain, past every cache: the background scrub.
    pub fn verify_checksums(&self) -> Result<(), FileError> {
        self.reader.verify_checksums()
    }

    /// The link of an entry that is in the log, or of the one it begins behind.
    fn link(&self, index: u64) -> Link {
        match index {
            index if index == self.last.id.index => self.last,
            index if index == self.truncated.id.index => self.truncated,
            index => match self.reader.row(index) {
                Some((_, link)) => link,
                None => self.reader.panic_at(index, "it is missing"),
            },
        }
    }

    /// MARK must not vouch for what the next batch removes.
    fn lower_mark(&mut self, to: Link) {
        let written = self.mark_file.written();
        self.mark_file.write(Mark {
            entry: to.id,
            chain: to.chain,
            ..written
        });
    }

    /// A WAL changes with the memtable. Until the former one is closed, RocksDB syncs it with every write, too, and notes in its
    /// list of files how long it is, which is synced as well; and it is left open until two memtables are flushed.
    fn close_former_wal(&mut self) {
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

    /// Puts the rows of `entries` into the batch and removes what is left of an overwritten suffix.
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
        self.reader.write_synced(batch);
        self.close_former_wal();
        let marked = self.mark_file.written();
        if (marked.term, marked.vote) != (self.hard_state.term, self.hard_state.vote) {
            self.mark();
        }
    }

    fn mark(&mut self) {
        self.mark_file.write(Mark::new(self.last, &self.hard_state));
    }

    fn settle(&mut self) {
        // As RocksDB does by itself when a memtable is full; a failure shows at the next write.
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
        self.reader.write_synced(batch);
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
            // True before the batch and after it: the log begins at or behind this entry in both.
            self.lower_mark(truncated);
        }
        let link = if to == truncated.id {
            truncated
        } else {
            Link::behind_snapshot(to)
        };
        let mut batch = WriteBatch::default();
        batch.delete_range(&entry_key(0)[..], ENTRIES_END);
        batch.put(TRUNCATED_KEY, encode_truncated(link));
        batch.put(HARD_STATE_KEY, encode_hard_state(hard_state));
        batch.delete(INSTALL_INTENT_KEY);
        self.reader.write_synced(batch);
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
        self.reader.write_synced(batch);
        self.install_intent = intent;
    }

    fn bytes(&self) -> u64 {
        let property = |name: &str| self.reader.db.property_int_value(name).ok().flatten().unwrap_or(0);
        property("rocksdb.cur-size-all-mem-tables") + property("rocksdb.live-sst-files-size")
    }
}

impl LogReader for RocksReader {
    fn entries(&self, low: u64, high: u64, bytes_max: u64) -> Vec<Entry> {
        let mut entries = Vec::new();
        let mut before: Option<Link> = None;
        let mut bytes = 0;
        for row in self.rows(low, Some(high)) {
            let (index, row) = row.unwrap_or_else(|error| self.panic_at(low, &error.to_string()));
            bytes += entry_bytes(&row);
            if !entries.is_empty() && bytes > bytes_max {
                break;
            }
            if before.is_none() && index != low {
                break;
            }
            let decoded = decode_entry(index, &row, before);
            let (entry, link) = decoded.unwrap_or_else(|error| self.panic_at(index, &error));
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
            .notes()
            .unwrap_or_else(|error| self.panic_at(index, &error.to_string()))
            .truncated;
        (truncated.id.index == index).then_some(truncated.id.term)
    }
}

impl RocksReader {
    /// Reads every row and checks checksums and chain, past every cache: the background scrub.
    pub fn verify_checksums(&self) -> Result<(), FileError> {
        self.verify_rows()
            .map_err(|error| error.map(|what| format!("{}: {what}", self.directory.display())))
    }

    /// What a memtable holds at most, and about what a WAL does.
    pub fn memtable_bytes(&self) -> usize {
        self.memtable_bytes
    }

    /// Whether WALs are written over old ones.
    pub fn has_spare_wals(&self) -> bool {
        !self.is_thrifty
    }

    /// Makes the current WAL longer, for whoever will write over it; none of it is a row.
    pub fn lengthen_wal(&self, bytes: usize) {
        let mut filler = WriteBatch::default();
        filler.put_log_data(vec![0; bytes]);
        self.write_synced(filler);
    }

    /// Goes on in another WAL; the current one is kept to be written over.
    pub fn change_wal(&self) {
        let mut batch = WriteBatch::default();
        // Nobody's row: RocksDB changes WALs with the memtable, and does not flush an empty one.
        batch.delete(b"-");
        self.write_synced(batch);
        self.flush(true);
    }

    fn flush(&self, waits: bool) {
        let mut options = FlushOptions::default();
        options.set_wait(waits);
        self.db
            .flush_opt(&options)
            .unwrap_or_else(|error| panic!("{}: cannot flush the Raft log: {error}", self.directory.display()));
    }

    /// One iterator is one snapshot, so a truncation or overwrite meanwhile is no damage.
    fn verify_rows(&self) -> Result<(), FileError> {
        self.notes()?;
        let mut before = None;
        for row in self.rows(0, None) {
            let (index, row) = row?;
            let decoded = decode_entry(index, &row, before);
            let broken = |error: String| FileError::Damaged(format!("entry {index} is broken: {error}"));
            before = Some(decoded.map_err(broken)?.1);
        }
        Ok(())
    }

    /// The rows of the entries [low, high) in order; without `high` all from `low` on.
    fn rows(&self, low: u64, high: Option<u64>) -> impl Iterator<Item = Result<(u64, Box<[u8]>), FileError>> + '_ {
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

    /// One entry, if it is in the log.
    fn row(&self, index: u64) -> Option<(Entry, Link)> {
        let row = self
            .db
            .get(entry_key(index))
            .unwrap_or_else(|error| self.panic_at(index, error.as_ref()))?;
        Some(decode_entry(index, &row, None).unwrap_or_else(|error| self.panic_at(index, &error)))
    }

    fn notes(&self) -> Result<Notes, FileError> {
        let broken = |what: &str, error: &str| FileError::Damaged(format!("the {what} is broken: {error}"));
        let mut notes = Notes::default();
        if let Some(row) = self.note(HARD_STATE_KEY)? {
            notes.hard_state = decode_hard_state(&row).map_err(|error| broken("HardState", &error))?;
        }
        if let Some(row) = self.note(TRUNCATED_KEY)? {
            notes.truncated = decode_truncated(&row).map_err(|error| broken("truncation", &error))?;
        }
        if let Some(row) = self.note(INSTALL_INTENT_KEY)? {
            let intent = decode_install_intent(&row).map_err(|error| broken("install intent", &error));
            notes.install_intent = Some(intent?);
        }
        Ok(notes)
    }

    fn note(&self, key: &[u8]) -> Result<Option<Vec<u8>>, FileError> {
        let row = self.db.get(key);
        row.map_err(|error| unreadable(&String::from_utf8_lossy(key), &error))
    }

    fn write_synced(&self, batch: WriteBatch) {
        let mut options = WriteOptions::default();
        // False only in the build that the durability tests must reject.
        options.set_sync(!kv::mutants::is("no-sync"));
        self.synced(self.db.write_opt(batch, &options));
    }

    /// Closes all WALs but the current one.
    fn sync_wals(&self) {
        if !kv::mutants::is("no-sync") {
            self.synced(self.db.flush_wal(true));
        }
    }

    fn synced(&self, written: Result<(), rocksdb::Error>) {
        if let Err(error) = written {
            let directory = self.directory.display();
            panic!("{directory}: cannot write and sync the Raft log: {error}; stopping, since a sync is never retried");
        }
    }

    /// Gives back the space of files that hold only entries up to `last`; their rows are deleted already.
    fn delete_whole_files(&self, last: u64) {
        if let Err(error) = self.db.delete_file_in_range(entry_key(0), entry_key(last)) {
            panic!(
                "{}: cannot delete old files of the Raft log: {error}",
                self.directory.display()
            );
        }
    }

    fn panic_at(&self, index: u64, what: &str) -> ! {
        panic!(
            "{}: cannot trust entry {index} of the Raft log: {what}",
            self.directory.display()
        );
    }
}

fn unreadable(what: &str, error: &rocksdb::Error) -> FileError {
    FileError::of_rocksdb(error.as_ref()).map(|words| format!("RocksDB cannot read {what}: {words}"))
}
