//! Undoes the first start of a member that never took part in a cluster.
//!
//! A first start writes the member's identity to disk before it contacts a peer, because peers remember the
//! incarnation. If the cluster then rejects that identity, the identity must be erased, or the member could not be
//! added again. Erasing it is safe while the directory is *unused*: it holds no Raft term, vote, entry or data.
//!
//! [`UnusedDir::reassign`] and [`UnusedDir::remove_if_still_unused`] both begin by writing `begun: no` to FORMAT. After
//! a crash at any later step, the next start finds an incomplete first start and starts over.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use kv::{RocksEngine, Store};
use replica::log::{
    Recovered,
    mark::{Mark, MarkFile},
};

use super::{DataDir, DataDirLock, FormatFile, MemberPaths, NewIdentity, etcd_blocker::ETCD_BLOCKER, small_file};
use crate::{ClusterId, MemberId, StartError};

/// A data directory that was unused when it was opened.
#[derive(Debug)]
pub struct UnusedDir {
    root: PathBuf,
    wal_dir: Option<PathBuf>,
    format: FormatFile,
}

impl DataDir {
    /// Returns a handle for undoing the first start, or `None` if the log or the state machine holds anything that must
    /// be kept.
    pub fn if_unused(&self, log: &Recovered, store: &Store<RocksEngine>) -> Option<UnusedDir> {
        // With pre-vote, the term stays 0 until a peer has accepted this member, or until this member elects itself as
        // the only voter.
        let is_log_unused = log.hard_state.term == 0 && log.last.index == 0 && log.install_intent.is_none();
        (is_log_unused && (store.is_empty() || has_only_initial_members(store))).then(|| UnusedDir {
            root: self.root.clone(),
            wal_dir: self.wal_dir.clone(),
            format: self.format.clone(),
        })
    }
}

/// Returns whether the store holds nothing but the initial membership of a new cluster. The cluster ID and version are
/// checked to rule out a restored directory, which also has an empty log.
fn has_only_initial_members(store: &Store<RocksEngine>) -> bool {
    let membership = store.membership();
    let ids: Vec<MemberId> = membership.members.iter().map(|member| MemberId(member.id)).collect();
    store.applied().index == 0
        && store.view().revision() <= 1
        && membership.version == 0
        && membership.cluster_id == ClusterId::of_initial(&ids).0
}

impl UnusedDir {
    /// Reinitializes the directory with the identity `newcomer`. The caller must have closed the log and the state
    /// machine, and must hold the directory lock.
    pub fn reassign(self, newcomer: NewIdentity) -> Result<DataDir, StartError> {
        self.format.undo_begin()?;
        MemberPaths::of(&self.root, self.wal_dir.as_deref()).make(newcomer)
    }

    /// Deletes the member's files if the member has still not persisted any term. Returns whether the files were
    /// deleted. The member must be stopped.
    pub fn remove_if_still_unused(self, lock: DataDirLock) -> Result<bool, StartError> {
        let data = MemberPaths::of(&self.root, self.wal_dir.as_deref());
        // MARK records each new term before the member sends a vote or an acknowledgement in that term.
        let mark = MarkFile::open(&data.raft).map_err(StartError::of_log)?;
        if mark.is_none_or(|mark| mark.written() != Mark::default()) {
            return Ok(false);
        }
        self.format.undo_begin()?;
        // Remove FORMAT last. If it were missing after a crash, startup would reject the leftovers in raft/ and kv/ as
        // foreign data.
        let mut paths = vec![data.raft, data.kv, self.root.join("PEERS")];
        paths.extend(Some(self.root.join(ETCD_BLOCKER)).filter(|path| path.exists()));
        paths.extend(self.wal_dir.iter().map(|wal_dir| wal_dir.join("FORMAT")));
        paths.push(self.root.join("FORMAT"));
        for path in paths {
            remove_durably(&path).map_err(|error| StartError::unusable(&path, "removing it", &error))?;
        }
        lock.remove_files();
        Ok(true)
    }
}

fn remove_durably(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        // RocksDB closes with its last reader, and can finish a compaction until then. It never recreates a directory.
        while let Err(error) = fs::remove_dir_all(path) {
            if error.kind() != io::ErrorKind::DirectoryNotEmpty {
                return Err(error);
            }
        }
    } else {
        fs::remove_file(path)?;
    }
    small_file::sync_dir(path.parent().expect("the path was joined from a directory and a name"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_is_removed_although_files_appear_in_it() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("kv");
        let create = |number: u32| fs::write(path.join(number.to_string()), "");
        for _ in 0..5 {
            fs::create_dir(&path).unwrap();
            (0..200).try_for_each(create).unwrap();
            std::thread::scope(|scope| {
                scope.spawn(|| (200..1_000).try_for_each(create));
                remove_durably(&path).unwrap();
            });
            assert!(!path.exists());
        }
    }
}
