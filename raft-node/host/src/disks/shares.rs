//! The space budget of a disk: the size of table files, and the free space below which growing writes (those that add
//! data) are rejected so that all other writes can continue.
//!
//! The unit is the table file: 64 MiB, or 1/256 of the available space ("room") if that is less. A small disk gets
//! small files and therefore small compactions.
//!
//! ```text
//!   |<------------ room: the member's own files, and what is free on their disk ------------>|
//!   | state and log                                        | free space        | reserve file |
//!                                                          ^ growing writes end here
//! ```
//!
//! Maximum written after that point, in table files:
//!
//! | | with the state | log alone |
//! |---|---|---|
//! | a compaction: its input files stay until its output is complete | 12 | |
//! | memtables of the state: their contents, plus deletes, leases and compactions of history | 2 | |
//! | the log: write-ahead logs, and the flush that precedes their deletion | 2 | 4 |
//! | *free space that is kept* | *16* | *4* |
//! | the reserve file: for other processes that fill the disk, and for starting on a full disk | 4 | 4 |
//!
//! With enough cores and space, several compactions run concurrently, and space is kept for each.
//!
//! The threshold is raised by the space that existing data may still need: admitted writes that are not flushed yet,
//! and the records that deleting every key would write before any space is freed. A delete writes little per key, but
//! it rewrites the whole value if a compaction has dropped the event that created it.
//!
//! `disks` measures the disks.

use kv::{RocksOptions, engine::rocks::COMPACTION_FILES_MAX};

use crate::limits::COMPACTIONS_MAX;

/// Divisor for the table file size: on a small disk, a file is the available space divided by this value.
const ROOM_FILES: u64 = 256;
/// Minimum table file size. It holds 1 or 2 values of 1 MiB, the largest that clients usually send.
const FILE_BYTES_MIN: u64 = 2 << 20;

/// Free space, in table files, below which growing writes are rejected.
const FREE_FILES_MIN: u64 = 16;
/// Like [`FREE_FILES_MIN`], for a disk that holds only the log.
const LOG_FREE_FILES_MIN: u64 = 4;
const RESERVE_FILES: u64 = 4;

/// Bytes written per deleted key: an event, a record by key, a record by revision, and a tombstone for the old record.
/// Table files compress common key prefixes.
const DELETE_BYTES: u64 = 160;
/// Maximum space kept free for deletes. A single delete that needs more is treated as exceptional.
const DELETES_BYTES_MAX: u64 = 1 << 30;

/// Returns the disk space that the state machine may still need even if no new write is admitted. That is the space to
/// flush `unflushed_bytes` of entries, whose values go to both the key's record and the event, plus the space to delete
/// all `keys`, which rewrites `held_bytes` of values.
pub fn owed_bytes(unflushed_bytes: u64, keys: u64, held_bytes: u64) -> u64 {
    2 * unflushed_bytes + (keys * DELETE_BYTES + held_bytes).min(DELETES_BYTES_MAX)
}

/// The data that a disk holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskContents {
    /// The state machine, and also the log unless the log has its own disk.
    State,
    /// Only the log.
    Log,
}

/// The space budget of one disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shares {
    /// The size of a table file.
    pub file_bytes: u64,
    /// Maximum number of concurrent compactions of the state.
    pub compactions: u64,
    /// Free space below which growing writes are rejected.
    pub free_bytes_min: u64,
    /// The size of the reserve file.
    pub reserve_bytes: u64,
}

impl Shares {
    /// Computes the budget. `room_bytes` is the member's own files plus the free space.
    pub(super) fn of(room_bytes: u64, cores: u64, holds: DiskContents) -> Self {
        let file_bytes = (room_bytes / ROOM_FILES).clamp(FILE_BYTES_MIN, RocksOptions::default().file_bytes);
        let with_room = room_bytes / (ROOM_FILES * file_bytes);
        let compactions = (cores / 2).min(with_room).clamp(1, COMPACTIONS_MAX);
        let free_files_min = match holds {
            DiskContents::State => FREE_FILES_MIN + (compactions - 1) * COMPACTION_FILES_MAX,
            DiskContents::Log => LOG_FREE_FILES_MIN,
        };
        Self {
            file_bytes,
            compactions,
            free_bytes_min: free_files_min * file_bytes,
            reserve_bytes: RESERVE_FILES * file_bytes,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_disk_leaves_most_space_for_data() {
        for (room, kept_max) in [(200 << 20, 40 << 20), (1200 << 20, 96 << 20), (1 << 40, 1280 << 20)] {
            let Shares {
                free_bytes_min,
                reserve_bytes,
                ..
            } = Shares::of(room, 2, DiskContents::State);
            let kept = free_bytes_min + reserve_bytes;
            assert!(kept <= kept_max && kept >= kept_max / 10 * 9, "{kept} of {room}");
        }
    }

    #[test]
    fn concurrent_compactions_scale_with_cores_and_space() {
        let of = |gibibytes: u64, cores| {
            let shares = Shares::of(gibibytes << 30, cores, DiskContents::State);
            (shares.compactions, shares.free_bytes_min >> 20)
        };
        assert_eq!(of(1000, 1), (1, 1024));
        assert_eq!(of(1000, 3), (1, 1024));
        assert_eq!(of(1000, 4), (2, 1792));
        assert_eq!(of(1000, 64), (4, 3328));
        assert_eq!(of(32, 64), (2, 1792));
        assert_eq!(of(31, 64), (1, 1024));
        assert_eq!(of(1, 64), (1, 64));
    }
}
