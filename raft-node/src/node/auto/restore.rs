//! Founds a cluster from the archive of `--backup-to`, after all members have lost their data. Without `--auto-restore`, the
//! cluster is founded closed instead, for `dipperctl restore`.
//!
//! The first member chooses the timeline, and each founder restores its end. The cluster ID is derived from the restored
//! state, so founders that somehow restored different states cannot form a cluster together. The others
//! check the first member's choice against their own archive, because its `--backup-to` may be mistyped or unmounted.

use std::{
    path::Path,
    sync::{Mutex, PoisonError},
    time::Instant,
};

use archive::{Archive, Error, Progress, RestoreError, Until};
use host::{
    StartError,
    snapshots::{Import, restore::NewMember},
};
use proto::node::Member;
use slog::{Logger, info, warn};
use tokio::runtime::Runtime;

use crate::{config::Config, limits};

const SAME_ARCHIVE: &str = "Stop all members, give them the same --backup-to, and empty their data directories";
const BY_HAND: &str = "Without --auto-restore, the members start closed, for `dipperctl restore`";

/// The first state of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Founding {
    Empty,
    /// No client can read or write until a backup is restored into the running cluster. It must continue above this
    /// revision, which clients of the lost cluster may have seen.
    Closed(i64),
    /// The end of this timeline.
    Restored(u64),
}

/// Returns the first state for `members`, or `None` if the archive holds no cluster. The outer error is temporary, and
/// the inner one needs an operator.
pub fn choose(
    archive: &Archive,
    members: &[Member],
    may_restore: bool,
    runtime: &Runtime,
) -> Result<Result<Option<Founding>, StartError>, Error> {
    if !may_restore {
        if runtime.block_on(archive.timelines())?.is_empty() {
            return Ok(Ok(None));
        }
        let highest = runtime.block_on(archive.highest_revision())?;
        return Ok(Ok(Some(Founding::Closed(highest))));
    }
    let peer_urls: Vec<_> = members.iter().flat_map(|member| member.peer_urls.clone()).collect();
    let latest = match runtime.block_on(archive.latest_timeline_for(&peer_urls)) {
        Ok(latest) => latest,
        Err(error @ Error::Storage(_)) => return Err(error),
        Err(error) => {
            let advice = format!("It cannot be restored automatically: {error}. {BY_HAND}");
            return Ok(Err(refusal(archive, &advice)));
        }
    };
    // All of these members are empty, so any writer is another cluster. Their own last write may be as recent.
    if let Some(id) = runtime.block_on(archive.active_timeline(host::unix_ms() as u64))? {
        return Err(Error::Missing(format!(
            "its timeline {id:016x} was written a moment ago. If another cluster keeps writing it, give this one its \
             own --backup-to"
        )));
    }
    Ok(Ok(latest.map(|timeline| Founding::Restored(timeline.id()))))
}

/// Checks that a member may help to found the empty cluster `cluster_id`. The errors are those of [`choose`].
pub fn check_empty_start(
    archive: &Archive,
    cluster_id: u64,
    runtime: &Runtime,
) -> Result<Result<(), StartError>, Error> {
    // The other founders may have begun to archive the new cluster. Its timeline is claimed before it is listed.
    let all = runtime.block_on(archive.timelines())?;
    let own = runtime.block_on(archive.timelines_of(cluster_id))?;
    let is_own = |id: u64| id == cluster_id || own.iter().any(|timeline| timeline.id() == id);
    if all.iter().all(|timeline| is_own(timeline.id())) {
        return Ok(Ok(()));
    }
    let advice = format!("The first member has founded an empty cluster instead. {SAME_ARCHIVE}");
    Ok(Err(refusal(archive, &advice)))
}

fn refusal(archive: &Archive, advice: &str) -> StartError {
    StartError::archive_holds_cluster(archive.name(), advice)
}

/// Restores the end of `timeline` into this member's directory, for the members in `config`. `download` is a directory
/// for the snapshot. Fails if the result would be older than `peer_revision`, at which another founder has started.
pub fn restore(
    config: &Config,
    (archive, timeline, peer_revision): (&Archive, u64, i64),
    download: &Path,
    (runtime, logger): (&Runtime, &Logger),
) -> Result<(), StartError> {
    let failed = |error: Error| {
        let why = match error {
            Error::Key(_) => format!("it is encrypted, and members hold no private key. {BY_HAND}"),
            other => other.to_string(),
        };
        refusal(archive, &format!("Restoring it failed: {why}"))
    };
    // Each empty timeline may be an earlier restore of this one, which was lost before its first snapshot.
    let lost_restores = runtime.block_on(archive.empty_timelines()).map_err(failed)?;
    let bump_revision = Import::STEP * (1 + lost_restores as i64);
    let timeline = archive.timeline(timeline);
    let target = runtime.block_on(timeline.resolve(Until::End)).map_err(failed)?;
    if target.revision + bump_revision < peer_revision {
        let (own, theirs) = (target.revision, peer_revision - bump_revision);
        let advice = format!("It ends at revision {own}, and that of another member at {theirs}. {SAME_ARCHIVE}");
        return Err(refusal(archive, &advice));
    }
    info!(logger, "restoring the cluster from the archive"; "timeline" => format!("{:016x}", timeline.id()),
        "revision" => target.revision);
    let directories = config.auto_dir();
    let member = NewMember {
        data_dir: &directories.data_dir,
        wal_dir: directories.wal_dir.as_deref(),
        name: &config.name,
        members: &config.initial_cluster,
    };
    let import = Import {
        bump_revision,
        ..Import::default()
    };
    let progress = log_progress(logger);
    let restored = timeline.restore(&target, (&member, import), (download, runtime), |_| Ok(()), &progress);
    let restored = restored.map_err(|error| match error {
        RestoreError::Archive(error) => failed(error),
        RestoreError::Directory(error) => error,
    })?;
    warn!(logger, "restored the cluster from the archive: writes after the last archived revision are lost";
        "archived_revision" => target.revision, "revision" => restored.revision, "keys" => restored.keys);
    Ok(())
}

/// Returns a callback that logs the progress periodically.
fn log_progress(logger: &Logger) -> impl Fn(Progress<'_>) + Sync {
    let state = Mutex::new(("starting", 0, Instant::now()));
    move |progress| {
        let (doing, done, logged_at) = &mut *state.lock().unwrap_or_else(PoisonError::into_inner);
        match progress {
            Progress::Began { action, .. } => (*doing, *done) = (action, 0),
            Progress::Advanced(bytes) => *done += bytes as u64,
            Progress::Replayed(revision) => (*doing, *done) = ("replaying revisions", revision as u64),
            Progress::Skipped(error) => warn!(logger, "skipping a snapshot of the archive"; "error" => %error),
            Progress::Verifying(..) => {}
        }
        if logged_at.elapsed() >= limits::MEMBERSHIP_LOG_EVERY {
            *logged_at = Instant::now();
            info!(logger, "still restoring from the archive"; "doing" => *doing, "done" => *done);
        }
    }
}
