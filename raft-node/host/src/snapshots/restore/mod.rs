//! Restores a snapshot into the data directory of a member of a new cluster. All members must use the same snapshot.
//!
//! The cluster ID is derived from the restored data. A member therefore rejects any peer that was restored from a
//! different snapshot, or was not restored at all.

mod directory;
mod etcd_directory;
mod etcd_import;

use std::path::Path;

use kv::{
    RocksEngine, Store, StoreOptions,
    backup::{Import, Imported, selected_bytes},
    engine::FileError,
};
use proto::{
    FOLLOWS_FROM, Prefixes, RESTORED_VERSION,
    node::{Membership, Place},
};
use replica::{initial_membership, log::rocks::RocksLog};

use self::directory::Restoring;
pub use self::{directory::abandon_restore, etcd_import::import_etcd_restore};
use crate::{
    Cause, ClusterId, InitialMember, MemberId, StartError,
    data_dir::{
        NewIdentity,
        state_directory::{self, StateDirectory},
    },
    resources::{
        disks::{Disks, free_bytes},
        memory::MemoryBudget,
    },
    snapshots::SnapshotFile,
};

/// The member that a restore creates.
#[derive(Clone, Copy, Debug)]
pub struct NewMember<'a> {
    pub data_dir: &'a Path,
    /// Directory for the Raft log, or `None` to keep the log in `data_dir`.
    pub wal_dir: Option<&'a Path>,
    /// The member's name in `members`.
    pub name: &'a str,
    /// The members of the new cluster.
    pub members: &'a [InitialMember],
    /// If set, the new cluster replicates (follows) the cluster that the snapshot came from, and rejects client writes.
    /// It has only the keys with these prefixes, or all keys if there are none.
    pub follows: Option<&'a Prefixes>,
}

/// A callback that applies the changes made after the snapshot, and returns the source log position that it reached.
pub type Replay<'a> = &'a mut dyn FnMut(&mut Store<RocksEngine>) -> Result<Place, StartError>;

/// Restores `snapshot` into the new member's data directory, which must be missing or empty. On failure, removes the
/// partially restored data.
pub fn restore(
    member: &NewMember<'_>,
    snapshot: &SnapshotFile,
    (import, replay): (Import, Option<Replay<'_>>),
    progress: impl FnMut(usize),
) -> Result<Imported, StartError> {
    let restoring = Restoring::begin(member.data_dir, member.wal_dir)?;
    fill(member, restoring, snapshot, (import, replay), progress)
}

/// Imports `snapshot` into the directories of `restoring`, and finishes the restore.
fn fill(
    member: &NewMember<'_>,
    restoring: Restoring<'_>,
    snapshot: &SnapshotFile,
    (import, replay): (Import, Option<Replay<'_>>),
    progress: impl FnMut(usize),
) -> Result<Imported, StartError> {
    let paths = &restoring.paths;
    let prefixes = member.follows.cloned().unwrap_or_default();
    let fits = check_free_space(&paths.kv, snapshot.bytes());
    if prefixes.is_empty() {
        fits?;
    } else if fits.is_err() {
        let bytes = snapshot.open().and_then(|file| selected_bytes(&file, &prefixes));
        check_free_space(&paths.kv, bytes.map_err(snapshot_error)?)?;
    }
    let file = snapshot.open().map_err(snapshot_error)?;
    let disks = Disks::find(&paths.kv, &paths.raft)
        .map_err(|error| StartError::refused(&FileError::refused(&paths.kv, "checking its disk", &error)))?;
    let (state_disk, log_disk) = disks.shares();
    let memory = MemoryBudget::detect();
    let log = Restoring::opening(|| RocksLog::open_sized(&paths.raft, log_disk.file_bytes, memory.memtable_bytes()));
    drop(log.map_err(StartError::of_log)?);
    let ids: Vec<MemberId> = member.members.iter().map(|member| member.id).collect();
    let own = member.members.iter().find(|listed| listed.name == member.name);
    let own = own.expect("the initial cluster has this member").id;
    let options = state_directory::options(own, &ids, state_disk, memory);
    let directory =
        Restoring::opening(|| StateDirectory::open(&paths.kv, options, None)).map_err(StartError::of_state)?;
    let open_store = || Restoring::opening(|| directory.open_store()).map_err(StartError::of_state);
    let engine: RocksEngine = open_store()?.engine().clone();
    let follows = member.follows.is_some();
    let version = if follows { FOLLOWS_FROM } else { RESTORED_VERSION };
    let followed_prefixes = prefixes.as_slice().to_vec();
    let mut cluster = ClusterId(0);
    let mut members = |state: u64, followed: Place| {
        // Mix the follow setting, the source log position and the prefixes into the cluster ID. Members that disagree on
        // one of them would apply the same entries differently, so they must reject each other.
        let state = if follows { state ^ !followed.index } else { state };
        cluster = ClusterId::of_restored(&ids, state, &prefixes);
        Membership {
            version,
            follows,
            followed_prefixes: followed_prefixes.clone(),
            ..initial_membership(cluster.0, member.members.iter().map(InitialMember::entry).collect())
        }
    };
    let (source, options) = ((&file, &prefixes), StoreOptions::default());
    let imported = if let Some(replay) = replay {
        // The cluster ID depends on the final state, so the membership is set after the replay.
        let no_members = |_| Membership {
            version,
            followed_prefixes: followed_prefixes.clone(),
            ..Membership::default()
        };
        let snapshot = Import::default().run_selected(&engine, &options, source, no_members, progress);
        snapshot.map_err(snapshot_error)?;
        drop(engine);
        let mut store = open_store()?;
        let place = replay(&mut store)?;
        let revision = store.view().revision();
        store.finish_restore(import.bumped(revision) - revision, place, |state| members(state, place))
    } else {
        let members = |state| members(state, Place::default());
        let imported = import.run_selected(&engine, &options, source, members, progress);
        drop(engine);
        imported.map_err(snapshot_error)?
    };
    // Open and flush the store as startup would, so that the first start has no recovery work.
    let mut store = open_store()?;
    store.flush();
    let version = store.membership().version;
    drop(store);
    restoring.finish(NewIdentity { cluster, member: own }, version)?;
    Ok(imported)
}

/// Checks that the disk has space for a restore. The restored data is about as large as the snapshot, and compactions
/// need extra space.
fn check_free_space(directory: &Path, snapshot_bytes: u64) -> Result<(), StartError> {
    let needed = snapshot_bytes + snapshot_bytes / 4;
    match free_bytes(directory) {
        Some(free) if free < needed => {
            let text = format!(
                "cannot use {}: restoring a snapshot of {snapshot_bytes} bytes needs {needed} bytes on its disk, and \
                 {free} are free",
                directory.display()
            );
            Err(StartError::new(Cause::Unusable, text))
        }
        _ => Ok(()),
    }
}

fn snapshot_error(error: FileError) -> StartError {
    let (cause, text) = match error {
        FileError::Damaged(what) => (Cause::DamagedFile, format!("the snapshot is damaged: {what}")),
        FileError::Refused(what) => (Cause::Unusable, format!("cannot use {what}")),
    };
    StartError::new(cause, text)
}
