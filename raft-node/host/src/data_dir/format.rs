//! The FORMAT file, which records a data directory's format version and owner.
//!
//! ```text
//! dipper data directory
//! format: 4
//! cluster: cdf818194e3a8c32
//! member: 8e9e05c52164694d
//! incarnation: 5f0c2a...            16 random bytes, new for every directory
//! log: data-dir                     or wal-dir
//! begun: yes                        no: created, but no vote or acknowledgement sent yet
//! crc: 1b2c3d4e
//! ```
//!
//! The syntax of the first two lines never changes, so that any release can detect a format that is too new for it.
//!
//! | format | what is new | from |
//! |---|---|---|
//! | 2 | events may reference the previous value | the first start |
//! | 3 | deletes may reference values outside the reference window; compaction keeps them | version 2 of the cluster |
//! | 4 | the member table may change and is Raft's configuration; users and roles | version 3 of the cluster |
//! | 5 | a corrupt member stops alone; large values may be stored out of line | version 4 of the cluster |
//! | 6 | the cluster follows another one, or did | version 5 of the cluster |
//! | 7 | the member table has zones | version 6 of the cluster |
//! | 8 | large values may be compressed | version 7 of the cluster |
//! | 9 | events may refer to the large value that they replace | version 8 of the cluster |
//! | 10 | the lease clock, the starts of long leases, and moved key prefixes | version 9 of the cluster |
//! | 11 | log entries that raise the revision | version 10 of the cluster |
//! | 12 | records of moves, and the grace period of leases | version 11 of the cluster |
//!
//! A directory in an older format is read without conversion. A start raises FORMAT to the last release's format, so that
//! no older release opens it again. It is raised further just before the first record that needs that is written.

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
};

use super::{
    etcd_blocker::{ETCD_BLOCKER_FROM, block_etcd},
    small_file,
};
use crate::{Cause, ClusterId, MemberId, StartError};

/// The newest format version that this build reads.
pub const FORMAT_VERSION: u64 = 12;
/// The newest format version that the last release reads, and the oldest that this build writes.
pub const LAST_RELEASE_FORMAT: u64 = 11;

/// Returns the format version that `cluster_version` requires.
fn needed(cluster_version: u32) -> u64 {
    if cluster_version <= proto::OLDEST_PEER_VERSION {
        LAST_RELEASE_FORMAT
    } else {
        FORMAT_VERSION
    }
}

const FIRST_LINE: &str = "dipper data directory";

/// Random ID of a data directory. Peers use the ID to detect that a member's directory was wiped and recreated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Incarnation(pub [u8; 16]);

impl Incarnation {
    /// Generates a random incarnation.
    pub fn random() -> Self {
        let mut bytes = [0; 16];
        getrandom::fill(&mut bytes).expect("the OS provides random bytes");
        Self(bytes)
    }

    /// Parses the 32 hexadecimal digits that `Display` writes.
    pub fn from_hex(text: &str) -> Option<Self> {
        hex::FromHex::from_hex(text).ok().map(Self)
    }
}

impl fmt::Display for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

/// Where a member keeps its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogLocation {
    DataDir,
    WalDir,
}

/// The content of FORMAT.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Format {
    pub version: u64,
    pub cluster: ClusterId,
    pub member: MemberId,
    pub incarnation: Incarnation,
    pub log: LogLocation,
    pub begun: bool,
}

impl Format {
    /// Writes the file durably.
    pub fn write(&self, path: &Path) -> Result<(), StartError> {
        let log = match self.log {
            LogLocation::DataDir => "data-dir",
            LogLocation::WalDir => "wal-dir",
        };
        let body = format!(
            "{FIRST_LINE}\nformat: {}\ncluster: {}\nmember: {}\nincarnation: {}\nlog: {log}\nbegun: {}\n",
            self.version,
            self.cluster,
            self.member,
            self.incarnation,
            if self.begun { "yes" } else { "no" },
        );
        small_file::replace(path, &body).map_err(|error| StartError::unusable(path, "writing it", &error))
    }

    /// Reads the file. Returns `None` if it does not exist.
    pub fn read(path: &Path) -> Result<Option<Self>, StartError> {
        let Some(text) = small_file::read(path)? else {
            return Ok(None);
        };
        // Check the version first: a newer format may compute the checksum differently.
        let version = check_version(path, &text)?;
        let body = small_file::verified(path, &text)?;
        Self::from_body(version, body)
            .map(Some)
            .ok_or_else(|| small_file::damaged(path, "a line is missing or unreadable"))
    }

    fn from_body(version: u64, body: &str) -> Option<Self> {
        let field = |name: &str| {
            body.lines()
                .find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
        };
        Some(Self {
            version,
            cluster: ClusterId(u64::from_str_radix(field("cluster")?, 16).ok()?),
            member: MemberId(u64::from_str_radix(field("member")?, 16).ok()?),
            incarnation: Incarnation::from_hex(field("incarnation")?)?,
            log: match field("log")? {
                "data-dir" => LogLocation::DataDir,
                "wal-dir" => LogLocation::WalDir,
                _ => return None,
            },
            begun: match field("begun")? {
                "yes" => true,
                "no" => false,
                _ => return None,
            },
        })
    }
}

/// A handle to the FORMAT file of an open directory. Clones share the same state.
#[derive(Clone, Debug)]
pub struct FormatFile {
    path: PathBuf,
    written: Arc<Mutex<Format>>,
}

impl FormatFile {
    /// Creates a handle to a file that already contains `written`.
    pub(crate) fn new(path: PathBuf, written: Format) -> Self {
        let written = Arc::new(Mutex::new(written));
        Self { path, written }
    }

    /// Raises the format version to the version that `cluster_version` requires. Call this before writing data that
    /// needs the new format. Panics if FORMAT cannot be written, as a member does on any failed disk write.
    pub fn raise_for_cluster_version(&self, cluster_version: u32) {
        self.raise_for(cluster_version)
            .unwrap_or_else(|error| panic!("{error}"));
    }

    /// Like [`Self::raise_for_cluster_version`], but returns an error.
    pub fn raise_for(&self, cluster_version: u32) -> Result<(), StartError> {
        self.change(|format| format.version = format.version.max(needed(cluster_version)))
    }

    /// Writes FORMAT for a restored directory, with `begun: yes` and the format version that `cluster_version`
    /// requires.
    pub(crate) fn begin_at(&self, cluster_version: u32) -> Result<(), StartError> {
        self.change(|format| (format.version, format.begun) = (needed(cluster_version), true))
    }

    pub(super) fn begin(&self) -> Result<(), StartError> {
        self.change(|format| format.begun = true)
    }

    /// Marks the first start as incomplete again, so that the next start discards the log and the state.
    pub(super) fn undo_begin(&self) -> Result<(), StartError> {
        self.change(|format| format.begun = false)
    }

    fn change(&self, change: impl FnOnce(&mut Format)) -> Result<(), StartError> {
        let mut written = self.written.lock().unwrap_or_else(PoisonError::into_inner);
        let mut next = *written;
        change(&mut next);
        if next != *written {
            small_file::check_not_wiped(&self.path)
                .map_err(|error| StartError::unusable(&self.path, "writing it", &error))?;
            if next.version >= ETCD_BLOCKER_FROM {
                block_etcd(self.path.parent().expect("FORMAT is in a directory"))?;
            }
            next.write(&self.path)?;
            *written = next;
        }
        Ok(())
    }
}

fn check_version(path: &Path, text: &str) -> Result<u64, StartError> {
    let mut lines = text.lines();
    let version = match (
        lines.next(),
        lines.next().and_then(|line| line.strip_prefix("format: ")),
    ) {
        (Some(FIRST_LINE), Some(version)) => version.parse::<u64>().ok(),
        _ => None,
    };
    match version {
        None | Some(0) => Err(small_file::damaged(path, "its first two lines are not a FORMAT header")),
        Some(version) if version > FORMAT_VERSION => {
            let path = path.display();
            let text = format!(
                "{path}: written by a newer dipper (format {version}); this build reads up to {FORMAT_VERSION}. Start \
                 the newer version again"
            );
            Err(StartError::new(Cause::Newer, text))
        }
        Some(version) => Ok(version),
    }
}
