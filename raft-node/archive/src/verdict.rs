//! The result of the last `snapshot verify --record`, which is stored beside the backups that it is about.
//!
//! Members export it as metrics. A job that verifies backups therefore needs neither a metrics server nor access to the
//! cluster. The format is `passed` or `failed`, and a Unix time. Further words are ignored.

use std::{
    fs::{self, Permissions},
    io::{self, Write as _},
    os::unix::fs::PermissionsExt as _,
    path::Path,
};

use host::snapshots::NewFile;
use object_store::ObjectStoreExt as _;

use crate::{Archive, Error};

/// Name of the object in an archive.
const OBJECT: &str = "dipper-verified";
/// Name of the file in a directory of scheduled backups.
const FILE: &str = ".dipper-verified";

/// The result of a verification.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Verdict {
    /// Whether it found no problem.
    pub has_passed: bool,
    /// The Unix time at which it ended.
    pub time_seconds: u64,
}

impl Verdict {
    /// Reads the verdict on the scheduled backups in `directory`, if there is one.
    pub fn read(directory: &Path) -> Result<Option<Self>, Error> {
        let path = directory.join(FILE);
        match fs::read(&path) {
            Ok(bytes) => Self::parse(&bytes, &path.display().to_string()).map(Some),
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(None),
            Err(error) => Err(Error::Storage(format!("cannot read {}: {error}", path.display()))),
        }
    }

    /// Replaces the verdict on the scheduled backups in `directory`.
    pub fn write(self, directory: &Path) -> Result<(), Error> {
        let path = directory.join(FILE);
        let write = || {
            let mut file = NewFile::create(&path)?;
            // The member must read what root has written. A share whose modes are mount options refuses this.
            drop(fs::set_permissions(file.part(), Permissions::from_mode(0o644)));
            file.write_all(self.text().as_bytes())?;
            file.keep()
        };
        write().map_err(|error| Error::Storage(format!("cannot write {}: {error}", path.display())))
    }

    fn text(self) -> String {
        let word = if self.has_passed { "passed" } else { "failed" };
        format!("{word} {}\n", self.time_seconds)
    }

    fn parse(bytes: &[u8], name: &str) -> Result<Self, Error> {
        let text = String::from_utf8_lossy(bytes);
        let mut words = text.split_whitespace();
        match (words.next(), words.next().map(str::parse)) {
            (Some(word @ ("passed" | "failed")), Some(Ok(time_seconds))) => Ok(Self {
                has_passed: word == "passed",
                time_seconds,
            }),
            _ => Err(Error::Storage(format!("cannot read {name}: it is malformed"))),
        }
    }
}

impl Archive {
    /// Reads the verdict on this archive, if there is one.
    pub async fn verdict(&self) -> Result<Option<Verdict>, Error> {
        match self.read(&OBJECT.into()).await {
            Ok(bytes) => Verdict::parse(&bytes, &format!("{OBJECT} in {}", self.name())).map(Some),
            Err(Error::Missing(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Replaces the verdict on this archive.
    pub async fn record_verdict(&self, verdict: Verdict) -> Result<(), Error> {
        let path = OBJECT.into();
        let written = self.store.put(&path, verdict.text().into()).await;
        written.map(drop).map_err(|error| self.failed("write", &path, &error))
    }
}
