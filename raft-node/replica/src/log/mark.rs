//! The `MARK` file, which records outside RocksDB how far the log is known to be durable.
//!
//! RocksDB cannot distinguish a torn tail from corruption. A power failure may leave a torn tail, which was never
//! acknowledged and is safe to discard. A corrupt record may have been fsynced and acknowledged. MARK separates the two
//! cases: entries up to the index in MARK must be intact, and later entries may be torn.
//!
//! ```text
//!   event                              MARK                                   crash in between leaves
//!   group synced                       raised later, by `mark()`              MARK below the log: the rest may be torn
//!   group changes term or vote         raised after the log's fsync and       MARK below the log; the vote was not
//!                                      before `write` returns                 sent yet, so no peer relies on it
//!   group overwrites at or below MARK  lowered before the log is written      MARK below the log: still the old suffix
//! ```
//!
//! These rules ensure that the log on disk always contains the entry named in MARK. A log without that entry is
//! corrupt.
//!
//! The file has two slots of one disk block each, which are written alternately. Each slot has a sequence number and a
//! checksum. A torn write can damage only the slot being written, and the other slot still holds the previous valid
//! MARK. Overwriting a slot costs one fsync, whereas writing and renaming a temporary file would cost two fsyncs and
//! two journal commits per vote.
//!
//! The drawback is that a corrupt slot looks like a torn write, so the previous MARK is used. A vote is lost undetected
//! only if both the newest slot and the log are corrupt.

use super::{interface::EntryId, row::Link};
use kv::engine::FileError;
use raft::eraftpb::HardState;
use std::{
    fs::{File, OpenOptions},
    io::Write as _,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

/// The file's name in the log's directory.
pub const MARK_FILE: &str = "MARK";
/// Temporary name during creation. An interrupted first start may leave it behind.
pub(super) const MARK_FILE_NEW: &str = "MARK.new";

/// Size of a slot: one disk block.
const SLOT_BYTES: usize = 4096;
const SLOT_COUNT: usize = 2;
const MAGIC: u64 = u64::from_le_bytes(*b"DIPMARK1");
const NUMBER_COUNT: usize = 7;
const CRC_AT: usize = NUMBER_COUNT * 8;

/// The contents of MARK: an entry and a vote that are known to be durable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Mark {
    /// The last entry known to be synced.
    pub entry: EntryId,
    /// Hash chain over all log entries up to and including `entry`.
    pub chain: u64,
    /// The term of the synced HardState.
    pub term: u64,
    /// The vote in the synced `HardState`, or 0 if the member has not voted.
    pub vote: u64,
}

impl Mark {
    pub(super) fn new(last: Link, hard_state: &HardState) -> Mark {
        Mark {
            entry: last.id,
            chain: last.chain,
            term: hard_state.term,
            vote: hard_state.vote,
        }
    }

    pub(super) fn link(&self) -> Link {
        Link {
            id: self.entry,
            chain: self.chain,
        }
    }

    fn encode(&self, sequence: u64) -> [u8; SLOT_BYTES] {
        let mut slot = [0; SLOT_BYTES];
        let numbers = [
            MAGIC,
            sequence,
            self.entry.index,
            self.entry.term,
            self.chain,
            self.term,
            self.vote,
        ];
        for (to, number) in slot.as_chunks_mut().0.iter_mut().zip(numbers) {
            *to = number.to_le_bytes();
        }
        let crc = crc32fast::hash(&slot[..CRC_AT]);
        slot[CRC_AT..CRC_AT + 4].copy_from_slice(&crc.to_le_bytes());
        slot
    }

    /// Returns the sequence number and contents of a slot if its checksum is valid.
    fn decode(slot: &[u8]) -> Option<(u64, Mark)> {
        let stored = u32::from_le_bytes(slot.get(CRC_AT..CRC_AT + 4)?.try_into().ok()?);
        if crc32fast::hash(&slot[..CRC_AT]) != stored {
            return None;
        }
        let number = |at: usize| u64::from_le_bytes(slot[at * 8..at * 8 + 8].try_into().expect("8 bytes were taken"));
        let entry = EntryId {
            index: number(2),
            term: number(3),
        };
        let mark = Mark {
            entry,
            chain: number(4),
            term: number(5),
            vote: number(6),
        };
        (number(0) == MAGIC).then_some((number(1), mark))
    }
}

/// MARK on disk, held open by the log's writer.
#[derive(Debug)]
pub struct MarkFile {
    file: File,
    path: PathBuf,
    sequence: u64,
    written: Mark,
}

impl MarkFile {
    /// Opens the MARK in `directory`, or returns `None` if there is none.
    pub fn open(directory: &Path) -> Result<Option<MarkFile>, FileError> {
        let path = directory.join(MARK_FILE);
        let refused = |error: std::io::Error| FileError::refused(&path, "opening it", &error);
        let file = match OpenOptions::new().read(true).write(true).open(&path) {
            Ok(file) => file,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(refused(error)),
        };
        let content = std::fs::read(&path).map_err(refused)?;
        let damaged = |what: String| FileError::Damaged(format!("{}: {what}", path.display()));
        if content.len() != SLOT_BYTES * SLOT_COUNT {
            let (found, expected) = (content.len(), SLOT_BYTES * SLOT_COUNT);
            return Err(damaged(format!("it has {found} bytes, expected {expected}")));
        }
        let (slots, _) = content.as_chunks::<SLOT_BYTES>();
        let newest = slots
            .iter()
            .filter_map(|slot| Mark::decode(slot))
            .max_by_key(|(sequence, _)| *sequence);
        let (sequence, written) = newest.ok_or_else(|| damaged("it has no slot with a valid checksum".to_owned()))?;
        Ok(Some(MarkFile {
            file,
            path,
            sequence,
            written,
        }))
    }

    /// Opens the MARK file in `directory`, or creates the file if the directory is empty or missing. Fails if the
    /// directory has other files but no MARK. MARK is always created first, so it must have been lost.
    pub fn open_or_create(directory: &Path) -> Result<MarkFile, FileError> {
        let refused = |error: std::io::Error| FileError::refused(directory, "creating or listing it", &error);
        if !directory.try_exists().map_err(refused)? {
            std::fs::create_dir_all(directory).map_err(refused)?;
            let parent = directory.parent().filter(|parent| !parent.as_os_str().is_empty());
            File::open(parent.unwrap_or(Path::new(".")))
                .and_then(|parent| parent.sync_all())
                .map_err(refused)?;
        }
        if let Some(mark_file) = MarkFile::open(directory)? {
            return Ok(mark_file);
        }
        for file in std::fs::read_dir(directory).map_err(refused)? {
            let name = file.map_err(refused)?.file_name();
            if name != MARK_FILE_NEW {
                let what = format!(
                    "{MARK_FILE} is missing, although the directory contains {}",
                    name.display()
                );
                return Err(FileError::Damaged(what));
            }
        }
        MarkFile::create(directory)
    }

    /// Creates a MARK file that covers no entries. Call this before creating any other file in `directory`.
    fn create(directory: &Path) -> Result<MarkFile, FileError> {
        let path = directory.join(MARK_FILE);
        let new = directory.join(MARK_FILE_NEW);
        let written = Mark::default();
        let create = || -> std::io::Result<File> {
            let mut file = File::create(&new)?;
            file.write_all(&written.encode(0))?;
            file.write_all(&written.encode(1))?;
            file.sync_all()?;
            std::fs::rename(&new, &path)?;
            File::open(directory)?.sync_all()?;
            Ok(file)
        };
        let file = create().map_err(|error| FileError::refused(&path, "making it", &error))?;
        Ok(MarkFile {
            file,
            path,
            sequence: 1,
            written,
        })
    }

    /// Returns the current contents of the file.
    pub fn written(&self) -> Mark {
        self.written
    }

    /// Writes and fsyncs `mark`, unless the file already holds it.
    pub fn write(&mut self, mark: Mark) {
        if mark == self.written {
            return;
        }
        self.sequence += 1;
        let offset = (self.sequence % SLOT_COUNT as u64) * SLOT_BYTES as u64;
        let result = self
            .file
            .write_all_at(&mark.encode(self.sequence), offset)
            .and_then(|()| self.file.sync_data());
        if let Err(error) = result {
            panic!(
                "cannot write and fsync {}: {error}; stopping, because a failed fsync is never retried",
                self.path.display()
            );
        }
        self.written = mark;
    }
}
