//! Notices that the log or the state of the running member has been deleted or replaced.
//!
//! Writes and fsyncs of deleted files still succeed, so nothing else would keep the member from acknowledging writes
//! that are not durable. This module only looks at the disk, and the member's `Ending` remembers a loss. The watched
//! paths belong to the process, like the descriptors in `pinned`, so that every write of a small file can check them.

use std::{
    path::{Path, PathBuf},
    sync::{Mutex, MutexGuard, PoisonError},
    time::SystemTime,
};

use replica::log::{mark::MARK_FILE, rocks::wal};

use crate::data_dir::pinned;

static WATCHED: Mutex<Watched> = Mutex::new(Watched {
    directories: None,
    state: None,
});

struct Watched {
    /// The directories of the state and of the log, below the pinned `--data-dir` and `--wal-dir`.
    directories: Option<(PathBuf, PathBuf)>,
    /// The directory of the active state, if it is pinned.
    state: Option<PathBuf>,
}

/// Enables [`find`] for the opened state in `kv` and the opened log in `raft`.
pub fn watch(kv: PathBuf, raft: PathBuf) {
    // Without `/proc`, only a missing file is noticed.
    drop(pinned::pin(&raft.join(MARK_FILE)));
    watched().directories = Some((kv, raft));
}

pub(crate) fn set_state(directory: PathBuf) {
    watched().state = Some(directory);
}

/// Returns when a file of the state was last created or deleted.
pub fn state_changed_at() -> Option<SystemTime> {
    state()?.metadata().ok()?.modified().ok()
}

/// Looks for a loss on the disk, and describes it.
pub fn find() -> Option<String> {
    let (kv, raft) = watched().directories.clone()?;
    // One listing can miss both the old and the new entry while the member switches between them.
    let lost = find_lost(&kv, &raft).and_then(|_| find_lost(&kv, &raft))?;
    Some(describe(&lost))
}

/// Describes the loss of `path`.
pub fn describe(path: &Path) -> String {
    pinned::with_configured_paths(&format!(
        "this member has lost its files: {} was deleted or replaced",
        path.display()
    ))
}

fn watched() -> MutexGuard<'static, Watched> {
    WATCHED.lock().unwrap_or_else(PoisonError::into_inner)
}

fn state() -> Option<PathBuf> {
    watched().state.clone()
}

fn find_lost(kv: &Path, raft: &Path) -> Option<PathBuf> {
    let pins = [Some(kv.to_owned()), state(), Some(raft.join(MARK_FILE))];
    // The member replaces these files itself, so only their absence counts.
    let files = [
        Some(kv.with_file_name("FORMAT")),
        state().map(|state| state.join("CURRENT")),
    ];
    let displaced = pins.into_iter().flatten().find(|path| pinned::is_displaced(path));
    displaced
        .or_else(|| {
            files
                .into_iter()
                .flatten()
                .find(|path| !path.try_exists().unwrap_or(true))
        })
        .or_else(|| matches!(wal::last(raft), Ok(None)).then(|| raft.to_owned()))
}
