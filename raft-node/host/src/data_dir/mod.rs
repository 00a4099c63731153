//! Opens the data directory: checks which member it belongs to and that no file is missing, and locks it against other
//! processes.
//!
//! ```text
//! <data-dir>/ LOCK    held (flock) by the process that uses the directory
//!             FORMAT  version, cluster, member, incarnation; exists once the directory is initialized
//!             PEERS   the incarnations of the peers
//!             WATERMARKS  how far the peers' logs have come (`watermarks`); AUTO belongs to `auto`
//!             FORCED, CHOSEN  the state of a recovery from a lost quorum (`quorum_loss_files`)
//!             ARCHIVE the directory of --backup-to, once it has held the archive (`archive_file`)
//!             AUDIT   the number and hash of the audit log's last line (`crate::audit`)
//!             fixtures/  the certificate of --auto-tls (`certificate_files`)
//!             proxy   an empty file, at which etcd refuses to start (`etcd_blocker`)
//!             kv/     the state
//!             raft/   the log; with --wal-dir it is <wal-dir>/raft, and <wal-dir> has a LOCK and a FORMAT too
//! ```
//!
//! Steps of a first start, and how the next start recovers from a crash after each step:
//!
//! ```text
//! step                                next start finds             recovery
//! 1 directories, LOCK, fsync parents  no FORMAT, ours and empty    start over
//! 2 raft/, kv/ recreated, PEERS       the same                     start over
//! 3 <wal-dir>/FORMAT, begun: no       the same                     start over
//! 4 FORMAT, begun: no                 FORMAT, not begun            start over
//! 5 (the log writes MARK, fsyncs)     the same                     start over
//! 6 FORMAT, begun: yes (`begin`)      a member                     none; raft/ must exist from now on
//! ```
//!
//! The member must not send any message before [`DataDir::begin`] has returned. If the cluster rejects a new member,
//! the `unused` module undoes the first start. `state_directory` manages the contents of `kv/`.

mod archive_file;
mod auto;
mod certificate_files;
mod check;
pub(crate) mod directory;
pub mod discarded_state;
mod entries;
pub(crate) mod etcd_blocker;
pub(crate) mod etcd_files;
mod etcd_wal;
pub(crate) mod format;
pub mod lost_files;
mod peers;
pub mod pinned;
mod quorum_loss_files;
pub(crate) mod small_file;
pub mod state_directory;
mod stopped;
mod unused;
mod watermarks;

use std::{
    fs::{self, DirBuilder, File, OpenOptions},
    io,
    os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

use rustix::fs::{FlockOperation, flock};

pub use self::{
    archive_file::{has_used_archive, record_used_archive},
    auto::{AutoDir, AutoRecord, Contents, DivergedCopy, Held, Phase, Volumes},
    certificate_files::{CertificateFiles, CertificatePem},
    check::{check, check_access, check_lock, check_outlives_container},
    directory::{AUDIT_HEAD, directory_warnings, make_directory},
    etcd_files::pending_import,
    etcd_wal::read_restored,
    format::{FORMAT_VERSION, FormatFile, Incarnation},
    peers::{Amnesia, KnownPeers},
    quorum_loss_files::{ChoiceFile, read_force_record, write_force_record},
    small_file::sync_dir,
    stopped::{LogUse, StoppedDir},
    unused::UnusedDir,
    watermarks::WatermarksFile,
};
use self::{
    directory::{check_free, is_empty, sync_ancestors},
    etcd_blocker::block_etcd,
    format::{Format, LAST_RELEASE_FORMAT, LogLocation},
};
use crate::{Cause, ClusterId, MemberId, StartError};

/// Identity of a member that starts for the first time.
#[derive(Clone, Copy, Debug)]
pub struct NewIdentity {
    pub cluster: ClusterId,
    pub member: MemberId,
}

/// An opened data directory.
#[derive(Debug)]
pub struct DataDir {
    /// Path of the data directory.
    pub root: PathBuf,
    wal_dir: Option<PathBuf>,
    /// Directory of the Raft log.
    pub raft: PathBuf,
    /// Directory of the state machine.
    pub kv: PathBuf,
    /// ID of the cluster that this directory belongs to. Flags determine the ID at the first start, and later starts
    /// read it from FORMAT.
    pub cluster: ClusterId,
    pub member: MemberId,
    /// Random identity of this directory.
    pub incarnation: Incarnation,
    /// Whether the first start is still incomplete. If so, the caller must create the log and then call `begin`.
    pub is_new: bool,
    /// Incarnations of the peers.
    pub peers: KnownPeers,
    /// The FORMAT file.
    pub format: FormatFile,
}

/// The lock on a member's directories. It keeps other processes out until it is dropped.
#[derive(Debug)]
pub struct DataDirLock {
    pub(crate) files: Vec<(PathBuf, File)>,
}

impl DataDirLock {
    /// Deletes the LOCK files and then releases the locks. Errors are ignored, because a leftover LOCK file is
    /// harmless.
    fn remove_files(self) {
        for (path, _file) in self.files {
            drop(fs::remove_file(path));
        }
    }
}

/// Paths of a member's directories.
#[derive(Debug)]
pub struct MemberPaths<'a> {
    pub(crate) data_dir: &'a Path,
    pub(crate) wal_dir: Option<&'a Path>,
    /// Directory of the Raft log.
    pub raft: PathBuf,
    /// Directory of the state machine.
    pub kv: PathBuf,
}

/// Returns whether a member has been initialized in `data_dir`. Does not validate the directory: [`DataDir::open`] does
/// that.
pub fn holds_member(data_dir: &Path) -> bool {
    let path = data_dir.join("FORMAT");
    // An incomplete first start does not count. It is redone, which needs discovery or `--initial-cluster` again.
    path.exists() && !matches!(Format::read(&path), Ok(Some(Format { begun: false, .. })))
}

impl DataDir {
    /// Opens and locks a member's directory. A new directory is initialized with the identity that `newcomer` returns.
    pub fn open(
        data_dir: &Path,
        wal_dir: Option<&Path>,
        newcomer: impl FnOnce() -> Result<NewIdentity, StartError>,
    ) -> Result<(DataDir, DataDirLock), StartError> {
        let mut files = vec![lock_directory(data_dir)?];
        if let Some(wal_dir) = wal_dir {
            make_directory(wal_dir)?;
            check_separate(data_dir, wal_dir)?;
            files.push(lock_directory(wal_dir)?);
        }
        let paths = MemberPaths::of(data_dir, wal_dir);
        let lock = DataDirLock { files };
        let opened = match Format::read(&data_dir.join("FORMAT"))? {
            Some(found) if found.begun => paths.reopen(found)?,
            found => {
                if found.is_none() {
                    check_free(data_dir)?;
                }
                paths.check_wal_dir_is_free(found.as_ref())?;
                match newcomer() {
                    Ok(newcomer) => paths.make(newcomer)?,
                    Err(refusal) => {
                        lock.remove_files();
                        return Err(refusal);
                    }
                }
            }
        };
        Ok((opened, lock))
    }

    /// Pins the directories of the state and the log, which must exist, so that a copy in their place stays untouched.
    pub fn pin(&mut self) {
        for directory in [&mut self.kv, &mut self.raft] {
            // The member has warned already if `/proc` is missing.
            if let Ok(pinned) = pinned::pin(directory) {
                *directory = pinned;
            }
        }
    }

    /// Makes `lost_files` watch the state and the log, which must be open.
    pub fn watch_files(&self) {
        let paths = MemberPaths::of(&self.root, self.wal_dir.as_deref());
        lost_files::watch(paths.kv, paths.raft);
    }

    /// Durably marks the first start as complete, after which the member may vote and acknowledge entries. The log must
    /// already be created and fsynced.
    pub fn begin(&mut self) -> Result<(), StartError> {
        self.format.begin()?;
        self.is_new = false;
        Ok(())
    }
}

impl<'a> MemberPaths<'a> {
    pub(crate) fn of(data_dir: &'a Path, wal_dir: Option<&'a Path>) -> Self {
        Self {
            data_dir,
            wal_dir,
            raft: wal_dir.unwrap_or(data_dir).join("raft"),
            kv: data_dir.join("kv"),
        }
    }

    pub(crate) fn log_location(&self) -> LogLocation {
        if self.wal_dir.is_some() {
            LogLocation::WalDir
        } else {
            LogLocation::DataDir
        }
    }

    fn reopen(self, found: Format) -> Result<DataDir, StartError> {
        self.check_log_present(&found)?;
        let peers = KnownPeers::open(&self.data_dir.join("PEERS"))?;
        Ok(self.into_data_dir(found, peers))
    }

    /// Fails if the log has moved, belongs to another member, or is missing.
    pub(crate) fn check_log_present(&self, found: &Format) -> Result<(), StartError> {
        self.check_log_location(found)?;
        if let Some(wal_dir) = self.wal_dir {
            self.check_wal_dir(wal_dir, found)?;
        }
        if !self.raft.is_dir() {
            let text = format!(
                "data directory {} has lost {}: it held the writes that this member acknowledged. Restore it, or \
                 replace the member",
                self.data_dir.display(),
                self.raft.display()
            );
            return Err(StartError::new(Cause::MissingPart, text));
        }
        Ok(())
    }

    fn make(self, NewIdentity { cluster, member }: NewIdentity) -> Result<DataDir, StartError> {
        sync_ancestors(self.data_dir)?;
        self.wal_dir.map_or(Ok(()), sync_ancestors)?;
        let format = Format {
            version: LAST_RELEASE_FORMAT,
            cluster,
            member,
            incarnation: Incarnation::random(),
            log: self.log_location(),
            begun: false,
        };
        remake(&self.raft)?;
        remake(&self.kv)?;
        let peers = KnownPeers::create(&self.data_dir.join("PEERS"))?;
        block_etcd(self.data_dir)?;
        if let Some(wal_dir) = self.wal_dir {
            format.write(&wal_dir.join("FORMAT"))?;
        }
        format.write(&self.data_dir.join("FORMAT"))?;
        Ok(self.into_data_dir(format, peers))
    }

    fn into_data_dir(self, format: Format, peers: KnownPeers) -> DataDir {
        DataDir {
            root: self.data_dir.to_owned(),
            wal_dir: self.wal_dir.map(Path::to_owned),
            raft: self.raft,
            kv: self.kv,
            cluster: format.cluster,
            member: format.member,
            incarnation: format.incarnation,
            is_new: !format.begun,
            peers,
            format: FormatFile::new(self.data_dir.join("FORMAT"), format),
        }
    }

    fn check_log_location(&self, found: &Format) -> Result<(), StartError> {
        let why = match (found.log, self.wal_dir) {
            (LogLocation::WalDir, None) => "it was created with --wal-dir, which is not set now",
            (LogLocation::DataDir, Some(_)) => "it was created without --wal-dir, which is set now",
            _ => return Ok(()),
        };
        let text = format!(
            "data directory {} keeps its log elsewhere: {why}",
            self.data_dir.display()
        );
        Err(StartError::new(Cause::WalDirMoved, text))
    }

    fn check_wal_dir(&self, wal_dir: &Path, data: &Format) -> Result<(), StartError> {
        let Some(wal) = Format::read(&wal_dir.join("FORMAT"))? else {
            let text = format!(
                "data directory {} has lost its log: --wal-dir {} holds none",
                self.data_dir.display(),
                wal_dir.display()
            );
            return Err(StartError::new(Cause::MissingPart, text));
        };
        if wal.incarnation != data.incarnation {
            let text = format!(
                "--wal-dir {} belongs to another member: its incarnation is {}, that of --data-dir {} is {}",
                wal_dir.display(),
                wal.incarnation,
                self.data_dir.display(),
                data.incarnation
            );
            return Err(StartError::new(Cause::OtherMember, text));
        }
        Ok(())
    }

    // Fails if `--wal-dir` already holds a log, unless an earlier attempt at this first start created that log. Any
    // other log may be a member's only remaining data and must not be wiped.
    fn check_wal_dir_is_free(&self, found: Option<&Format>) -> Result<(), StartError> {
        let Some(wal_dir) = self.wal_dir else { return Ok(()) };
        let wal = Format::read(&wal_dir.join("FORMAT"))?;
        let of_this_attempt = match (&wal, found) {
            (Some(wal), Some(found)) => wal.incarnation == found.incarnation,
            _ => false,
        };
        if of_this_attempt || is_empty(&self.raft)? {
            return if wal.is_some() { Ok(()) } else { check_free(wal_dir) };
        }
        let (wal_dir, data_dir) = (wal_dir.display(), self.data_dir.display());
        let text = format!(
            "--wal-dir {wal_dir} holds the log of a member whose data directory is gone: --data-dir {data_dir} is \
             new. Use the original data directory, or another --wal-dir"
        );
        Err(StartError::new(Cause::WalDirOrphan, text))
    }
}

/// Fails if `data_dir` is inside `wal_dir`, or the reverse. Compares the paths without resolving symbolic links.
pub fn check_names(data_dir: &Path, wal_dir: Option<&Path>) -> Result<(), StartError> {
    let Some(wal_dir) = wal_dir else { return Ok(()) };
    if wal_dir.starts_with(data_dir) || data_dir.starts_with(wal_dir) {
        return Err(overlapping(data_dir, wal_dir));
    }
    Ok(())
}

/// Returns the error for nested data and log directories.
fn overlapping(data_dir: &Path, wal_dir: &Path) -> StartError {
    let (data_dir, wal_dir) = (data_dir.display(), wal_dir.display());
    let text =
        format!("--wal-dir {wal_dir} must be separate from --data-dir {data_dir}; neither may contain the other");
    StartError::new(Cause::WalDirOverlaps, text)
}

pub(crate) fn check_separate(data_dir: &Path, wal_dir: &Path) -> Result<(), StartError> {
    let real = |dir: &Path| {
        dir.canonicalize()
            .map_err(|error| StartError::unusable(dir, "resolving it", &error))
    };
    let (data, wal) = (real(data_dir)?, real(wal_dir)?);
    if wal.starts_with(&data) || data.starts_with(&wal) {
        Err(overlapping(&data, &wal))
    } else {
        Ok(())
    }
}

pub(crate) fn lock_directory(dir: &Path) -> Result<(PathBuf, File), StartError> {
    make_directory(dir)?;
    let path = dir.join("LOCK");
    let file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(&path)
        .map_err(|error| StartError::unusable(&path, "opening it", &error))?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) if is_same_file(&path, &file) => Ok((path, file)),
        // The previous holder deleted LOCK after this process opened it. A lock on a deleted file protects nothing.
        Ok(()) => Err(in_use(dir)),
        Err(error) if error == rustix::io::Errno::WOULDBLOCK => Err(in_use(dir)),
        Err(error) => Err(StartError::unusable(&path, "locking it", &error.into())),
    }
}

fn is_same_file(path: &Path, file: &File) -> bool {
    let inode = |metadata: io::Result<fs::Metadata>| metadata.ok().map(|metadata| metadata.ino());
    inode(fs::metadata(path)) == inode(file.metadata())
}

fn in_use(dir: &Path) -> StartError {
    let dir = dir.display();
    let text = format!("data directory {dir} is in use by another process: its LOCK is held");
    StartError::new(Cause::InUse, text)
}

pub(crate) fn remake(dir: &Path) -> Result<(), StartError> {
    let removed = match fs::remove_dir_all(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        done => done,
    };
    let parent = dir.parent().expect("the path was joined from a directory and a name");
    removed
        .and_then(|()| DirBuilder::new().mode(0o700).create(dir))
        .and_then(|()| small_file::sync_dir(parent))
        .map_err(|error| StartError::unusable(dir, "recreating it", &error))
}
