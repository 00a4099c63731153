//! `<data-dir>/AUDIT`, which carries the audit log's state from one process to the next.
//!
//! ```text
//!   00000000000000000041:e07a...        the last line's head, for an output that is a pipe or has been rotated
//!   lines lost at a stop: at most 3     any number of omissions, until the next Start line has reported them
//! ```
//! The file is not fsynced: a chain that continues from a slightly older line still verifies.

use std::{
    fs::{self, File, OpenOptions},
    io,
    os::unix::fs::{FileExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
};

use super::Head;
use crate::data_dir::{
    AUDIT_HEAD,
    small_file::{check_not_lost, check_not_wiped},
};

/// Length of the first line. It is fixed, so that overwriting it needs no free space and leaves no old bytes.
const HEAD_BYTES: usize = 86;

pub struct HeadFile(PathBuf);

impl HeadFile {
    pub fn of(data_dir: &Path) -> Self {
        Self(data_dir.to_owned())
    }

    pub fn path(&self) -> PathBuf {
        crate::data_dir::pinned::resolve(&self.0).join(AUDIT_HEAD)
    }

    /// Returns the saved head, and the descriptions of the events that the log lacks. A damaged file is such an event.
    pub fn read(&self) -> (Option<Head>, Vec<String>) {
        let bytes = match fs::read(self.path()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return (None, Vec::new()),
            read => read.unwrap_or_default(),
        };
        let text = String::from_utf8_lossy(&bytes);
        let mut lines = text.lines();
        match lines.next().and_then(|line| line.parse().ok()) {
            Some(head) => (Some(head), lines.map(str::to_owned).collect()),
            None => (None, vec![format!("the file {AUDIT_HEAD} was unreadable")]),
        }
    }

    /// Saves this process's first head, and clears the omissions, which its Start line has reported. Fails with
    /// `NotFound` while the first start has not created the directory.
    pub(super) fn save_first(&self, head: Head) -> io::Result<()> {
        let file = self.create()?;
        self.save(head)?;
        file.set_len(HEAD_BYTES as u64)
    }

    /// Saves `head`. Fails with `NotFound` if the directory has been emptied.
    pub fn save(&self, head: Head) -> io::Result<()> {
        let line = format!("{:0>width$}\n", head.to_string(), width = HEAD_BYTES - 1);
        self.open()?.write_all_at(line.as_bytes(), 0)
    }

    /// Leaves the description of missing events for the next Start line.
    pub fn add_omission(&self, text: &str) -> io::Result<()> {
        if self.read().0.is_none() {
            self.save(Head::EMPTY)?;
        }
        let file = self.open()?;
        file.write_all_at(format!("{text}\n").as_bytes(), file.metadata()?.len())
    }

    fn open(&self) -> io::Result<File> {
        check_not_lost()?;
        let existing = OpenOptions::new().write(true).open(self.path());
        existing.or_else(|_| check_not_wiped(&self.path()).and_then(|()| self.create()))
    }

    fn create(&self) -> io::Result<File> {
        let mut options = OpenOptions::new();
        options
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(self.path())
    }
}
