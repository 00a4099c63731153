//! Decides whose files a member's directories hold. Either directory may be a volume that is missing, that was mounted on
//! the wrong member, or that has returned after the member was repaired without it.
//!
//! ```text
//!   a directory with data                                       is
//!   was last used under another --name                          foreign
//!   is --wal-dir, and names no member                           foreign
//!   names another member than the other directory               foreign, unless this name used both in one cluster
//!   names a member                                              this member's, once its cluster has removed that member
//! ```

use std::path::{Path, PathBuf};

use proto::node::DamagedMember;

use super::AutoRecord;
use crate::{
    ClusterId, MemberId,
    data_dir::{directory::is_empty, format::Format},
};

/// The identities in a member's directories at one moment. It changes when a volume is filled or emptied.
#[derive(Debug, PartialEq)]
pub struct Volumes {
    data: Volume,
    log: Option<Volume>,
}

#[derive(Debug, PartialEq)]
struct Volume {
    path: PathBuf,
    has_data: bool,
    /// The member whose data this is, if that can be read.
    ids: Option<DamagedMember>,
    /// The `--name` under which that member last ran with automatic membership.
    name: Option<String>,
}

impl Volumes {
    pub(super) fn read(data_dir: &Path, wal_dir: Option<&Path>) -> Self {
        let mut data = Volume::read(data_dir);
        // An incomplete first start has left nothing of value.
        data.has_data &= format_in(data_dir).is_none_or(|format| format.begun);
        Self {
            data,
            log: wal_dir.map(Volume::read),
        }
    }

    /// Returns the members whose data the directories hold. Both IDs are 0 if none can be read.
    pub fn identities(&self) -> Vec<DamagedMember> {
        let mut found: Vec<DamagedMember> = self.with_data().filter_map(|volume| volume.ids).collect();
        found.dedup();
        if found.is_empty() {
            found.push(DamagedMember::default());
        }
        found
    }

    /// Returns why the member `name` must not move these files, if they may be another member's.
    pub fn foreign(&self, name: &str) -> Option<String> {
        let is_other = |volume: &&Volume| volume.name.as_ref().is_some_and(|owner| owner != name);
        if let Some(volume) = self.with_data().find(is_other) {
            return Some(volume.describe());
        }
        let log = self.log.as_ref().filter(|log| log.has_data)?;
        let Some(log_ids) = log.ids else {
            return Some(log.describe());
        };
        let data_ids = self.data.ids.filter(|ids| self.data.has_data && *ids != log_ids)?;
        let are_both_own = data_ids.cluster_id == log_ids.cluster_id && self.data.name.is_some() && log.name.is_some();
        (!are_both_own).then(|| self.describe())
    }

    /// Says whose files each directory holds.
    pub fn describe(&self) -> String {
        let volumes: Vec<String> = self.with_data().map(Volume::describe).collect();
        volumes.join(", and ")
    }

    fn with_data(&self) -> impl Iterator<Item = &Volume> {
        let volumes = [&self.data].into_iter().chain(&self.log);
        volumes.filter(|volume| volume.has_data)
    }
}

impl Volume {
    fn read(path: &Path) -> Self {
        let ids = format_in(path).map(|format| ids_of(&format));
        let owner = AutoRecord::read(path).owner;
        let owner = owner.filter(|owner| ids.is_none_or(|ids| ids == owner.ids));
        let has_files = |name: &&str| !is_empty(&path.join(name)).unwrap_or(false);
        Self {
            path: path.to_owned(),
            has_data: path.join("FORMAT").exists() || ["raft", "kv"].iter().any(has_files),
            ids: ids.or(owner.as_ref().map(|owner| owner.ids)),
            name: owner.map(|owner| owner.name),
        }
    }

    fn describe(&self) -> String {
        let path = crate::data_dir::pinned::with_configured_paths(&self.path.to_string_lossy());
        let Some(DamagedMember { cluster_id, id }) = self.ids else {
            return format!("{path} holds files of an unknown member");
        };
        let name = self.name.as_ref().map_or_default(|name| format!(" ({name})"));
        let (member, cluster) = (MemberId(id), ClusterId(cluster_id));
        format!("{path} holds files of member {member}{name} of cluster {cluster}")
    }
}

/// Returns the FORMAT file of `directory`, unless it is missing or damaged.
pub(super) fn format_in(directory: &Path) -> Option<Format> {
    Format::read(&directory.join("FORMAT")).ok().flatten()
}

pub(super) fn ids_of(format: &Format) -> DamagedMember {
    DamagedMember {
        cluster_id: format.cluster.0,
        id: format.member.0,
    }
}
