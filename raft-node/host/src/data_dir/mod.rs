//! The data directory: whose it is, that only one process uses it, and that nothing of it has gone.
//!
//! ```text
//! <data-dir>/ LOCK    held (flock) by the process that uses the directory
//!             FORMAT  version, cluster, member, incarnation; its presence says that the directory is made
//!             PEERS   the incarnations of the others
//!             FORCED  --force-new-cluster was carried out, and is still among the flags
//!             kv/     the state
//!             raft/   the log; with --wal-dir it is <wal-dir>/raft, and <wal-dir> has a LOCK and a FORMAT too
//! ```
//!
//! A first start, and what the next start finds if it is cut off after a step:
//!
//! ```text
//! step                                found                        done
//! 1 directories, LOCK, way to them    no FORMAT, ours and empty    start over
//! 2 raft/, kv/ made anew, PEERS       the same                     start over
//! 3 <wal-dir>/FORMAT, begun: no       the same                     start over
//! 4 FORMAT, begun: no                 FORMAT, not begun            start over, with what the log made so far
//! 5 (the log makes MARK and syncs)    the same                     start over
//! 6 FORMAT, begun: yes (`begin`)      a member                     from here raft/ must be there
//! ```
//!
//! Nothing may leave the member before `begin` has returned. `unused` undoes a first start that the cluster rejects.
//! Not here: what is in `raft/` and `kv/`.

mod check;
mod format;
mod peers;
mod restoring;
mod small_file;
mod stopped;
mod surroundings;
mod unused;

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};

pub use self::check::check;
use self::format::{FIRST_FORMAT, Format, LogPlace};
pub use self::format::{FORMAT_VERSION, FormatFile, Incarnation};
pub use self::peers::{Amnesia, KnownPeers};
pub use self::restoring::Restoring;
pub use self::stopped::StoppedDir;
pub use self::surroundings::oddities;
use self::surroundings::{check_free, is_empty, make_directory, sync_way_to};
pub use self::unused::UnusedDir;
use crate::{Cause, ClusterId, MemberId, StartError};

const FORCED: &str = "FORCED";

/// Who a member is that starts for the first time.
#[derive(Clone, Copy, Debug)]
pub struct Newcomer {
    pub cluster: ClusterId,
    pub member: MemberId,
}

/// An opened data directory.
#[derive(Debug)]
pub struct DataDir {
    /// The data directory itself.
    pub root: PathBuf,
    wal_dir: Option<PathBuf>,
    /// The log's directory.
    pub raft: PathBuf,
    /// The state's directory.
    pub kv: PathBuf,
    /// Whose it is: what the flags say of that counts for a first start only.
    pub cluster: ClusterId,
    pub member: MemberId,
    /// Random identity of this directory.
    pub incarnation: Incarnation,
    /// Nothing was promised from here yet: the log is to be made, then `begin` called.
    pub is_new: bool,
    /// The incarnations of the others.
    pub peers: KnownPeers,
    /// What the directory says of itself.
    pub format: FormatFile,
}

/// Keeps other processes out until dropped.
#[derive(Debug)]
pub struct DataDirLock {
    files: Vec<(PathBuf, File)>,
}

impl DataDirLock {
    /// Removes the LOCK files and then releases them. A LOCK file that cannot be removed does no harm.
    fn remove_files(self) {
        for (path, _file) in self.files {
            drop(fs::remove_file(path));
        }
    }
}

/// Where a member's files are.
#[derive(Debug)]
pub struct Places<'a> {
    data_dir: &'a Path,
    wal_dir: Option<&'a Path>,
    /// Its log.
    pub raft: PathBuf,
    /// Its state.
    pub kv: PathBuf,
}

/// Whether a member was made here before; what it is, and whether it is whole, is for [`DataDir::open`] to say.
pub fn holds_member(data_dir: &Path) -> bool {
    let path = data_dir.join("FORMAT");
    // An incomplete first start starts over, so it needs discovery and the initial cluster flags again.
    path.exists() && !matches!(Format::read(&path), Ok(Some(Format { begun: false, .. })))
}

impl DataDir {
    /// Opens the directory of a member, or makes it for a newcomer.
    pub fn open(
        data_dir: &Path,
        wal_dir: Option<&Path>,
        newcomer: impl FnOnce() -> Result<Newcomer, StartError>,
    ) -> Result<(DataDir, DataDirLock), StartError> {
        let mut files = vec![lock_directory(data_dir)?];
        if let Some(wal_dir) = wal_dir {
            make_directory(wal_dir)?;
            check_apart(data_dir, wal_dir)?;
            files.push(lock_directory(wal_dir)?);
        }
        let places = Places::of(data_dir, wal_dir);
        let lock = DataDirLock { files };
        let opened = match Format::read(&data_dir.join("FORMAT"))? {
            Some(found) if found.begun => places.reopen(found)?,
            found => {
                if found.is_none() {
                    check_free(data_dir)?;
                }
                places.check_wal_dir_is_free(found.as_ref())?;
                match newcomer() {
                    Ok(newcomer) => places.make(newcomer)?,
                    Err(refusal) => {
                        lock.remove_files();
                        return Err(refusal);
                    }
                }
            }
        };
        Ok((opened, lock))
    }

    /// Whether [`Self::note_forced`] was called since the last start without the flag.
    pub fn was_forced(&self) -> bool {
        self.root.join(FORCED).exists()
    }

    /// Takes note that this member has made a new cluster of itself, so that its next start does not do so again; or, without
    /// the flag, that it may.
    pub fn note_forced(&self, is_forced: bool) -> Result<(), StartError> {
        let path = self.root.join(FORCED);
        let noted = match is_forced {
            true => small_file::replace(&path, "dipper went on alone\n"),
            false if path.exists() => fs::remove_file(&path),
            false => Ok(()),
        };
        noted.map_err(|error| StartError::unusable(&path, "writing it", &error))
    }

    /// Says durably that promises are made from here on. The log must be made and synced before.
    pub fn begin(&mut self) -> Result<(), StartError> {
        self.format.begin()?;
        self.is_new = false;
        Ok(())
    }
}

impl<'a> Places<'a> {
    fn of(data_dir: &'a Path, wal_dir: Option<&'a Path>) -> Self {
        Self {
            data_dir,
            wal_dir,
            raft: wal_dir.unwrap_or(data_dir).join("raft"),
            kv: data_dir.join("kv"),
        }
    }

    fn log_place(&self) -> LogPlace {
        if self.wal_dir.is_some() {
            LogPlace::WalDir
        } else {
            LogPlace::DataDir
        }
    }

    fn reopen(self, found: Format) -> Result<DataDir, StartError> {
        self.check_whole(&found)?;
        let peers = KnownPeers::open(&self.data_dir.join("PEERS"))?;
        let opened = self.into_data_dir(found, peers);
        opened.format.raise_for(0)?;
        Ok(opened)
    }

    /// Refuses a member whose log is elsewhere, another one's, or gone.
    fn check_whole(&self, found: &Format) -> Result<(), StartError> {
        self.check_log_place(found)?;
        if let Some(wal_dir) = self.wal_dir {
            self.check_wal_dir(wal_dir, found)?;
        }
        if !self.raft.is_dir() {
            let text = format!(
                "data directory {} has lost {}: what this member acknowledged was there. Bring it back, or replace the \
                 member",
                self.data_dir.display(),
                self.raft.display()
            );
            return Err(StartError::new(Cause::MissingPart, text));
        }
        Ok(())
    }

    fn make(self, Newcomer { cluster, member }: Newcomer) -> Result<DataDir, StartError> {
        sync_way_to(self.data_dir)?;
        self.wal_dir.map_or(Ok(()), sync_way_to)?;
        let format = Format {
            version: FIRST_FORMAT,
            cluster,
            member,
            incarnation: Incarnation::random(),
            log: self.log_place(),
            begun: false,
        };
        remake(&self.raft)?;
        remake(&self.kv)?;
        let peers = KnownPeers::create(&self.data_dir.join("PEERS"))?;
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

    fn check_log_place(&self, found: &Format) -> Result<(), StartError> {
        let why = match (found.log, self.wal_dir) {
            (LogPlace::WalDir, None) => "it was made with --wal-dir, which is not given now",
            (LogPlace::DataDir, Some(_)) => "it was made without --wal-dir, which is given now",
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

    // A log that is not of this very attempt must not be wiped: it may be all that is left of a member.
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
            "--wal-dir {wal_dir} holds the log of a member whose data directory is gone: --data-dir {data_dir} is new. \
             Give its old data directory, or another --wal-dir"
        );
        Err(StartError::new(Cause::WalDirOrphan, text))
    }
}

/// Refuses a log directory that could not be told from the data directory.
pub fn check_names(data_dir: &Path, wal_dir: Option<&Path>) -> Result<(), StartError> {
    let Some(wal_dir) = wal_dir else { return Ok(()) };
    if wal_dir.starts_with(data_dir) || data_dir.starts_with(wal_dir) {
        return Err(overlapping(data_dir, wal_dir));
    }
    Ok(())
}

/// The refusal of a log directory within the data directory or around it.
fn overlapping(data_dir: &Path, wal_dir: &Path) -> StartError {
    let (data_dir, wal_dir) = (data_dir.display(), wal_dir.display());
    let text =
        format!("--wal-dir {wal_dir} must be a directory apart from --data-dir {data_dir}, not within or around it");
    StartError::new(Cause::WalDirOverlaps, text)
}

fn check_apart(data_dir: &Path, wal_dir: &Path) -> Result<(), StartError> {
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

fn lock_directory(dir: &Path) -> Result<(PathBuf, File), StartError> {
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
        // The previous holder removed the file after it was opened here, so this lock excludes no other process.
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

fn remake(dir: &Path) -> Result<(), StartError> {
    let removed = match fs::remove_dir_all(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        done => done,
    };
    let parent = dir.parent().expect("it was joined from a directory and a name");
    removed
        .and_then(|()| DirBuilder::new().mode(0o700).create(dir))
        .and_then(|()| small_file::sync_dir(parent))
        .map_err(|error| StartError::unusable(dir, "making it anew", &error))
}
