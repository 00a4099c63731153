//! Turns a directory that `etcdutl snapshot restore` has made into a member's directory, safely across crashes.
//!
//! ```text
//! step                                      next start finds       recovery
//! 1 IMPORTING, in each directory            no FORMAT              start over
//! 2 raft/ and kv/ recreated and filled      no FORMAT, IMPORTING   start over
//! 3 FORMAT                                  FORMAT, IMPORTING      continue with step 4
//! 4 etcd's files renamed to *.imported      the same               continue with step 4
//! 5 IMPORTING removed                       a member               none
//! ```
//! IMPORTING tells a partial import, which may be deleted, from the data of a member whose FORMAT file is lost. Step 4
//! keeps etcd's files, but ensures that they are never used again: they are stale after the first write.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use super::directory::Restoring;
use crate::{
    StartError,
    data_dir::{
        DataDirLock, MemberPaths, check_separate,
        directory::{IMPORTED_SUFFIX, make_directory, sync_ancestors},
        etcd_files::{EtcdRestore, FIRST_SEGMENT, IMPORTING, MEMBER, pending_import},
        format::Format,
        lock_directory, small_file,
    },
};

/// Maximum number of imports whose etcd files one directory keeps.
const IMPORTS_KEPT_MAX: usize = 100;

/// Runs step 1 and prepares step 2, if there is a restore to import. [`Restoring::finish`] is step 3.
pub fn begin_import<'a>(
    data_dir: &'a Path,
    wal_dir: Option<&'a Path>,
) -> Result<Option<(EtcdRestore, Restoring<'a>)>, StartError> {
    // Check before locking too, so that a refused directory does not get a LOCK file.
    if pending_import(data_dir, wal_dir)?.is_none() {
        return Ok(None);
    }
    let lock = lock_all(data_dir, wal_dir)?;
    let Some(restore) = pending_import(data_dir, wal_dir)? else {
        return Ok(None);
    };
    for directory in [Some(data_dir), wal_dir].into_iter().flatten() {
        sync_ancestors(directory)?;
        let marker = directory.join(IMPORTING);
        small_file::replace(&marker, "dipper is importing etcd's files\n")
            .map_err(|error| StartError::unusable(&marker, "writing it", &error))?;
    }
    let restoring = Restoring::in_locked(MemberPaths::of(data_dir, wal_dir), lock)?;
    Ok(Some((restore, restoring)))
}

/// Runs steps 4 and 5 if they are due. Returns the new paths of the files that this call renamed.
pub fn finish_import(data_dir: &Path, wal_dir: Option<&Path>) -> Result<Vec<PathBuf>, StartError> {
    if !data_dir.join(IMPORTING).exists() {
        return Ok(Vec::new());
    }
    let _lock = lock_all(data_dir, wal_dir)?;
    let mut renamed = Vec::new();
    // Without FORMAT, the operator has removed etcd's files after an interrupted import. Only the markers must go.
    let format = Format::read(&data_dir.join("FORMAT"))?.filter(|format| format.begun);
    if let Some(format) = &format {
        // A mistyped --wal-dir must neither touch another member's files nor leave a marker in the right directory.
        MemberPaths::of(data_dir, wal_dir).check_log_present(format)?;
    }
    // The data directory is last, because its marker makes the next start come back here.
    let directories = wal_dir.map(|wal_dir| (wal_dir, FIRST_SEGMENT));
    for (directory, name) in directories.into_iter().chain([(data_dir, MEMBER)]) {
        let failed = |error| StartError::unusable(directory, "setting etcd's files aside", &error);
        if format.is_some() {
            renamed.extend(set_aside(directory, name).map_err(failed)?);
            small_file::sync_dir(directory).map_err(failed)?;
        }
        match fs::remove_file(directory.join(IMPORTING)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(failed(error)),
            _ => small_file::sync_dir(directory).map_err(failed)?,
        }
    }
    Ok(renamed)
}

/// Renames `name`, if it exists, without replacing the files of an earlier import.
fn set_aside(directory: &Path, name: &str) -> io::Result<Option<PathBuf>> {
    if !directory.join(name).try_exists()? {
        return Ok(None);
    }
    let mut candidates = (1..=IMPORTS_KEPT_MAX).map(|number| match number {
        1 => directory.join(format!("{name}{IMPORTED_SUFFIX}")),
        _ => directory.join(format!("{name}.{number}{IMPORTED_SUFFIX}")),
    });
    let free = candidates.find(|path| !path.exists());
    let free = free.ok_or_else(|| io::Error::other(format!("delete some of the *{IMPORTED_SUFFIX} files")))?;
    fs::rename(directory.join(name), &free)?;
    Ok(Some(free))
}

fn lock_all(data_dir: &Path, wal_dir: Option<&Path>) -> Result<DataDirLock, StartError> {
    let mut files = vec![lock_directory(data_dir)?];
    if let Some(wal_dir) = wal_dir {
        make_directory(wal_dir)?;
        check_separate(data_dir, wal_dir)?;
        files.push(lock_directory(wal_dir)?);
    }
    Ok(DataDirLock { files })
}
