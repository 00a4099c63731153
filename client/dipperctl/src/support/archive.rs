//! Opens the archive written by `--backup-to`, selects a cluster in it, and fetches the data for a restore.

use std::path::Path;

use archive::{Archive, Changes, Error, Snapshot, Until};
use host::{Cause, StartError, backup::NewFile};
use indicatif::ProgressBar;
use kv::{RocksEngine, Store};
use proto::node::Place;
use tokio::runtime::Runtime;

use crate::{
    failure::{Exit, Failure},
    output::{progress::bar, timestamp},
};

/// A blocking reader for one cluster's archive.
pub struct Reader {
    archive: Archive,
    cluster: u64,
    runtime: Runtime,
}

/// Creates the runtime on which blocking code reads an archive.
pub fn runtime() -> Result<Runtime, Failure> {
    Ok(tokio::runtime::Builder::new_current_thread().enable_all().build()?)
}

/// Opens the archive at the `--from` location.
pub fn open(location: &str) -> Result<Archive, Failure> {
    if !location.contains("://") && !Path::new(location).is_dir() {
        return Err(Failure::arguments(format!("--from {location}: no such directory")));
    }
    Ok(Archive::open(location)?)
}

/// Returns the cluster ID given with `--cluster`. The flag is optional if the archive contains only one cluster.
pub async fn select_cluster(archive: &Archive, location: &str, cluster: Option<&str>) -> Result<u64, Failure> {
    if let Some(text) = cluster {
        return u64::from_str_radix(text, 16)
            .map_err(|_| Failure::arguments(format!("--cluster {text}: expected an ID of 16 hexadecimal digits")));
    }
    match archive.clusters().await?[..] {
        [one] => Ok(one),
        [] => Err(Failure::new(Exit::Error, format!("no archive found in {location}"))),
        ref clusters => Err(Failure::arguments(format!(
            "{location} contains {} clusters (each restore creates a new one). Choose one with --cluster; \
             `dipperctl snapshot list --from {location}` lists them",
            clusters.len()
        ))),
    }
}

impl Reader {
    /// Opens one cluster's archive. `cluster` is optional if the archive contains only one.
    pub fn open(location: &str, cluster: Option<&str>) -> Result<Self, Failure> {
        let (archive, runtime) = (open(location)?, runtime()?);
        let cluster = runtime.block_on(select_cluster(&archive, location, cluster))?;
        Ok(Self {
            archive,
            cluster,
            runtime,
        })
    }

    /// Downloads the base snapshot for a restore up to `until` to a file next to `data_dir`. Dropping the returned
    /// `NewFile` deletes the file.
    pub fn fetch(&self, until: Until, data_dir: &Path) -> Result<(Snapshot, NewFile), Failure> {
        let found = self.archive.snapshot_before(self.cluster, until);
        let snapshot = self.runtime.block_on(found)?;
        let mut path = data_dir.as_os_str().to_owned();
        path.push(".snapshot");
        let mut file = NewFile::create(Path::new(&path))?;
        let bar = bar(snapshot.bytes(), "fetching");
        let download = self
            .archive
            .download(&snapshot, &mut file, |bytes| bar.inc(bytes as u64));
        let done = self.runtime.block_on(download);
        bar.finish_and_clear();
        done?;
        Ok((snapshot, file))
    }

    /// Replays the changes after `snapshot`. Returns the archive position reached and the time of the last change.
    pub fn replay(
        &self,
        snapshot: &Snapshot,
        until: Until,
        store: &mut Store<RocksEngine>,
    ) -> Result<(Place, u64), StartError> {
        let unusable = |error: Error| StartError::new(Cause::Unusable, format!("cannot use the archive: {error}"));
        let changes = self.archive.changes(self.cluster, snapshot, until);
        let mut changes: Changes = self.runtime.block_on(changes).map_err(unusable)?;
        let last_revision = match until {
            Until::Revision(revision) => revision,
            Until::End | Until::Time(_) => i64::MAX,
        };
        let (bar, mut time_ms) = (ProgressBar::new_spinner(), snapshot.time_ms());
        while let Some(entries) = self.runtime.block_on(changes.next()).map_err(unusable)? {
            let replayed = store.replay(&entries, last_revision);
            replayed.map_err(|error| StartError::new(Cause::DamagedFile, error.to_string()))?;
            let journal = entries.last().and_then(|entry| entry.journal.as_ref());
            time_ms = journal.map_or(time_ms, |journal| journal.time_ms);
            bar.set_message(format!("replayed up to {}", timestamp::format(time_ms)));
            bar.tick();
        }
        bar.finish_and_clear();
        Ok((changes.position(), time_ms))
    }
}
