//! The ARCHIVE file, which names the `--backup-to` directory in which this member has seen its cluster's archive.
//!
//! It describes the member's flags, not its data, so it stays when the data is set aside. Earlier releases only warn of
//! it as an unrelated file.

use std::{io, path::Path};

use super::{entries::ARCHIVE, small_file};

/// Returns whether the file names `location`. An unreadable file names none.
pub fn has_used_archive(data_dir: &Path, location: &str) -> bool {
    let path = data_dir.join(ARCHIVE);
    let text = small_file::read(&path).ok().flatten().unwrap_or_default();
    small_file::verified(&path, &text).is_ok_and(|found| found == body(location))
}

/// Durably writes the file of a running member.
pub fn record_used_archive(data_dir: &Path, location: &str) -> io::Result<()> {
    small_file::update(&data_dir.join(ARCHIVE), &body(location))
}

fn body(location: &str) -> String {
    format!("dipper has used the archive in\n{location}\n")
}
