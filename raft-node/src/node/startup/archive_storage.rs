//! Reads the storage of `--backup-to` at startup and for `--check`.

use std::time::Duration;

use archive::{Archive, Error};
use host::{Cause, StartError, data_dir::DataDir};
use proto::node::Place;
use slog::{Logger, warn};

/// Maximum time by which an unresponsive storage delays each of two steps of a start.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum time that `--check` waits for the storage.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// Refuses a storage that can never work. Any other failure is only logged, because a member with data must not depend on
/// its backup storage to start.
pub fn probe_at_startup(archive: &Archive, logger: &Logger) -> Result<(), StartError> {
    for problem in archive.warnings() {
        warn!(logger, "check the settings of the backup storage"; "problem" => %problem);
    }
    match probe(archive, STARTUP_TIMEOUT) {
        Ok(()) => {}
        Err(error @ Error::Unsupported(_)) => return Err(unusable(&error)),
        Err(error) => warn!(logger, "the backup storage is unavailable; starting anyway"; "error" => %error),
    }
    Ok(())
}

/// Returns the last position that the cluster of a restarting member has archived, unless the archive is unavailable.
pub(super) fn archived_end(archive: &Archive, data_dir: &DataDir, logger: &Logger) -> Option<Place> {
    let end = archive.own_end(data_dir.cluster.0, data_dir.incarnation.0);
    within(archive, STARTUP_TIMEOUT, end).unwrap_or_else(|error| {
        warn!(logger, "cannot check whether the data directory is older than the archive"; "error" => %error);
        None
    })
}

/// Returns the summary for `--check`, which fails unless the storage works now.
pub fn check(archive: &Archive) -> Result<String, StartError> {
    // A probe would create the directory, and as another user than the member's it would lock the member out.
    let (name, url_path) = (archive.name(), archive.name().strip_prefix("file://"));
    if url_path.is_some() || !name.contains("://") {
        host::data_dir::check_access(url_path.unwrap_or(name).as_ref())?;
        return Ok(format!("{name} is writable"));
    }
    probe(archive, CHECK_TIMEOUT).map_err(|error| unusable(&error))?;
    Ok(format!("{} is writable and prevents overwrites", archive.name()))
}

fn probe(archive: &Archive, timeout: Duration) -> Result<(), Error> {
    within(archive, timeout, archive.probe())
}

/// Runs `work` on `archive` outside a runtime.
pub(super) fn within<T>(
    archive: &Archive,
    timeout: Duration,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    let runtime = runtime.map_err(|error| Error::Storage(format!("cannot start a runtime: {error}")))?;
    let result = runtime.block_on(async { tokio::time::timeout(timeout, work).await });
    result.unwrap_or_else(|_| {
        Err(Error::Storage(format!(
            "{} did not respond within {} s. Check the endpoint and the credentials, or the mount",
            archive.name(),
            timeout.as_secs()
        )))
    })
}

fn unusable(error: &Error) -> StartError {
    StartError::new(Cause::Unusable, format!("cannot use --backup-to: {error}"))
}
