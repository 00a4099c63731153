//! Read-only access to the data directory of a stopped member, for offline tools.

use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
};

use rustix::{
    fs::{FlockOperation, flock},
    io::Errno,
};

use super::{Format, MemberPaths, in_use};
use crate::{Cause, MemberId, StartError};

/// The use that an offline tool makes of a member's Raft log.
#[derive(Clone, Copy, Debug)]
pub enum LogUse<'a> {
    /// Replays it. The field is the member's `--wal-dir`.
    Replay(Option<&'a Path>),
    /// Reads only the flushed state, because the log is lost or damaged.
    Ignore,
}

/// The data directory of a stopped member. The member cannot start while this value exists.
#[derive(Debug)]
pub struct StoppedDir {
    pub member: MemberId,
    /// Directory of the Raft log, unless that is ignored.
    pub raft: Option<PathBuf>,
    /// Directory of the state machine.
    pub kv: PathBuf,
    _locks: Vec<File>,
}

impl StoppedDir {
    /// Locks and validates the directories without creating or changing a file.
    pub fn open(data_dir: &Path, log: LogUse<'_>) -> Result<Self, StartError> {
        let (needs_log, wal_dir) = match log {
            LogUse::Replay(wal_dir) => (true, wal_dir),
            LogUse::Ignore => (false, None),
        };
        let mut locks = Vec::new();
        for directory in [Some(data_dir), wal_dir].into_iter().flatten() {
            locks.extend(lock_shared(directory)?);
        }
        let Some(format) = Format::read(&data_dir.join("FORMAT"))?.filter(|format| format.begun) else {
            let text = format!(
                "{} is not a dipper data directory, or no member has started in it. Check --data-dir",
                data_dir.display()
            );
            return Err(StartError::new(Cause::Foreign, text));
        };
        let paths = MemberPaths::of(data_dir, wal_dir);
        if needs_log {
            paths.check_log_present(&format)?;
        }
        Ok(Self {
            member: format.member,
            raft: needs_log.then_some(paths.raft),
            kv: paths.kv,
            _locks: locks,
        })
    }
}

/// Takes a shared lock on the directory's LOCK file. Returns `None` if LOCK does not exist, which can happen in a
/// copied directory. No member is running in that case, because a running member always has a LOCK file.
fn lock_shared(directory: &Path) -> Result<Option<File>, StartError> {
    let path = directory.join("LOCK");
    let file = match File::open(&path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(StartError::unusable(&path, "opening it", &error)),
    };
    match flock(&file, FlockOperation::NonBlockingLockShared) {
        Ok(()) => Ok(Some(file)),
        Err(Errno::WOULDBLOCK) => Err(in_use(directory)),
        Err(error) => Err(StartError::unusable(&path, "locking it", &error.into())),
    }
}
