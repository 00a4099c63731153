//! An undo log for unsynced changes: the bytes that each write replaced, and the previous state of each directory
//! entry.
//!
//! ```text
//!   write(f, 0, "abc")   note [f: offset 0, "", length 0]        fsync(f)     forget the notes of f
//!   create(d/f)          note [created d/f]                      fsync(d)     forget the notes of names in d
//!   rename(d/a, d/b)     note [renamed, and b's old file kept]
//!   lose                 bytes first, then names, newest first
//! ```
//! The writes covered by a failed fsync never become durable: the kernel has marked their pages clean, so a later
//! successful fsync skips them. The FUSE operations are in `serve`.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
    sync::Arc,
};

use checkers::rng::Rng;

const SECTOR: usize = 512;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// All unsynced data is lost.
    All,
    /// A random subset of the unsynced sectors has reached the disk.
    Torn,
}

/// Counts of the data that a power loss discarded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lost {
    pub writes: usize,
    pub bytes: usize,
    pub names: usize,
    /// Unsynced sectors that survived.
    pub kept_sectors: usize,
}

#[derive(Debug)]
pub struct Journal {
    /// Files with unsynced writes, by the inode of the backing file. Each file is kept open so that its inode number is
    /// not reused.
    files: BTreeMap<u64, Unsynced>,
    names: Vec<Change>,
    /// Sequence number of the last write. An fsync covers the writes that were made before the fsync started.
    writes: u64,
    /// The directory that holds removed files until their former parent directory is synced, so that a removal can be
    /// undone.
    removed: PathBuf,
    removals: u64,
}

#[derive(Debug)]
struct Unsynced {
    file: Arc<File>,
    writes: Vec<Write>,
}

#[derive(Debug)]
struct Write {
    number: u64,
    offset: u64,
    /// The bytes that the write replaced. Excludes any part of the write beyond the previous end of the file.
    before: Vec<u8>,
    length: u64,
    file_length_before: u64,
    /// Whether an fsync that covered this write has failed.
    has_failed_sync: bool,
}

#[derive(Debug)]
enum Change {
    Created(PathBuf),
    Removed {
        path: PathBuf,
        kept: PathBuf,
    },
    Renamed {
        from: PathBuf,
        to: PathBuf,
        replaced: Option<PathBuf>,
    },
}

impl Journal {
    pub fn new(removed: PathBuf) -> Self {
        Self {
            files: BTreeMap::new(),
            names: Vec::new(),
            writes: 0,
            removed,
            removals: 0,
        }
    }

    /// Records how to undo a change of the file's length to `length`. Must be called before the change.
    pub fn before_resize(&mut self, file: &Arc<File>, length: u64) -> io::Result<()> {
        let old = file.metadata()?.len();
        if length > old {
            // The new part has no data that could tear, so its last byte stands for all of it.
            self.before_write(file, length - 1, 1)
        } else {
            self.before_write(file, length, old - length)
        }
    }

    /// Records how to undo a write. Must be called before the write.
    pub fn before_write(&mut self, file: &Arc<File>, offset: u64, length: u64) -> io::Result<()> {
        let metadata = file.metadata()?;
        let end = metadata.len().min(offset + length);
        let mut before = vec![0; end.saturating_sub(offset) as usize];
        file.read_exact_at(&mut before, offset)?;
        self.writes += 1;
        self.files
            .entry(metadata.ino())
            .or_insert_with(|| Unsynced {
                file: Arc::clone(file),
                writes: Vec::new(),
            })
            .writes
            .push(Write {
                number: self.writes,
                offset,
                before,
                length,
                file_length_before: metadata.len(),
                has_failed_sync: false,
            });
        Ok(())
    }

    /// Returns the sequence number of the newest write. An fsync that starts now covers all writes up to that number.
    pub fn newest(&self) -> u64 {
        self.writes
    }

    /// Marks the file's writes up to `newest` as durable, except those covered by a failed fsync.
    pub fn synced(&mut self, file: &File, newest: u64) -> io::Result<()> {
        let inode = file.metadata()?.ino();
        if let Some(unsynced) = self.files.get_mut(&inode) {
            unsynced
                .writes
                .retain(|write| write.has_failed_sync || write.number > newest);
            if unsynced.writes.is_empty() {
                self.files.remove(&inode);
            }
        }
        Ok(())
    }

    /// Records a failed fsync: the file's writes up to sequence number `newest` will never become durable, as in Linux.
    pub fn sync_failed(&mut self, file: &File, newest: u64) -> io::Result<()> {
        if let Some(unsynced) = self.files.get_mut(&file.metadata()?.ino()) {
            for write in unsynced.writes.iter_mut().filter(|write| write.number <= newest) {
                write.has_failed_sync = true;
            }
        }
        Ok(())
    }

    pub fn created(&mut self, path: &Path) {
        self.names.push(Change::Created(path.to_owned()));
    }

    /// Removes a file in a way that can be undone.
    pub fn remove_file(&mut self, path: &Path) -> io::Result<()> {
        let kept = self.keep(path)?;
        self.names.push(Change::Removed {
            path: path.to_owned(),
            kept,
        });
        Ok(())
    }

    pub fn rename(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        let replaced = if to.symlink_metadata().is_ok() {
            Some(self.keep(to)?)
        } else {
            None
        };
        fs::rename(from, to)?;
        self.names.push(Change::Renamed {
            from: from.to_owned(),
            to: to.to_owned(),
            replaced,
        });
        Ok(())
    }

    fn keep(&mut self, path: &Path) -> io::Result<PathBuf> {
        self.removals += 1;
        let kept = self.removed.join(self.removals.to_string());
        fs::rename(path, &kept)?;
        Ok(kept)
    }

    /// Marks the entries of `directory` as durable.
    pub fn synced_directory(&mut self, directory: &Path) -> io::Result<()> {
        let (durable, open): (Vec<_>, Vec<_>) = self
            .names
            .drain(..)
            .partition(|change| change.path().parent() == Some(directory));
        self.names = open;
        for change in durable {
            if let Some(kept) = change.kept() {
                discard(kept)?;
            }
        }
        Ok(())
    }

    /// Marks all directory entries as durable, as if every directory had been synced.
    pub fn synced_directories(&mut self) -> io::Result<()> {
        let changes = std::mem::take(&mut self.names);
        changes.iter().filter_map(Change::kept).try_for_each(discard)
    }

    /// Undoes all unsynced changes. With `Loss::Torn`, some sectors survive.
    pub fn lose(&mut self, loss: Loss, rng: &mut Rng) -> io::Result<Lost> {
        let mut lost = Lost::default();
        for unsynced in std::mem::take(&mut self.files).into_values() {
            unsynced.undo(loss, rng, &mut lost)?;
        }
        for change in std::mem::take(&mut self.names).into_iter().rev() {
            lost.names += 1;
            change.undo()?;
        }
        Ok(lost)
    }
}

impl Unsynced {
    fn undo(self, loss: Loss, rng: &mut Rng, lost: &mut Lost) -> io::Result<()> {
        let kept = match loss {
            Loss::All => Vec::new(),
            Loss::Torn => self.some_sectors(rng)?,
        };
        for write in self.writes.iter().rev() {
            lost.writes += 1;
            lost.bytes += write.length as usize;
            self.file.write_all_at(&write.before, write.offset)?;
            self.file.set_len(write.file_length_before)?;
        }
        lost.kept_sectors += kept.len();
        for (offset, bytes) in kept {
            self.file.write_all_at(&bytes, offset)?;
        }
        Ok(())
    }

    /// Randomly chooses the unsynced sectors that survive a torn write. Each sector is chosen independently.
    fn some_sectors(&self, rng: &mut Rng) -> io::Result<Vec<(u64, Vec<u8>)>> {
        let length = self.file.metadata()?.len();
        let mut kept = Vec::new();
        for write in self.writes.iter().filter(|write| !write.has_failed_sync) {
            let end = length.min(write.offset + write.length);
            let mut at = write.offset;
            while at < end {
                let until = end.min((at / SECTOR as u64 + 1) * SECTOR as u64);
                if rng.below(2) == 0 {
                    let mut bytes = vec![0; (until - at) as usize];
                    self.file.read_exact_at(&mut bytes, at)?;
                    kept.push((at, bytes));
                }
                at = until;
            }
        }
        Ok(kept)
    }
}

impl Change {
    /// Returns the changed path. The change becomes durable when the parent directory of this path is synced.
    fn path(&self) -> &Path {
        match self {
            Self::Created(path) | Self::Removed { path, .. } | Self::Renamed { to: path, .. } => path,
        }
    }

    fn kept(&self) -> Option<&Path> {
        match self {
            Self::Created(_) => None,
            Self::Removed { kept, .. } => Some(kept),
            Self::Renamed { replaced, .. } => replaced.as_deref(),
        }
    }

    fn undo(self) -> io::Result<()> {
        match self {
            Self::Created(path) => discard(&path),
            Self::Removed { path, kept } => put_back(&kept, &path),
            Self::Renamed { from, to, replaced } => {
                // Ignore `NotFound`: if another change removed the source directory, the file is gone too.
                if let Err(error) = fs::rename(&to, &from)
                    && error.kind() != io::ErrorKind::NotFound
                {
                    return Err(error);
                }
                replaced.map_or(Ok(()), |kept| put_back(&kept, &to))
            }
        }
    }
}

/// Restores a removed file from `kept` to `path`. Discards the file instead if its directory has been durably removed.
fn put_back(kept: &Path, path: &Path) -> io::Result<()> {
    match fs::rename(kept, path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => discard(kept),
        done => done,
    }
}

/// Removes a file or directory. A missing path is not an error.
fn discard(path: &Path) -> io::Result<()> {
    let is_directory = path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir());
    let removed = if is_directory {
        fs::remove_dir_all(path)
    } else {
        fs::remove_file(path)
    };
    match removed {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::OpenOptions;

    struct Fixture(tempfile::TempDir, Journal);

    impl Fixture {
        fn new() -> Self {
            let directory = tempfile::tempdir().unwrap();
            fs::create_dir(directory.path().join("removed")).unwrap();
            let journal = Journal::new(directory.path().join("removed"));
            Self(directory, journal)
        }

        fn path(&self, name: &str) -> PathBuf {
            self.0.path().join(name)
        }

        fn create(&mut self, name: &str, bytes: &[u8]) -> Arc<File> {
            let path = self.path(name);
            let mut options = OpenOptions::new();
            let file = Arc::new(
                options
                    .create(true)
                    .truncate(false)
                    .read(true)
                    .write(true)
                    .open(&path)
                    .unwrap(),
            );
            self.1.created(&path);
            self.1.before_write(&file, 0, bytes.len() as u64).unwrap();
            file.write_all_at(bytes, 0).unwrap();
            file
        }

        fn lose(&mut self, loss: Loss) -> Lost {
            self.1.lose(loss, &mut Rng::new(3)).unwrap()
        }
    }

    #[test]
    fn power_loss_keeps_only_synced_data() {
        let mut fixture = Fixture::new();
        let kept = fixture.create("kept", b"old");
        let newest = fixture.1.newest();
        fixture.1.synced(&kept, newest).unwrap();
        fixture.1.synced_directory(fixture.0.path()).unwrap();
        fixture.1.before_write(&kept, 1, 5).unwrap();
        kept.write_all_at(b"newer", 1).unwrap();
        fixture.create("lost", b"x");
        let lost = fixture.lose(Loss::All);
        assert_eq!(fs::read(fixture.path("kept")).unwrap(), b"old");
        assert!(!fixture.path("lost").exists());
        assert_eq!((lost.writes, lost.bytes, lost.names), (2, 6, 1));
    }

    #[test]
    fn syncing_all_directories_persists_entries_but_not_file_contents() {
        let mut fixture = Fixture::new();
        let directory = fixture.path("d");
        fs::create_dir(&directory).unwrap();
        fixture.1.created(&directory);
        fixture.create("d/a", b"A");
        fixture.create("b", b"B");
        fixture.1.remove_file(&fixture.path("b")).unwrap();
        fixture.1.synced_directories().unwrap();
        fixture.create("d/late", b"x");
        fixture.lose(Loss::All);
        assert_eq!(fs::read(directory.join("a")).unwrap(), b"");
        assert!(!fixture.path("b").exists() && !directory.join("late").exists());
        assert_eq!(fs::read_dir(fixture.path("removed")).unwrap().count(), 0);
    }

    #[test]
    fn power_loss_after_unsynced_rename_restores_both_files() {
        let mut fixture = Fixture::new();
        for (name, bytes) in [("a", b"A"), ("b", b"B")] {
            let file = fixture.create(name, bytes);
            let newest = fixture.1.newest();
            fixture.1.synced(&file, newest).unwrap();
        }
        fixture.1.synced_directory(fixture.0.path()).unwrap();
        fixture.1.rename(&fixture.path("a"), &fixture.path("b")).unwrap();
        assert_eq!(fs::read(fixture.path("b")).unwrap(), b"A");
        fixture.lose(Loss::All);
        assert_eq!(fs::read(fixture.path("a")).unwrap(), b"A");
        assert_eq!(fs::read(fixture.path("b")).unwrap(), b"B");
    }

    #[test]
    fn durably_removed_directory_stays_removed_with_its_files() {
        let mut fixture = Fixture::new();
        let directory = fixture.path("d");
        fs::create_dir(&directory).unwrap();
        fixture.1.created(&directory);
        fixture.create("d/f", b"x");
        fixture.1.synced_directory(&directory).unwrap();
        fixture.1.remove_file(&directory.join("f")).unwrap();
        fixture.1.remove_file(&directory).unwrap();
        fixture.1.synced_directory(fixture.0.path()).unwrap();
        fixture.lose(Loss::All);
        assert!(!directory.exists());
        assert_eq!(fs::read_dir(fixture.path("removed")).unwrap().count(), 0);
    }

    #[test]
    fn power_loss_drops_data_whose_fsync_failed_even_if_a_later_fsync_succeeded() {
        let mut fixture = Fixture::new();
        let file = fixture.create("f", b"x");
        let newest = fixture.1.newest();
        fixture.1.sync_failed(&file, newest).unwrap();
        fixture.1.synced(&file, newest).unwrap();
        fixture.1.synced_directory(fixture.0.path()).unwrap();
        fixture.lose(Loss::All);
        assert_eq!(fs::read(fixture.path("f")).unwrap(), b"");
    }

    #[test]
    fn power_loss_undoes_a_resize_and_does_not_count_preallocated_space_as_data() {
        for (length, lost_bytes) in [(1, 2), (1 << 20, 1)] {
            let mut fixture = Fixture::new();
            let file = fixture.create("f", b"old");
            let newest = fixture.1.newest();
            fixture.1.synced(&file, newest).unwrap();
            fixture.1.synced_directory(fixture.0.path()).unwrap();
            fixture.1.before_resize(&file, length).unwrap();
            file.set_len(length).unwrap();
            assert_eq!(fixture.lose(Loss::All).bytes, lost_bytes);
            assert_eq!(fs::read(fixture.path("f")).unwrap(), b"old");
        }
    }

    #[test]
    fn torn_write_keeps_or_loses_each_sector_as_a_whole() {
        let mut fixture = Fixture::new();
        let bytes: Vec<u8> = (0..SECTOR * 64).map(|at| (at / SECTOR) as u8 + 1).collect();
        fixture.create("f", &bytes);
        fixture.1.synced_directory(fixture.0.path()).unwrap();
        let lost = fixture.lose(Loss::Torn);
        let left = fs::read(fixture.path("f")).unwrap();
        assert!(lost.kept_sectors > 10 && lost.kept_sectors < 54, "{lost:?}");
        for (sector, bytes) in left.chunks(SECTOR).enumerate() {
            let whole = bytes.iter().all(|byte| usize::from(*byte) == sector + 1);
            let none = bytes.iter().all(|byte| *byte == 0);
            assert!(whole || none, "sector {sector} is half");
        }
    }
}
