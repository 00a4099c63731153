//! Writes backups. A dedicated thread exports the state machine in etcd's snapshot format, either to a client or to a
//! directory. The thread runs at low CPU priority and never blocks client writes.
//!
//! See `kv::backup` for the file's content, `api::services::snapshot` for the RPC and `node::tasks::backups` for scheduling.
//! [`restore`] creates a member's directory from such a file.

mod checksum;
mod chunks;
mod encrypted;
mod file;
mod new_file;
mod offline;
pub mod restore;
mod scratch_file;

use std::{
    io::{self, Write},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use kv::{
    View,
    backup::{Export, live_rows},
    engine::Engine,
};
pub use kv::{
    backup::{HistoryHash, Import, Imported, Status},
    engine::FileError,
};
use proto::{Error, node::Place};
use tokio::{
    runtime::Handle,
    sync::{Semaphore, mpsc, oneshot},
    time::Instant,
};

pub use self::offline::{OfflineSnapshot, OfflineStep, save_offline};
pub use self::{
    checksum::CHECKSUM_BYTES,
    encrypted::{Cipher, checksum_line, checksum_path, matches_checksum},
    file::SnapshotFile,
    new_file::NewFile,
    scratch_file::ScratchFile,
};
use self::{checksum::ChecksumWriter, chunks::ChunkWriter};
use crate::{limits, resources::priority};

/// Runs a member's backups and limits their concurrency.
#[derive(Debug)]
pub struct Backups {
    /// Spill directory for sorting keys that do not fit in memory.
    directory: PathBuf,
    permits: Arc<Semaphore>,
}

/// Settings of automatic backups (`--backup-interval`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schedule {
    /// Time from the end of one backup to the start of the next.
    pub interval: Duration,
    /// Destination directory.
    pub directory: PathBuf,
    /// Number of backups to keep.
    pub keep: usize,
}

/// A backup that is being streamed to a client.
#[derive(Debug)]
pub struct Outgoing {
    /// Revision of the backup.
    pub revision: i64,
    /// Raft log position of the backup.
    pub place: Place,
    /// Bytes not yet returned by [`Self::next`].
    pub bytes_left: u64,
    chunks: mpsc::Receiver<io::Result<Bytes>>,
}

/// Metadata of a backup, known before it is written.
#[derive(Clone, Copy, Debug)]
pub struct Head {
    /// Revision of the backup.
    pub revision: i64,
    /// Raft log position of the backup.
    pub place: Place,
    /// The size of the file.
    pub bytes: u64,
}

impl Backups {
    /// Creates the backup runner.
    pub fn new(directory: PathBuf) -> Self {
        let permits = Arc::new(Semaphore::new(limits::BACKUPS_MAX));
        Self { directory, permits }
    }

    /// Waits for a permit, then runs `work` on a backup thread. `work` receives the spill directory.
    async fn run<T: Send + 'static>(
        &self,
        deadline: Instant,
        work: impl FnOnce(&Path) -> T + Send + 'static,
    ) -> Result<oneshot::Receiver<T>, Error> {
        let permit = tokio::time::timeout_at(deadline, Arc::clone(&self.permits).acquire_owned()).await;
        let permit = permit
            .map_err(|_| Error::RequestTooManyRequests)?
            .map_err(|_| Error::Stopped)?;
        let directory = self.directory.clone();
        let run = move || {
            // A member that has lost its directory must still save its state.
            let candidates = [directory.clone(), directory.join(".."), std::env::temp_dir()];
            let is_usable =
                |path: &&PathBuf| crate::data_dir::lost_files::find().is_none() || tempfile::tempfile_in(path).is_ok();
            let done = work(candidates.iter().find(is_usable).unwrap_or(&directory));
            drop(permit);
            done
        };
        priority::run_low_priority("backup", run).map_err(|error| refused(&error))
    }

    /// Starts streaming a backup to a client. `latest` returns the state machine's current `View`.
    pub async fn begin<E: Engine>(
        &self,
        latest: impl Fn() -> Arc<View<E>> + Send + 'static,
        deadline: Instant,
    ) -> Result<Outgoing, Error> {
        let (head, begun) = oneshot::channel();
        let (chunks, taken) = mpsc::channel(limits::BACKUP_CHUNKS_QUEUED_MAX);
        let runtime = Handle::current();
        let send = move |directory: &Path| send(latest, directory, head, ChunkWriter::new(runtime, chunks));
        drop(self.run(deadline, send).await?);
        let begun = begun.await.map_err(|_| Error::Stopped)?;
        let Head { revision, place, bytes } = begun.map_err(|error| refused(&error))?;
        Ok(Outgoing {
            revision,
            place,
            bytes_left: bytes,
            chunks: taken,
        })
    }

    /// Saves a backup at `path`: writes a temporary file, verifies it, and then renames it. `latest` returns the state
    /// machine's current `View`. `admit` is called before writing, and can reject a backup that is too large.
    pub async fn save<E: Engine>(
        &self,
        latest: impl Fn() -> Arc<View<E>> + Send + 'static,
        path: PathBuf,
        admit: impl FnOnce(Head) -> Result<(), String> + Send + 'static,
    ) -> Result<Head, String> {
        let deadline = Instant::now() + limits::BACKUP_WAITS_MAX;
        let saved = self
            .run(deadline, move |directory| save(latest, directory, &path, admit))
            .await;
        let saved = saved.map_err(|error| error.to_string())?;
        saved
            .await
            .unwrap_or_else(|_| Err("the member is shutting down".to_owned()))
    }
}

/// Converts a local I/O error to the error that the client receives.
pub fn refused(error: &io::Error) -> Error {
    let cause =
        crate::data_dir::lost_files::find().map(|loss| format!("; {loss}. If it cannot read them, restore a backup"));
    Error::ResourceExhausted(format!(
        "etcdserver: cannot write a snapshot: {error}{}",
        cause.unwrap_or_default()
    ))
}

fn head<E: Engine>(export: &Export<E>) -> Head {
    Head {
        revision: export.revision(),
        place: export.place(),
        bytes: export.file_bytes() + CHECKSUM_BYTES as u64,
    }
}

fn write<E: Engine, W: Write>(export: Export<E>, to: W) -> io::Result<W> {
    let mut checksum = ChecksumWriter::new(to);
    export.write(&mut checksum, &mut |_| Ok(()))?;
    checksum.finish()
}

/// Exports the state machine: sends the backup's metadata to `begun` and its data to `to`. Errors go to the same
/// channels. A failure to deliver an error is ignored, because it means that the client has stopped reading.
fn send<E: Engine>(
    latest: impl Fn() -> Arc<View<E>>,
    directory: &Path,
    begun: oneshot::Sender<io::Result<Head>>,
    mut to: ChunkWriter,
) {
    let export = Export::begin(latest, directory, &mut |_| {
        if begun.is_closed() {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        Ok(())
    });
    let export = match export {
        Ok(export) => export,
        Err(error) => return drop(begun.send(Err(error))),
    };
    if begun.send(Ok(head(&export))).is_ok()
        && let Err(error) = write(export, &mut to)
    {
        drop(to.send(Err(error)));
    }
}

fn save<E: Engine>(
    latest: impl Fn() -> Arc<View<E>>,
    directory: &Path,
    path: &Path,
    admit: impl FnOnce(Head) -> Result<(), String>,
) -> Result<Head, String> {
    let failed = |error: io::Error| format!("{}: {error}", path.display());
    let export = Export::begin(latest, directory, &mut |_| Ok(())).map_err(failed)?;
    let (head, keys) = (head(&export), export.keys());
    admit(head)?;
    let file = write(export, NewFile::create(path).map_err(failed)?).map_err(failed)?;
    file.sync().map_err(failed)?;
    let unreadable = |error: FileError| format!("cannot read the snapshot back: {error}");
    let written = SnapshotFile::find(file.part()).map_err(unreadable)?;
    written.verify(|_| {}).map_err(unreadable)?;
    let found = written.open().and_then(|file| live_rows(&file)).map_err(unreadable)?;
    if found != keys {
        return Err(format!("{} has {found} keys, expected {keys}", path.display()));
    }
    file.keep().map_err(failed)?;
    Ok(head)
}

impl Outgoing {
    /// Returns the next chunk, or `None` after the last one.
    pub async fn next(&mut self) -> Option<io::Result<Bytes>> {
        let chunk = self.chunks.recv().await;
        match &chunk {
            Some(Ok(chunk)) => self.bytes_left -= chunk.len() as u64,
            None if self.bytes_left > 0 => return Some(Err(io::ErrorKind::UnexpectedEof.into())),
            _ => {}
        }
        chunk
    }
}
