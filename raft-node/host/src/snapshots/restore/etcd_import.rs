//! Imports the output of `etcdutl snapshot restore` at a member's first start.
//!
//! The result is the directory that `dipperctl snapshot restore` would have made. As in etcd, the members come from the
//! restored WAL, not from the flags.

use std::{fs, path::Path, time::Instant};

use kv::backup::Import;
use slog::{Logger, info};

use super::{
    NewMember, Restore,
    etcd_directory::{begin_import, finish_import},
    snapshot_error,
};
use crate::{StartError, data_dir::holds_member, snapshots::SnapshotFile};

/// Imports the restore in `data_dir`, or completes an interrupted import. Does nothing if `data_dir` has no etcd
/// database. Fails if an etcd member has run on it.
pub fn import_etcd_restore(data_dir: &Path, wal_dir: Option<&Path>, logger: &Logger) -> Result<(), StartError> {
    if let Some((restore, restoring)) = begin_import(data_dir, wal_dir)? {
        let began = Instant::now();
        let database = SnapshotFile::find(&restore.database).map_err(|error| StartError::refused(&error))?;
        info!(logger, "importing a snapshot that etcdutl has restored";
            "path" => %restore.database.display(), "bytes" => database.bytes(), "name" => &restore.cluster.name);
        let member = NewMember {
            data_dir,
            wal_dir,
            name: &restore.cluster.name,
            members: &restore.cluster.members,
        };
        let partial = [restoring.paths.raft.clone(), restoring.paths.kv.clone()];
        let import = database.open().and_then(|file| Import::after_etcdutl(&file));
        let import = import.map_err(snapshot_error);
        let imported = import
            .and_then(|import| Restore::begin_in(restoring, &member, &database)?.import_and_finish(import, |_| {}));
        if imported.is_err() && !holds_member(data_dir) {
            // Free the space. The next start starts over in any case.
            for directory in partial {
                drop(fs::remove_dir_all(directory));
            }
        }
        let imported = imported?;
        info!(logger, "imported the snapshot"; "keys" => imported.keys, "revision" => imported.revision,
            "took_ms" => began.elapsed().as_millis() as u64);
    }
    for path in finish_import(data_dir, wal_dir)? {
        info!(logger, "etcd's files are no longer used and can be deleted"; "path" => %path.display());
    }
    Ok(())
}
