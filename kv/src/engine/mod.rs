//! The storage interface of the state machine: ordered byte maps (column families), atomic write batches, consistent
//! snapshots and explicit flushes.
//!
//! An engine knows nothing about user keys or revisions. `rocks` is the engine of a real member, and `memory` that of
//! the simulator. `tests/store/engines.rs` tests both against the same contract.
//!
//! `codec` compresses large values, `checkpoint` reads the applied index from written files, and `file_error` tells
//! damaged files from operating system failures.
//!
//! Reads and writes panic on a disk error instead of returning it, so a caller cannot ignore one. On a full disk, the
//! writes of a running member wait instead (`space_wait`).

mod checkpoint;
pub(crate) mod codec;
mod file_error;
pub mod memory;
pub mod rocks;
mod space_wait;

pub(crate) use self::file_error::corrupt;
pub use self::{
    checkpoint::{checkpoint, flushed, members},
    file_error::FileError,
    space_wait::{SpaceWait, WhenFull, is_disk_full},
};
use bytes::Bytes;
use std::{
    fs::{self, OpenOptions},
    io,
    ops::ControlFlow,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

/// A column family: one of the engine's ordered maps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Family {
    /// Maps each live key to its latest record. Records are overwritten in place.
    Cur,
    /// Maps each revision and sub-revision to the event for that change. Events are appended and rarely rewritten.
    Ev,
    /// Maps each deleted key to the revision of its delete (a tombstone), until that revision is compacted.
    Gone,
    /// All other rows, such as the applied index, leases, users and the membership. See `format::layout`.
    Meta,
    /// Holds large values, which rows of `cur` and `ev` refer to.
    Val,
}

impl Family {
    /// All column families, in discriminant order.
    pub const ALL: [Self; 5] = [Self::Cur, Self::Ev, Self::Gone, Self::Meta, Self::Val];

    /// Returns the name used on disk.
    pub fn name(self) -> &'static str {
        match self {
            Self::Cur => "cur",
            Self::Ev => "ev",
            Self::Gone => "gone",
            Self::Meta => "meta",
            Self::Val => "val",
        }
    }
}

/// One change of a [`Batch`].
#[derive(Clone, Debug)]
pub enum Op {
    /// Sets a record.
    Put(Family, Bytes, Bytes),
    /// Removes a record if it exists.
    Delete(Family, Bytes),
}

/// Changes that become visible together, applied in order.
#[derive(Clone, Debug, Default)]
pub struct Batch {
    ops: Vec<Op>,
}

impl Batch {
    /// Creates a batch with capacity for `changes` operations.
    pub(crate) fn with_capacity(changes: usize) -> Self {
        let ops = Vec::with_capacity(changes);
        Self { ops }
    }

    /// Sets a record.
    pub fn put(&mut self, family: Family, key: Bytes, value: Bytes) {
        self.ops.push(Op::Put(family, key, value));
    }

    /// Removes a record if it exists.
    pub fn delete(&mut self, family: Family, key: Bytes) {
        self.ops.push(Op::Delete(family, key));
    }

    /// Returns the operations in order.
    pub fn ops(&self) -> &[Op] {
        &self.ops
    }

    /// Returns whether the batch has no operations.
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }
}

/// A key and its record, as yielded by a scan.
pub type Row = (Bytes, Bytes);

/// Read access to ordered records: a snapshot, possibly overlaid with unwritten changes.
pub trait Rows {
    /// Returns the record of `key`.
    fn get(&self, family: Family, key: &[u8]) -> Option<Bytes>;

    /// Returns the records of `keys`, which must be sorted.
    fn get_all(&self, family: Family, keys: &[Bytes]) -> Vec<Option<Bytes>> {
        keys.iter().map(|key| self.get(family, key)).collect()
    }

    /// Returns the records with `from <= key < to` in order. A `to` of `None` is unbounded. Several records may share
    /// one buffer, so copy a record before keeping it for a long time.
    fn scan<'a>(&'a self, family: Family, from: &'a [u8], to: Option<&'a [u8]>) -> impl Iterator<Item = Row> + 'a;

    /// Calls `see` with each record that [`Rows::scan`] would yield, without copying the record. Stops when `see`
    /// returns `Break`.
    fn visit(
        &self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
        mut see: impl FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) {
        for (key, row) in self.scan(family, from, to) {
            if see(&key, &row).is_break() {
                return;
            }
        }
    }

    /// Returns the keys that a scan would yield.
    fn keys<'a>(&'a self, family: Family, from: &'a [u8], to: Option<&'a [u8]>) -> impl Iterator<Item = Bytes> + 'a {
        self.scan(family, from, to).map(|(key, _)| key)
    }

    /// Returns the number of records that a scan would yield.
    fn count(&self, family: Family, from: &[u8], to: Option<&[u8]>) -> usize {
        let mut count = 0;
        self.visit(family, from, to, |_, _| {
            count += 1;
            ControlFlow::Continue(())
        });
        count
    }
}

/// The result of a read that must not touch the disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cached<T = Bytes> {
    /// The result was available in memory.
    Hit(Option<T>),
    /// The read may have to wait for the disk.
    Miss,
}

/// A consistent point-in-time view of all column families.
pub trait Snapshot: Rows + Clone + Send + Sync + 'static {
    /// Looks up a record without waiting for the disk.
    fn get_cached(&self, family: Family, key: &[u8]) -> Cached;

    /// Looks up `keys` like [`Rows::get_all`], but does not fill the block cache, so a bulk read causes no evictions.
    fn get_once(&self, family: Family, keys: &[Bytes]) -> Vec<Option<Bytes>> {
        self.get_all(family, keys)
    }

    /// Visits every record with `from <= key` without filling the cache.
    fn visit_once(&self, family: Family, from: &[u8], see: impl FnMut(&[u8], &[u8]) -> ControlFlow<()>) {
        self.visit(family, from, None, see);
    }
}

/// Obsolete files that still occupy disk space. They are removed in small steps, because unlinking a 16 MiB file delays
/// WAL fsyncs by 10 ms, and unlinking hundreds delays them by seconds.
///
/// If this value is dropped early, the next [`Engine::reclaim`] returns the engine's remaining files again.
#[derive(Debug)]
#[must_use = "disk space is freed only by `step` or `remove`"]
pub struct ObsoleteFiles {
    /// The paths to remove, processed from last to first. A directory is listed before its files, so it is removed
    /// after them.
    files: Vec<PathBuf>,
    /// Remaining number of times that `step` may postpone deleting a file that a reader uses. A reader is an old
    /// snapshot or a checkpoint that is being sent.
    wait_steps: u32,
}

impl ObsoleteFiles {
    /// Number of bytes that one step truncates from a file.
    const STEP_BYTES: u64 = 1 << 20;
    const WAIT_STEPS_MAX: u32 = 2_000;

    /// Creates a list of `files` to remove.
    pub fn new(files: Vec<PathBuf>) -> Self {
        let wait_steps = Self::WAIT_STEPS_MAX;
        Self { files, wait_steps }
    }

    /// Creates a list that removes the directory `path` and all its contents. Files that have other hard links are
    /// unlinked without being truncated.
    pub fn directory(path: &Path) -> io::Result<Self> {
        let mut files = vec![path.to_owned()];
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                files.extend(Self::directory(&entry.path())?.files);
            } else {
                files.push(entry.path());
            }
        }
        Ok(Self { files, wait_steps: 0 })
    }

    /// Returns whether no files are left.
    pub fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    /// Truncates the next file by 1 MiB, or removes the file. If removal fails, the file is left for the next
    /// [`Engine::reclaim`].
    pub fn step(&mut self) {
        let Some(path) = self.files.last() else { return };
        let Ok(found) = fs::metadata(path) else {
            self.files.pop();
            return;
        };
        if found.is_dir() {
            drop(fs::remove_dir(path));
            self.files.pop();
            return;
        }
        // A reader holds its own hard link to the file, so a file with several links must not be truncated.
        let has_reader = found.nlink() > 1;
        if has_reader && self.wait_steps > 0 {
            self.wait_steps -= 1;
            // The other files go first. A list that waits has no directories, so its order is free.
            self.files.rotate_right(1);
            return;
        }
        let rest = found.len().saturating_sub(Self::STEP_BYTES);
        let is_shorter = !has_reader && rest > 0 && shorten(path, rest).is_ok();
        if !is_shorter {
            drop(fs::remove_file(path));
            self.files.pop();
        }
    }

    /// Removes all files immediately.
    pub fn remove(self) {
        for path in self.files.iter().rev() {
            drop(fs::remove_file(path).or_else(|_| fs::remove_dir(path)));
        }
    }
}

fn shorten(path: &Path, length: u64) -> io::Result<()> {
    OpenOptions::new().write(true).open(path)?.set_len(length)
}

/// An ordered key-value store, on disk or in memory. Clones are handles to the same store.
pub trait Engine: Clone + Send + Sync + 'static {
    /// The engine's snapshot type.
    type Snapshot: Snapshot;

    /// Takes a snapshot of all column families. This is cheap.
    fn snapshot(&self) -> Self::Snapshot;

    /// Returns the latest record of `key`.
    fn get(&self, family: Family, key: &[u8]) -> Option<Bytes>;

    /// Returns the latest records of `keys`, which must be sorted.
    fn multi_get(&self, family: Family, keys: &[Bytes]) -> Vec<Option<Bytes>>;

    /// Applies all changes of `batch` atomically. The changes become durable with the next [`Engine::flush`].
    fn write(&self, batch: &Batch);

    /// Makes all previous writes durable, atomically across column families.
    fn flush(&self);

    /// Returns the record that would survive a crash now.
    fn get_persisted(&self, family: Family, key: &[u8]) -> Option<Bytes>;

    /// Does the slow part of [`Engine::reclaim`] in advance. Call this method first, then `flush`, then `reclaim`.
    fn prepare_reclaim(&self, family: Family, last: &[u8]);

    /// Frees the disk space of the records whose keys are at most `last`. Those records may disappear even from open
    /// snapshots. Only whole files are dropped, without being read, so some of the records may remain until later.
    ///
    /// The caller must first flush the state that makes these records obsolete.
    fn reclaim(&self, family: Family, last: &[u8]) -> ObsoleteFiles;

    /// Flushes, and frees the space of the deleted records from the key `from` on. Blocks until the engine has no more
    /// background work.
    fn purge(&self, _family: Family, _from: &[u8]) {
        self.flush();
    }

    /// Creates a checkpoint of all previous writes in a new `directory`, in time independent of the data size.
    fn checkpoint(&self, directory: &Path) -> Result<(), String>;

    /// Reads a record from the checkpoint that [`Engine::checkpoint`] created in `directory`.
    fn get_in_checkpoint(&self, _directory: &Path, family: Family, key: &[u8]) -> Result<Option<Bytes>, String> {
        // This default reads the flushed state instead of the checkpoint. The two are equal only if the engine's single
        // writer thread waits for the checkpoint.
        Ok(self.get_persisted(family, key))
    }

    /// Returns the size on disk, or in memory for an engine without a disk. May wait for the disk.
    fn disk_bytes(&self) -> u64;

    /// Returns whether a clone or a snapshot still uses the engine's files. If not, dropping this handle closes them.
    fn is_shared(&self) -> bool {
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(directory: &Path, name: &str) -> PathBuf {
        let path = directory.join(name);
        fs::write(&path, vec![1; 2 * ObsoleteFiles::STEP_BYTES as usize + 1]).expect("the directory is there");
        path
    }

    #[test]
    fn obsolete_file_is_truncated_gradually_before_it_is_deleted() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = file(directory.path(), "a");
        let mut obsolete = ObsoleteFiles::new(vec![directory.path().join("gone"), path.clone()]);
        let mut lengths = Vec::new();
        while !obsolete.is_empty() {
            obsolete.step();
            lengths.extend(fs::metadata(&path).map(|found| found.len()));
        }
        assert_eq!(lengths, [ObsoleteFiles::STEP_BYTES + 1, 1]);
    }

    #[test]
    fn obsolete_directory_is_removed_without_truncating_hard_linked_files() {
        let parent = tempfile::tempdir().expect("a directory");
        let directory = parent.path().join("old");
        fs::create_dir(&directory).expect("a new directory");
        let kept = parent.path().join("kept");
        fs::hard_link(file(&directory, "a"), &kept).expect("a hard link");
        fs::create_dir(directory.join("within")).expect("a new directory");
        file(&directory.join("within"), "b");
        let mut obsolete = ObsoleteFiles::directory(&directory).expect("the path exists");
        while !obsolete.is_empty() {
            obsolete.step();
        }
        assert!(!directory.exists());
        assert_eq!(
            fs::metadata(kept).expect("the other hard link remains").len(),
            2 * ObsoleteFiles::STEP_BYTES + 1
        );
    }

    #[test]
    fn hard_linked_files_are_not_truncated() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = file(directory.path(), "a");
        let read = directory.path().join("read");
        fs::hard_link(&path, &read).expect("a hard link");
        let mut obsolete = ObsoleteFiles::new(vec![path.clone()]);
        for _ in 0..ObsoleteFiles::WAIT_STEPS_MAX {
            obsolete.step();
        }
        assert!(path.exists(), "removal waits for the reader");
        obsolete.step();
        assert!(obsolete.is_empty() && !path.exists());
        assert_eq!(
            fs::metadata(read).expect("the reader's hard link remains").len(),
            2 * ObsoleteFiles::STEP_BYTES + 1
        );
    }

    #[test]
    fn file_with_a_reader_does_not_delay_the_other_files() {
        let directory = tempfile::tempdir().expect("a directory");
        let paths = ["a", "read", "b"].map(|name| file(directory.path(), name));
        fs::hard_link(&paths[1], directory.path().join("link")).expect("a hard link");
        let mut obsolete = ObsoleteFiles::new(paths.to_vec());
        for _ in 0..10 {
            obsolete.step();
        }
        assert_eq!(paths.map(|path| path.exists()), [false, true, false]);
    }
}
