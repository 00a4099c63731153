//! Creates the data directory for a restore from a backup. FORMAT is written last. Startup rejects a directory that has
//! data but no FORMAT, so an interrupted restore cannot result in an empty cluster.
//!
//! A restore that fails removes what it created, and so does [`abandon_restore`] for one that a signal interrupts.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::{Mutex, MutexGuard, PoisonError},
};

use crate::{
    Cause, StartError,
    data_dir::{
        DataDirLock, Incarnation, KnownPeers, MemberPaths, NewIdentity, check_separate,
        directory::{is_empty_except_lock, make_directory, sync_ancestors},
        etcd_blocker::{ETCD_BLOCKER, block_etcd},
        format::{Format, FormatFile, LAST_RELEASE_FORMAT},
        lock_directory, remake,
    },
};

/// Attempts to remove a directory in which other threads may still create files.
const REMOVE_ATTEMPTS: usize = 10;

/// The locked directories of unfinished restores. This is global because a signal ends the whole process.
static UNFINISHED: Mutex<Vec<Claimed>> = Mutex::new(Vec::new());

/// A directory that was empty when a restore locked it.
struct Claimed {
    path: PathBuf,
    /// The directories that the restore created for it, innermost first.
    created: Vec<PathBuf>,
}

/// A new data directory into which a snapshot is being restored.
pub struct Restoring<'a> {
    /// Directories in which the caller creates the Raft log and the state machine.
    pub paths: MemberPaths<'a>,
    lock: DataDirLock,
}

impl<'a> Restoring<'a> {
    /// Creates the directories, which must be new or empty.
    pub fn begin(data_dir: &'a Path, wal_dir: Option<&'a Path>) -> Result<Self, StartError> {
        let paths = MemberPaths::of(data_dir, wal_dir);
        let mut restoring = Self {
            paths,
            lock: DataDirLock { files: Vec::new() },
        };
        // Declared after `restoring`, whose drop takes this lock too.
        let mut unfinished = unfinished();
        for directory in [Some(data_dir), wal_dir].into_iter().flatten() {
            let missing = directory.ancestors().take_while(|path| !path.exists());
            let created = missing.map(Path::to_owned).collect();
            make_directory(directory)?;
            check_empty(directory)?;
            let lock = lock_directory(directory)?;
            // Another restore may have finished before the lock was taken.
            check_empty(directory)?;
            restoring.lock.files.push(lock);
            let path = directory.to_owned();
            unfinished.push(Claimed { path, created });
            sync_ancestors(directory)?;
        }
        wal_dir.map_or(Ok(()), |wal_dir| check_separate(data_dir, wal_dir))?;
        remake(&restoring.paths.raft)?;
        remake(&restoring.paths.kv)?;
        Ok(restoring)
    }

    /// Recreates the log's and the state's directories. The caller has checked that they hold nothing to keep.
    pub(super) fn in_locked(paths: MemberPaths<'a>, lock: DataDirLock) -> Result<Self, StartError> {
        remake(&paths.raft)?;
        remake(&paths.kv)?;
        Ok(Self { paths, lock })
    }

    /// Runs `open`, which opens a database in the directories. That creates any missing directory, so it must not
    /// overlap [`abandon_restore`].
    pub fn opening<T>(open: impl FnOnce() -> T) -> T {
        let _unfinished = unfinished();
        open()
    }

    /// Completes the restore by writing PEERS and FORMAT for `member` and `cluster_version`.
    pub fn finish(self, member: NewIdentity, cluster_version: u32) -> Result<(), StartError> {
        let paths = &self.paths;
        let mut unfinished = unfinished();
        drop(KnownPeers::create(&paths.data_dir.join("PEERS"))?);
        // A runbook for etcd may have called Dipper's `etcdutl` by mistake.
        block_etcd(paths.data_dir)?;
        let format = Format {
            version: LAST_RELEASE_FORMAT,
            cluster: member.cluster,
            member: member.member,
            incarnation: Incarnation::random(),
            log: paths.log_location(),
            begun: true,
        };
        if let Some(wal_dir) = paths.wal_dir {
            format.write(&wal_dir.join("FORMAT"))?;
        }
        let unwritten = Format { begun: false, ..format };
        let file = FormatFile::new(paths.data_dir.join("FORMAT"), unwritten);
        file.begin_at(cluster_version)?;
        unfinished.retain(|claimed| !self.owns(claimed));
        Ok(())
    }

    fn owns(&self, claimed: &Claimed) -> bool {
        let lock = claimed.path.join("LOCK");
        self.lock.files.iter().any(|(path, _)| *path == lock)
    }
}

impl Drop for Restoring<'_> {
    fn drop(&mut self) {
        let mut unfinished = unfinished();
        let owned: Vec<_> = unfinished.extract_if(.., |claimed| self.owns(claimed)).collect();
        // The last directory may be in a parent that was created for the first.
        for claimed in owned.iter().rev() {
            // The restore's own error is the one to report. A leftover has no FORMAT file, so no member starts with it.
            drop(claimed.remove());
        }
    }
}

impl Claimed {
    /// Removes the entries that a restore writes, and the directories that it created.
    fn remove(&self) -> io::Result<()> {
        let unless_missing = |removed: io::Result<()>| match removed {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        };
        let remove_file = |name| unless_missing(fs::remove_file(self.path.join(name)));
        ["FORMAT", "FORMAT.tmp", "PEERS", "PEERS.tmp", ETCD_BLOCKER]
            .into_iter()
            .try_for_each(remove_file)?;
        for name in ["kv", "raft"] {
            let remove = || unless_missing(fs::remove_dir_all(self.path.join(name)));
            (1..REMOVE_ATTEMPTS).fold(remove(), |removed, _| removed.or_else(|_| remove()))?;
        }
        remove_file("LOCK")?;
        for directory in &self.created {
            // It stays if it holds other files by now.
            drop(fs::remove_dir(directory));
        }
        Ok(())
    }
}

/// Removes the data of every unfinished restore, and calls `exit` with the directories that still hold some. No restore
/// begins, opens a database or finishes in between.
pub fn abandon_restore<T>(exit: impl FnOnce(Vec<PathBuf>) -> T) -> T {
    let unfinished = unfinished();
    let left = unfinished.iter().rev().filter(|claimed| claimed.remove().is_err());
    exit(left.map(|claimed| claimed.path.clone()).collect())
}

fn unfinished() -> MutexGuard<'static, Vec<Claimed>> {
    UNFINISHED.lock().unwrap_or_else(PoisonError::into_inner)
}

fn check_empty(directory: &Path) -> Result<(), StartError> {
    if is_empty_except_lock(directory)? {
        return Ok(());
    }
    let text = format!(
        "cannot use {}: it is not empty. A snapshot is restored into a new directory",
        directory.display()
    );
    Err(StartError::new(Cause::Unusable, text))
}
