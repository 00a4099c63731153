//! Runs the startup checks on a member's directories as a dry run: no file is created or written, and no lock is kept.

use std::{
    fs::{self, File},
    io,
    path::{self, Component, Path, PathBuf},
};

use rustix::{
    fs::{Access, AtFlags, CWD, FlockOperation, StatxFlags, access, flock, statfs, statx},
    io::Errno,
};

use super::{Format, KnownPeers, MemberPaths, check_free, check_names, check_separate, in_use, pending_import};
use crate::{Cause, ClusterId, MemberId, StartError};

/// Runs the startup checks on the directories. Returns the member ID and cluster ID stored there, or `None` if no
/// member has been initialized yet. An error is the same error that startup would report, except that of [`check_lock`].
pub fn check(data_dir: &Path, wal_dir: Option<&Path>) -> Result<Option<(MemberId, ClusterId)>, StartError> {
    for directory in [Some(data_dir), wal_dir].into_iter().flatten() {
        check_access(directory)?;
    }
    if let Some(data_dir) = comparable(data_dir) {
        check_names(&data_dir, wal_dir.and_then(comparable).as_deref())?;
    }
    if let Some(wal_dir) = wal_dir.filter(|wal_dir| wal_dir.exists() && data_dir.exists()) {
        check_separate(data_dir, wal_dir)?;
    }
    if pending_import(data_dir, wal_dir)?.is_some() {
        return Ok(None);
    }
    let paths = MemberPaths::of(data_dir, wal_dir);
    let found = Format::read(&data_dir.join("FORMAT"))?;
    if let Some(member) = found.filter(|found| found.begun) {
        paths.check_log_present(&member)?;
        check_database(&paths.raft)?;
        check_database(&paths.kv)?;
        KnownPeers::open(&data_dir.join("PEERS"))?;
        return Ok(Some((member.member, member.cluster)));
    }
    if found.is_none() && data_dir.exists() {
        check_free(data_dir)?;
    }
    if wal_dir.is_some_and(Path::exists) {
        paths.check_wal_dir_is_free(found.as_ref())?;
    }
    Ok(None)
}

/// Returns `path` as an absolute path, unless it has a `..`, which only the file system can resolve.
fn comparable(path: &Path) -> Option<PathBuf> {
    let has_parent = path.components().any(|part| part == Component::ParentDir);
    path::absolute(path).ok().filter(|_| !has_parent)
}

/// Checks that this user can use all files below `path`. A running member may delete some meanwhile.
fn check_database(path: &Path) -> Result<(), StartError> {
    let is_immutable = path.extension().is_some_and(|kind| kind == "sst" || kind == "blob");
    let mut needed = Access::READ_OK;
    needed.set(Access::WRITE_OK, !is_immutable);
    match access(path, needed) {
        Ok(()) | Err(Errno::NOENT) => {}
        Err(error) => return Err(StartError::unusable(path, "opening it", &error.into())),
    }
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    let mut own = entries.filter(|entry| entry.file_name() != "lost+found");
    own.try_for_each(|entry| check_database(&entry.path()))
}

/// Checks that this user can write to the directory, or to its nearest existing ancestor.
pub fn check_access(directory: &Path) -> Result<(), StartError> {
    let refused = |at: &Path, error: io::Error| Err(StartError::unusable(at, "writing to it", &error));
    for level in directory.ancestors() {
        let level = if level.as_os_str().is_empty() {
            Path::new(".")
        } else {
            level
        };
        match fs::metadata(level) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && !level.is_symlink() => {}
            Err(error) => return refused(level, error),
            Ok(found) if !found.is_dir() => return refused(level, io::ErrorKind::NotADirectory.into()),
            Ok(_) => {
                return match access(level, Access::WRITE_OK | Access::EXEC_OK) {
                    Ok(()) => Ok(()),
                    Err(error) => refused(level, error.into()),
                };
            }
        }
    }
    Ok(())
}

/// Refuses a `directory` of `flag` on the root file system of a container, unless the data would vanish with it too.
pub fn check_outlives_container(flag: &str, directory: &Path, data_dir: &Path) -> Result<(), StartError> {
    const OVERLAY: u32 = 0x794c_7630;
    const TMPFS: u32 = 0x0102_1994;
    // On other hosts this must not touch `directory`, which may be a share that hangs.
    let root = Mount::of("/".as_ref()).filter(|root| root.kind == OVERLAY);
    let is_data_durable = || Mount::of(data_dir).is_some_and(|data| ![OVERLAY, TMPFS].contains(&data.kind));
    if root.is_none() || !is_data_durable() || Mount::of(directory) != root {
        return Ok(());
    }
    let text = format!(
        "{flag}: {} is on the container's root file system, so the backups would be lost with the container. Mount a \
         volume there, or use a bucket for --backup-to. If this root file system is permanent, bind-mount the directory \
         onto itself",
        directory.display()
    );
    Err(StartError::new(Cause::Unusable, text))
}

#[derive(PartialEq, Eq)]
struct Mount {
    /// The magic number of the file system.
    kind: u32,
    /// 0 before Linux 5.8.
    id: u64,
}

impl Mount {
    /// Returns the mount of `path`, or of its nearest existing ancestor.
    fn of(path: &Path) -> Option<Self> {
        let path = path::absolute(path).ok()?;
        let existing = path.ancestors().find(|level| level.exists())?;
        let found = statx(CWD, existing, AtFlags::empty(), StatxFlags::MNT_ID);
        Some(Self {
            kind: statfs(existing).ok()?.f_type as u32,
            id: found.map_or(0, |found| found.stx_mnt_id),
        })
    }
}

/// Checks that no other process is using the directory. The check briefly takes a shared lock, which does not affect a
/// running member.
pub fn check_lock(directory: &Path) -> Result<(), StartError> {
    let Ok(lock) = File::open(directory.join("LOCK")) else {
        return Ok(());
    };
    match flock(&lock, FlockOperation::NonBlockingLockShared) {
        Err(Errno::WOULDBLOCK) => Err(in_use(directory)),
        _ => Ok(()),
    }
}
