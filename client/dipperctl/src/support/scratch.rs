//! Temporary directories for restored states. They hold plaintext, so none may outlast its command.

use std::{
    fs::{self, File, Permissions},
    os::unix::fs::PermissionsExt as _,
    panic::{self, AssertUnwindSafe},
    path::Path,
    sync::{
        OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use host::{resources::disks::free_bytes, snapshots::FileError};
use tempfile::TempDir;

use super::interrupts::remove_on_interrupt;
use crate::failure::{Exit, Failure};

const PREFIX: &str = "dipperctl-scratch-";
const ADVICE: &str = "Choose another disk with --scratch-dir or TMPDIR";

/// Whether this command has created a scratch directory.
static IS_USED: AtomicBool = AtomicBool::new(false);

/// A directory that only this user can read. A drop or a signal removes it, or else the next command does.
pub struct ScratchDirectory {
    directory: TempDir,
    /// Shows other commands that the directory is in use.
    _lock: File,
}

impl ScratchDirectory {
    /// Creates a directory below `parent`, or below the system's temporary directory. Fails unless its disk has
    /// `needed_bytes` free. Must be called outside an async task.
    pub fn create(parent: Option<&Path>, needed_bytes: u64) -> Result<Self, Failure> {
        let parent = parent.map_or_else(std::env::temp_dir, Path::to_owned);
        remove_abandoned(&parent);
        let failed = |error| {
            let text = format!("cannot create a directory in {}: {error}", parent.display());
            Failure::new(Exit::Io, text)
        };
        let mut builder = tempfile::Builder::new();
        builder.prefix(PREFIX).permissions(Permissions::from_mode(0o700));
        let directory = remove_on_interrupt(|| builder.tempdir_in(&parent).map_err(failed))?;
        let lock = File::open(directory.path()).map_err(failed)?;
        // On a file system without locks, no other command can lock and remove the directory either.
        drop(lock.lock());
        if let Some(free) = free_bytes(directory.path()).filter(|free| *free < needed_bytes) {
            let text = format!(
                "{} has {} free, but reading the backup needs {}. {ADVICE}",
                parent.display(),
                display::bytes(free),
                display::bytes(needed_bytes)
            );
            return Err(Failure::new(Exit::Io, text));
        }
        IS_USED.store(true, Ordering::Relaxed);
        Ok(Self { directory, _lock: lock })
    }

    pub fn path(&self) -> &Path {
        self.directory.path()
    }
}

/// Removes the scratch directories of killed commands. Those of other users stay, because they cannot be opened.
fn remove_abandoned(parent: &Path) {
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        let path = entry.path();
        // A command locks its directory before it writes to it.
        if entry.file_name().as_encoded_bytes().starts_with(PREFIX.as_bytes())
            && entry.file_type().is_ok_and(|kind| kind.is_dir())
            && fs::read_dir(&path).is_ok_and(|mut entries| entries.next().is_some())
            && File::open(&path).is_ok_and(|directory| directory.try_lock().is_ok())
        {
            drop(fs::remove_dir_all(&path));
        }
    }
}

/// Runs `command`. A store panics if its disk fails or is full, as a member must. This makes that an ordinary failure.
pub fn catch_disk_errors(command: impl FnOnce() -> Result<(), Failure>) -> Result<(), Failure> {
    static RAISED: OnceLock<FileError> = OnceLock::new();
    let print = panic::take_hook();
    panic::set_hook(Box::new(move |panic| match FileError::take_raised() {
        Some(error) => drop(RAISED.set(error)),
        // Otherwise this thread only passes the first panic on.
        None if RAISED.get().is_none() => print(panic),
        None => {}
    }));
    panic::catch_unwind(AssertUnwindSafe(command)).unwrap_or_else(|panic| {
        let error = RAISED.get().unwrap_or_else(|| panic::resume_unwind(panic));
        let text = if IS_USED.load(Ordering::Relaxed) {
            format!("the temporary copy has failed: {error}. {ADVICE}")
        } else {
            error.to_string()
        };
        Err(Failure::new(Exit::Io, text))
    })
}
