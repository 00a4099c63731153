//! A temporary file for a downloaded or decrypted snapshot. It has no name, so it disappears however the process ends.

use std::{
    fs::File,
    io::{self, Write},
    os::fd::AsRawFd as _,
    path::{Path, PathBuf},
};

/// An unnamed file that only this process can open.
#[derive(Debug)]
pub struct ScratchFile(File);

impl ScratchFile {
    /// Creates the file in `directory`. If that does not exist yet, uses the ancestor in which it would be created.
    pub fn create(directory: &Path) -> io::Result<Self> {
        let existing = directory.ancestors().find(|path| path.is_dir());
        let existing = existing.unwrap_or(Path::new("."));
        tempfile::tempfile_in(existing).map(Self).map_err(|error| {
            let text = format!("cannot create a temporary file in {}: {error}", existing.display());
            io::Error::new(error.kind(), text)
        })
    }

    /// Returns a path that opens the file at its start. It is valid until `self` is dropped.
    pub fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.0.as_raw_fd()).into()
    }
}

impl Write for ScratchFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}
