//! Tests the fault file system by simulating a power loss under four versions of a small write-ahead log. One version
//! is correct, and three have well-known bugs. The correct log must keep every acknowledged record, and each bug must
//! be detected.
//!
//! | the log                        | what it forgets                                    |
//! |--------------------------------|----------------------------------------------------|
//! | right                          | nothing                                            |
//! | no sync                        | to sync the file                                   |
//! | no sync of the directory       | that a new file's name is not in its file          |
//! | tries a failed sync again      | that a failed sync has dropped the pages           |
//!
//! Dipper's own log is tested by the scenarios.

use std::{
    fs::{File, OpenOptions},
    io::{self, Write},
    path::{Path, PathBuf},
};

use super::{FaultFs, journal::Loss};
use crate::os::{
    command::{Result, failed},
    footprint::Footprint,
};
use checkers::rng::Rng;

const RECORDS: u64 = 200;
/// Number of records per log file. The log must span several files, so that a missing directory sync can lose data.
const FILE_RECORDS: u64 = 50;
const RECORD_BYTES: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    None,
    NoSync,
    NoDirectorySync,
    SyncAgain,
}

/// Tests all four versions of the log. On failure, the error names the version that had an unexpected result.
pub fn prove(footprint: &Footprint) -> Result<()> {
    for loss in [Loss::All, Loss::Torn] {
        for (bug, is_to_be_seen) in [
            (Bug::None, false),
            (Bug::NoSync, true),
            (Bug::NoDirectorySync, true),
            (Bug::SyncAgain, true),
        ] {
            let lost = records_lost(footprint, bug, loss)?;
            if (lost > 0) != is_to_be_seen {
                return failed(format!(
                    "the fault file system: a log with bug {bug:?} lost {lost} records by {loss:?}"
                ));
            }
        }
    }
    Ok(())
}

/// Returns the number of acknowledged records that a power loss destroys.
pub fn records_lost(footprint: &Footprint, bug: Bug, loss: Loss) -> Result<u64> {
    let directory = footprint.directory().join(format!("proof-{bug:?}-{loss:?}"));
    std::fs::create_dir(&directory)?;
    let disk = FaultFs::mount(footprint, &directory)?;
    let acknowledged = write(&disk, &directory, bug)?;
    disk.lose_unsynced(loss, &mut Rng::new(7))?;
    Ok(acknowledged - read(&directory)?.min(acknowledged))
}

/// Writes the log and returns the number of acknowledged records.
fn write(disk: &FaultFs, directory: &Path, bug: Bug) -> Result<u64> {
    let mut file: Option<File> = None;
    for number in 0..RECORDS {
        if number % FILE_RECORDS == 0 {
            file = Some(
                OpenOptions::new()
                    .create_new(true)
                    .append(true)
                    .open(file_of(directory, number))?,
            );
            if bug != Bug::NoDirectorySync {
                File::open(directory)?.sync_all()?;
            }
        }
        let open = file.as_mut().expect("the first record opens a file");
        // Inject the fsync failure in the middle of the log. If it were in the last file, the lost records would look
        // like the end of the log.
        if number == RECORDS / 2 {
            disk.fail_syncs(u32::from(bug == Bug::SyncAgain));
        }
        open.write_all(&number.to_le_bytes())?;
        if bug == Bug::NoSync {
            continue;
        }
        match (open.sync_data(), bug) {
            (Ok(()), _) => {}
            (Err(_), Bug::SyncAgain) => open.sync_data()?,
            (Err(error), _) => return failed(format!("an fsync failed unexpectedly: {error}")),
        }
    }
    Ok(RECORDS)
}

/// Returns the number of consecutive intact records from the start.
fn read(directory: &Path) -> io::Result<u64> {
    for number in 0..RECORDS {
        let place = (number % FILE_RECORDS) as usize * RECORD_BYTES;
        let bytes = match std::fs::read(file_of(directory, number)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(number),
            bytes => bytes?,
        };
        let record = bytes.get(place..place + RECORD_BYTES);
        if record != Some(number.to_le_bytes().as_slice()) {
            return Ok(number);
        }
    }
    Ok(RECORDS)
}

fn file_of(directory: &Path, number: u64) -> PathBuf {
    directory.join(format!("log-{}", number / FILE_RECORDS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "make test-faults, alone: needs root for FUSE"]
    fn power_loss_exposes_known_fsync_bugs_in_sample_logs() {
        let footprint = Footprint::begin().unwrap();
        prove(&footprint).unwrap();
    }
}
