//! Computes the space budget of a disk: the size of table (SST) files, and the minimum free space. Below that minimum,
//! the member has no room for growing writes (writes that add data). They are rejected if a quorum has none, so that all
//! other writes can continue. Otherwise the member pauses at half of the minimum.
//!
//! Space is measured in table files. A table file is 64 MiB or 1/256 of the available space ("room"), whichever is
//! less. A small disk gets small files and therefore small compactions.
//!
//! ```text
//!   |<------------ room: the member's own files, and what is free on their disk ------------>|
//!   | state and log                                        | free space        | reserve file |
//!                                                          ^ growing writes end here
//! ```
//!
//! The most data that may still be written once growing writes are rejected, in table files:
//!
//! | | with the state | log alone |
//! |---|---|---|
//! | a compaction: its input files stay until its output is complete | 12 | |
//! | memtables of the state: their contents, plus deletes, leases and compactions of history | 2 | |
//! | the log: write-ahead logs, and the flush that precedes their deletion | 2 | 4 |
//! | *free space that is kept* | *16* | *4* |
//! | the reserve file: for other processes that fill the disk, and for starting on a full disk | 4 | 4 |
//!
//! With enough cores and disk space, several compactions run concurrently, and free space is kept for each compaction.
//!
//! The minimum free space is increased by the space that existing data may still need. That covers accepted writes that
//! are not flushed yet, and the records that deleting every key would write before any space is freed.
//!
//! The parent module, `disks`, measures the disks.

use kv::{RocksOptions, engine::rocks::COMPACTION_FILES_MAX};

use crate::limits::COMPACTIONS_MAX;

/// On a small disk, the size of a table file is the available space divided by this value.
const ROOM_FILES: u64 = 256;
/// Minimum table file size. Such a file holds 1 or 2 values of 1 MiB, the largest size that clients usually send.
const FILE_BYTES_MIN: u64 = 2 << 20;

/// Free space, in table files, below which growing writes are rejected.
const FREE_FILES_MIN: u64 = 16;
/// Like [`FREE_FILES_MIN`], for a disk that holds only the log.
const LOG_FREE_FILES_MIN: u64 = 4;
const RESERVE_FILES: u64 = 4;

/// Maximum space kept free for deletes. A delete that needs more is refused unless a quorum has that much room.
pub const DELETES_BYTES_MAX: u64 = 1 << 30;

/// Returns the disk space that the state machine may still need even if no new write is accepted. The result has two
/// parts. Flushing `unflushed_bytes` of entries writes each value twice, to the key's record and to the event. Deleting
/// all keys writes `delete_bytes`.
pub fn owed_bytes(unflushed_bytes: u64, delete_bytes: u64) -> u64 {
    2 * unflushed_bytes + delete_bytes.min(DELETES_BYTES_MAX)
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
    /// Maximum number of concurrent RocksDB compactions in the state machine.
    pub compactions: u64,
    /// Free space below which writes that add data are rejected.
    pub free_bytes_min: u64,
    /// The size of the reserve file.
    pub reserve_bytes: u64,
    /// Whether RocksDB may preallocate the log's files.
    pub allows_fallocate: bool,
}

impl Shares {
    /// Computes the budget of a disk. `room_bytes` is the size of the member's own files plus the disk's free space.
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
            allows_fallocate: true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_kept_free_is_close_to_the_expected_amount_on_small_and_large_disks() {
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
    fn number_of_concurrent_compactions_grows_with_cpu_cores_and_disk_size() {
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
