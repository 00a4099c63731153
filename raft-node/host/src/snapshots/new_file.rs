//! Writes a backup file in small chunks, with an fsync and a pause after each chunk. This avoids delaying the fsyncs of
//! a Raft log on the same disk. The file gets its final name only when it is complete.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use rustix::fs::{Advice, fadvise};

use crate::data_dir::sync_dir;

/// Number of bytes written between two fsyncs. Syncing this much takes a few milliseconds on most disks.
const SYNCED_BYTES: usize = 1 << 20;
/// Maximum pause after an fsync. The writer pauses for as long as the fsync took, up to this limit.
const REST_MAX: Duration = Duration::from_millis(100);

/// A file that is fsynced as it grows. Dropping it without calling [`Self::keep`] deletes the file.
#[derive(Debug)]
pub struct NewFile {
    file: File,
    path: PathBuf,
    part: PathBuf,
    unsynced: usize,
    is_kept: bool,
}

impl NewFile {
    /// Creates `<path>.part`, which [`Self::keep`] renames to `path`.
    pub fn create(path: &Path) -> io::Result<Self> {
        let mut part = path.to_owned().into_os_string();
        part.push(".part");
        let part = PathBuf::from(part);
        // A leftover file would keep its mode.
        drop(fs::remove_file(&part));
        let file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&part)?;
        Ok(Self {
            file,
            path: path.to_owned(),
            part,
            unsynced: 0,
            is_kept: false,
        })
    }

    /// Returns the temporary path.
    pub fn part(&self) -> &Path {
        &self.part
    }

    /// Fsyncs the file and evicts it from the page cache, so that the next read comes from the disk.
    pub fn sync(&self) -> io::Result<()> {
        self.file.sync_all()?;
        // Ignore a failed eviction. Verification then reads from the page cache, which is a weaker but valid check.
        let _ = fadvise(&self.file, 0, None, Advice::DontNeed);
        Ok(())
    }

    /// Like [`Self::keep`], with another final `path` in the same directory.
    pub fn keep_as(mut self, path: &Path) -> io::Result<()> {
        path.clone_into(&mut self.path);
        self.keep()
    }

    /// Durably renames the file to its final path.
    pub fn keep(mut self) -> io::Result<()> {
        self.sync()?;
        fs::rename(&self.part, &self.path)?;
        self.is_kept = true;
        let parent = self.path.parent().filter(|parent| !parent.as_os_str().is_empty());
        sync_dir(parent.unwrap_or(Path::new(".")))
    }
}

impl Write for NewFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = bytes.len().min(SYNCED_BYTES - self.unsynced);
        let written = self.file.write(&bytes[..length])?;
        self.unsynced += written;
        if self.unsynced == SYNCED_BYTES {
            let began = Instant::now();
            self.file.sync_data()?;
            self.unsynced = 0;
            thread::sleep(began.elapsed().min(REST_MAX));
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for NewFile {
    fn drop(&mut self) {
        if !self.is_kept {
            drop(fs::remove_file(&self.part));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;

    #[test]
    fn leftover_part_does_not_pass_on_its_mode() {
        let directory = tempfile::tempdir().unwrap();
        let part = directory.path().join("a.db.part");
        fs::write(&part, "old").unwrap();
        fs::set_permissions(&part, fs::Permissions::from_mode(0o644)).unwrap();
        let _file = NewFile::create(&directory.path().join("a.db")).unwrap();
        assert_eq!(part.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    }
}
