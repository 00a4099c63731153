//! Restores a snapshot into the data directory of a member of a new cluster. All members must use the same snapshot.
//!
//! ```text
//!   1 import   Restore::import   the snapshot becomes a store without members
//!   2 replay   the caller        applies the changes after the snapshot (`archive`)
//!   3 finish   Restore::finish   raises the revision, and writes the member table and FORMAT
//! ```
//! [`restore`] serves a snapshot without later changes, and `etcd_import` the output of `etcdutl snapshot restore`.
//!
//! The cluster ID is derived from the restored data. A member therefore rejects any peer that was restored from a
//! different snapshot, or was not restored at all.

mod directory;
mod etcd_directory;
mod etcd_import;

use std::path::Path;

use kv::{
    RocksEngine, Store,
    backup::{Import, Imported},
    bolt::Reader,
    engine::{Engine, FileError},
};
use proto::{RESTORED_VERSION, node::Membership};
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
}

/// Restores `snapshot` as it is, without a replay. The member's directories must be missing or empty.
pub fn restore(
    member: &NewMember<'_>,
    snapshot: &SnapshotFile,
    import: Import,
    progress: impl FnMut(usize),
) -> Result<Imported, StartError> {
    Restore::begin(member, snapshot)?.import_and_finish(import, progress)
}

/// Imports `snapshot` into an empty engine, as a state without members on which changes can be replayed. This needs
/// no data directory, so it also fills a scratch store.
pub fn import<E: Engine>(engine: &E, snapshot: &Reader, progress: impl FnMut(usize)) -> Result<(), FileError> {
    let no_members = |_| Membership {
        version: RESTORED_VERSION,
        ..Membership::default()
    };
    Import::default().run(engine, snapshot, no_members, progress)?;
    Ok(())
}

/// An unfinished restore into a member's directories. Dropping it removes the partial data.
pub struct Restore<'a> {
    member: NewMember<'a>,
    snapshot: Reader,
    state: StateDirectory,
    /// The last field, so that it removes the files only after they are closed.
    restoring: Restoring<'a>,
}

impl<'a> Restore<'a> {
    /// Creates the member's directories, which must be missing or empty, and its empty log.
    pub fn begin(member: &NewMember<'a>, snapshot: &SnapshotFile) -> Result<Self, StartError> {
        Self::begin_in(Restoring::begin(member.data_dir, member.wal_dir)?, member, snapshot)
    }

    fn begin_in(restoring: Restoring<'a>, member: &NewMember<'a>, snapshot: &SnapshotFile) -> Result<Self, StartError> {
        let paths = &restoring.paths;
        check_free_space(&paths.kv, snapshot.bytes())?;
        let snapshot = snapshot.open().map_err(snapshot_error)?;
        let disks = Disks::find(&paths.kv, &paths.raft)
            .map_err(|error| StartError::refused(&FileError::refused(&paths.kv, "checking its disk", &error)))?;
        let (state_disk, log_disk) = disks.shares();
        let memory = MemoryBudget::detect();
        let log =
            Restoring::opening(|| RocksLog::open_sized(&paths.raft, log_disk.file_bytes, memory.memtable_bytes()));
        drop(log.map_err(StartError::of_log)?);
        let options = state_directory::options(member.id(), &member.all_ids(), state_disk, memory);
        let state = Restoring::opening(|| StateDirectory::open(&paths.kv, options, None));
        Ok(Self {
            member: *member,
            snapshot,
            state: state.map_err(StartError::of_state)?,
            restoring,
        })
    }

    /// Imports the snapshot, and returns the store on which the caller replays the later changes.
    pub fn import(&self, progress: impl FnMut(usize)) -> Result<Store<RocksEngine>, StartError> {
        let engine = self.open_store()?.engine().clone();
        import(&engine, &self.snapshot, progress).map_err(snapshot_error)?;
        drop(engine);
        self.open_store()
    }

    /// Raises the revision as `import` says, and makes `store` the state of the new cluster.
    pub fn finish(self, store: Store<RocksEngine>, import: Import) -> Result<Imported, StartError> {
        let revision = store.view().revision();
        let membership = |state_hash| self.member.membership(state_hash);
        let imported = store.finish_restore(import.bumped(revision) - revision, membership);
        self.seal()?;
        Ok(imported)
    }

    /// Imports and finishes in one pass, which writes no events for a revision that the bump compacts.
    fn import_and_finish(self, import: Import, progress: impl FnMut(usize)) -> Result<Imported, StartError> {
        let engine = self.open_store()?.engine().clone();
        let membership = |state_hash| self.member.membership(state_hash);
        let imported = import.run(&engine, &self.snapshot, membership, progress);
        drop(engine);
        let imported = imported.map_err(snapshot_error)?;
        self.seal()?;
        Ok(imported)
    }

    /// Marks the directories as those of a member of the cluster that the state names.
    fn seal(self) -> Result<(), StartError> {
        // Open and flush the store as startup would, so that the first start has no recovery work.
        let mut store = self.open_store()?;
        store.flush();
        let identity = NewIdentity {
            cluster: ClusterId(store.membership().cluster_id),
            member: self.member.id(),
        };
        let version = store.membership().version;
        drop(store);
        self.restoring.finish(identity, version)
    }

    fn open_store(&self) -> Result<Store<RocksEngine>, StartError> {
        Restoring::opening(|| self.state.open_store()).map_err(StartError::of_state)
    }
}

impl NewMember<'_> {
    fn id(&self) -> MemberId {
        let own = self.members.iter().find(|listed| listed.name == self.name);
        own.expect("the initial cluster has this member").id
    }

    fn all_ids(&self) -> Vec<MemberId> {
        self.members.iter().map(|member| member.id).collect()
    }

    /// Returns the member table of the new cluster, whose ID is derived from the final state.
    fn membership(&self, state_hash: u64) -> Membership {
        let cluster = ClusterId::of_restored(&self.all_ids(), state_hash);
        Membership {
            version: RESTORED_VERSION,
            ..initial_membership(cluster.0, self.members.iter().map(InitialMember::entry).collect())
        }
    }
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
