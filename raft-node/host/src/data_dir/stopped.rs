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

/// The data directory of a stopped member. The member cannot start while this value exists.
#[derive(Debug)]
pub struct StoppedDir {
    pub member: MemberId,
    /// Directory of the Raft log.
    pub raft: PathBuf,
    /// Directory of the state machine.
    pub kv: PathBuf,
    _locks: Vec<File>,
}

impl StoppedDir {
    /// Locks and validates the directories without creating or changing a file.
    pub fn open(data_dir: &Path, wal_dir: Option<&Path>) -> Result<Self, StartError> {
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
        paths.check_log_present(&format)?;
        Ok(Self {
            member: format.member,
            raft: paths.raft,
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
