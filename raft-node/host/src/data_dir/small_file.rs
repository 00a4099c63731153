//! Reads and atomically replaces small files such as FORMAT and PEERS.
//!
//! The last line of a file is a CRC of the preceding lines. A file is written under a temporary name, fsynced and
//! renamed, and then its directory is fsynced. The Raft log's MARK file uses a cheaper method, because it changes
//! often.

use std::{
    fs::{File, OpenOptions},
    io::{self, Read, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use crate::{Cause, StartError, limits::SMALL_FILE_BYTES_MAX};

/// Atomically replaces the contents of `path` with `body`. After this returns, the new contents survive a crash.
pub fn replace(path: &Path, body: &str) -> io::Result<()> {
    check_not_lost()?;
    let temporary = temporary(path);
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&temporary)?;
    write!(file, "{body}{}", crc_line(body))?;
    file.sync_all()?;
    std::fs::rename(&temporary, path)?;
    sync_dir(path.parent().unwrap_or(Path::new(".")))
}

/// Replaces a file in the directory of a running member, unless [`check_not_wiped`] fails.
pub fn update(path: &Path, body: &str) -> io::Result<()> {
    check_not_wiped(path)?;
    replace(path, body)
}

/// Fails with `NotFound` if the member's directory that should hold `path` has been emptied. `kubeadm reset` does that
/// before it stops the member, and `kubeadm join` refuses a directory in which a file has reappeared.
pub fn check_not_wiped(path: &Path) -> io::Result<()> {
    if path.with_file_name("LOCK").try_exists()? || path.with_file_name("FORMAT").try_exists()? {
        return Ok(());
    }
    let text = "the data directory was emptied while the member was running. Replace the member";
    Err(io::Error::new(io::ErrorKind::NotFound, text))
}

/// Fails with `NotFound` if the running member has lost its files. Those in its directories may be a restored copy's.
pub fn check_not_lost() -> io::Result<()> {
    crate::data_dir::lost_files::find().map_or(Ok(()), |loss| Err(io::Error::new(io::ErrorKind::NotFound, loss)))
}

/// Returns the temporary path that is used while `path` is being written. A crash may leave the temporary file behind.
pub fn temporary(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".tmp");
    name.into()
}

/// Fsyncs `dir`, so that files created or renamed in it survive a crash.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Returns the file's text including the CRC line, or `None` if the file does not exist.
pub fn read(path: &Path) -> Result<Option<String>, StartError> {
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(StartError::unusable(path, "opening it", &error)),
    };
    let mut bytes = Vec::new();
    file.take(SMALL_FILE_BYTES_MAX + 1)
        .read_to_end(&mut bytes)
        .map_err(|error| StartError::unusable(path, "reading it", &error))?;
    if bytes.len() as u64 > SMALL_FILE_BYTES_MAX {
        return Err(damaged(path, "it is far too large"));
    }
    String::from_utf8(bytes)
        .map(Some)
        .map_err(|_| damaged(path, "it is not text"))
}

/// Verifies the CRC and returns the text without the CRC line.
pub fn verified<'a>(path: &Path, text: &'a str) -> Result<&'a str, StartError> {
    let body = text.rfind("crc: ").map_or("", |at| &text[..at]);
    if text.len() > body.len() && text[body.len()..] == crc_line(body) {
        return Ok(body);
    }
    Err(damaged(path, "its checksum is wrong"))
}

/// Returns the startup error for a corrupt file.
pub fn damaged(path: &Path, what: &str) -> StartError {
    let path = path.display();
    let text = format!(
        "{path} is damaged: {what}. This member cannot verify its identity; restore the file from a copy, or replace \
         the member"
    );
    StartError::new(Cause::DamagedFile, text)
}

fn crc_line(body: &str) -> String {
    format!("crc: {:08x}\n", crc32fast::hash(body.as_bytes()))
}
