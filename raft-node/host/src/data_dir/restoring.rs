//! A data directory that is being restored from a backup. FORMAT is written last. Until then a start treats the
//! directory as neither a member's nor empty, so an interrupted restore cannot result in an empty cluster.

use std::path::Path;

use super::{
    DataDirLock, Incarnation, KnownPeers, Newcomer, Places, check_apart,
    format::{FIRST_FORMAT, Format, FormatFile},
    lock_directory, remake,
    surroundings::{is_empty_but_for_ours, make_directory, sync_way_to},
};
use crate::{Cause, StartError};

/// A new data directory whose state is being filled from a snapshot.
pub struct Restoring<'a> {
    /// Directories of the log and the state to create.
    pub places: Places<'a>,
    _lock: DataDirLock,
}

impl<'a> Restoring<'a> {
    /// Creates the directories, which must be new or empty.
    pub fn begin(data_dir: &'a Path, wal_dir: Option<&'a Path>) -> Result<Self, StartError> {
        let places = Places::of(data_dir, wal_dir);
        let mut files = Vec::new();
        for directory in [Some(data_dir), wal_dir].into_iter().flatten() {
            make_directory(directory)?;
            if !is_empty_but_for_ours(directory)? {
                let text = format!(
                    "cannot use {}: it is not empty. A snapshot is restored into a new directory",
                    directory.display()
                );
                return Err(StartError::new(Cause::Unusable, text));
            }
            files.push(lock_directory(directory)?);
            sync_way_to(directory)?;
        }
        wal_dir.map_or(Ok(()), |wal_dir| check_apart(data_dir, wal_dir))?;
        remake(&places.raft)?;
        remake(&places.kv)?;
        Ok(Self {
            places,
            _lock: DataDirLock { files },
        })
    }

    /// Completes the restore by writing PEERS and FORMAT for `member` and `cluster_version`.
    pub fn finish(self, member: Newcomer, cluster_version: u32) -> Result<(), StartError> {
        let places = self.places;
        drop(KnownPeers::create(&places.data_dir.join("PEERS"))?);
        let format = Format {
            version: FIRST_FORMAT,
            cluster: member.cluster,
            member: member.member,
            incarnation: Incarnation::random(),
            log: places.log_place(),
            begun: true,
        };
        if let Some(wal_dir) = places.wal_dir {
            format.write(&wal_dir.join("FORMAT"))?;
        }
        let unwritten = Format { begun: false, ..format };
        let file = FormatFile::new(places.data_dir.join("FORMAT"), unwritten);
        file.begin_at(cluster_version)
    }
}
