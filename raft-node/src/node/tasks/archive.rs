//! Runs the archiver (`--backup-to`) on this member: gives it the member's state and clocks, and turns its events into
//! log lines and metrics. The crate `archive` makes all decisions. Clients never wait for it.

use std::{
    convert::Infallible,
    path::PathBuf,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use api::metrics::ArchiveMetrics;
use archive::{Archive, Archiver, Clock, Compacted, Event, Export, Health, Incarnation, Recipients, Settings, Source};
use host::{data_dir, snapshots::Backups, unix_ms};
use kv::{HistoryHold, backup::Gap};
use proto::{
    node::{ArchivedEntry, Journal, Place, RestoreRecord},
    restore::ArchiveCheck,
};
use slog::{info, warn};
use tokio::{
    sync::{SetOnce, watch},
    time::{Instant, sleep, timeout_at},
};

use crate::{
    config::Config,
    limits,
    node::{Node, blocking::blocking},
};

const LAST_WRITES_UNARCHIVED: &str =
    "cannot archive the last writes: they are archived when a member with them is the leader again";

const RESTORE_POLL_EVERY: Duration = Duration::from_millis(200);

/// The archive's health and failure count.
#[derive(Debug)]
pub struct Progress {
    /// The origin of the monotonic clock.
    started: Instant,
    is_configured: bool,
    /// `None` while this member does not use an archive.
    health: Mutex<Option<Health>>,
    /// While this member is a standby: a timeline that another cluster is writing to its archive.
    active_elsewhere: Mutex<Option<u64>>,
    failures: AtomicU64,
    /// Set when the member has sent its last response, and when its archiver has then finished.
    stopping: SetOnce<()>,
    stopped: SetOnce<()>,
}

impl Progress {
    /// Creates the initial progress. `is_configured` is whether the member has `--backup-to`.
    pub fn new(is_configured: bool) -> Self {
        let progress = Self {
            started: Instant::now(),
            is_configured,
            health: Mutex::new(None),
            active_elsewhere: Mutex::new(None),
            failures: AtomicU64::new(0),
            stopping: SetOnce::new(),
            stopped: SetOnce::new(),
        };
        progress.set(is_configured.then(|| Health::new(progress.clock())));
        progress
    }

    /// Returns the metrics, if this member uses an archive.
    pub fn metrics(&self) -> Option<ArchiveMetrics> {
        let health = (*self.health.lock().unwrap_or_else(PoisonError::into_inner))?;
        Some(ArchiveMetrics {
            age_seconds: health.age_seconds(self.clock()),
            restorable_revision: health.restorable.map_or(0, |point| point.revision),
            restorable_seconds: health.restorable.map_or(0, |point| point.time_ms / 1000),
            lost_writes_in: health.lost_writes_in,
            failures: self.failures.load(Ordering::Relaxed),
        })
    }

    /// Returns a timeline of another cluster in this member's archive.
    pub fn shared_with(&self) -> Option<u64> {
        match *self.health.lock().unwrap_or_else(PoisonError::into_inner) {
            Some(health) => health.shared_with,
            None => *self.active_elsewhere.lock().unwrap_or_else(PoisonError::into_inner),
        }
    }

    fn set(&self, health: Option<Health>) {
        *self.health.lock().unwrap_or_else(PoisonError::into_inner) = health;
    }

    fn clock(&self) -> Clock {
        Clock {
            wall_ms: unix_ms() as u64,
            monotonic_ms: self.started.elapsed().as_millis() as u64,
        }
    }
}

/// The parts of the member that the archiver uses, besides the node.
pub struct Parts {
    pub progress: Arc<Progress>,
    pub backups: Arc<Backups>,
    pub history_hold: HistoryHold,
}

/// The parts of the configuration that the archiver needs.
pub struct Options {
    retention: Option<Duration>,
    recipients: Option<Recipients>,
    incarnation: Incarnation,
    data_dir: PathBuf,
}

impl Options {
    pub fn of(config: &Config, retention: Option<Duration>, incarnation: Incarnation) -> Self {
        Self {
            retention,
            recipients: config.backup_recipients.clone(),
            incarnation,
            data_dir: config.auto_dir().data_dir,
        }
    }
}

/// Runs the archiver until [`finish`] is called.
pub async fn run(node: Arc<Node>, parts: Parts, archive: Archive, options: Options) {
    let (progress, mut archiver) = (Arc::clone(&parts.progress), None);
    tokio::select! {
        () = archive_continuously(&node, parts, archive, options, &mut archiver) => {}
        () = progress.stopping.wait() => {}
    }
    let is_idle = has_nothing_to_archive(&node);
    // Only an idle archiver has no health.
    if progress.metrics().is_none() && !is_idle {
        warn!(node.logger, "{}", LAST_WRITES_UNARCHIVED; "error" => "the cluster was opened too recently");
    }
    // The changes of a corrupt member must not reach the archive.
    if let Some(archiver) = archiver.as_mut()
        && !is_idle
        && !node.latest().is_marked_corrupt(node.identity.member_id)
        && let Err(error) = archiver.finish().await
    {
        warn!(node.logger, "{}", LAST_WRITES_UNARCHIVED; "error" => %error);
    }
    drop(progress.stopped.set(()));
}

/// Archives the writes that this member has applied, or gives up at `deadline`. Call it after the last response.
pub async fn finish(node: &Node, progress: &Progress, deadline: Instant) {
    drop(progress.stopping.set(()));
    if progress.is_configured && timeout_at(deadline, progress.stopped.wait()).await.is_err() {
        warn!(node.logger, "{}", LAST_WRITES_UNARCHIVED; "error" => "the storage timed out");
    }
}

/// Puts a new archiver into `slot` whenever the cluster has its own state to archive, and steps it.
async fn archive_continuously(
    node: &Arc<Node>,
    parts: Parts,
    archive: Archive,
    options: Options,
    slot: &mut Option<Archiver<NodeSource>>,
) {
    let progress = Arc::clone(&parts.progress);
    let settings = Settings {
        cluster_id: node.identity.cluster_id,
        retention: options.retention,
        recipients: options.recipients,
        object_bytes: limits::ARCHIVE_OBJECT_BYTES,
        snapshot_bytes_min: limits::ARCHIVE_SNAPSHOT_BYTES_MIN,
        snapshot_interval: limits::ARCHIVE_SNAPSHOT_EVERY,
    };
    let source = Arc::new(NodeSource {
        node: Arc::clone(node),
        parts,
        incarnation: options.incarnation,
    });
    let mut leader = node.published.leader.subscribe();
    loop {
        if has_nothing_to_archive(node) {
            progress.set(None);
        }
        tokio::select! {
            is_writable = wait_until_writable(node, &source.parts) => if !is_writable {
                return;
            },
            never = watch_for_other_writers(node, &archive, &progress) => match never {},
        }
        let archiver = slot.insert(Archiver::new(archive.clone(), Arc::clone(&source), settings.clone()));
        progress.set(Some(archiver.health()));
        while !has_nothing_to_archive(node) {
            leader.mark_unchanged();
            let failures = progress.failures.load(Ordering::Relaxed);
            let delay = archiver.step().await;
            let has_failed = progress.failures.load(Ordering::Relaxed) > failures;
            if archive.is_unmarked_directory()
                && archiver.health().restorable.is_some()
                && let Err(error) = remember_directory(&archive, options.data_dir.clone()).await
            {
                warn!(node.logger, "cannot record that the archive is in use, trying again"; "error" => error);
            }
            progress.set(Some(archiver.health()));
            tokio::select! {
                () = sleep(delay) => {}
                () = until_restore_waits(node, archiver.health()), if !has_failed => {}
                // A new leader takes over immediately.
                changed = leader.changed() => if changed.is_err() {
                    return;
                },
            }
        }
        // This cancels its jobs. The next archiver finds the same timeline, and starts without their backoff.
        *slot = None;
    }
}

/// Resolves once a restore has closed the cluster at a revision that the archive lacks. Before cluster version 11, clients
/// cannot write until the members report that revision as archived.
async fn until_restore_waits(node: &Node, health: Health) {
    loop {
        sleep(RESTORE_POLL_EVERY).await;
        let closed_at = node
            .latest()
            .membership()
            .unfinished_restore()
            .and_then(|restore| restore.closed_at);
        if let (Some(closed_at), Some(archived)) = (closed_at, health.restorable)
            && archived.revision < closed_at.revision
        {
            return;
        }
    }
}

/// Returns whether a restore has cleared the state, or it is a standby's, whose changes are in the archive of the cluster
/// that it follows. During a swap, the archive may still lack the last changes before it.
fn has_nothing_to_archive(node: &Node) -> bool {
    let view = node.latest();
    view.membership().follows || view.membership().is_cleared()
}

/// Makes this member refuse the archive's directory whenever it looks like an unmounted share, also after a restart.
async fn remember_directory(archive: &Archive, data_dir: PathBuf) -> Result<(), String> {
    archive.create_marker().await.map_err(|error| error.to_string())?;
    let location = archive.name().to_owned();
    let recorded = blocking(move || data_dir::record_used_archive(&data_dir, &location)).await;
    recorded.map_err(|error| format!("cannot write ARCHIVE in the data directory: {error}"))?;
    archive.expect_marker();
    Ok(())
}

/// Waits until the member serves clients and has a state to archive. Returns `false` if it shuts down first.
async fn wait_until_writable(node: &Node, parts: &Parts) -> bool {
    if !node.wait_until_serving().await {
        return false;
    }
    while has_nothing_to_archive(node) {
        parts.progress.set(None);
        parts.history_hold.release_through(node.latest().revision());
        sleep(limits::ARCHIVE_STANDBY_POLL).await;
    }
    true
}

/// Checks whether another cluster writes to a standby's archive, for the metric `dipper_archive_shared`.
async fn watch_for_other_writers(node: &Node, archive: &Archive, progress: &Progress) -> Infallible {
    loop {
        if !node.latest().membership().follows {
            sleep(limits::ARCHIVE_STANDBY_POLL).await;
            continue;
        }
        // An unreadable storage leaves the last result. The archiver reports it once the standby is open.
        if let Ok(active) = other_writer(node, archive, progress).await {
            *progress.active_elsewhere.lock().unwrap_or_else(PoisonError::into_inner) = active;
        }
        sleep(limits::ARCHIVE_STANDBY_CHECK_EVERY).await;
    }
}

/// Reads the archive for a command that is about to open or restore this cluster, or gives up at `deadline`.
pub async fn check(node: &Node, archive: &Archive, progress: &Progress, deadline: Instant) -> ArchiveCheck {
    let read = async {
        let (active, highest_revision) =
            tokio::try_join!(other_writer(node, archive, progress), archive.highest_revision())?;
        // The archiver also finds a cluster that has the same ID as this one.
        let health = *progress.health.lock().unwrap_or_else(PoisonError::into_inner);
        Ok::<_, archive::Error>(ArchiveCheck {
            error: String::new(),
            shared_with: active.or(health.and_then(|health| health.shared_with)),
            highest_revision,
        })
    };
    let deadline = deadline.min(Instant::now() + limits::RECOVERY_ARCHIVE_TIMEOUT);
    let error = match timeout_at(deadline, read).await {
        Ok(Ok(check)) => return check,
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("{} did not respond in time", archive.name()),
    };
    ArchiveCheck {
        error,
        ..ArchiveCheck::default()
    }
}

/// Returns a timeline that another cluster is writing to `archive`.
async fn other_writer(node: &Node, archive: &Archive, progress: &Progress) -> Result<Option<u64>, archive::Error> {
    let clock = progress.clock();
    let started_ms = clock.wall_ms.saturating_sub(clock.monotonic_ms);
    archive
        .active_timeline_of_others(node.identity.cluster_id, &peer_urls(node), started_ms, clock.wall_ms)
        .await
}

fn peer_urls(node: &Node) -> Vec<String> {
    let view = node.latest();
    let members = view.membership().members.iter();
    members.flat_map(|member| member.peer_urls.clone()).collect()
}

struct NodeSource {
    node: Arc<Node>,
    parts: Parts,
    incarnation: Incarnation,
}

impl NodeSource {
    /// Returns whether a restore has replaced the state at `revision`.
    fn was_replaced_at(&self, revision: i64) -> bool {
        let view = self.node.latest();
        let restore = view.membership().restore.as_ref();
        let replaced = restore
            .filter(|restore| restore.cleared_index > 0)
            .and_then(|restore| restore.closed_at);
        let mut records = view.membership().restores.iter();
        replaced.is_some_and(|place| place.revision == revision)
            || records.any(|record| record.replaced_revision == revision)
    }
}

impl Source for NodeSource {
    fn clock(&self) -> Clock {
        self.parts.progress.clock()
    }

    fn is_leader(&self) -> bool {
        *self.node.published.leader.borrow() == self.node.identity.member_id && !self.node.latest().membership().follows
    }

    fn position(&self) -> Place {
        self.node.latest().place()
    }

    // These come from memory, so that a member that has lost its files still archives what it acknowledges.
    async fn incarnations(&self) -> Vec<Incarnation> {
        let node = Arc::clone(&self.node);
        let peers = blocking(move || node.peers.incarnations()).await;
        [self.incarnation].into_iter().chain(peers).collect()
    }

    fn peer_urls(&self) -> Vec<String> {
        peer_urls(&self.node)
    }

    fn restores(&self) -> Vec<RestoreRecord> {
        let view = self.node.latest();
        view.membership()
            .finished_restores()
            .map(RestoreRecord::redacted)
            .collect()
    }

    async fn catch_up(&self) -> bool {
        let deadline = Instant::now() + self.node.limits.request_timeout;
        self.node.read_index(deadline).await.is_ok()
    }

    async fn journal_at(&self, position: Place) -> Result<Option<Journal>, Compacted> {
        let view = self.node.latest();
        blocking(move || view.journal_at(position))
            .await
            .map_err(|Gap| Compacted)
    }

    async fn changes_after(&self, position: Place, bytes_max: usize) -> Result<Vec<ArchivedEntry>, Compacted> {
        let view = self.node.latest();
        let changes = blocking(move || view.changes_after(&position, bytes_max)).await;
        changes.map_err(|Gap| Compacted)
    }

    async fn export(&self) -> Result<Export, String> {
        while self.node.latest().membership().is_swapping() {
            sleep(RESTORE_POLL_EVERY).await;
        }
        let published = Arc::clone(&self.node.published);
        let deadline = Instant::now() + limits::ARCHIVE_SNAPSHOT_WAITS_MAX;
        let (taken, taken_ms) = watch::channel(0);
        let latest = move || {
            let view = published.view.load_full();
            // Read the clock second, so that the state is not newer than its label.
            taken.send_replace(unix_ms() as u64);
            view
        };
        let begun = self.parts.backups.begin(latest, deadline);
        let outgoing = begun.await.map_err(|error| error.to_string())?;
        let time_ms = *taken_ms.borrow();
        Ok(Export {
            position: outgoing.place,
            time_ms,
            bytes: outgoing.bytes_left,
            chunks: Box::pin(futures_util::stream::unfold(outgoing, |mut outgoing| async {
                let chunk = outgoing.next().await?;
                Some((chunk.map_err(|error| error.to_string()), outgoing))
            })),
        })
    }

    fn release_through(&self, revision: i64) {
        self.parts.history_hold.release_through(revision);
    }

    fn report(&self, event: Event) {
        let logger = &self.node.logger;
        let (message, error) = match event {
            Event::TimelineCreated { id } => {
                return info!(logger, "started a timeline in the archive"; "timeline" => format!("{id:016x}"));
            }
            Event::WritesLost { id } => {
                return slog::error!(logger, "the archive holds writes that the cluster lacks. To read them, run \
                    `dipperctl snapshot restore --from LOCATION --cluster TIMELINE`"; "timeline" => format!("{id:016x}"));
            }
            Event::SnapshotWritten { revision, bytes } => {
                return info!(logger, "wrote a snapshot to the archive and verified it";
                    "revision" => revision, "bytes" => bytes);
            }
            Event::Expired { oldest_revision } => {
                return info!(logger, "deleted snapshots and changes older than --backup-retention from the archive";
                    "oldest_revision" => oldest_revision);
            }
            Event::TimelineExpired { id } => {
                return info!(logger, "deleted an earlier timeline older than --backup-retention from the archive";
                    "timeline" => format!("{id:016x}"));
            }
            Event::HistoryCompacted { revision } if self.was_replaced_at(revision) => {
                return info!(logger, "the archive has every write before the restore, and continues with a snapshot";
                    "revision" => revision);
            }
            Event::HistoryCompacted { revision } => {
                return warn!(logger, "history was compacted before it was archived: there is a gap in the archive";
                    "revision" => revision);
            }
            Event::Damaged(why) => ("the archive is damaged, continuing with a new snapshot", why),
            Event::WriteFailed(error) => ("cannot write to the archive, trying again", error.to_string()),
            Event::CheckFailed(error) => ("cannot read the archive, trying again", error.to_string()),
            Event::SnapshotFailed(error) => (
                "cannot write a snapshot to the archive, trying again",
                error.to_string(),
            ),
            Event::CleanupFailed(error) => ("cannot delete expired objects from the archive", error.to_string()),
        };
        self.parts.progress.failures.fetch_add(1, Ordering::Relaxed);
        warn!(logger, "{}", message; "error" => error);
    }
}
