//! The files of automatic membership: the AUTO file, and the data that a member has set aside.
//!
//! ```text
//! <data-dir>/ AUTO        the ID of an empty member, the number of recent repairs, and the current phase
//!             set-aside/  the previous data directory; with --wal-dir, that directory has one too
//!             download/   a snapshot from the archive, while it is restored
//! ```
//! Setting data aside and restoring both record their phase first. After a crash, the next start finishes the former and
//! undoes the latter, so neither can leave a directory that looks valid but is incomplete.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use proto::node::DamagedMember;

use super::{
    DataDirLock, MemberPaths, check_separate,
    directory::{check_free, make_directory},
    format::Format,
    lock_directory, small_file,
};
use crate::{
    Cause, MemberId, StartError,
    disks::{bytes_below, free_bytes},
    random_member_id,
};

const FILE: &str = "AUTO";
const SET_ASIDE: &str = "set-aside";
const DOWNLOAD: &str = "download";
/// Entries that do not make a directory a member's data directory.
pub(super) const ENTRIES: [&str; 4] = [FILE, "AUTO.tmp", SET_ASIDE, DOWNLOAD];
/// The entries that hold a member's data and identity.
const DATA: [&str; 6] = ["FORMAT", "PEERS", "WATERMARKS", "FORCED", "raft", "kv"];

/// The step that a directory is in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    Normal,
    /// The running member found damage that a start might not find.
    Damaged,
    /// The running member learned of its removal.
    Removed,
    SettingAside,
    Restoring,
}

const PHASES: [(&str, Phase); 5] = [
    ("normal", Phase::Normal),
    ("damaged", Phase::Damaged),
    ("removed", Phase::Removed),
    ("setting-aside", Phase::SettingAside),
    ("restoring", Phase::Restoring),
];

/// The contents of the AUTO file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AutoRecord {
    /// The ID that this member takes when it founds or joins a cluster.
    pub id: MemberId,
    /// Whether the member founded a cluster under that ID.
    pub is_founder: bool,
    /// The archive timeline that it founded the cluster from, or 0.
    pub restored_from: u64,
    /// Number of recent repairs.
    pub repairs: u32,
    pub phase: Phase,
    /// The incarnation that `Damaged` and `Removed` refer to. An operator may have replaced the data since.
    incarnation: String,
}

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

impl AutoRecord {
    /// Creates the record of an empty directory, with a new ID.
    pub fn new(repairs: u32) -> Self {
        Self {
            id: random_member_id(),
            is_founder: false,
            restored_from: 0,
            repairs,
            phase: Phase::Normal,
            incarnation: String::new(),
        }
    }

    fn parse(body: &str) -> Option<Self> {
        let field = |name| {
            body.lines()
                .find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
        };
        let hex = |name| u64::from_str_radix(field(name)?, 16).ok();
        let phase = field("phase")?;
        Some(Self {
            id: MemberId(hex("id")?),
            is_founder: field("founder")?.parse().ok()?,
            restored_from: hex("restored-from")?,
            repairs: field("repairs")?.parse().ok()?,
            phase: PHASES.iter().find(|(name, _)| *name == phase)?.1,
            incarnation: field("incarnation")?.to_owned(),
        })
    }

    fn body(&self) -> String {
        let phase = PHASES.iter().find(|(_, phase)| *phase == self.phase);
        format!(
            "dipper automatic membership\nid: {}\nfounder: {}\nrestored-from: {:x}\nrepairs: {}\nphase: {}\n\
             incarnation: {}\n",
            self.id,
            self.is_founder,
            self.restored_from,
            self.repairs,
            phase.expect("every phase has a name").0,
            self.incarnation
        )
    }
}

impl AutoDir {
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

    /// Reads the AUTO file. A missing or damaged file gives a new record, which is always safe: a new ID cannot be
    /// mistaken for an existing member.
    pub fn record(&self) -> AutoRecord {
        let path = self.data_dir.join(FILE);
        let text = small_file::read(&path).ok().flatten();
        let stored = text.and_then(|text| AutoRecord::parse(small_file::verified(&path, &text).ok()?));
        stored.unwrap_or_else(|| AutoRecord::new(0))
    }

    /// Durably changes the AUTO file, and returns its new contents.
    pub fn update(&self, change: impl FnOnce(&mut AutoRecord)) -> Result<AutoRecord, StartError> {
        let (path, mut record) = (self.data_dir.join(FILE), self.record());
        change(&mut record);
        small_file::replace(&path, &record.body())
            .map_err(|error| StartError::unusable(&path, "writing it", &error))?;
        Ok(record)
    }

    /// Records `phase` for the data that the directory holds now.
    pub fn mark(&self, phase: Phase) -> Result<(), StartError> {
        let incarnation = self.format().map(|format| format.incarnation.to_string());
        let marked =
            self.update(|record| (record.phase, record.incarnation) = (phase, incarnation.unwrap_or_default()));
        marked.map(drop)
    }

    fn format(&self) -> Option<Format> {
        Format::read(&self.data_dir.join("FORMAT")).ok().flatten()
    }

    /// Returns the cluster and member IDs, or zeros if they cannot be read.
    pub fn identity(&self) -> DamagedMember {
        self.format()
            .map_or_else(DamagedMember::default, |format| DamagedMember {
                cluster_id: format.cluster.0,
                id: format.member.0,
            })
    }

    /// Recovers from an interrupted step, and returns what the directories hold. Fails for another program's data.
    pub fn inspect(&self, _lock: &DataDirLock) -> Result<Contents, StartError> {
        let record = self.record();
        match record.phase {
            Phase::SettingAside => self.move_data()?,
            Phase::Restoring => self.end_restore()?,
            _ => {}
        }
        let damaged = |error: StartError| Ok(Contents::Damaged(error.to_string()));
        let found = match Format::read(&self.data_dir.join("FORMAT")) {
            Err(error) if error.cause() == Cause::DamagedFile => return damaged(error),
            found => found?,
        };
        if let Some(format) = found.as_ref().filter(|format| format.begun) {
            let is_marked = |phase| record.phase == phase && record.incarnation == format.incarnation.to_string();
            return Ok(if is_marked(Phase::Damaged) {
                Contents::Damaged("its previous run found damaged data; see the log of that run".to_owned())
            } else if is_marked(Phase::Removed) {
                Contents::Removed
            } else {
                Contents::Member
            });
        }
        if found.is_none() {
            match check_free(&self.data_dir) {
                Err(_) if self.data_dir.join("PEERS").exists() && self.data_dir.join("kv").exists() => {
                    return Ok(Contents::Damaged("its FORMAT file is missing".to_owned()));
                }
                checked => checked?,
            }
        }
        match MemberPaths::of(&self.data_dir, self.wal_dir.as_deref()).check_wal_dir_is_free(found.as_ref()) {
            Err(error) if [Cause::WalDirOrphan, Cause::DamagedFile].contains(&error.cause()) => damaged(error),
            checked => checked.map(|()| Contents::Empty),
        }
    }

    /// Moves the member's data to `set-aside/`, replacing what was there, and chooses a new ID. Deletes the data instead
    /// if the disk could not hold a second copy. Returns where the data is kept.
    pub fn set_aside(&self, _lock: &DataDirLock, repairs: u32) -> Result<Option<PathBuf>, StartError> {
        self.remove_all(&[SET_ASIDE])?;
        self.update(|record| {
            *record = AutoRecord::new(repairs);
            record.phase = Phase::SettingAside;
        })?;
        self.move_data()?;
        let has_space = |directory: &Path| {
            let kept = bytes_below(&directory.join(SET_ASIDE)).unwrap_or_default();
            free_bytes(directory).is_none_or(|free| free >= 2 * kept)
        };
        if self.directories().all(has_space) {
            return Ok(Some(self.data_dir.join(SET_ASIDE)));
        }
        self.remove_all(&[SET_ASIDE]).map(|()| None)
    }

    fn move_data(&self) -> Result<(), StartError> {
        for directory in self.directories() {
            let aside = directory.join(SET_ASIDE);
            make_directory(&aside)?;
            let moved = DATA
                .iter()
                .try_for_each(|name| unless_missing(fs::rename(directory.join(name), aside.join(name))))
                .and_then(|()| small_file::sync_dir(&aside))
                .and_then(|()| small_file::sync_dir(directory));
            moved.map_err(|error| StartError::unusable(directory, "setting its data aside", &error))?;
        }
        self.mark(Phase::Normal)
    }

    /// Prepares an empty member for a restore from `timeline`. Returns the directory for the downloaded snapshot.
    pub fn begin_restore(&self, _lock: &DataDirLock, timeline: u64) -> Result<PathBuf, StartError> {
        self.update(|record| (record.phase, record.restored_from) = (Phase::Restoring, timeline))?;
        // These are left over from an incomplete first start, if they exist.
        self.remove_all(&DATA)?;
        let download = self.data_dir.join(DOWNLOAD);
        make_directory(&download).map(|()| download)
    }

    /// Cleans up after a restore, and undoes it unless it is complete.
    fn end_restore(&self) -> Result<(), StartError> {
        let is_complete = super::holds_member(&self.data_dir);
        self.remove_all(if is_complete { &[] } else { &DATA })?;
        self.remove_all(&[DOWNLOAD])?;
        self.mark(Phase::Normal)
    }

    fn directories(&self) -> impl Iterator<Item = &Path> {
        [self.data_dir.as_path()].into_iter().chain(self.wal_dir.as_deref())
    }

    fn remove_all(&self, names: &[&str]) -> Result<(), StartError> {
        for directory in self.directories() {
            let remove = |path: PathBuf| {
                if path.is_dir() {
                    fs::remove_dir_all(path)
                } else {
                    fs::remove_file(path)
                }
            };
            let removed = names
                .iter()
                .try_for_each(|name| unless_missing(remove(directory.join(name))))
                .and_then(|()| small_file::sync_dir(directory));
            removed.map_err(|error| StartError::unusable(directory, "removing old files", &error))?;
        }
        Ok(())
    }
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        ClusterId,
        data_dir::{DataDir, NewIdentity},
    };

    /// Creates a member with a separate log directory.
    fn member(parent: &Path) -> AutoDir {
        let dir = AutoDir {
            data_dir: parent.join("data"),
            wal_dir: Some(parent.join("wal")),
        };
        let identity = NewIdentity {
            cluster: ClusterId(7),
            member: MemberId(3),
        };
        let (mut opened, _lock) = DataDir::open(&dir.data_dir, dir.wal_dir.as_deref(), || Ok(identity)).unwrap();
        fs::write(opened.raft.join("log"), "entries").unwrap();
        fs::write(opened.kv.join("state"), "keys").unwrap();
        opened.begin().unwrap();
        dir
    }

    #[test]
    fn setting_aside_is_finished_after_a_crash_at_any_step() {
        for moved in 0..=DATA.len() {
            let parent = tempfile::tempdir().unwrap();
            let dir = member(parent.path());
            let (lock, aside) = (dir.lock().unwrap(), dir.data_dir.join(SET_ASIDE));
            dir.mark(Phase::SettingAside).unwrap();
            fs::create_dir(&aside).unwrap();
            for name in &DATA[..moved] {
                unless_missing(fs::rename(dir.data_dir.join(name), aside.join(name))).unwrap();
            }
            assert_eq!(dir.inspect(&lock), Ok(Contents::Empty), "after {moved} entries");
            assert_eq!(fs::read(aside.join("kv/state")).unwrap(), b"keys");
            assert!(parent.path().join("wal/set-aside/raft/log").exists());
        }
    }

    #[test]
    fn directory_with_part_of_a_member_is_damaged_and_never_empty() {
        for lost in ["data/FORMAT", "data"] {
            let parent = tempfile::tempdir().unwrap();
            let dir = member(parent.path());
            fs::rename(parent.path().join(lost), parent.path().join("lost")).unwrap();
            let lock = dir.lock().unwrap();
            assert!(matches!(dir.inspect(&lock), Ok(Contents::Damaged(_))), "{lost}");
            assert_eq!(dir.identity(), DamagedMember::default());
            assert!(dir.set_aside(&lock, 1).unwrap().is_some());
            assert_eq!((dir.inspect(&lock), dir.record().repairs), (Ok(Contents::Empty), 1));
        }
    }

    #[test]
    fn mark_does_not_apply_to_data_that_an_operator_has_replaced() {
        let parent = tempfile::tempdir().unwrap();
        let dir = member(parent.path());
        dir.mark(Phase::Removed).unwrap();
        assert_eq!(dir.inspect(&dir.lock().unwrap()), Ok(Contents::Removed));
        dir.remove_all(&DATA).unwrap();
        member(parent.path());
        assert_eq!(dir.inspect(&dir.lock().unwrap()), Ok(Contents::Member));
    }
}
