//! Paths that keep leading to a member's directories, whatever is later mounted or moved over them.
//!
//! RocksDB creates and deletes files by path, so it would destroy the data of a volume that is mounted after the member
//! has started. A member therefore keeps its directories open, and reaches them as `/proc/self/fd/N`. The descriptors
//! are never closed, so a number cannot be reused while a background thread still holds such a path.

use std::{
    fs::File,
    io,
    os::fd::{AsRawFd as _, IntoRawFd as _},
    path::{Path, PathBuf},
    sync::{PoisonError, RwLock},
};

/// The configured and the pinned path of each directory, oldest first.
static PINNED: RwLock<Vec<(PathBuf, String)>> = RwLock::new(Vec::new());

/// Pins the directory that is at `path` now. Fails if `/proc` is not mounted.
pub fn pin(path: &Path) -> io::Result<()> {
    let directory = File::open(path)?;
    Path::new(&format!("/proc/self/fd/{}", directory.as_raw_fd())).metadata()?;
    let pinned = format!("/proc/self/fd/{}", directory.into_raw_fd());
    let mut all = PINNED.write().unwrap_or_else(PoisonError::into_inner);
    all.push((path.components().collect(), pinned));
    Ok(())
}

/// Returns `path` through the pinned directory that contains it, or unchanged if there is none.
pub fn resolve(path: &Path) -> PathBuf {
    for (configured, pinned) in PINNED.read().unwrap_or_else(PoisonError::into_inner).iter().rev() {
        if let Ok(rest) = path.strip_prefix(configured) {
            return Path::new(pinned).iter().chain(rest).collect();
        }
    }
    path.to_owned()
}

/// Replaces the pinned paths in a message with the configured ones, which the operator knows.
pub fn with_configured_paths(message: &str) -> String {
    let mut message = message.to_owned();
    for (configured, pinned) in &*PINNED.read().unwrap_or_else(PoisonError::into_inner) {
        let found: Vec<_> = message
            .rmatch_indices(pinned)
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
