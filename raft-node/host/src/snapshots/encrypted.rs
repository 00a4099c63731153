//! Writes an encrypted backup file. The plaintext never reaches the backup directory.
//!
//! A member cannot decrypt the file, so it verifies the ciphertext: the disk must return the bytes that were written.
//! It stores their checksum in a hidden file beside the backup, so that the check can be repeated without a private key.

use std::{
    fs::{self, File},
    io::{self, Read as _, Write},
    path::{Path, PathBuf},
    sync::Arc,
};

use aws_lc_rs::digest::{Context, Digest, SHA256};
use bytes::Bytes;
use kv::{View, backup::Export, engine::Engine};
use tokio::time::Instant;

use super::{Backups, Head, NewFile};
use crate::limits;

const READ_BYTES: usize = 1 << 20;

/// A streaming cipher. The archive crate has the implementation, which this crate does not depend on.
pub trait Cipher: Send + 'static {
    /// Adds plaintext, and returns the ciphertext that has become ready.
    fn update(&mut self, plaintext: &[u8]) -> Bytes;
    /// Returns the rest of the ciphertext.
    fn finish(self) -> Bytes;
}

impl Backups {
    /// Like [`Self::save`], but encrypts the file with `cipher`.
    pub async fn save_encrypted<E: Engine>(
        &self,
        latest: impl Fn() -> Arc<View<E>> + Send + 'static,
        path: PathBuf,
        admit: impl FnOnce(Head) -> Result<(), String> + Send + 'static,
        cipher: impl Cipher,
    ) -> Result<Head, String> {
        let save = move |directory: &Path| -> Result<Head, String> {
            let failed = |error: io::Error| format!("{}: {error}", path.display());
            let export = Export::begin(latest, directory, &mut |_| Ok(())).map_err(failed)?;
            let head = super::head(&export);
            admit(head)?;
            let file = EncryptedFile::create(&path, cipher).map_err(failed)?;
            let bytes = super::write(export, file).and_then(EncryptedFile::verify_and_keep);
            Ok(Head {
                bytes: bytes.map_err(failed)?,
                ..head
            })
        };
        let saved = self.run(Instant::now() + limits::BACKUP_WAITS_MAX, save).await;
        let saved = saved.map_err(|error| error.to_string())?.await;
        saved.unwrap_or_else(|_| Err("the member is shutting down".to_owned()))
    }
}

/// A [`NewFile`] that encrypts its input.
struct EncryptedFile<C> {
    file: NewFile,
    path: PathBuf,
    cipher: C,
    /// Checksum of the ciphertext.
    checksum: Context,
}

impl<C: Cipher> EncryptedFile<C> {
    fn create(path: &Path, cipher: C) -> io::Result<Self> {
        Ok(Self {
            file: NewFile::create(path)?,
            path: path.to_owned(),
            cipher,
            checksum: Context::new(&SHA256),
        })
    }

    /// Completes the file, reads it back from the disk, and gives it its final name. Returns its size.
    fn verify_and_keep(mut self) -> io::Result<u64> {
        let rest = self.cipher.finish();
        self.checksum.update(&rest);
        self.file.write_all(&rest)?;
        self.file.sync()?;
        let (found, bytes) = read_back(self.file.part())?;
        if found.as_ref() != self.checksum.finish().as_ref() {
            return Err(io::Error::other(
                "the backup changed between writing and reading it back. Check the disk of --backup-dir",
            ));
        }
        let mut checksum = NewFile::create(&checksum_path(&self.path))?;
        checksum.write_all(checksum_line(&found, &file_name(&self.path)).as_bytes())?;
        checksum.keep()?;
        self.file.keep()?;
        Ok(bytes)
    }
}

impl<C: Cipher> Write for EncryptedFile<C> {
    fn write(&mut self, plaintext: &[u8]) -> io::Result<usize> {
        let ciphertext = self.cipher.update(plaintext);
        self.checksum.update(&ciphertext);
        self.file.write_all(&ciphertext)?;
        Ok(plaintext.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// Returns the file that holds the checksum of the encrypted `backup`.
pub fn checksum_path(backup: &Path) -> PathBuf {
    backup.with_file_name(format!(".{}.sha256", file_name(backup)))
}

/// Formats the checksum of a file as `sha256sum` does.
pub fn checksum_line(checksum: &Digest, file_name: &str) -> String {
    format!("{}  {file_name}\n", hex::encode(checksum))
}

/// Returns whether the encrypted `backup` matches its stored checksum, or `None` if it has none.
pub fn matches_checksum(backup: &Path) -> io::Result<Option<bool>> {
    let (found, _) = read_back(backup)?;
    match fs::read(checksum_path(backup)) {
        Ok(stored) => Ok(Some(stored == checksum_line(&found, &file_name(backup)).as_bytes())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().display().to_string()
}

/// Returns the checksum and the size of a file.
fn read_back(path: &Path) -> io::Result<(Digest, u64)> {
    let mut file = File::open(path)?;
    let (mut checksum, mut buffer, mut bytes) = (Context::new(&SHA256), vec![0; READ_BYTES], 0);
    loop {
        match file.read(&mut buffer) {
            Ok(0) => return Ok((checksum.finish(), bytes)),
            Ok(length) => {
                checksum.update(&buffer[..length]);
                bytes += length as u64;
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt as _;

    use super::*;

    struct Uppercase;

    impl Cipher for Uppercase {
        fn update(&mut self, plaintext: &[u8]) -> Bytes {
            plaintext.to_ascii_uppercase().into()
        }

        fn finish(self) -> Bytes {
            Bytes::from_static(b".")
        }
    }

    #[test]
    fn encrypted_backup_is_kept_only_if_it_reads_back_unchanged() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("backup");
        let written = || {
            let mut file = EncryptedFile::create(&path, Uppercase).unwrap();
            file.write_all(b"data").unwrap();
            file
        };
        let damaged = written();
        let part = File::options().write(true).open(damaged.file.part()).unwrap();
        part.write_all_at(b"x", 1).unwrap();
        let error = damaged.verify_and_keep().unwrap_err();
        assert!(error.to_string().contains("reading it back"), "{error}");
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);

        assert_eq!(written().verify_and_keep().unwrap(), 5);
        assert_eq!(fs::read(&path).unwrap(), b"DATA.");
    }
}
