//! Reads and verifies snapshot files. `snapshot save` writes an etcd database followed by its SHA-256 checksum. A plain
//! copy of an etcd database file, which has no checksum, is also accepted.

use std::{
    fs::File,
    io::{self, Read, Seek, SeekFrom},
    path::{Path, PathBuf},
};

use aws_lc_rs::digest::{Context, SHA256};
use kv::{bolt::Reader, engine::FileError};

use super::CHECKSUM_BYTES;

/// The size of a bbolt database is always a multiple of this value. If a file has 32 extra bytes, those bytes are the
/// checksum.
const SECTOR_BYTES: u64 = 512;
const READ_BYTES: usize = 1 << 20;

/// A snapshot file on disk.
#[derive(Clone, Debug)]
pub struct SnapshotFile {
    path: PathBuf,
    /// The path in messages.
    name: PathBuf,
    /// Size without the checksum.
    bytes: u64,
    has_checksum: bool,
}

impl SnapshotFile {
    /// Reads the file's size and determines whether it has a checksum.
    pub fn find(path: &Path) -> Result<Self, FileError> {
        let found = path
            .metadata()
            .map_err(|error| FileError::refused(path, "opening it", &error))?;
        let bytes = found.len();
        let has_checksum = bytes % SECTOR_BYTES == CHECKSUM_BYTES as u64;
        Ok(Self {
            path: path.to_owned(),
            name: path.to_owned(),
            bytes: if has_checksum {
                bytes - CHECKSUM_BYTES as u64
            } else {
                bytes
            },
            has_checksum,
        })
    }

    /// Makes messages name `original`, of which this file is a temporary copy.
    #[must_use]
    pub fn named(self, original: &Path) -> Self {
        Self {
            name: original.to_owned(),
            ..self
        }
    }

    /// Returns the size of the database, without the checksum.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Reads the whole file and verifies its checksum.
    pub fn verify(&self, mut progress: impl FnMut(usize)) -> Result<(), FileError> {
        if !self.has_checksum {
            // The message starts with etcd's error text, because scripts match on it.
            return Err(FileError::Damaged(format!(
                "snapshot missing hash but --skip-hash-check=false: {} is truncated, or was copied from a running \
                 etcd's database",
                self.name.display()
            )));
        }
        let refused = |error: io::Error| FileError::refused(&self.name, "reading it", &error);
        let mut file = File::open(&self.path).map_err(refused)?;
        let mut sum = Context::new(&SHA256);
        let mut buffer = vec![0; READ_BYTES];
        let mut left = self.bytes;
        while left > 0 {
            let chunk = &mut buffer[..left.min(READ_BYTES as u64) as usize];
            file.read_exact(chunk).map_err(refused)?;
            sum.update(chunk);
            left -= chunk.len() as u64;
            progress(chunk.len());
        }
        let mut expected = [0; CHECKSUM_BYTES];
        file.seek(SeekFrom::Start(self.bytes)).map_err(refused)?;
        file.read_exact(&mut expected).map_err(refused)?;
        let found = sum.finish();
        if found.as_ref() == expected {
            return Ok(());
        }
        Err(FileError::Damaged(format!(
            "expected sha256 {}, got {}: {} has changed since it was saved",
            hex::encode(expected),
            hex::encode(found),
            self.name.display()
        )))
    }

    /// Opens the database in the file.
    pub fn open(&self) -> Result<Reader, FileError> {
        Reader::open(&self.path, self.bytes)
    }
}
