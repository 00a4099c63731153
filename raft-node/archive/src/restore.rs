//! Rebuilds the state at a target: downloads a snapshot, imports it, and replays the changes after it. `dipperctl` and
//! `--auto-restore` both use this module.

use std::{
    fs::File,
    io::{self, BufReader},
    path::Path,
};

use host::{
    StartError,
    snapshots::{
        FileError, Import, Imported, ScratchFile, SnapshotFile,
        restore::{self, NewMember, Restore},
    },
};
use kv::{RocksEngine, Store, StoreOptions, View, engine::Engine};
use proto::node::Place;
use tokio::runtime::Runtime;

use crate::{Error, Snapshot, Target, Timeline, target::with_repair_advice};

/// A step of a restore or a verification.
#[derive(Clone, Copy, Debug)]
pub enum Progress<'a> {
    /// A pass over a snapshot has begun.
    Began {
        /// The name of the step, such as "fetching".
        action: &'static str,
        /// The snapshot's size.
        bytes: u64,
    },
    /// The pass has processed this many more bytes.
    Advanced(usize),
    /// The changes up to this revision have been replayed.
    Replayed(i64),
    /// A snapshot is unusable, so another one is tried.
    Skipped(&'a Error),
    /// The snapshot with this number, out of that many, is verified next.
    Verifying(usize, usize),
}

/// A callback that shows progress.
pub type OnProgress<'a> = &'a (dyn Fn(Progress<'_>) + Sync);

/// The reason why a restore into a data directory failed.
#[derive(Debug)]
pub enum RestoreError {
    /// The archive cannot provide the state.
    Archive(Error),
    /// The state cannot be written.
    Directory(StartError),
}

impl From<Error> for RestoreError {
    fn from(error: Error) -> Self {
        Self::Archive(error)
    }
}

impl From<StartError> for RestoreError {
    fn from(error: StartError) -> Self {
        Self::Directory(error)
    }
}

/// A downloaded, decrypted and verified snapshot.
pub(crate) struct Fetched {
    snapshot: SnapshotFile,
    _file: ScratchFile,
}

impl Timeline {
    /// Restores `target` into the data directory of `member`. Temporary files go to `scratch`. This blocks, and reads
    /// the archive on `runtime`. If `accept` rejects the restored state, the directory stays empty.
    pub fn restore(
        &self,
        target: &Target,
        (member, import): (&NewMember<'_>, Import),
        (scratch, runtime): (&Path, &Runtime),
        accept: impl Fn(&View<RocksEngine>) -> Result<(), StartError>,
        progress: OnProgress<'_>,
    ) -> Result<Imported, RestoreError> {
        let (base, target, fetched) = runtime.block_on(self.fetch(target, scratch, progress))?;
        let advance = begin("restoring", fetched.snapshot.bytes(), progress);
        let restore = Restore::begin(member, &fetched.snapshot)?;
        let mut store = restore.import(advance)?;
        runtime.block_on(self.replay(&base, &target, &mut store, progress))?;
        accept(&store.view())?;
        Ok(restore.finish(store, import)?)
    }

    /// Rebuilds the state at `target` in `engine`, which must be empty. Also returns the position of its last change.
    pub async fn rebuild<E: Engine>(
        &self,
        target: &Target,
        engine: E,
        scratch: &Path,
        progress: OnProgress<'_>,
    ) -> Result<(Store<E>, Place), Error> {
        let (base, target, fetched) = self.fetch(target, scratch, progress).await?;
        let mut store = fetched.import(engine, progress)?;
        let position = self.replay(&base, &target, &mut store, progress).await?;
        Ok((store, position))
    }

    /// Downloads the best intact snapshot for `target`. Also returns the target to replay to.
    async fn fetch(
        &self,
        target: &Target,
        scratch: &Path,
        progress: OnProgress<'_>,
    ) -> Result<(Snapshot, Target, Fetched), Error> {
        let mut failure = None;
        for (base, target) in self.routes(target).await? {
            if let Some(error) = &failure {
                // A damaged encryption header looks like a wrong key. The changes tell them apart without a download.
                if matches!(error, Error::Key(_)) && !self.is_replayable(&base, &target).await? {
                    continue;
                }
                progress(Progress::Skipped(error));
            }
            match self.fetch_snapshot(&base, scratch, progress).await {
                Ok(fetched) => return Ok((base, target, fetched)),
                Err(error @ (Error::Corrupt(_) | Error::Missing(_) | Error::Key(_))) => failure = Some(error),
                Err(error) => return Err(error),
            }
        }
        let revision = target.revision;
        let missing = || Error::Missing(format!("the archive has no snapshot before revision {revision}"));
        Err(failure.map_or_else(missing, with_repair_advice))
    }

    /// Downloads, decrypts and verifies a snapshot.
    pub(crate) async fn fetch_snapshot(
        &self,
        snapshot: &Snapshot,
        scratch: &Path,
        progress: OnProgress<'_>,
    ) -> Result<Fetched, Error> {
        let failed = |error: io::Error| Error::Storage(error.to_string());
        if snapshot.is_encrypted() && self.identities.is_empty() {
            let text = "the backup is encrypted. Pass its private key with --identity FILE";
            return Err(Error::Key(text.to_owned()));
        }
        let mut file = ScratchFile::create(scratch).map_err(failed)?;
        let advance = begin("fetching", snapshot.bytes(), progress);
        self.download(snapshot, &mut file, advance).await?;
        if snapshot.is_encrypted() {
            let ciphertext = BufReader::new(File::open(file.path()).map_err(failed)?);
            file = ScratchFile::create(scratch).map_err(failed)?;
            let advance = begin("decrypting", snapshot.bytes(), progress);
            self.identities.decrypt_stream(ciphertext, &mut file, advance)?;
        }
        Ok(Fetched {
            snapshot: SnapshotFile::find(&file.path())?,
            _file: file,
        })
    }

    /// Replays the changes from `base` up to `target`. Returns the position reached.
    async fn replay<E: Engine>(
        &self,
        base: &Snapshot,
        target: &Target,
        store: &mut Store<E>,
        progress: OnProgress<'_>,
    ) -> Result<Place, Error> {
        let mut changes = self.changes(base, *target);
        while let Some(entries) = changes.next().await? {
            store.replay(&entries, target.revision)?;
            progress(Progress::Replayed(changes.position().revision));
        }
        let reached = store.view().revision();
        if reached != target.revision {
            let text = format!("the changes lead to revision {reached} instead of {}", target.revision);
            return Err(Error::Corrupt(text));
        }
        Ok(changes.position())
    }
}

impl Fetched {
    /// Imports the snapshot into an empty engine, and deletes its file.
    pub fn import<E: Engine>(self, engine: E, progress: OnProgress<'_>) -> Result<Store<E>, Error> {
        let advance = begin("restoring", self.snapshot.bytes(), progress);
        restore::import(&engine, &self.snapshot.open()?, advance)?;
        Ok(Store::open(engine, StoreOptions::default()))
    }
}

impl From<FileError> for Error {
    fn from(error: FileError) -> Self {
        match error {
            FileError::Damaged(text) => Self::Corrupt(text),
            FileError::Refused(_) => Self::Storage(error.to_string()),
        }
    }
}

/// Reports the start of a pass over `bytes` bytes, and returns the callback for its progress.
fn begin(action: &'static str, bytes: u64, progress: OnProgress<'_>) -> impl FnMut(usize) + Send {
    progress(Progress::Began { action, bytes });
    move |bytes| progress(Progress::Advanced(bytes))
}
