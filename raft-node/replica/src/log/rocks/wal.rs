//! Finds the end of the last record in RocksDB's recycled write-ahead logs (WALs).
//!
//! An fsync of a growing file must journal the new file length, whereas an fsync after overwriting allocated blocks
//! need not. With 3 members on one ext4 file system, overwriting cuts fsync latency from 240 to 137 us and CPU time
//! from 94 to 46 us. RocksDB is therefore configured to recycle old WAL files. A newly opened log has no old file yet,
//! so a padded WAL file is created for it to recycle.
//!
//! The drawback of recycling is that stale data follows the last record. RocksDB distinguishes current from stale
//! records by the WAL number in each record, but does not report whether it dropped a torn record or stale data. Only a
//! torn record deserves a warning, so this module parses the WAL itself, using RocksDB's format (`db/log_format.h`):
//!
//! ```text
//!   block of 32 KiB   record*  zeros where no header fits
//!   record            crc32c (4, masked)  length (2)  type (1)  WAL number (4)  payload
//!   type              5 whole, or a fragment: 6 first, 7 middle, 8 last; 1 to 4 without the number: never recycled
//! ```

use kv::engine::FileError;
use std::{
    fs, io,
    ops::RangeInclusive,
    path::{Path, PathBuf},
};

const BLOCK_BYTES: usize = 32 << 10;
/// Number of bytes to search for the next intact record after a damaged record header.
const SEARCHED_BYTES: usize = 4 * BLOCK_BYTES;
/// Offset of a record's type, which is also where the checksummed data starts.
const KIND_AT: usize = 6;
const PLAIN: RangeInclusive<u8> = 1..=4;
const NUMBERED: RangeInclusive<u8> = 5..=8;

/// The end of a WAL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tail {
    /// Offset of the end of the last complete record.
    pub end: u64,
    /// Lower bound on the bytes after `end` that belong to this WAL and are not stale data. They are a torn record, or
    /// intact records that follow a damaged record.
    pub torn: u64,
}

/// Returns the path of the newest WAL in a RocksDB directory.
pub fn last(directory: &Path) -> io::Result<Option<PathBuf>> {
    let mut last = None;
    for file in fs::read_dir(directory)? {
        let path = file?.path();
        last = last.max(number(&path).map(|number| (number, path)));
    }
    Ok(last.map(|(_, path)| path))
}

fn number(path: &Path) -> Option<u64> {
    let is_wal = path.extension().is_some_and(|extension| extension == "log");
    is_wal.then(|| path.file_stem()?.to_str()?.parse().ok()).flatten()
}

/// Returns the tail of the WAL at `path`.
pub fn tail(path: &Path) -> io::Result<Tail> {
    // RocksDB stores the low 32 bits of the WAL number.
    Ok(tail_of(&fs::read(path)?, number(path).unwrap_or_default() as u32))
}

/// Checks that all WALs in a RocksDB directory are readable.
pub(super) fn read_all(directory: &Path) -> Result<(), FileError> {
    let files = fs::read_dir(directory).map_err(|error| FileError::refused(directory, "listing it", &error))?;
    for path in files
        .filter_map(|file| Some(file.ok()?.path()))
        .filter(|path| number(path).is_some())
    {
        let read = fs::File::open(&path).and_then(|mut file| io::copy(&mut file, &mut io::sink()));
        read.map_err(|error| FileError::refused(&path, "reading it", &error))?;
    }
    Ok(())
}

/// Returns the tail of the newest WAL, or an empty tail if there is no WAL.
pub(super) fn last_tail(directory: &Path) -> io::Result<Tail> {
    last(directory)?.map_or(Ok(Tail::default()), |wal| tail(&wal))
}

fn tail_of(content: &[u8], number: u32) -> Tail {
    let format = Format {
        number,
        is_numbered: content.get(KIND_AT).is_some_and(|kind| NUMBERED.contains(kind)),
    };
    // A fragmented record counts only once its last fragment is found.
    let (mut at, mut end, mut is_whole) = (0, 0, true);
    let behind = loop {
        let room = BLOCK_BYTES - at % BLOCK_BYTES;
        if room < format.header_bytes() {
            at += room;
            continue;
        }
        let rest = &content[at.min(content.len())..(at + room).min(content.len())];
        match format.record(rest) {
            Record::Whole { bytes, ends } => {
                at += bytes;
                is_whole = ends;
                end = if ends { at } else { end };
            }
            Record::Torn { bytes } => break at + bytes,
            Record::Foreign if format.is_numbered => break format.next_record(content, at).unwrap_or(at),
            Record::Foreign => break content.len().max(at),
        }
    };
    let torn = behind - if is_whole { at } else { end };
    Tail {
        end: end as u64,
        torn: torn as u64,
    }
}

enum Record {
    Whole { bytes: usize, ends: bool },
    Torn { bytes: usize },
    Foreign,
}

/// The record format of one WAL.
struct Format {
    number: u32,
    is_numbered: bool,
}

impl Format {
    fn header_bytes(&self) -> usize {
        if self.is_numbered { 11 } else { 7 }
    }

    /// Parses the record at the start of `rest`, which is the unread part of a block.
    fn record(&self, rest: &[u8]) -> Record {
        let Some(header) = rest.get(..self.header_bytes()) else {
            return match rest.len() {
                0 => Record::Foreign,
                bytes => Record::Torn { bytes },
            };
        };
        let kind = header[KIND_AT];
        let is_ours = if self.is_numbered {
            NUMBERED.contains(&kind) && header[KIND_AT + 1..] == self.number.to_le_bytes()
        } else {
            PLAIN.contains(&kind)
        };
        if !is_ours {
            return Record::Foreign;
        }
        let bytes = header.len() + usize::from(u16::from_le_bytes([header[4], header[5]]));
        let masked = u32::from_le_bytes([header[0], header[1], header[2], header[3]]);
        let checksum = masked.wrapping_sub(0xa282_ead8).rotate_right(17);
        match rest.get(KIND_AT..bytes) {
            Some(summed) if crc32c::crc32c(summed) == checksum => {
                let ends = matches!(kind, 1 | 4 | 5 | 8);
                Record::Whole { bytes, ends }
            }
            _ => Record::Torn {
                bytes: bytes.min(rest.len()),
            },
        }
    }

    /// Returns the end of the next intact record within `SEARCHED_BYTES` after `from`.
    fn next_record(&self, content: &[u8], from: usize) -> Option<usize> {
        let until = content.len().min(from + SEARCHED_BYTES);
        (from..until).find_map(|at| {
            let block_end = (at / BLOCK_BYTES + 1) * BLOCK_BYTES;
            match self.record(&content[at..block_end.min(content.len())]) {
                Record::Whole { bytes, .. } => Some(at + bytes),
                _ => None,
            }
        })
    }
}
