//! Manages the state machine's directories, and records which one is active.
//!
//! ```text
//!   kv/ACTIVE              one line: the directory of the active state, and a checksum; replaced by rename
//!   kv/state-0             the first state
//!   kv/state-<index>-<term>  a state installed from a snapshot
//!   kv/<state>-discarded   an empty state in place of one that left no room for a snapshot; see `discarded_state`
//!   kv/incoming/           files of a snapshot that is being received
//!   kv/outgoing-<n>/       a checkpoint that is being sent to peers
//!   kv/void-<name>-<n>/    one of these that is being removed
//! ```
//! Switching to another state directory takes one rename, so after a crash either the old or the new directory is
//! active. Startup keeps the directory named in ACTIVE and the directory of an interrupted snapshot installation, and
//! removes all other state directories. If ACTIVE is damaged or names a missing directory, startup fails and removes no
//! state directory.

use std::{
    fs::{
        File, {self},
    },
    io::{
        Write as _, {self},
    },
    path::{Path, PathBuf},
    time::Duration,
};

use kv::{
    HistoryHold, RocksEngine, RocksOptions, Store, StoreOptions,
    engine::{FileError, ObsoleteFiles, SpaceWait},
};
use replica::log::EntryId;

use crate::{
    MemberId,
    data_dir::{lost_files, pinned, small_file::sync_dir},
    limits,
    resources::{disks, memory::MemoryBudget, open_files::Shares},
};

const ACTIVE: &str = "ACTIVE";
pub(crate) const FIRST: &str = "state-0";
/// The subdirectory in which snapshots arrive.
pub const INCOMING: &str = "incoming";
const OUTGOING: &str = "outgoing-";
const OBSOLETE: &str = "void-";
/// The end of the name of an empty state, which starts with the name of the discarded one.
pub(crate) const DISCARDED: &str = "-discarded";

/// The sizes with which a member opens its state. See [`options`].
#[derive(Clone, Debug)]
pub struct StateOptions {
    pub engine: RocksOptions,
    pub store: StoreOptions,
    flush_pause: Duration,
    flush_revisions: i64,
}

/// A member's `kv` directory.
#[derive(Clone, Debug)]
pub struct StateDirectory {
    root: PathBuf,
    options: StateOptions,
    history_hold: HistoryHold,
    space_wait: Option<SpaceWait>,
}

impl StateDirectory {
    /// Removes outgoing checkpoints and obsolete files left by an earlier run. Call this before opening the Raft log,
    /// which may need the disk space. These files are never needed again, whatever the log contains.
    pub fn remove_leftovers(root: &Path) -> io::Result<()> {
        create_durably(root)?;
        // A damaged ACTIVE file is reported when the state is opened.
        let active = Self::active(root).unwrap_or_default();
        if let Some(discarded) = active.strip_suffix(DISCARDED) {
            remove(&root.join(discarded))?;
        }
        for entry in fs::read_dir(root)? {
            let entry = entry?;
            let name = entry.file_name();
            let name = name.to_string_lossy();
            if name.starts_with(OUTGOING) || name.starts_with(OBSOLETE) {
                remove(&entry.path())?;
            } else if entry.file_type()?.is_dir() {
                RocksEngine::remove_obsolete_files(&entry.path())?;
            }
        }
        Ok(())
    }

    /// Removes partially received snapshots. This is safe: the transfer cannot resume, but the leader starts it again.
    pub fn remove_partial_snapshots(root: &Path) -> io::Result<()> {
        remove(&root.join(INCOMING))
    }

    /// Opens the `kv` directory at `root`, and removes the leftovers of crashes and earlier snapshots. `arriving` names
    /// the directory of a snapshot whose installation was interrupted. That directory is kept, so that the installation
    /// can be finished.
    pub fn open(root: &Path, options: StateOptions, arriving: Option<&str>) -> Result<Self, FileError> {
        let directory = Self {
            root: root.to_owned(),
            options,
            history_hold: HistoryHold::default(),
            space_wait: None,
        };
        let prepared = directory.prepare(arriving);
        prepared.map_err(|error| Self::error(root, "preparing it", &error))?;
        Ok(directory)
    }

    /// Applies `hold` to every state that is opened from now on, including installed snapshots.
    #[must_use]
    pub fn with_history_hold(mut self, hold: HistoryHold) -> Self {
        self.history_hold = hold;
        self
    }

    /// Makes the writes of every state that is opened from now on wait for disk space, instead of failing.
    #[must_use]
    pub fn with_space_wait(mut self, wait: SpaceWait) -> Self {
        self.space_wait = Some(wait);
        self
    }

    /// Returns the hold on the compacted history of the states.
    pub fn history_hold(&self) -> &HistoryHold {
        &self.history_hold
    }

    /// Classifies an I/O error. An error without an OS error code was created in this module and means that data is
    /// damaged.
    fn error(root: &Path, doing: &str, error: &io::Error) -> FileError {
        if error.raw_os_error().is_none() {
            FileError::Damaged(format!("{}: {error}", root.display()))
        } else {
            FileError::refused(root, doing, error)
        }
    }

    fn prepare(&self, arriving: Option<&str>) -> io::Result<()> {
        create_durably(&self.root)?;
        let active = Self::active(&self.root)?;
        create_durably(&self.root.join(&active))?;
        // Keep partial snapshots so that their transfer can resume. The snapshot receiver removes any that are stale.
        self.remove_all_but(&[&active, arriving.unwrap_or(&active), INCOMING])?;
        fs::create_dir_all(self.incoming())
    }

    /// Returns the path of the active state directory below `root`, without changing anything.
    pub fn active_path(root: &Path) -> Result<PathBuf, FileError> {
        let active = Self::active(root).map_err(|error| Self::error(root, "finding the active state", &error))?;
        Ok(root.join(active))
    }

    /// Opens the state with which a member would start, without changing a file. That is the snapshot `arriving` if its
    /// installation was interrupted. Returns `None` if the state has yet to be created.
    pub fn inspect(
        root: &Path,
        arriving: Option<&str>,
        memory: MemoryBudget,
    ) -> Result<Option<RocksEngine>, FileError> {
        if arriving.is_none() && matches!(root.try_exists(), Ok(false)) {
            return Ok(None);
        }
        let active = Self::active_path(root)?;
        let path = arriving.map_or(Ok(active), |name| Self::arrived_path(root, name))?;
        let options = RocksOptions {
            block_cache_bytes: memory.block_cache_bytes(),
            memtable_bytes: memory.memtable_bytes(),
            open_files_max: Some(Shares::of_this_process().state_files),
            ..RocksOptions::default()
        };
        RocksEngine::open_read_only(&path, &options)
    }

    fn arrived_path(root: &Path, name: &str) -> Result<PathBuf, FileError> {
        let path = root.join(name);
        if !path.is_dir() {
            let what = format!("{} is missing, though its installation had begun", path.display());
            return Err(FileError::Damaged(what));
        }
        Ok(path)
    }

    /// Opens the store in the active state directory.
    pub fn open_store(&self) -> Result<Store<RocksEngine>, FileError> {
        let mut path = Self::active_path(&self.root)?;
        if pinned::is_resolved(&path) {
            // A copy that takes the place of the directory must stay untouched.
            let opened = pinned::pin(&path).map_err(|error| FileError::refused(&path, "opening it", &error))?;
            lost_files::set_state(path);
            path = opened;
        }
        let engine = RocksEngine::open(&path, &self.options.engine)?;
        if let Some(wait) = &self.space_wait {
            engine.wait_when_full(wait);
        }
        let mut store = Store::open(engine, self.options.store);
        store.hold_history(&self.history_hold);
        Ok(store)
    }

    /// Returns the minimum delay before a flush whose only purpose is to free memory or disk space. The delay is
    /// proportional to the memtable size, so members do not all flush at the same time.
    pub fn flush_pause(&self) -> Duration {
        self.options.flush_pause
    }

    /// Returns the number of revisions that trigger a flush after the pause. It also differs between members.
    pub fn flush_revisions(&self) -> i64 {
        self.options.flush_revisions
    }

    /// Returns how many bytes of entries are applied between two flushes. A restart replays at most about this many
    /// bytes.
    pub fn flush_bytes(&self) -> usize {
        self.options.engine.file_bytes as usize
    }

    /// Returns the directory for incoming snapshots.
    pub fn incoming(&self) -> PathBuf {
        self.root.join(INCOMING)
    }

    /// Returns the directory of checkpoint `number`.
    pub fn outgoing(&self, number: u64) -> PathBuf {
        self.root.join(format!("{OUTGOING}{number}"))
    }

    /// Returns the name of the state directory for a snapshot whose last entry is `at`.
    pub fn name_of(at: EntryId) -> String {
        format!("state-{}-{}", at.index, at.term)
    }

    /// Moves the verified snapshot in `files` to the state directory for entry `at`. Does not activate that directory.
    pub fn store_received(&self, files: &Path, at: EntryId) -> Result<(), String> {
        let target = self.root.join(Self::name_of(at));
        let moved = (|| {
            if target.exists() {
                // A leader sent this snapshot again. The first copy may be active, or replaced and still being read.
                return remove(files);
            }
            fs::rename(files, &target)?;
            sync_dir(&self.root)
        })();
        moved.map_err(|error: io::Error| format!("cannot store the received snapshot as {}: {error}", target.display()))
    }

    /// Makes the state directory of the snapshot that ends at entry `at` the active directory, and opens its store.
    /// Also returns the name of the previously active directory, which stays on disk until it is passed to
    /// [`Self::give_up`].
    pub fn switch_to(&self, at: EntryId) -> (Store<RocksEngine>, String) {
        let switched =
            Self::active(&self.root).and_then(|before| Self::activate(&self.root, &Self::name_of(at)).map(|()| before));
        let before = switched.unwrap_or_else(|error| panic!("{}: {error}", self.root.join(ACTIVE).display()));
        let store = self.open_store().unwrap_or_else(|error| {
            error
                .map(|why| format!("the installed snapshot cannot be opened: {why}"))
                .raise()
        });
        (store, before)
    }

    /// Finishes a snapshot installation that a crash interrupted.
    pub fn finish(&self, name: &str) -> Result<(), FileError> {
        Self::arrived_path(&self.root, name)?;
        let activated = Self::activate(&self.root, name);
        activated.map_err(|error| FileError::refused(&self.root.join(ACTIVE), "writing it", &error))
    }

    /// Returns the path of the state directory `name`.
    pub fn place_of(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    /// Marks an inactive state directory or a checkpoint for deletion by renaming it, and returns the files to delete.
    /// `directory` must have no readers. Returns `None` if `directory` is missing or is the active directory.
    pub fn give_up(directory: &Path) -> io::Result<Option<ObsoleteFiles>> {
        let root = directory.parent().unwrap_or(Path::new("."));
        let name = directory.file_name().unwrap_or_default().to_string_lossy().into_owned();
        // The directory may be the active one, if the leader did not learn of the installation and resent the snapshot.
        if !directory.exists() || Self::active(root)? == name {
            return Ok(None);
        }
        // Pick an unused name, because an earlier directory with the same name may still be in the process of deletion.
        let mut candidates = (0..).map(|number| root.join(format!("{OBSOLETE}{name}-{number}")));
        let obsolete = candidates.find(|path| !path.exists()).expect("the range is unbounded");
        fs::rename(directory, &obsolete)?;
        ObsoleteFiles::directory(&obsolete).map(Some)
    }

    /// Removes a directory if it exists.
    pub fn remove(directory: &Path) -> io::Result<()> {
        remove(directory)
    }

    pub(crate) fn active(root: &Path) -> io::Result<String> {
        let damaged = |why: String| io::Error::other(format!("its file {ACTIVE} is damaged: {why}"));
        let content = match fs::read(root.join(ACTIVE)) {
            Ok(content) => content,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Self::first(root),
            Err(error) => return Err(error),
        };
        let line = String::from_utf8(content).map_err(|_| damaged("it is not text".to_owned()))?;
        let name = line.split(' ').next().unwrap_or_default();
        if line != active_line(name) {
            return Err(damaged(format!("its checksum does not match {line:?}")));
        }
        if !root.join(name).is_dir() {
            return Err(damaged(format!("it names {name}, which does not exist")));
        }
        Ok(name.to_owned())
    }

    /// Returns the name of the initial state directory, which is active while there is no ACTIVE file. Fails if the
    /// initial directory is missing but another state directory exists, because ACTIVE must then have been lost.
    fn first(root: &Path) -> io::Result<String> {
        if root.join(FIRST).is_dir() {
            return Ok(FIRST.to_owned());
        }
        for entry in fs::read_dir(root)? {
            let name = entry?.file_name();
            if name.to_string_lossy().starts_with("state-") {
                let why = format!("its file {ACTIVE} is missing, but {} exists", name.display());
                return Err(io::Error::other(why));
            }
        }
        Ok(FIRST.to_owned())
    }

    pub(crate) fn activate(root: &Path, name: &str) -> io::Result<()> {
        let written = root.join("ACTIVE.new");
        let mut file = File::create(&written)?;
        file.write_all(active_line(name).as_bytes())?;
        file.sync_all()?;
        fs::rename(written, root.join(ACTIVE))?;
        sync_dir(root)
    }

    fn remove_all_but(&self, kept: &[&str]) -> io::Result<()> {
        for entry in fs::read_dir(&self.root)? {
            let entry = entry?;
            let is_kept = kept.iter().any(|name| entry.file_name() == **name);
            if entry.file_type()?.is_dir() && !is_kept {
                fs::remove_dir_all(entry.path())?;
            }
        }
        Ok(())
    }
}

/// Returns the options of member `own`. Members get different memtable sizes. All members write the same records at the
/// same time, so with equal sizes they would all flush and compact together, and all would respond slowly.
pub fn options(own: MemberId, members: &[MemberId], disk: disks::Shares, memory: MemoryBudget) -> StateOptions {
    let before = members.iter().filter(|other| **other < own);
    let eighths = 8 - before.count() % limits::MEMTABLE_SIZES;
    let mut store = StoreOptions::default();
    // Compacted events stay on disk while later events may reference them, so shrink the window on a small disk.
    if disk.file_bytes < RocksOptions::default().file_bytes {
        store.reference_window_bytes = disk.file_bytes as usize;
        store.rollback_bytes_max = disk.file_bytes as usize;
        store.growth_max = 1;
    }
    // Each write of a large batch becomes one table file.
    store.write_bytes_max = store.write_bytes_max.min(disk.file_bytes as usize);
    StateOptions {
        engine: RocksOptions {
            block_cache_bytes: memory.block_cache_bytes(),
            memtable_bytes: memory.memtable_bytes().min(disk.file_bytes as usize) / 8 * eighths,
            file_bytes: disk.file_bytes,
            open_files_max: Some(Shares::of_this_process().state_files),
            // With fewer than 8 background jobs, RocksDB reserves exactly one job for flushes.
            background_jobs: 1 + disk.compactions as i32,
        },
        store: memory.limit(store),
        flush_pause: limits::FLUSH_PAUSE / 8 * eighths as u32,
        flush_revisions: limits::FLUSH_REVISIONS / 8 * eighths as i64,
    }
}

/// Returns the content of ACTIVE for the state directory `name`. The line includes a checksum, because otherwise one
/// flipped bit could select an older directory.
pub fn active_line(name: &str) -> String {
    format!("{name} {:08x}\n", crc32fast::hash(name.as_bytes()))
}

fn remove(directory: &Path) -> io::Result<()> {
    match fs::remove_dir_all(directory) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Creates a directory and fsyncs its parent, which RocksDB does not do. Otherwise a power failure could lose the whole
/// directory, and the state machine cannot be rebuilt once the Raft log has been truncated.
pub(crate) fn create_durably(directory: &Path) -> io::Result<()> {
    if directory.is_dir() {
        return Ok(());
    }
    fs::create_dir_all(directory)?;
    directory.parent().map_or(Ok(()), sync_dir)
}
