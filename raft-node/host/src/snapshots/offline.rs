//! Saves a snapshot from the data directory of a stopped member.
//!
//! The flushed state machine lags behind the Raft log, so the log is replayed first. As with `--force-new-cluster`, the
//! replay includes entries beyond the persisted commit index. The commit index is persisted lazily, so those entries
//! may already have been acknowledged to clients.
//!
//! Opening RocksDB and replaying the log both write files, so both steps run on a temporary copy next to the snapshot.
//! Hard links cannot replace the copy, because the store truncates obsolete SST files in place.

use std::{
    fs::{self, DirBuilder, File},
    io::{self, Read as _, Write},
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
};

use kv::{
    RocksEngine, Store,
    backup::{Export, live_rows},
    engine::FileError,
};
use replica::{
    log::{Log as _, rocks::RocksLog},
    replay,
};

use super::{NewFile, SnapshotFile, checksum::ChecksumWriter};
use crate::{
    Cause, MemberId, StartError,
    data_dir::{
        LogUse, StoppedDir,
        discarded_state::DiscardedState,
        state_directory::{self, StateDirectory},
    },
    resources::{
        disks::{Disks, free_bytes},
        memory::MemoryBudget,
    },
};

/// Bytes copied between two progress reports.
const COPY_STEP_BYTES: u64 = 16 << 20;

/// A step of [`save_offline`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OfflineStep {
    CopyLog,
    CopyState,
    /// Replaying the log. Progress is counted in log entries, whereas all other steps count bytes.
    Replay,
    /// Scanning the keys. The total of this step is not known in advance, and is reported as 0.
    Scan,
    Write,
    Verify,
}

/// A progress callback. Its arguments are the current step, the amount done so far and the step's total.
type Progress<'a> = &'a mut dyn FnMut(OfflineStep, u64, u64);

/// Summary of a snapshot saved by [`save_offline`].
#[derive(Clone, Copy, Debug)]
pub struct OfflineSnapshot {
    pub member: MemberId,
    /// Number of members in the cluster, learners included.
    pub members: usize,
    pub keys: u64,
    pub revision: i64,
    /// Index of the last log entry that the snapshot includes.
    pub last_index: u64,
    /// Term of the entry at `last_index`.
    pub last_term: u64,
    /// Number of log entries replayed over the flushed state.
    pub replayed: u64,
    /// Number of replayed entries beyond the persisted commit index.
    pub beyond_commit: u64,
    /// Whether a CORRUPT alarm is raised for this member.
    pub is_corrupt: bool,
}

/// Saves the data of a stopped member as a snapshot at `path`. Does not modify the member's directories.
pub fn save_offline(
    data_dir: &Path,
    log: LogUse<'_>,
    path: &Path,
    progress: Progress<'_>,
) -> Result<OfflineSnapshot, StartError> {
    let source = StoppedDir::open(data_dir, log)?;
    let scratch = Scratch::create(path)?;
    let (log, mut store) = open_copy(&source, &scratch.0, progress)?;
    if store.is_empty() {
        let text = format!(
            "cannot use {}: this member has not received the cluster's state yet. Use another member's data directory",
            data_dir.display()
        );
        return Err(StartError::new(Cause::Unusable, text));
    }
    let flushed = store.applied().index;
    let mut committed = flushed;
    // Skip the replay if a snapshot installation was interrupted. The snapshot was about to replace this log, and a
    // normal startup would discard the log too.
    if source.raft.is_some() && log.recovered().install_intent.is_none() {
        committed = committed.max(log.recovered().hard_state.commit);
        replay_all(&log, &mut store, progress)?;
    }
    write_snapshot(&store, &scratch.0, path, progress)?;
    let (view, last_index) = (store.view(), store.applied().index);
    Ok(OfflineSnapshot {
        member: source.member,
        members: store.membership().members.len(),
        keys: view.keys_total(),
        revision: view.revision(),
        last_index,
        last_term: store.applied().term,
        replayed: last_index - flushed,
        beyond_commit: last_index.saturating_sub(committed),
        is_corrupt: view.is_marked_corrupt(source.member.0),
    })
}

/// Copies the log and the current state into `scratch` and opens the copies.
fn open_copy(
    source: &StoppedDir,
    scratch: &Path,
    progress: Progress<'_>,
) -> Result<(RocksLog, Store<RocksEngine>), StartError> {
    let (raft, kv) = (scratch.join("raft"), scratch.join("kv"));
    if let Some(original) = &source.raft {
        copy_files(original, &raft, OfflineStep::CopyLog, progress)?;
    }
    // Without a copy, this creates an empty log.
    let original = source.raft.as_ref().unwrap_or(&raft);
    let log = RocksLog::open(&raft).map_err(|error| StartError::of_log(name_original(error, &raft, original)))?;
    let state = match &log.recovered().install_intent {
        Some(intent) => source.kv.join(&intent.directory),
        None if DiscardedState::find(&source.kv)?.is_some() => return Err(DiscardedState::refusal(&source.kv)),
        None => StateDirectory::active_path(&source.kv).map_err(StartError::of_state)?,
    };
    let copy = kv.join(state_directory::FIRST);
    copy_files(&state, &copy, OfflineStep::CopyState, progress)?;
    let disks = Disks::find(&kv, &raft).map_err(|error| StartError::unusable(scratch, "checking its disk", &error))?;
    let options = state_directory::options(source.member, &[], disks.shares().0, MemoryBudget::detect());
    let store = StateDirectory::open(&kv, options, None).and_then(|directory| directory.open_store());
    let store = store.map_err(|error| StartError::of_state(name_original(error, &copy, &state)))?;
    Ok((log, store))
}

/// Replaces the path of the temporary `copy` with the `original` path in an error message.
fn name_original(error: FileError, copy: &Path, original: &Path) -> FileError {
    match error {
        FileError::Damaged(what) => {
            FileError::Damaged(what.replace(&*copy.to_string_lossy(), &original.to_string_lossy()))
        }
        refused @ FileError::Refused(_) => refused,
    }
}

/// Copies the files of a RocksDB directory. Skips subdirectories, which hold only obsolete files.
fn copy_files(from: &Path, to: &Path, step: OfflineStep, progress: Progress<'_>) -> Result<(), StartError> {
    let files = list_files(from).map_err(|error| StartError::unusable(from, "listing it", &error))?;
    let total: u64 = files.iter().map(|(_, bytes)| bytes).sum();
    fs::create_dir_all(to).map_err(|error| StartError::unusable(to, "creating it", &error))?;
    if let Some(free) = free_bytes(to).filter(|free| *free < total) {
        let text = format!(
            "cannot use {}: a temporary copy of {} needs {total} bytes, and {free} are free. Save the snapshot on a \
             larger disk",
            to.display(),
            from.display()
        );
        return Err(StartError::new(Cause::Unusable, text));
    }
    let mut done = 0;
    for (path, _) in files {
        let copy = to.join(path.file_name().expect("a directory entry has a name"));
        let copied = copy_file(&path, &copy, |bytes| {
            done += bytes;
            progress(step, done, total);
        });
        copied.map_err(|error| StartError::unusable(&path, &format!("copying it to {}", to.display()), &error))?;
    }
    Ok(())
}

fn list_files(directory: &Path) -> io::Result<Vec<(PathBuf, u64)>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let metadata = fs::metadata(&path)?;
        if metadata.is_file() && !path.ends_with(crate::resources::disks::RESERVE) {
            files.push((path, metadata.len()));
        }
    }
    Ok(files)
}

fn copy_file(from: &Path, to: &Path, mut copied: impl FnMut(u64)) -> io::Result<()> {
    let (from, mut to) = (File::open(from)?, File::create_new(to)?);
    loop {
        match io::copy(&mut (&from).take(COPY_STEP_BYTES), &mut to)? {
            0 => return Ok(()),
            bytes => copied(bytes),
        }
    }
}

fn replay_all(log: &RocksLog, store: &mut Store<RocksEngine>, progress: Progress<'_>) -> Result<(), StartError> {
    let mut found = log.recovered().clone();
    found.hard_state.commit = found.last.index;
    let flushed = store.applied().index;
    let apply = |store: &mut Store<_>, entries: &[_]| {
        store.apply(entries);
        progress(
            OfflineStep::Replay,
            store.applied().index - flushed,
            found.last.index - flushed,
        );
    };
    replay(&found, &log.reader(), store, apply).map_err(StartError::of_log)
}

/// Writes the snapshot to a temporary file, reads it back to verify it, and then renames it to `path`.
fn write_snapshot(
    store: &Store<RocksEngine>,
    scratch: &Path,
    path: &Path,
    progress: Progress<'_>,
) -> Result<(), StartError> {
    let failed = |error: io::Error| StartError::unusable(path, "writing it", &error);
    let mut scanned = 0;
    let export = Export::begin(|| store.view(), scratch, &mut |bytes| {
        scanned += bytes as u64;
        progress(OfflineStep::Scan, scanned, 0);
        Ok(())
    });
    let export = export.map_err(failed)?;
    let (total, keys) = (export.file_bytes(), export.keys());
    let mut written = 0;
    let mut checksum = ChecksumWriter::new(Counted(NewFile::create(path).map_err(failed)?, |bytes| {
        written += bytes;
        progress(OfflineStep::Write, written.min(total), total);
    }));
    export.write(&mut checksum, &mut |_| Ok(())).map_err(failed)?;
    let Counted(file, _) = checksum.finish().map_err(failed)?;
    file.sync().map_err(failed)?;

    let unreadable =
        |error: FileError| StartError::unusable(path, "reading it back", &io::Error::other(error.to_string()));
    let snapshot = SnapshotFile::find(file.part()).map_err(unreadable)?;
    let mut verified = 0;
    let checked = snapshot.verify(|bytes| {
        verified += bytes as u64;
        progress(OfflineStep::Verify, verified, total);
    });
    let found = checked
        .and_then(|()| live_rows(&snapshot.open()?))
        .map_err(unreadable)?;
    if found != keys {
        return Err(unreadable(FileError::Damaged(format!(
            "it has {found} keys, expected {keys}"
        ))));
    }
    file.keep().map_err(failed)
}

/// A writer that reports the size of each write.
struct Counted<F>(NewFile, F);

impl<F: FnMut(u64)> Write for Counted<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.0.write(bytes)?;
        (self.1)(written as u64);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// A temporary directory that is removed on drop.
struct Scratch(PathBuf);

impl Scratch {
    fn create(snapshot: &Path) -> Result<Self, StartError> {
        let suffix = getrandom::u32().expect("the OS provides random bytes");
        let mut path = snapshot.as_os_str().to_owned();
        path.push(format!(".tmp-{suffix:08x}"));
        let path = PathBuf::from(path);
        let created = DirBuilder::new().mode(0o700).create(&path);
        created.map_err(|error| StartError::unusable(&path, "creating it", &error))?;
        Ok(Self(path))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        drop(fs::remove_dir_all(&self.0));
    }
}
