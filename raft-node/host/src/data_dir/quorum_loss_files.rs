//! The files of a recovery from a lost quorum. `replica/src/quorum_loss.rs` explains both.
//!
//! ```text
//! <data-dir>/ FORCED  --force-new-cluster is spent, or was refused at a certain time
//!             CHOSEN  the member that an unfinished `dipperctl recover` has chosen
//! ```
//! FORCED describes the member's flags, not its data, so it stays when the data is set aside or restored. Version 0.3.0
//! takes any FORCED file to mean that the flag is spent.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use replica::quorum_loss::ForceRecord;

use super::{
    DataDir,
    directory::check_free,
    entries::{CHOSEN, FORCED},
    small_file,
};
use crate::StartError;

const SPENT: &str = "dipper went on alone\n";
const REFUSED_AT: &str = "dipper refused to go on alone at ";

/// Reads the FORCED file. An unreadable one counts as spent, which is the harmless mistake.
pub fn read_force_record(data_dir: &Path) -> ForceRecord {
    let path = data_dir.join(FORCED);
    if !path.exists() {
        return ForceRecord::None;
    }
    let refused_at = first_line(&path).and_then(|line| line.strip_prefix(REFUSED_AT)?.parse().ok());
    refused_at.map_or(ForceRecord::Spent, ForceRecord::Refused)
}

/// Durably writes the FORCED file. The caller must hold the directory's lock. Fails for another program's directory.
pub fn write_force_record(data_dir: &Path, record: ForceRecord) -> Result<(), StartError> {
    if !["FORMAT", "PEERS"].iter().any(|name| data_dir.join(name).exists()) {
        check_free(data_dir)?;
    }
    let path = data_dir.join(FORCED);
    let written = match record {
        ForceRecord::None => remove(&path),
        ForceRecord::Refused(at_ms) => small_file::replace(&path, &format!("{REFUSED_AT}{at_ms}\n")),
        ForceRecord::Spent => small_file::replace(&path, SPENT),
    };
    written.map_err(|error| StartError::unusable(&path, "writing it", &error))
}

/// A handle to the CHOSEN file.
#[derive(Debug)]
pub struct ChoiceFile {
    path: PathBuf,
    /// Names the directory's incarnation, so that a leftover file does not apply to other data.
    prefix: String,
}

impl DataDir {
    pub fn choice_file(&self) -> ChoiceFile {
        ChoiceFile {
            path: self.root.join(CHOSEN),
            prefix: format!("dipper incarnation {} knows of a recovery by ", self.incarnation),
        }
    }
}

impl ChoiceFile {
    /// Returns the ID of the chosen member, or 0 if there is none.
    pub fn read(&self) -> u64 {
        let parse = |line: String| u64::from_str_radix(line.strip_prefix(&self.prefix)?, 16).ok();
        first_line(&self.path).and_then(parse).unwrap_or(0)
    }

    pub fn write(&self, chosen: u64) -> io::Result<()> {
        small_file::update(&self.path, &format!("{}{chosen:x}\n", self.prefix))
    }

    pub fn remove(&self) -> io::Result<()> {
        remove(&self.path)
    }
}

fn first_line(path: &Path) -> Option<String> {
    let text = small_file::read(path).ok()??;
    Some(small_file::verified(path, &text).ok()?.lines().next()?.to_owned())
}

fn remove(path: &Path) -> io::Result<()> {
    match small_file::check_not_lost().and_then(|()| fs::remove_file(path)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| small_file::sync_dir(path.parent().unwrap_or(Path::new(".")))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn force_record_is_read_back_and_any_other_file_means_spent() {
        let directory = tempfile::tempdir().unwrap();
        let (directory, path) = (directory.path(), directory.path().join(FORCED));
        for record in [ForceRecord::Refused(7), ForceRecord::Spent, ForceRecord::None] {
            write_force_record(directory, record).unwrap();
            assert_eq!(read_force_record(directory), record);
        }
        // As version 0.3.0 writes it.
        small_file::replace(&path, "dipper went on alone\n").unwrap();
        assert_eq!(read_force_record(directory), ForceRecord::Spent);
        fs::write(&path, format!("{REFUSED_AT}7\ncrc: 0\n")).unwrap();
        assert_eq!(read_force_record(directory), ForceRecord::Spent);
    }

    #[test]
    fn force_record_is_not_written_into_the_directory_of_another_program() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("PG_VERSION"), "17").unwrap();
        assert!(write_force_record(directory.path(), ForceRecord::Spent).is_err());
        assert_eq!(read_force_record(directory.path()), ForceRecord::None);
    }
}
