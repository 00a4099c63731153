//! Verifies the backups that members have written to a `--backup-dir`.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use archive::{Identities, Scope, Verification, can_start};
use host::snapshots::matches_checksum;
use jiff::Timestamp;

use crate::{
    failure::{Exit, Failure},
    output::print_note,
    support::{archive::Scratch, backup_file::Plaintext},
};

/// A file that is named like a scheduled backup of any member and release.
struct Backup {
    path: PathBuf,
    time_ms: u64,
    is_encrypted: bool,
}

/// The most that could be established about a backup.
enum Proof {
    /// It restores to this revision.
    Restored(i64),
    Checksum,
    Readable,
}

/// Restores the backups in `directory` below `scratch`. Without `identities`, it verifies only the checksums of
/// encrypted ones.
pub fn verify(
    directory: &Path,
    scope: Scope,
    identities: &Identities,
    scratch: Option<&Path>,
) -> Result<Verification, Failure> {
    let mut backups = list(directory).map_err(|error| Failure::of_file(directory, &error))?;
    if scope == Scope::Latest {
        backups.drain(..backups.len().saturating_sub(1));
    }
    let mut report = Verification::default();
    let mut undecrypted = 0;
    // The oldest come last, because a member may prune them meanwhile.
    for backup in backups.iter().rev() {
        let name = backup.path.display();
        print_note(&format!("Verifying {name}"));
        match check(backup, identities, scratch) {
            Ok(Proof::Restored(revision)) => report.revision = report.revision.max(revision),
            Ok(Proof::Checksum) => undecrypted += 1,
            Ok(Proof::Readable) => {
                undecrypted += 1;
                let text = format!("whether {name} is intact, because it has no stored checksum");
                report.unchecked.push(text);
            }
            Err(_) if backup.path.try_exists().is_ok_and(|exists| !exists) => continue,
            Err(failure) => {
                report.problems.push(format!("{name}: {}", failure.message));
                continue;
            }
        }
        report.snapshots += 1;
        report.encrypted_snapshots += usize::from(backup.is_encrypted);
        report.time_ms = report.time_ms.max(backup.time_ms);
    }
    if undecrypted > 0 {
        let text = format!("whether the encrypted backups ({undecrypted}) decrypt and restore");
        report.unchecked.insert(0, text);
    }
    if report.snapshots == 0 {
        let text = format!("{} has no intact scheduled backup", directory.display());
        report.problems.push(text);
    }
    Ok(report)
}

/// Lists the backups by the time in their names, oldest first.
fn list(directory: &Path) -> io::Result<Vec<Backup>> {
    let mut backups = Vec::new();
    for entry in fs::read_dir(directory)? {
        backups.extend(parse(entry?.path()));
    }
    backups.sort_by_key(|backup| backup.time_ms);
    Ok(backups)
}

fn parse(path: PathBuf) -> Option<Backup> {
    let name = path.file_name()?.to_str()?.strip_prefix("dipper-")?;
    let encrypted = name.strip_suffix(".age");
    let time = encrypted.unwrap_or(name).strip_suffix(".db")?.split('-').nth(1)?;
    Some(Backup {
        time_ms: time.parse::<Timestamp>().ok()?.as_millisecond().try_into().ok()?,
        is_encrypted: encrypted.is_some(),
        path,
    })
}

fn check(backup: &Backup, identities: &Identities, scratch: Option<&Path>) -> Result<Proof, Failure> {
    if backup.is_encrypted && identities.is_empty() {
        return match matches_checksum(&backup.path)? {
            Some(true) => Ok(Proof::Checksum),
            Some(false) => Err(Failure::new(Exit::Error, "checksum mismatch")),
            None => Ok(Proof::Readable),
        };
    }
    let parent = scratch.map_or_else(std::env::temp_dir, Path::to_owned);
    let plaintext = Plaintext::open(&backup.path, || Ok(identities.clone()), &parent)?;
    plaintext.snapshot.verify(|_| {})?;
    let (store, _directory) = Scratch::of_snapshot(&plaintext.snapshot, scratch)?.into_parts();
    let revision = store.view().revision();
    if !can_start(store) {
        return Err(Failure::new(
            Exit::Error,
            "a member that is restored from it cannot start",
        ));
    }
    Ok(Proof::Restored(revision))
}
