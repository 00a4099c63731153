//! Tracks the free space on a member's disks, and how much of that space new writes may use. Also keeps a preallocated
//! reserve file, which is deleted to free space if another process fills the disk.
//!
//! A disk without free inodes is as full as one without free blocks, so its last inodes limit the free space.
//!
//! The `shares` module computes the thresholds. The replica combines the members' measurements, and decides.

mod shares;

use std::{
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use replica::{FreeSpace, PAUSE_FREE_BYTES};
use rustix::fs::{FallocateFlags, StatVfs, fallocate, statfs, statvfs};
use slog::{Logger, warn};

use self::shares::DiskContents;
pub use self::shares::{DELETES_BYTES_MAX, Shares, owed_bytes};

/// Name of the reserve file, which is created in the directory of the state machine or of the log.
pub(crate) const RESERVE: &str = "RESERVE";

/// Number of free inodes below which they limit the free space. At this number, the limit is above every threshold.
const FEW_INODES: u64 = 4096;
/// Number of free inodes at which a disk counts as full. One flush creates several files at once.
const INODES_KEPT: u64 = 16;
/// The space that each further inode counts as: the smallest table file.
const INODE_BYTES: u64 = 2 << 20;

/// The disks that a member writes to.
pub struct Disks {
    state: Disk,
    /// The disk of the Raft log, or `None` if the log shares the state machine's disk.
    log: Option<Disk>,
}

/// The size of a disk, and the bytes that remain on it until writes that add data are rejected.
#[derive(Clone, Copy, Debug)]
pub struct Headroom {
    pub bytes: u64,
    pub disk_bytes: u64,
    /// Whether the free inodes limit `bytes`.
    pub lacks_inodes: bool,
}

impl Disks {
    /// Finds and measures the disks that hold the `state` and `log` directories. Call this before opening either
    /// directory.
    pub fn find(state: &Path, log: &Path) -> io::Result<Self> {
        let has_own = fs::metadata(state)?.dev() != fs::metadata(log)?.dev();
        let (own, with_state) = if has_own { (Some(log), None) } else { (None, Some(log)) };
        Ok(Self {
            state: Disk::find(state, with_state, DiskContents::State)?,
            log: own.map(|log| Disk::find(log, None, DiskContents::Log)).transpose()?,
        })
    }

    /// Returns the space budgets of the state machine's disk and of the log's disk.
    pub fn shares(&self) -> (Shares, Shares) {
        (self.state.shares, self.log.as_ref().unwrap_or(&self.state).shares)
    }

    /// Returns whether free space on the state machine's disk is below the minimum. The caller should then delete files
    /// that can be recreated.
    pub fn is_short(&self) -> bool {
        free_bytes(&self.state.directory).is_some_and(|free| free < self.state.shares.free_bytes_min)
    }

    /// Returns how many more bytes of writes can be accepted before writes that grow the database must be rejected. The
    /// result excludes `owed_bytes`, the space that earlier writes may still need. It also excludes `pending_bytes`
    /// three times, because a pending value is stored in the log, in the key's record and in the event.
    pub fn left(&mut self, owed_bytes: u64, pending_bytes: u64) -> u64 {
        // The log's copy counts for the state's disk too: two subvolumes of one disk look like two disks.
        let state = self.state.left(owed_bytes + 3 * pending_bytes);
        self.log
            .as_mut()
            .map_or(state, |log| log.left(pending_bytes).min(state))
    }

    /// Returns the headroom of the fullest disk, as [`Self::left`] has last measured it.
    pub fn headroom(&mut self) -> Option<Headroom> {
        let measured = self.all().filter_map(|disk| disk.headroom);
        measured.min_by_key(|headroom| headroom.bytes / (headroom.disk_bytes / 1000).max(1))
    }

    /// Returns how many bytes deletes may write, including those that are not flushed yet. They leave two table files
    /// for the compaction that frees their space, or half of the free space if that is less.
    pub fn delete_room(&self) -> u64 {
        let Some(free) = self.state.usable_bytes() else {
            return u64::MAX;
        };
        let kept = (2 * self.state.shares.file_bytes)
            .min(free / 2)
            .max(PAUSE_FREE_BYTES / 2 * 3);
        free.saturating_sub(kept)
    }

    /// Returns the free space of the state machine's disk, and that of the log's disk if it has its own.
    pub fn free_space(&self, owed_bytes: u64) -> (FreeSpace, Option<FreeSpace>) {
        let of = |disk: &Disk, owed_bytes| FreeSpace {
            bytes: disk.usable_bytes().unwrap_or(u64::MAX),
            low_bytes: disk.shares.free_bytes_min / 2,
            owed_bytes,
        };
        (of(&self.state, owed_bytes), self.log.as_ref().map(|log| of(log, 0)))
    }

    /// Does without reserve files, and takes the file sizes of the smallest disk, which has no spare WAL file either.
    pub fn stop_preallocating(&mut self) {
        for disk in self.all() {
            disk.shares = Shares {
                reserve_bytes: 0,
                allows_fallocate: disk.shares.allows_fallocate,
                ..Shares::of(0, 1, DiskContents::State)
            };
            disk.reserve = Reserve::Unavailable;
        }
    }

    /// Returns whether a reserve file should be created or deleted.
    pub fn want_change(&mut self) -> bool {
        self.all().any(|disk| disk.wants_change())
    }

    /// Creates or deletes reserve files as needed.
    pub fn change(&mut self, logger: &Logger) {
        let due = self.all().filter(|disk| disk.wants_change());
        due.for_each(|disk| disk.change(logger));
    }

    fn all(&mut self) -> impl Iterator<Item = &mut Disk> {
        std::iter::once(&mut self.state).chain(&mut self.log)
    }
}

struct Disk {
    directory: PathBuf,
    shares: Shares,
    headroom: Option<Headroom>,
    reserve: Reserve,
}

/// The state of a reserve file. Unless it is allocated, its size is kept free instead.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reserve {
    Missing,
    Allocated,
    /// The file is turned off, or its allocation has failed. It is not tried again until the next start.
    Unavailable,
}

impl Disk {
    fn find(directory: &Path, with: Option<&Path>, holds: DiskContents) -> io::Result<Self> {
        // Delete the reserve file of an earlier run, because startup may need its space.
        match fs::remove_file(directory.join(RESERVE)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let mut room = measure(directory).map_or(u64::MAX, |stat| free_block_bytes(&stat));
        for directory in [Some(directory), with].into_iter().flatten() {
            room = room.saturating_add(bytes_below(directory)?);
        }
        Ok(Self {
            directory: directory.to_owned(),
            shares: Shares {
                allows_fallocate: !is_btrfs(directory),
                ..Shares::of(room, cores(), holds)
            },
            headroom: None,
            reserve: Reserve::Missing,
        })
    }

    fn left(&mut self, expected_bytes: u64) -> u64 {
        let Some(stat) = measure(&self.directory) else {
            return u64::MAX;
        };
        let free = writable_bytes(&stat);
        // As in the percentage of df, the blocks that are reserved for root do not count.
        let disk_bytes = free_block_bytes(&stat) + stat.f_blocks.saturating_sub(stat.f_bfree) * stat.f_frsize;
        let is_short = self.headroom.is_some_and(|headroom| headroom.bytes == 0);
        // Hysteresis: otherwise a cluster near the threshold would toggle the alarm with every write.
        let min = self.shares.free_bytes_min / 4 * if is_short { 5 } else { 4 };
        let bytes = free.saturating_sub(min + self.missing_reserve_bytes() + expected_bytes);
        self.headroom = Some(Headroom {
            bytes,
            disk_bytes,
            lacks_inodes: free < free_block_bytes(&stat),
        });
        bytes
    }

    /// Returns the free space, including a reserve file that is about to be released.
    fn usable_bytes(&self) -> Option<u64> {
        let (free, reserve) = (free_bytes(&self.directory)?, self.shares.reserve_bytes);
        let is_due = self.reserve == Reserve::Allocated && free < reserve;
        Some(if is_due { free + reserve } else { free })
    }

    fn missing_reserve_bytes(&self) -> u64 {
        match self.reserve {
            Reserve::Allocated => 0,
            Reserve::Missing | Reserve::Unavailable => self.shares.reserve_bytes,
        }
    }

    /// Returns whether the reserve file should be created or deleted.
    fn wants_change(&self) -> bool {
        let Some(free) = free_bytes(&self.directory) else {
            return false;
        };
        let reserve = self.shares.reserve_bytes;
        match self.reserve {
            Reserve::Missing => free >= self.shares.free_bytes_min / 4 * 5 + reserve,
            Reserve::Allocated => free < reserve,
            Reserve::Unavailable => false,
        }
    }

    fn change(&mut self, logger: &Logger) {
        let path = self.directory.join(RESERVE);
        if self.reserve == Reserve::Allocated {
            warn!(logger, "the disk is full: releasing the reserve file"; "path" => %path.display());
            drop(fs::remove_file(path));
            self.reserve = Reserve::Missing;
            return;
        }
        let file = File::create(&path);
        let kept = file.and_then(|file| Ok(fallocate(file, FallocateFlags::empty(), 0, self.shares.reserve_bytes)?));
        self.reserve = match kept {
            Ok(()) => Reserve::Allocated,
            Err(error) => {
                warn!(logger, "cannot allocate the reserve file: keeping its size free instead, which another program can use up";
                    "path" => %path.display(), "error" => %error);
                drop(fs::remove_file(path));
                Reserve::Unavailable
            }
        };
    }
}

/// Deletes the reserve file, which a stopped member does not need.
impl Drop for Disk {
    fn drop(&mut self) {
        if self.reserve == Reserve::Allocated {
            drop(fs::remove_file(self.directory.join(RESERVE)));
        }
    }
}

/// Returns how many bytes can be written to `directory`. If `directory` may share its space with the state directory
/// `state`, the result excludes the space that the member must keep free.
pub fn available_bytes_beside(directory: &Path, state: &Path) -> Option<u64> {
    let free = free_bytes(directory)?;
    let Some(state_disk) = measure(state) else {
        return Some(free);
    };
    let shares = Shares::of(state_disk.f_blocks * state_disk.f_frsize, cores(), DiskContents::State);
    let device = |path| fs::metadata(path).map(|found| found.dev()).ok();
    // Subvolumes, datasets and overlays have device numbers of their own, but report the free space of their pool. The
    // tolerance covers the writes between the two measurements.
    let has_same_free = free.abs_diff(writable_bytes(&state_disk)) <= shares.file_bytes;
    if device(directory) != device(state) && !has_same_free {
        return Some(free);
    }
    Some(free.saturating_sub(shares.free_bytes_min / 4 * 5 + shares.reserve_bytes))
}

/// Returns whether `path` is on btrfs, which keeps a whole preallocated extent for as long as a file uses part of it.
fn is_btrfs(path: &Path) -> bool {
    const BTRFS_SUPER_MAGIC: u32 = 0x9123_683e;
    statfs(path).is_ok_and(|stat| stat.f_type as u32 == BTRFS_SUPER_MAGIC)
}

fn cores() -> u64 {
    std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64)
}

/// Returns the bytes available to this process on the file system of `path`, or `None` if that is unknown.
pub fn free_bytes(path: &Path) -> Option<u64> {
    measure(path).map(|stat| writable_bytes(&stat))
}

/// Returns whether the free inodes of the file system of `path` limit its [`free_bytes`].
pub fn lacks_inodes(path: &Path) -> bool {
    measure(path).is_some_and(|stat| writable_bytes(&stat) < free_block_bytes(&stat))
}

/// Returns the bytes that can be written to new files.
fn writable_bytes(stat: &StatVfs) -> u64 {
    // A file system without a fixed number of inodes, such as btrfs, reports none.
    if stat.f_files == 0 || stat.f_favail >= FEW_INODES {
        return free_block_bytes(stat);
    }
    free_block_bytes(stat).min(stat.f_favail.saturating_sub(INODES_KEPT) * INODE_BYTES)
}

fn free_block_bytes(stat: &StatVfs) -> u64 {
    stat.f_bavail * stat.f_frsize
}

/// Returns `None` for a file system that reports no size, such as ramfs. Its zeros do not mean that it is full.
fn measure(path: &Path) -> Option<StatVfs> {
    statvfs(path).ok().filter(|stat| stat.f_blocks > 0)
}

/// Returns the disk usage of a directory, recursively.
pub fn bytes_below(directory: &Path) -> io::Result<u64> {
    const BLOCK_BYTES: u64 = 512;
    let mut bytes = 0;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let facts = entry.metadata()?;
        bytes += if facts.is_dir() {
            bytes_below(&entry.path())?
        } else {
            facts.blocks() * BLOCK_BYTES
        };
    }
    Ok(bytes)
}
