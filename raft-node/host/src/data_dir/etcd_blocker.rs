//! The file that keeps etcd from starting in a member's data directory.
//!
//! etcd ignores Dipper's files, and would serve a new, empty store beside them. It takes an entry named `proxy` for the
//! directory of its v2 proxy, which 3.6 and later refuse, and which earlier releases cannot use if it is a file.

use std::{fs::OpenOptions, os::unix::fs::OpenOptionsExt, path::Path};

use crate::StartError;

pub const ETCD_BLOCKER: &str = "proxy";
/// The format at which an earlier release's directory gets the file. Such a release takes the file for etcd's data when
/// it repairs a member, so it must not find it after a rollback.
pub const ETCD_BLOCKER_FROM: u64 = 11;

/// Creates the file unless it exists. The next write of FORMAT makes it durable.
pub fn block_etcd(data_dir: &Path) -> Result<(), StartError> {
    let path = data_dir.join(ETCD_BLOCKER);
    let created = OpenOptions::new().append(true).create(true).mode(0o600).open(&path);
    created
        .map(drop)
        .map_err(|error| StartError::unusable(&path, "creating it", &error))
}

/// Returns whether the entry `name` of `directory` is that file, and not the directory of an etcd proxy.
pub fn is_etcd_blocker(directory: &Path, name: &str) -> bool {
    name == ETCD_BLOCKER
        && directory
            .join(name)
            .metadata()
            .is_ok_and(|entry| entry.is_file() && entry.len() == 0)
}
