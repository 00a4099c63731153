//! The files of automatic membership: the AUTO file, and the data that a member has moved out of its way.
//!
//! ```text
//! <data-dir>/ AUTO            the ID of an empty member, the number of recent repairs, the current phase, and the owner
//!             set-aside/      the previous data directory, which the cluster does not need
//!             diverged/TIME/  a data directory with writes that the cluster may lack, and their REVISION; never deleted
//!             download/       a snapshot from the archive, while it is restored
//! ```
//! `--wal-dir` has the first three too. Moving data and restoring both record their phase first. After a crash, the next
//! start finishes the former and undoes the latter, so neither can leave a directory that looks valid but is incomplete.

mod record;
#[cfg(test)]
mod tests;
mod volumes;

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

use self::{
    record::Owner,
    volumes::{format_in, ids_of},
};
pub use self::{
    record::{AutoRecord, Held, Phase},
    volumes::Volumes,
};
use super::{
    DataDirLock, MemberPaths, check_separate,
    directory::{check_free, make_directory, names},
    entries::{DIVERGED, DOWNLOAD, SET_ASIDE},
    format::Format,
    lock_directory, small_file,
};
use crate::{
    Cause, StartError,
    data_dir::pinned,
    resources::disks::{RESERVE, bytes_below, free_bytes},
};

const REVISION: &str = "REVISION";
/// The entries that hold a member's data and identity. FORMAT goes last, so that it identifies what a crash has left.
const DATA: [&str; 5] = ["kv", "raft", "WATERMARKS", "PEERS", "FORMAT"];

/// What a member's directories hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Contents {
    Empty,
    /// A member that can try to start.
    Member,
    Damaged(String),
    Removed,
}

/// A member's directories.
#[derive(Clone, Debug)]
pub struct AutoDir {
    pub data_dir: PathBuf,
    pub wal_dir: Option<PathBuf>,
}

/// A former data directory that may hold acknowledged writes which the cluster lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DivergedCopy {
    pub path: PathBuf,
    /// The last revision that it holds, or 0 if that is unknown.
    pub revision: i64,
}

impl AutoDir {
    pub fn volumes(&self) -> Volumes {
        Volumes::read(&self.data_dir, self.wal_dir.as_deref())
    }

    /// Creates and locks the directories.
    pub fn lock(&self) -> Result<DataDirLock, StartError> {
        let mut files = vec![lock_directory(&self.data_dir)?];
        if let Some(wal_dir) = &self.wal_dir {
            make_directory(wal_dir)?;
            check_separate(&self.data_dir, wal_dir)?;
            files.push(lock_directory(wal_dir)?);
        }
        Ok(DataDirLock { files })
    }

    /// Reads the AUTO file.
    pub fn record(&self) -> AutoRecord {
        AutoRecord::read(&self.data_dir)
    }

    /// Durably changes the AUTO file, and returns its new contents.
    pub fn update(&self, change: impl FnOnce(&mut AutoRecord)) -> Result<AutoRecord, StartError> {
        AutoRecord::update(&self.data_dir, change)
    }

    /// Records `phase` for the data that the directory holds now.
    pub fn mark(&self, phase: Phase) -> Result<(), StartError> {
        self.mark_holding(phase, None)
    }

    /// Like [`Self::mark`], and also records the history of that data.
    pub fn mark_holding(&self, phase: Phase, held: Option<Held>) -> Result<(), StartError> {
        let marked = self.update(|record| {
            self.enter(record, phase);
            record.held = held;
        });
        marked.map(drop)
    }

    fn enter(&self, record: &mut AutoRecord, phase: Phase) {
        (record.phase, record.incarnation) = (phase, incarnation_in(&self.data_dir));
        record.log_incarnation = self.wal_dir.as_deref().map_or_default(incarnation_in);
    }

    /// Returns the phase that is recorded for the data that the directory holds now.
    pub fn phase(&self) -> Phase {
        let record = self.record();
        if record.incarnation == incarnation_in(&self.data_dir) {
            record.phase
        } else {
            Phase::Normal
        }
    }

    /// Returns the recorded history of the data that the directory holds now.
    pub fn held(&self) -> Option<Held> {
        let record = self.record();
        let is_current = record.incarnation == incarnation_in(&self.data_dir);
        record.held.filter(|_| is_current)
    }

    /// Records in both directories that the running member `name` owns them.
    pub fn claim(&self, name: &str) -> Result<(), StartError> {
        for directory in self.directories() {
            let owner = format_in(directory).map(|format| Owner {
                ids: ids_of(&format),
                name: name.to_owned(),
            });
            if owner.is_some() && AutoRecord::read(directory).owner != owner {
                AutoRecord::update(directory, |record| record.owner = owner)?;
            }
        }
        Ok(())
    }

    /// Recovers from an interrupted step, and returns what the directories hold. Fails for another program's data.
    pub fn inspect(&self, _lock: &DataDirLock) -> Result<Contents, StartError> {
        let record = self.record();
        match record.phase {
            Phase::SettingAside => self.move_data(&record)?,
            Phase::Restoring => self.end_restore(&record)?,
            _ => {}
        }
        let damaged = |error: StartError| Ok(Contents::Damaged(error.to_string()));
        let found = match Format::read(&self.data_dir.join("FORMAT")) {
            Err(error) if error.cause() == Cause::DamagedFile => return damaged(error),
            found => found?,
        };
        let paths = MemberPaths::of(&self.data_dir, self.wal_dir.as_deref());
        if let Some(format) = found.as_ref().filter(|format| format.begun) {
            let is_marked = |phase| record.phase == phase && record.incarnation == format.incarnation.to_string();
            return match paths.check_log_present(format) {
                Err(error) if error.cause() == Cause::OtherMember => damaged(error),
                _ if is_marked(Phase::Damaged) => Ok(Contents::Damaged(
                    "its previous run found damaged data; see the log of that run".to_owned(),
                )),
                _ if is_marked(Phase::Removed) => Ok(Contents::Removed),
                _ => Ok(Contents::Member),
            };
        }
        if found.is_none() {
            match check_free(&self.data_dir) {
                Err(_) if self.data_dir.join("PEERS").exists() && self.data_dir.join("kv").exists() => {
                    return Ok(Contents::Damaged("its FORMAT file is missing".to_owned()));
                }
                checked => checked?,
            }
        }
        match paths.check_wal_dir_is_free(found.as_ref()) {
            Err(error) if [Cause::WalDirOrphan, Cause::DamagedFile].contains(&error.cause()) => damaged(error),
            checked => checked.map(|()| Contents::Empty),
        }
    }

    /// Moves the member's data to `set-aside/`, replacing what was there, and chooses a new ID. Deletes the data instead
    /// if the disk could not hold a second copy. Returns where the data is kept.
    pub fn set_aside(&self, _lock: &DataDirLock, repairs: u32) -> Result<Option<PathBuf>, StartError> {
        self.delete_set_aside()?;
        self.begin_move(repairs, String::new(), None)?;
        if self.directories().all(|at| has_space_for_two(at, &[SET_ASIDE])) {
            return Ok(Some(self.data_dir.join(SET_ASIDE)));
        }
        self.delete_set_aside().map(|()| None)
    }

    /// Moves the member's data to a new directory below `diverged/` that is named after `time`, and chooses a new ID.
    /// Returns `None`, and leaves the data in place, if the disk could not hold a second copy.
    pub fn keep(&self, _lock: &DataDirLock, repairs: u32, time: &str) -> Result<Option<DivergedCopy>, StartError> {
        let has_space = || self.directories().all(|at| has_space_for_two(at, &DATA));
        for directory in self.directories() {
            remove(&directory.join("kv"), &[RESERVE])?;
            remove(&directory.join("raft"), &[RESERVE])?;
        }
        if !has_space() {
            self.delete_set_aside()?;
        }
        if !has_space() {
            return Ok(None);
        }
        let mut name = time.to_owned();
        // The clock may have gone back.
        while self.directories().any(|at| at.join(DIVERGED).join(&name).exists()) {
            name.push('_');
        }
        let (path, held) = (self.data_dir.join(DIVERGED).join(&name), self.held());
        let revision = held.as_ref().map_or(0, |held| held.revision);
        self.begin_move(repairs, name, held)?;
        Ok(Some(DivergedCopy { path, revision }))
    }

    fn begin_move(&self, repairs: u32, copy: String, held: Option<Held>) -> Result<(), StartError> {
        let record = self.update(|record| {
            *record = AutoRecord::new(repairs);
            self.enter(record, Phase::SettingAside);
            (record.copy, record.held) = (copy, held);
        })?;
        self.move_data(&record)
    }

    fn move_data(&self, record: &AutoRecord) -> Result<(), StartError> {
        for (directory, incarnation) in self.directories().zip([&record.incarnation, &record.log_incarnation]) {
            // The directory is done, or another volume has been mounted since a crash.
            if incarnation_in(directory) != *incarnation {
                continue;
            }
            let target = match record.copy.as_str() {
                "" => directory.join(SET_ASIDE),
                copy => directory.join(DIVERGED).join(copy),
            };
            make_directory(&target)?;
            let moved = move_entries(directory, &target, record.held.as_ref());
            moved.map_err(|error| StartError::unusable(directory, "moving its data", &error))?;
        }
        self.mark(Phase::Normal)
    }

    /// Returns the copies below `diverged/`, oldest first.
    pub fn diverged_copies(&self) -> Vec<DivergedCopy> {
        let mut copies = BTreeMap::new();
        for parent in self.directories().map(|directory| directory.join(DIVERGED)) {
            // Operators can act only on the copies at the configured paths.
            let parent = PathBuf::from(pinned::with_configured_paths(&parent.to_string_lossy()));
            for name in names(&parent).unwrap_or_default() {
                let path = parent.join(&name);
                let text = fs::read_to_string(path.join(REVISION)).unwrap_or_default();
                let revision = text.lines().next().and_then(|line| line.parse().ok()).unwrap_or(0);
                if path.is_dir() {
                    let path = std::path::absolute(&path).unwrap_or(path);
                    copies.entry(name).or_insert(DivergedCopy { path, revision });
                }
            }
        }
        copies.into_values().collect()
    }

    /// Returns the disk usage of `set-aside/`.
    pub fn set_aside_bytes(&self) -> u64 {
        self.directories().map(|at| bytes_of(at, &[SET_ASIDE])).sum()
    }

    pub fn delete_set_aside(&self) -> Result<(), StartError> {
        self.directories().try_for_each(|at| remove(at, &[SET_ASIDE]))
    }

    /// Prepares an empty member for a restore from `timeline`. Returns the directory for the downloaded snapshot.
    pub fn begin_restore(&self, lock: &DataDirLock, timeline: u64) -> Result<PathBuf, StartError> {
        if self.inspect(lock)? != Contents::Empty {
            let text = format!("cannot use the archive: {}", self.volumes().describe());
            return Err(StartError::new(Cause::Unusable, text));
        }
        let own = self.update(|record| (record.phase, record.restored_from) = (Phase::Restoring, timeline))?;
        // The log has no FORMAT until the restore is complete, so this ID identifies it after a crash.
        if let Some(wal_dir) = &self.wal_dir {
            AutoRecord::update(wal_dir, |record| (record.id, record.owner) = (own.id, None))?;
        }
        // These are left over from an incomplete first start, if they exist.
        self.remove_unfinished(&own)?;
        let download = self.data_dir.join(DOWNLOAD);
        make_directory(&download).map(|()| download)
    }

    /// Cleans up after a restore, and undoes it unless it is complete.
    fn end_restore(&self, record: &AutoRecord) -> Result<(), StartError> {
        if !super::holds_member(&self.data_dir) {
            self.remove_unfinished(record)?;
        }
        remove(&self.data_dir, &[DOWNLOAD])?;
        self.mark(Phase::Normal)
    }

    fn remove_unfinished(&self, own: &AutoRecord) -> Result<(), StartError> {
        let log = self.wal_dir.as_deref().filter(|at| AutoRecord::read(at).id == own.id);
        log.map_or(Ok(()), |log| remove(log, &DATA))?;
        remove(&self.data_dir, &DATA)
    }

    fn directories(&self) -> impl Iterator<Item = &Path> {
        [self.data_dir.as_path()].into_iter().chain(self.wal_dir.as_deref())
    }
}

/// Returns the incarnation of `directory`, or an empty string if it cannot be read.
fn incarnation_in(directory: &Path) -> String {
    let format = format_in(directory);
    format.map_or_default(|format| format.incarnation.to_string())
}

/// Durably moves a member's data from `directory` to `target`, without replacing anything there.
fn move_entries(directory: &Path, target: &Path, held: Option<&Held>) -> io::Result<()> {
    if let Some(held) = held {
        small_file::replace(&target.join(REVISION), &format!("{}\n", held.revision))?;
    }
    let mut ancestors = target.ancestors().skip(1).take_while(|at| at.starts_with(directory));
    ancestors.try_for_each(small_file::sync_dir)?;
    for name in DATA.iter().filter(|name| !target.join(name).exists()) {
        unless_missing(fs::rename(directory.join(name), target.join(name)))?;
        small_file::sync_dir(target)?;
        small_file::sync_dir(directory)?;
    }
    Ok(())
}

/// Returns whether the free space is twice the size of the entries `names`: a new copy needs space to be compacted.
fn has_space_for_two(directory: &Path, names: &[&str]) -> bool {
    free_bytes(directory).is_none_or(|free| free >= 2 * bytes_of(directory, names))
}

fn bytes_of(directory: &Path, names: &[&str]) -> u64 {
    let sizes = names.iter().filter_map(|name| bytes_below(&directory.join(name)).ok());
    sizes.sum()
}

fn remove(directory: &Path, names: &[&str]) -> Result<(), StartError> {
    let remove = |path: PathBuf| {
        small_file::check_not_lost()?;
        if path.is_dir() {
            fs::remove_dir_all(path)
        } else {
            fs::remove_file(path)
        }
    };
    let removed = names
        .iter()
        .try_for_each(|name| unless_missing(remove(directory.join(name))))
        .and_then(|()| unless_missing(small_file::sync_dir(directory)));
    removed.map_err(|error| StartError::unusable(directory, "removing old files", &error))
}

fn unless_missing(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| {
        if error.kind() == io::ErrorKind::NotFound {
            Ok(())
        } else {
            Err(error)
        }
    })
}
