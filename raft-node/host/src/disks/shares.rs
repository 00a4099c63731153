//! How a member divides a disk: how large its files may be there, and where growing writes end, so that all others go on.
//!
//! Everything is counted in table files. One has 64 MiB, or a 256th of the room where that is less: a small disk gets
//! small files, and with them small compactions.
//!
//! ```text
//!   |<------------ room: the member's own files, and what is free on their disk ------------>|
//!   | state and log                                        | free space        | reserve file |
//!                                                          ^ growing writes end here
//! ```
//!
//! What is written behind that point, at most, in table files:
//!
//! | | with the state | log alone |
//! |---|---|---|
//! | a compaction: what it reads stays until all of it is written | 12 | |
//! | memtables of the state: what they hold, and deletes, leases and compactions of history | 2 | |
//! | the log: write-ahead logs, and what a flush writes before they go | 2 | 4 |
//! | *free space that is kept* | *16* | *4* |
//! | the reserve file: for who else fills the disk, and for a start on a full one | 4 | 4 |
//!
//! With many cores and much room several compactions run at once, and the room of each is kept.
//!
//! Growing writes end earlier by what is already owed: what was admitted and is not in a file yet, and what a delete of
//! everything would write before anything is given back. That is little for each key, and the whole value where a compaction
//! has dropped the event that made it.
//!
//! Not here: measuring disks (`disks`).

use kv::{RocksOptions, engine::rocks::COMPACTION_FILES_MAX};

use crate::limits::COMPACTIONS_MAX;

/// So many table files are the whole room, where they are smaller than usual.
const ROOM_FILES: u64 = 256;
/// A mebibyte is the largest value that clients send without further ado; a file holds one or two.
const FILE_BYTES_MIN: u64 = 2 << 20;

/// Growing writes end when less than this is free, in table files.
const FREE_FILES_MIN: u64 = 16;
/// The same for a disk that has nothing but the log.
const LOG_FREE_FILES_MIN: u64 = 4;
const RESERVE_FILES: u64 = 4;

/// A delete writes an event, a row by key, one by revision, and what makes the old one void; files share the beginnings of
/// keys.
const DELETE_BYTES: u64 = 160;
/// Where there is room for more than a small disk's worth, a delete of more at once is taken for an exception.
const DELETES_BYTES_MAX: u64 = 1 << 30;

/// What the state owes its disk: `unflushed_bytes` of entries, whose values go to their keys and to their events, and deletes
/// of all `keys`, which write `held_bytes` of values once more.
pub fn owed_bytes(unflushed_bytes: u64, keys: u64, held_bytes: u64) -> u64 {
    2 * unflushed_bytes + (keys * DELETE_BYTES + held_bytes).min(DELETES_BYTES_MAX)
}

/// What a disk is to a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Holds {
    /// The state, and the log where that has no disk of its own.
    State,
    /// Nothing but the log.
    Log,
}

/// The shares of one disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shares {
    /// The size of a table file.
    pub file_bytes: u64,
    /// Compactions of the state that may run at once.
    pub compactions: u64,
    /// Growing writes end when less than this is free.
    pub free_bytes_min: u64,
    /// The size of the reserve file.
    pub reserve_bytes: u64,
}

impl Shares {
    /// Of a disk on which a member has so much room: its own files, and what is free.
    pub(super) fn of(room_bytes: u64, cores: u64, holds: Holds) -> Self {
        let file_bytes = (room_bytes / ROOM_FILES).clamp(FILE_BYTES_MIN, RocksOptions::default().file_bytes);
        let with_room = room_bytes / (ROOM_FILES * file_bytes);
        let compactions = (cores / 2).min(with_room).clamp(1, COMPACTIONS_MAX);
        let free_files_min = match holds {
            Holds::State => FREE_FILES_MIN + (compactions - 1) * COMPACTION_FILES_MAX,
            Holds::Log => LOG_FREE_FILES_MIN,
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
    fn a_small_disk_keeps_most_of_its_room_for_data() {
        for (room, kept_max) in [(200 << 20, 40 << 20), (1200 << 20, 96 << 20), (1 << 40, 1280 << 20)] {
            let Shares {
                free_bytes_min,
                reserve_bytes,
                ..
            } = Shares::of(room, 2, Holds::State);
            let kept = free_bytes_min + reserve_bytes;
            assert!(kept <= kept_max && kept >= kept_max / 10 * 9, "{kept} of {room}");
        }
    }

    #[test]
    fn compactions_run_at_once_where_there_are_cores_and_room_for_each() {
        let of = |gibibytes: u64, cores| {
            let shares = Shares::of(gibibytes << 30, cores, Holds::State);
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
