//! Notices that the log or the state of the running member has been deleted or replaced.
//!
//! Writes and fsyncs of deleted files still succeed, so nothing else would keep the member from acknowledging writes
//! that are not durable. The result is global, because the panic hook needs it.

use std::{
    path::{Path, PathBuf},
    sync::{Mutex, OnceLock, PoisonError},
    time::SystemTime,
};

use replica::log::{mark::MARK_FILE, rocks::wal};

use crate::pinned;

/// The directories of the state and of the log, below the pinned `--data-dir` and `--wal-dir`.
static WATCHED: OnceLock<(PathBuf, PathBuf)> = OnceLock::new();
/// The directory of the active state, if it is pinned.
static STATE: Mutex<Option<PathBuf>> = Mutex::new(None);
static LOSS: OnceLock<String> = OnceLock::new();

/// Enables [`check`] for the opened state in `kv` and the opened log in `raft`.
pub fn watch(kv: PathBuf, raft: PathBuf) {
    // Without `/proc`, only a missing file is noticed.
    drop(pinned::pin(&raft.join(MARK_FILE)));
    WATCHED.get_or_init(|| (kv, raft));
}

pub(crate) fn set_state(directory: PathBuf) {
    *STATE.lock().unwrap_or_else(PoisonError::into_inner) = Some(directory);
}

/// Returns when a file of the state was last created or deleted.
pub fn state_changed_at() -> Option<SystemTime> {
    state()?.metadata().ok()?.modified().ok()
}

/// Records that the member has lost `path`.
pub fn report(path: &Path) {
    let text = format!(
        "this member has lost its files: {} was deleted or replaced",
        path.display()
    );
    LOSS.get_or_init(|| pinned::with_configured_paths(&text));
}

/// Describes the loss that [`check`] has found. A loss is final, whatever is put back later.
pub fn found() -> Option<&'static str> {
    LOSS.get().map(String::as_str)
}

/// Looks for a loss on the disk, and returns [`found`].
pub fn check() -> Option<&'static str> {
    let (kv, raft) = WATCHED.get()?;
    // One listing can miss both the old and the new entry while the member switches between them.
    if let Some(lost) = find_lost(kv, raft).and_then(|_| find_lost(kv, raft)) {
        report(&lost);
    }
    found()
}

fn state() -> Option<PathBuf> {
    STATE.lock().unwrap_or_else(PoisonError::into_inner).clone()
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
