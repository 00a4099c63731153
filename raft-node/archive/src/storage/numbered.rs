//! Finds the newest files of a directory of consecutively numbered files, without reading the directory.
//!
//! A bucket can list from any name on. A directory has to be read whole, and that of a timeline's changes gains over a
//! million files a month. This module looks up names instead, until a run of them is missing.
//!
//! Such a run may also be a hole where files were deleted. The directory's modification time tells the two apart: if
//! the last file that was found is really the newest, the directory has hardly changed since that file was written.

use std::{
    fs::{self, File, Metadata},
    io,
    path::Path,
    time::Duration,
};

/// Maximum time by which the directory may have changed after its newest file. A cleanup runs between two objects.
const CHANGED_LATER_MAX: Duration = Duration::from_secs(30);
/// Number of consecutive missing files that end the search. It exceeds what a leader writes in [`CHANGED_LATER_MAX`],
/// except while it catches up.
const MISSING_MAX: u64 = 64;

/// Returns the number and size of each file from `from` on, or `None` if only reading the directory can tell.
pub fn probe(directory: &Path, from: u64, name: fn(u64) -> String) -> io::Result<Option<Vec<(u64, u64)>>> {
    // Opening the directory also makes an NFS client forget which names were missing.
    let Some(opened) = unless_missing(File::open(directory))? else {
        return Ok(None);
    };
    let changed = opened.metadata()?.modified()?;
    // The search starts earlier, because `from` is often just past the newest file.
    let mut number = from.saturating_sub(MISSING_MAX);
    let mut end = from + MISSING_MAX;
    let (mut files, mut newest) = (Vec::new(), None::<Metadata>);
    while number < end {
        if let Some(metadata) = unless_missing(fs::metadata(directory.join(name(number))))? {
            if number >= from {
                files.push((number, metadata.len()));
                end = number + 1 + MISSING_MAX;
            }
            newest = Some(metadata);
        }
        number += 1;
    }
    let Some(newest) = newest else { return Ok(None) };
    let changed_later = changed.duration_since(newest.modified()?).unwrap_or_default();
    Ok((changed_later <= CHANGED_LATER_MAX).then_some(files))
}

pub fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
