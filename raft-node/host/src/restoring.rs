//! Makes the data directory of a member out of a snapshot: of a new cluster, whose members all come from the same one.
//!
//! The cluster's id says which: members that were restored from different snapshots, or one from a snapshot and another from
//! nothing, do not take each other for members of one cluster.

use std::{fs, path::Path};

use kv::{
    RocksEngine, Store,
    backup::{Import, Imported},
    engine::FileError,
};
use proto::{
    CLUSTER_VERSION, FOLLOWS_FROM,
    node::{Membership, Place},
};
use replica::{founding, log::rocks::RocksLog};

use crate::{
    Cause, ClusterId, InitialMember, MemberId, StartError,
    backup::SnapshotFile,
    data_dir::{Newcomer, Restoring},
    disks::{Disks, free_bytes},
    state_directory::{self, StateDirectory},
};

/// The member that is to come out of a snapshot.
#[derive(Clone, Copy, Debug)]
pub struct NewMember<'a> {
    pub data_dir: &'a Path,
    /// None: the log lies in the data directory.
    pub wal_dir: Option<&'a Path>,
    /// Its name among `members`.
    pub name: &'a str,
    /// The members of the new cluster.
    pub members: &'a [InitialMember],
    /// Whether the new cluster goes on following the one that the snapshot is of, and takes no writes of clients meanwhile.
    pub follows: bool,
}

/// Does again what followed the snapshot, and says how far that went.
pub type Replay<'a> = &'a mut dyn FnMut(&mut Store<RocksEngine>) -> Result<Place, StartError>;

/// Fills the new member's data directory, which must be new or empty. What was begun and has failed is removed.
pub fn restore(
    member: &NewMember<'_>,
    snapshot: &SnapshotFile,
    (import, replay): (Import, Option<Replay<'_>>),
    progress: impl FnMut(usize),
) -> Result<Imported, StartError> {
    let restoring = Restoring::begin(member.data_dir, member.wal_dir)?;
    let (raft, kv) = (restoring.places.raft.clone(), restoring.places.kv.clone());
    let restored = fill(member, restoring, snapshot, (import, replay), progress);
    if restored.is_err() {
        for directory in [raft, kv] {
            drop(fs::remove_dir_all(directory));
        }
    }
    restored
}

fn fill(
    member: &NewMember<'_>,
    restoring: Restoring<'_>,
    snapshot: &SnapshotFile,
    (import, replay): (Import, Option<Replay<'_>>),
    progress: impl FnMut(usize),
) -> Result<Imported, StartError> {
    let places = &restoring.places;
    check_room(&places.kv, snapshot.bytes())?;
    let file = snapshot.open().map_err(snapshot_error)?;
    let disks = Disks::find(&places.kv, &places.raft)
        .map_err(|error| StartError::refused(&FileError::refused(&places.kv, "looking at its disk", &error)))?;
    let (state_disk, log_disk) = disks.shares();
    drop(RocksLog::open_sized(&places.raft, log_disk.file_bytes).map_err(StartError::of_log)?);
    let ids: Vec<MemberId> = member.members.iter().map(|member| member.id).collect();
    let own = member.members.iter().find(|listed| listed.name == member.name);
    let own = own.expect("the initial cluster has this member").id;
    let options = state_directory::options(own, &ids, state_disk);
    let directory = StateDirectory::open(&places.kv, options, None).map_err(StartError::of_state)?;
    let engine: RocksEngine = directory.open_store().map_err(StartError::of_state)?.engine().clone();
    let version = if member.follows { FOLLOWS_FROM } else { CLUSTER_VERSION };
    let mut cluster = ClusterId(0);
    let mut members = |state: u64, followed: Place| {
        // Members that disagree on whether they follow, or from where, would apply the same entries differently.
        let state = if member.follows { state ^ !followed.index } else { state };
        cluster = ClusterId::of_restored(&ids, state);
        Membership {
            version,
            follows: member.follows,
            ..founding(cluster.0, member.members.iter().map(InitialMember::entry).collect())
        }
    };
    let imported = if let Some(replay) = replay {
        // Whose state it is follows from all of it.
        let nobody = |_| Membership {
            version,
            ..Membership::default()
        };
        let snapshot = Import::default().run(&engine, &file, nobody, progress);
        snapshot.map_err(snapshot_error)?;
        drop(engine);
        let mut store = directory.open_store().map_err(StartError::of_state)?;
        let place = replay(&mut store)?;
        store.found(import.bump_revision, place, |state| members(state, place))
    } else {
        let imported = import.run(&engine, &file, |state| members(state, Place::default()), progress);
        drop(engine);
        imported.map_err(snapshot_error)?
    };
    // Opened as a start does it, and closed with all that a start would have to find out.
    directory.open_store().map_err(StartError::of_state)?.flush();
    restoring.finish(Newcomer { cluster, member: own }, version)?;
    Ok(imported)
}

/// The state takes about as much as the snapshot, and more while its files are merged.
fn check_room(directory: &Path, snapshot_bytes: u64) -> Result<(), StartError> {
    let needed = snapshot_bytes + snapshot_bytes / 4;
    match free_bytes(directory) {
        Some(free) if free < needed => {
            let text = format!(
                "cannot use {}: a snapshot of {snapshot_bytes} bytes needs {needed} on its disk, and {free} are free",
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
