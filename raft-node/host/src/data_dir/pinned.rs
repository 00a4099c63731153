//! Paths that keep leading to a member's directories, whatever is later mounted or moved over them.
//!
//! RocksDB creates and deletes files by path, so it would destroy the data of a volume that is mounted after the member
//! has started. A member therefore keeps its directories open, and reaches them as `/proc/self/fd/N`. A closed
//! descriptor's number is reused, so only a replaced state is unpinned, after its last user has ended.

use std::{
    fs::{self, File},
    io,
    os::{
        fd::{AsRawFd as _, OwnedFd},
        unix::fs::MetadataExt as _,
    },
    path::{Path, PathBuf},
    sync::{PoisonError, RwLock},
};

use rustix::io::{DupFlags, dup3};

/// The original path and the descriptor of each directory, oldest first. A path may lead through an older descriptor.
static PINNED: RwLock<Vec<(PathBuf, OwnedFd)>> = RwLock::new(Vec::new());

/// Pins what is at `path` now. If `path` was pinned before, its resolved paths move along. Fails without `/proc`.
pub fn pin(path: &Path) -> io::Result<PathBuf> {
    let opened = OwnedFd::from(File::open(path)?);
    fs::metadata(path_of(&opened))?;
    let mut all = PINNED.write().unwrap_or_else(PoisonError::into_inner);
    match all.iter_mut().find(|(known, _)| known == path) {
        Some((_, earlier)) => dup3(opened, earlier, DupFlags::CLOEXEC)?,
        None => all.push((path.components().collect(), opened)),
    }
    drop(all);
    Ok(resolve(path))
}

/// Closes the descriptor of `path`, if it is pinned. No path that was resolved through it may be used afterwards.
pub fn unpin(path: &Path) {
    let mut all = PINNED.write().unwrap_or_else(PoisonError::into_inner);
    let unpinned: Vec<_> = all.extract_if(.., |(known, _)| known == path).collect();
    // Closing may wait for the disk, and every log line needs the lock.
    drop(all);
    drop(unpinned);
}

/// Returns `path` through the pinned directory that contains it, or unchanged if there is none.
pub fn resolve(path: &Path) -> PathBuf {
    for (configured, pinned) in PINNED.read().unwrap_or_else(PoisonError::into_inner).iter().rev() {
        if let Ok(rest) = path.strip_prefix(configured) {
            return Path::new(&path_of(pinned)).iter().chain(rest).collect();
        }
    }
    path.to_owned()
}

/// Returns whether `path` leads through a pinned directory.
pub fn is_resolved(path: &Path) -> bool {
    path.starts_with("/proc/self/fd")
}

/// Returns a configured directory that has been moved or mounted over since it was pinned.
pub fn displaced_directory() -> Option<PathBuf> {
    let all = PINNED.read().unwrap_or_else(PoisonError::into_inner);
    let configured = all.iter().map(|(path, _)| path).filter(|path| !is_resolved(path));
    let configured: Vec<_> = configured.cloned().collect();
    drop(all);
    configured.into_iter().find(|path| is_displaced(path))
}

/// Returns whether `path` is missing, or no longer leads to what was pinned there. Other I/O errors prove neither.
pub fn is_displaced(path: &Path) -> bool {
    match (fs::metadata(path), fs::metadata(resolve(path))) {
        (Ok(now), Ok(pinned)) => (now.dev(), now.ino()) != (pinned.dev(), pinned.ino()),
        (Err(error), _) | (_, Err(error)) => error.kind() == io::ErrorKind::NotFound,
    }
}

/// Replaces the pinned paths in a message with the configured ones, which the operator knows.
pub fn with_configured_paths(message: &str) -> String {
    let mut message = message.to_owned();
    for (configured, pinned) in PINNED.read().unwrap_or_else(PoisonError::into_inner).iter().rev() {
        let pinned = path_of(pinned);
        let found: Vec<_> = message
            .rmatch_indices(&pinned)
            .map(|(at, _)| at..at + pinned.len())
            .collect();
        for range in found {
            if !message[range.end..].starts_with(|next: char| next.is_ascii_digit()) {
                message.replace_range(range, &configured.to_string_lossy());
            }
        }
    }
    message
}

fn path_of(descriptor: &OwnedFd) -> String {
    format!("/proc/self/fd/{}", descriptor.as_raw_fd())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_name_the_configured_path() {
        let directory = tempfile::tempdir().unwrap();
        pin(directory.path()).unwrap();
        let pinned = resolve(directory.path()).display().to_string();
        let configured = directory.path().display().to_string();
        assert_ne!(pinned, configured);
        assert_eq!(
            with_configured_paths(&format!("{pinned}/kv, {pinned}0 and {pinned}")),
            format!("{configured}/kv, {pinned}0 and {configured}")
        );
    }
}
