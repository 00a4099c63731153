//! Creates and checks a member's directories: their parent directories, their permissions, and any unrelated files.
//!
//! Unrelated files and loose permissions cause only a warning, because both are common on mounted volumes. Data of
//! another database causes an error. For example, an operator who passes an etcd data directory expects to keep the
//! keys in it. `snapshots::restore` imports etcd's directories before these checks run.

use std::{
    fs::{self, DirBuilder},
    io,
    os::unix::fs::{DirBuilderExt, PermissionsExt},
    path::Path,
};

use super::{entries::WITHOUT_DATA, etcd_blocker::is_etcd_blocker, small_file::sync_dir};
use crate::{Cause, StartError};

/// The file with the head of the audit log. It describes the log, not the data, so it stays when the data is replaced.
pub const AUDIT_HEAD: &str = "AUDIT";
/// The directory with the certificate of `--auto-tls`. It too stays when the data is replaced.
pub const FIXTURES: &str = "fixtures";
/// Suffix of etcd's files after the import.
pub const IMPORTED_SUFFIX: &str = ".imported";
/// Entries that a member creates in its directories, plus `lost+found`.
const OWN: &[&str] = &[
    AUDIT_HEAD,
    FIXTURES,
    "LOCK",
    "FORMAT",
    "FORMAT.tmp",
    "PEERS",
    "PEERS.tmp",
    "WATERMARKS",
    "WATERMARKS.tmp",
    "raft",
    "kv",
    "lost+found",
];
/// The entries of [`OWN`] that are subdirectories. They must be empty if the directory has no FORMAT file.
const OWN_DIRECTORIES: &[&str] = &["raft", "kv"];
/// Entries that identify another program's data directory.
const FOREIGN: &[&str] = &[
    // etcd
    "member",
    "proxy",
    // ZooKeeper
    "version-2",
    // RocksDB and LevelDB
    "CURRENT",
    "PG_VERSION",
    "WiredTiger",
    "appendonlydir",
    "dump.rdb",
    "ibdata1",
];
/// Suffix of etcd's WAL files, which identifies an etcd `--wal-dir`.
const FOREIGN_SUFFIX: &str = ".wal";

/// Creates `dir` with mode 0700 if it does not exist. An existing directory keeps its mode.
pub fn make_directory(dir: &Path) -> Result<(), StartError> {
    match fs::metadata(dir) {
        Ok(_) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(dir)
            .map_err(|error| StartError::unusable(dir, "making it", &error)),
        Err(error) => Err(StartError::unusable(dir, "reading its metadata", &error)),
    }
}

/// Fsyncs every ancestor of `dir`. Otherwise a power failure could lose a parent directory, and the fsynced log with
/// it. Existing ancestors are fsynced too, because an earlier start may have created them and then crashed.
pub fn sync_ancestors(dir: &Path) -> Result<(), StartError> {
    let failed = |level: &Path, error| StartError::unusable(level, "syncing it", &error);
    let real = dir.canonicalize().map_err(|error| failed(dir, error))?;
    for level in real.ancestors().skip(1) {
        match sync_dir(level) {
            // Skip this ancestor. Access is denied or the file system is read-only, so this user cannot have created an
            // entry in it.
            Err(error) if [io::ErrorKind::PermissionDenied, io::ErrorKind::InvalidInput].contains(&error.kind()) => {}
            synced => synced.map_err(|error| failed(level, error))?,
        }
    }
    Ok(())
}

/// Checks that a directory without a FORMAT file is safe to initialize. Fails if the directory holds another program's
/// data, or the data of a member whose FORMAT file is lost. Leftovers of an interrupted first start are accepted.
pub fn check_free(dir: &Path) -> Result<(), StartError> {
    for name in names_except_blocker(dir)? {
        let is_foreign = FOREIGN.contains(&&*name) || name.ends_with(FOREIGN_SUFFIX);
        if is_foreign || (OWN_DIRECTORIES.contains(&&*name) && !is_empty(&dir.join(&name))?) {
            let text = format!(
                "{} is not a dipper data directory: it has no FORMAT file, but contains {name:?}. Use an empty or new \
                 directory (--data-dir, --wal-dir)",
                dir.display()
            );
            return Err(StartError::new(Cause::Foreign, text));
        }
    }
    Ok(())
}

/// Returns warnings about loose permissions and unrelated files in `dir`. Returns no warnings if `dir` does not exist.
pub fn directory_warnings(dir: &Path) -> Vec<String> {
    let mut found = Vec::new();
    let Ok(metadata) = fs::metadata(dir) else { return found };
    let mode = metadata.permissions().mode() & 0o7777;
    if mode & 0o077 != 0 {
        found.push(format!(
            "other users can access it: its mode is {mode:04o}, 0700 is recommended"
        ));
    }
    let strange: Vec<String> = names_except_blocker(dir).unwrap_or_default();
    let strange: Vec<&str> = strange
        .iter()
        .map(String::as_str)
        .filter(|name| !WITHOUT_DATA.contains(name))
        .filter(|name| !OWN.contains(name) && !name.ends_with(IMPORTED_SUFFIX))
        .collect();
    if !strange.is_empty() {
        found.push(format!("it contains unrelated files: {}", strange.join(", ")));
    }
    found
}

/// Returns whether a directory holds nothing but `lost+found`, LOCK, AUDIT, `fixtures`, `proxy` and the files of
/// automatic membership and recovery.
pub fn is_empty_except_lock(dir: &Path) -> Result<bool, StartError> {
    let names = names_except_blocker(dir)?;
    let no_data = [&["lost+found", "LOCK", AUDIT_HEAD, FIXTURES][..], &WITHOUT_DATA].concat();
    Ok(names.iter().all(|name| no_data.contains(&name.as_str())))
}

/// Returns whether a directory is empty or missing.
pub fn is_empty(dir: &Path) -> Result<bool, StartError> {
    match fs::read_dir(dir) {
        Ok(mut entries) => Ok(entries.next().is_none()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(true),
        Err(error) => Err(StartError::unusable(dir, "listing it", &error)),
    }
}

fn names_except_blocker(dir: &Path) -> Result<Vec<String>, StartError> {
    let mut names = names(dir)?;
    names.retain(|name| !is_etcd_blocker(dir, name));
    Ok(names)
}

/// Returns the entry names, sorted so that messages are deterministic.
pub fn names(dir: &Path) -> Result<Vec<String>, StartError> {
    let entries = fs::read_dir(dir).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    let entries = entries.map_err(|error| StartError::unusable(dir, "listing it", &error))?;
    let mut names: Vec<String> = entries
        .iter()
        .map(|entry| entry.file_name().to_string_lossy().into_owned())
        .collect();
    names.sort();
    Ok(names)
}
