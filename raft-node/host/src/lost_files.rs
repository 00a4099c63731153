//! Notices that the log or the state of the running member has been deleted or replaced.
//!
//! Writes and fsyncs of deleted files still succeed, so nothing else would keep the member from acknowledging writes
//! that are not durable. The result is global, because the panic hook needs it.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::OnceLock,
};

use replica::log::{mark::MARK_FILE, rocks::wal};

use crate::pinned;

/// The directories of the state and of the log, below the pinned `--data-dir` and `--wal-dir`.
static WATCHED: OnceLock<(PathBuf, PathBuf)> = OnceLock::new();
static LOSS: OnceLock<String> = OnceLock::new();

/// Enables [`check`] for the opened state in `kv` and the opened log in `raft`.
pub fn watch(kv: PathBuf, raft: PathBuf) {
    // Without `/proc`, only a missing file is noticed.
    drop(pinned::pin(&raft.join(MARK_FILE)));
    WATCHED.get_or_init(|| (kv, raft));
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
        let text = format!(
            "this member has lost its files: {} was emptied or replaced",
            lost.display()
        );
        LOSS.get_or_init(|| pinned::with_configured_paths(&text));
    }
    found()
}

fn find_lost<'a>(kv: &'a Path, raft: &'a Path) -> Option<&'a Path> {
    let is_state = |entry: fs::DirEntry| {
        entry.file_name().as_encoded_bytes().starts_with(b"state-")
            && entry.path().join("CURRENT").try_exists().unwrap_or(true)
    };
    let has_no_state = |mut entries: fs::ReadDir| !entries.any(|entry| entry.map_or(true, is_state));
    if pinned::is_displaced(kv) || fs::read_dir(kv).is_ok_and(has_no_state) {
        return Some(kv);
    }
    (pinned::is_displaced(&raft.join(MARK_FILE)) || matches!(wal::last(raft), Ok(None))).then_some(raft)
}
