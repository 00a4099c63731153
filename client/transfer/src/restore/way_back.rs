//! Saves the state that a restore replaces, as a small archive: a snapshot, and the changes since.
//!
//! The directory has its final name only once it holds every acknowledged write.

use std::{
    fs::{self, DirBuilder, File},
    io::{self, Read as _},
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
};

use archive::{Archive, Export, Recipients, Recording};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use host::{data_dir::sync_dir, unix_ms};
use kv::{RocksEngine, View};
use proto::node::{ArchivedEntry, Place};

use crate::{
    copy::download::Download,
    failure::{Cause, Failure},
    report,
};

const READ_BYTES: u64 = 1 << 20;

/// The place and the form of a way back.
#[derive(Clone, Debug)]
pub struct WayBackTarget {
    /// The directory, which must not exist.
    pub path: PathBuf,
    pub recipients: Option<Recipients>,
    /// The arguments that restore it, before and after its log index.
    pub arguments: (String, String),
    pub cluster_id: u64,
    pub peer_urls: Vec<String>,
}

impl WayBackTarget {
    /// Creates the directory of the unfinished way back.
    pub fn create(&self) -> Result<Unfinished, Failure> {
        let part = self.path.with_added_extension("part");
        DirBuilder::new()
            .mode(0o700)
            .create(&part)
            .map_err(|error| self.failure(&error))?;
        Ok(Unfinished(part))
    }

    /// Returns the failure for a `cause` in writing the way back.
    pub fn failure(&self, cause: &impl std::fmt::Display) -> Failure {
        let text = format!(
            "cannot save the present state at {}: {cause}. Choose another directory with --undo-dir",
            self.path.display()
        );
        Cause::Io(text).into()
    }

    /// Deletes the way back after its restore has failed. That includes an unfinished one, which a write that was still in
    /// progress has kept from being deleted.
    pub fn discard(&self) {
        drop(fs::remove_dir_all(self.path.with_added_extension("part")));
        drop(fs::remove_dir_all(&self.path));
    }
}

/// A directory that is deleted on drop, unless it was renamed.
pub struct Unfinished(PathBuf);

impl Unfinished {
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        drop(fs::remove_dir_all(&self.0));
    }
}

/// A way back that is being written.
pub struct WayBack {
    target: WayBackTarget,
    directory: Unfinished,
    recording: Recording,
}

impl WayBack {
    /// Saves `download`, which is the state at `position`.
    pub async fn begin(target: &WayBackTarget, download: &Download, position: Place) -> Result<Self, Failure> {
        report::note(&format!("Saving the present state at {}", target.path.display()));
        let directory = target.create()?;
        let file = download.open()?;
        let bytes = file.metadata()?.len();
        let export = Export {
            position,
            time_ms: unix_ms() as u64,
            bytes,
            chunks: stream::iter(chunks(file)).boxed(),
        };
        let begun = async {
            let archive = Archive::open(&directory.path().to_string_lossy())?;
            let recipients = target.recipients.clone();
            Recording::begin(&archive, target.cluster_id, &target.peer_urls, export, recipients).await
        };
        Ok(Self {
            recording: begun.await.map_err(|error| target.failure(&error))?,
            target: target.clone(),
            directory,
        })
    }

    /// Saves the next changes.
    pub async fn append(&mut self, entries: Vec<ArchivedEntry>) -> Result<(), Failure> {
        let appended = self.recording.append(entries, unix_ms() as u64, false).await;
        appended.map_err(|error| self.target.failure(&error))
    }

    /// Declares that the cluster has no later change. Returns the arguments that restore this state.
    pub async fn finish(mut self) -> Result<String, Failure> {
        let target = &self.target;
        let completed = self.recording.append(Vec::new(), unix_ms() as u64, true).await;
        completed.map_err(|error| target.failure(&error))?;
        let renamed = fs::rename(self.directory.path(), &target.path);
        let synced = renamed.and_then(|()| sync_dir(target.path.parent().unwrap_or(&target.path)));
        synced.map_err(|error| target.failure(&error))?;
        let (before, after) = &target.arguments;
        Ok(format!("{before} --log-index {}{after}", self.recording.last_index()))
    }
}

/// Returns the position of the snapshot `download`, which was imported as `state`.
pub fn position_of(download: &Download, state: &View<RocksEngine>) -> Result<Place, Failure> {
    Ok(Place {
        revision: state.revision(),
        index: kv::backup::index_in(&download.snapshot.open()?)?,
    })
}

fn chunks(file: File) -> impl Iterator<Item = Result<Bytes, String>> {
    std::iter::from_fn(move || {
        let mut chunk = Vec::with_capacity(READ_BYTES as usize);
        let read: io::Result<usize> = (&file).take(READ_BYTES).read_to_end(&mut chunk);
        match read {
            Ok(0) => None,
            Ok(_) => Some(Ok(chunk.into())),
            Err(error) => Some(Err(format!("cannot read the downloaded snapshot: {error}"))),
        }
    })
}
