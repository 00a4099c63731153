//! Finds and validates the files that etcd has left in a member's directories, without changing them.
//!
//! ```text
//! <data-dir>/member/snap/db     the database
//! <data-dir>/member/wal/*.wal   the WAL; with --wal-dir it is <wal-dir>/*.wal
//! ```
//! The `*.snap` files beside the database only repeat the membership, and are not read.

use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
};

use kv::{bolt::Reader, engine::FileError};
use rustix::{
    fs::{FlockOperation, flock},
    io::Errno,
};

use super::{
    Format, MemberPaths,
    directory::{is_empty, names},
    etcd_wal::{RestoredCluster, WalError, read_restored},
};
use crate::{Cause, StartError};

/// etcd's subdirectory of the data directory.
pub const MEMBER: &str = "member";
/// The only WAL segment that a restore writes.
pub const FIRST_SEGMENT: &str = "0000000000000000-0000000000000000.wal";
/// The file that marks an unfinished import. `snapshots/restore/etcd_directory.rs` lists the steps.
pub const IMPORTING: &str = "IMPORTING";

/// The output of `etcdutl snapshot restore`, on which no etcd member has run.
#[derive(Debug)]
pub struct EtcdRestore {
    /// Path of the database file.
    pub database: PathBuf,
    pub cluster: RestoredCluster,
    /// A shared lock on the database. etcd needs an exclusive one to start.
    _lock: File,
}

/// Returns the restore that a start would import, if any. Changes nothing.
pub fn pending_import(data_dir: &Path, wal_dir: Option<&Path>) -> Result<Option<EtcdRestore>, StartError> {
    if !data_dir.join(MEMBER).exists() {
        return Ok(None);
    }
    let format = Format::read(&data_dir.join("FORMAT"))?;
    if format.is_some_and(|format| format.begun) {
        // Some runbooks restore elsewhere and swap only `member/`. Starting with the old data would go unnoticed.
        if !data_dir.join(IMPORTING).exists() && matches!(EtcdRestore::find(data_dir, wal_dir), Ok(Some(_))) {
            return Err(occupied(data_dir));
        }
        return Ok(None);
    }
    let Some(restore) = EtcdRestore::find(data_dir, wal_dir)? else {
        return Ok(None);
    };
    let paths = MemberPaths::of(data_dir, wal_dir);
    for (directory, part) in [(data_dir, &paths.kv), (wal_dir.unwrap_or(data_dir), &paths.raft)] {
        let is_unfinished_first_start = format.is_some() && directory == data_dir;
        if !(directory.join(IMPORTING).exists() || is_unfinished_first_start || is_empty(part)?) {
            return Err(occupied(directory));
        }
    }
    Ok(Some(restore))
}

fn occupied(directory: &Path) -> StartError {
    let text = format!(
        "cannot use {}: it holds a dipper member's data, and there is also a snapshot that etcdutl has restored. To \
         import the snapshot, move FORMAT, PEERS, kv and raft out of the directory. To keep the member's data, move \
         `member` out of the data directory",
        directory.display()
    );
    StartError::new(Cause::Unusable, text)
}

impl EtcdRestore {
    /// Returns `None` if `data_dir` has no etcd database. Fails if etcd's files are damaged or in use, or if a member
    /// has run on them.
    fn find(data_dir: &Path, wal_dir: Option<&Path>) -> Result<Option<Self>, StartError> {
        let database = data_dir.join(MEMBER).join("snap/db");
        let file = match File::open(&database) {
            Ok(file) => file,
            Err(error) if [io::ErrorKind::NotFound, io::ErrorKind::NotADirectory].contains(&error.kind()) => {
                return Ok(None);
            }
            Err(error) => return Err(StartError::unusable(&database, "opening it", &error)),
        };
        // Lock first, so that etcd cannot start after the WAL was read. Report a failure afterwards, because the
        // operator of a running etcd needs the migration commands.
        let locked = flock(&file, FlockOperation::NonBlockingLockShared);
        let cluster = read_wal(data_dir, wal_dir)?;
        match locked {
            Ok(()) => {}
            Err(Errno::WOULDBLOCK) => {
                let text = format!(
                    "{} is in use by another process. Stop etcd, or wait for etcdutl to finish",
                    database.display()
                );
                return Err(StartError::new(Cause::InUse, text));
            }
            Err(error) => return Err(StartError::unusable(&database, "locking it", &error.into())),
        }
        check_database(&database, &file, cluster.members.len() as u64)?;
        Ok(Some(Self {
            database,
            cluster,
            _lock: file,
        }))
    }
}

fn read_wal(data_dir: &Path, wal_dir: Option<&Path>) -> Result<RestoredCluster, StartError> {
    let default = data_dir.join(MEMBER).join("wal");
    for directory in [wal_dir, Some(&default)].into_iter().flatten() {
        let mut segments = if directory.is_dir() {
            names(directory)?
        } else {
            Vec::new()
        };
        segments.retain(|name| name.ends_with(".wal"));
        if segments.is_empty() {
            continue;
        }
        if segments != [FIRST_SEGMENT] {
            return Err(has_run(data_dir));
        }
        let path = directory.join(FIRST_SEGMENT);
        let read = File::open(&path).map_err(WalError::Io).and_then(read_restored);
        return read.map_err(|error| match error {
            WalError::HasRun => has_run(data_dir),
            WalError::Damaged(what) => damaged(&format!("{}: {what}", path.display())),
            WalError::Io(error) => StartError::unusable(&path, "reading it", &error),
        });
    }
    Err(damaged(&format!(
        "there is no WAL in {} (if etcd has a --wal-dir, pass the same one)",
        wal_dir.unwrap_or(&default).display()
    )))
}

/// Checks that the database has applied exactly the WAL's entries. Setting that index is the last step of a restore, so
/// another index means an interrupted restore, or a database and a WAL that do not belong together.
fn check_database(path: &Path, file: &File, last_index: u64) -> Result<(), StartError> {
    let metadata = file.metadata();
    let metadata = metadata.map_err(|error| StartError::unusable(path, "reading its metadata", &error))?;
    let applied = Reader::open(path, metadata.len()).and_then(|database| applied_index(&database));
    match applied {
        Ok(Some(index)) if index == last_index => Ok(()),
        Ok(index) => Err(damaged(&format!(
            "{} is at index {}, but the WAL ends at index {last_index}",
            path.display(),
            index.unwrap_or(0)
        ))),
        Err(FileError::Damaged(what)) => Err(damaged(&what)),
        Err(error) => Err(StartError::refused(&error)),
    }
}

fn applied_index(database: &Reader) -> Result<Option<u64>, FileError> {
    for row in database.rows(b"meta") {
        let (key, value) = row?;
        if key == "consistent_index" {
            return Ok(value[..].try_into().ok().map(u64::from_be_bytes));
        }
    }
    Ok(None)
}

fn damaged(what: &str) -> StartError {
    let text = format!(
        "etcd's data directory is damaged or incomplete, and was not imported: {what}. Restore the snapshot again into \
         an empty directory"
    );
    StartError::new(Cause::DamagedFile, text)
}

/// Returns the error with the commands that migrate an etcd member. The member's own `--initial-cluster` is not filled
/// in: tools such as kubeadm list only the members that existed when this one joined.
fn has_run(data_dir: &Path) -> StartError {
    let text = format!(
        "{dir} is not a dipper data directory: an etcd member has run on it. It was not changed. To migrate, start \
         etcd again, stop its clients, and run `etcdctl snapshot save backup.db`. Then stop etcd, run `dipperctl \
         snapshot restore backup.db --bump-revision 0 --data-dir NEW_DIR --name NAME --initial-cluster ALL_MEMBERS \
         --initial-advertise-peer-urls PEER_URL` for every member with that one file, and start each on its NEW_DIR. \
         If etcd cannot start, restore one member's {dir}/member/snap/db with --skip-hash-check instead of \
         --bump-revision; it may lack the latest writes. To migrate without downtime, see `dipperctl move --help`",
        dir = data_dir.display()
    );
    StartError::new(Cause::Foreign, text)
}
