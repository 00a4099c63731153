//! Scheduled backups (`--backup-interval`). Each is verified before it gets its final name, and then the oldest ones
//! are removed. With `--backup-recipients` they are encrypted, and `plaintext` refuses them if only a peer has that flag.
//!
//! A restore, a fill or a move makes an *extra* backup due. It does not count toward `--backup-keep`, because the
//! backups from before may be the way back.
//!
//! The schedule and the age metric use the monotonic clock. Only a restart has to estimate the newest backup's age from
//! wall time. `files` names, orders and prunes the member's backups, and `stranded` those of removed members.
//! `writers` tells them from the backups of another history.

mod files;
mod plaintext;
mod stranded;
mod writers;

use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant, SystemTime},
};

use api::metrics::BackupMetrics;
use archive::{Encryptor, Incarnation, Recipients};
use bytes::Bytes;
use host::{
    audit::Fields,
    resources::disks::available_bytes_beside,
    snapshots::{Backups, Cipher, Head, Schedule},
};
use proto::node::{Custody, Membership, restore::Phase};
use slog::{error, info, warn};
use tokio::time::sleep;

use self::{
    files::BackupFiles,
    writers::{Tag, Writer},
};
use crate::{
    limits,
    node::{Node, audit, blocking::blocking},
};

const RESTORE_POLL_EVERY: Duration = Duration::from_millis(500);

/// The age of the last good backup, and the failure count.
#[derive(Debug)]
pub struct History {
    /// `None` unless scheduled backups are configured.
    interval: Option<Duration>,
    /// An instant, and the age of the last good backup at that instant. Without a backup the age counts from the start.
    last_good: Mutex<(Instant, Option<Duration>)>,
    failures: AtomicU64,
    is_failing: AtomicBool,
    /// Number of old backups that the last pruning has left.
    unpruned: AtomicU64,
}

impl History {
    pub fn new(schedule: Option<&Schedule>) -> Self {
        Self {
            interval: schedule.map(|schedule| schedule.interval),
            last_good: Mutex::new((Instant::now(), None)),
            failures: AtomicU64::new(0),
            is_failing: AtomicBool::new(false),
            unpruned: AtomicU64::new(0),
        }
    }

    /// Returns the metrics, if scheduled backups are configured.
    pub fn facts(&self) -> Option<BackupMetrics> {
        self.interval.map(|interval| BackupMetrics {
            interval_seconds: interval.as_secs(),
            exists: self.has_backup(),
            is_failing: self.is_failing.load(Ordering::Relaxed),
            age_seconds: self.age_seconds(),
            failures: self.failures.load(Ordering::Relaxed),
            unpruned_files: self.unpruned.load(Ordering::Relaxed),
        })
    }

    pub fn has_backup(&self) -> bool {
        self.last_good
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .1
            .is_some()
    }

    fn age_seconds(&self) -> u64 {
        let (noted_at, age) = *self.last_good.lock().unwrap_or_else(PoisonError::into_inner);
        (age.unwrap_or_default() + noted_at.elapsed()).as_secs()
    }

    fn note_good(&self, age: Duration) {
        *self.last_good.lock().unwrap_or_else(PoisonError::into_inner) = (Instant::now(), Some(age));
    }
}

/// The parts of the member that the backups use, besides the node.
pub struct Parts {
    pub history: Arc<History>,
    pub backups: Arc<Backups>,
    /// The state directory.
    pub state_root: PathBuf,
    pub incarnation: Incarnation,
    /// The value of `--initial-advertise-peer-urls`. A copy of the member has the original's in its membership.
    pub peer_urls: Vec<String>,
}

/// Writes backups as long as the member runs. A restart does not make them more frequent.
pub async fn write(node: Arc<Node>, parts: Parts, schedule: Schedule, recipients: Option<Recipients>) {
    if !node.wait_until_serving().await {
        return;
    }
    node.until_reported().await;
    let files = own_files(&node, &parts, &schedule, recipients.as_ref()).await;
    let newest = on_disk(&files, BackupFiles::prepare).await.unwrap_or_else(|error| {
        warn!(node.logger, "cannot list earlier backups"; "directory" => %schedule.directory.display(),
            "error" => %error);
        None
    });
    // Before the first backup too: this member may be the replacement of a peer that is about to be removed.
    prune_stranded(&node, &parts, &files, &schedule).await;
    let mut delay = Duration::ZERO;
    // The age of a backup that is dated in the future is unknown, so the next one is due immediately.
    if let Some(age) = newest.and_then(|newest| newest.elapsed().ok()) {
        parts.history.note_good(age);
        delay = schedule.interval.saturating_sub(age);
    }
    let mut saved = on_disk(&files, BackupFiles::saved_replacements).await;
    let mut attempted = saved.clone();
    loop {
        attempted = until_due(&node, delay, &attempted).await;
        // The directory may have been mounted since.
        let files = own_files(&node, &parts, &schedule, recipients.as_ref()).await;
        let path = on_disk(&files, |files| files.unused_path(SystemTime::now())).await;
        let result = back_up(&node, &parts, path.clone(), recipients.as_ref()).await;
        let is_cleared = node.latest().membership().recorded_custody().is_partial();
        let is_failing = result.is_err() && !is_cleared;
        parts.history.is_failing.store(is_failing, Ordering::Relaxed);
        delay = match result {
            Ok(Head { revision, bytes, .. }) => {
                parts.history.note_good(Duration::ZERO);
                info!(node.logger, "wrote a backup and verified it"; "path" => %path.display(), "revision" => revision,
                    "bytes" => bytes);
                let configured = schedule.directory.join(path.file_name().unwrap_or_default());
                let fields = Fields::default().text("path", configured.as_os_str().as_encoded_bytes());
                audit::record("ScheduledBackup", fields.raw("revision", revision));
                // A replacement may also have ended during the backup. Another one then follows.
                let is_extra = !attempted.is_subset(&saved) || !replacements(&node).is_subset(&saved);
                saved.clone_from(&attempted);
                let (keep, saved) = (schedule.keep, saved.clone());
                let add = move |files: &BackupFiles| {
                    if is_extra {
                        files.add_extra(&path, &saved)
                    } else {
                        files.add_and_prune(&path, keep)
                    }
                };
                if let Err(error) = on_disk(&files, add).await {
                    warn!(node.logger, "cannot remove old backups"; "error" => %error);
                }
                schedule.interval
            }
            Err(_) if is_cleared => Duration::ZERO,
            Err(why) => {
                parts.history.failures.fetch_add(1, Ordering::Relaxed);
                error!(node.logger, "cannot write a backup"; "error" => why, "last_good_seconds_ago" =>
                    parts.history.age_seconds());
                limits::BACKUP_RETRY.min(schedule.interval)
            }
        };
        // This also follows a failure, which stranded backups may have caused by filling the disk.
        prune_stranded(&node, &parts, &files, &schedule).await;
    }
}

/// Returns the member's backups, and claims their tag.
async fn own_files(node: &Node, parts: &Parts, schedule: &Schedule, recipients: Option<&Recipients>) -> BackupFiles {
    let directory = host::data_dir::pinned::resolve(&schedule.directory);
    let (member_id, peer_urls) = (node.identity.member_id, parts.peer_urls.clone());
    let mut tag = Tag::new(&parts.incarnation, forced_ms(node));
    let files = blocking(move || {
        if tag.is_claimed_by_other(&directory, &peer_urls) {
            tag = tag.of_copy(&peer_urls);
        }
        // The directory is then missing or not writable, which the backup reports.
        drop(tag.claim(&directory, &peer_urls));
        BackupFiles::new(directory, Writer { member_id, tag })
    });
    let files = files.await;
    if recipients.is_some() { files.encrypted() } else { files }
}

/// Waits for `delay`, or for a replacement that is not `known`. Returns the current replacements.
async fn until_due(node: &Node, delay: Duration, known: &BTreeSet<String>) -> BTreeSet<String> {
    let began = Instant::now();
    loop {
        let current = replacements(node);
        let is_due = began.elapsed() >= delay || !current.is_subset(known);
        // A restore has made the state partial. The backup that is due follows its end.
        if is_due && !node.latest().membership().recorded_custody().is_partial() {
            return current;
        }
        sleep(RESTORE_POLL_EVERY).await;
    }
}

/// Returns a name for each recorded event that has given the cluster keys from elsewhere.
fn replacements(node: &Node) -> BTreeSet<String> {
    let view = node.latest();
    let membership = view.membership();
    let last = (membership.restore.as_ref()).filter(|restore| restore.phase() == Phase::Finished);
    // A fill has no record in `restores`, and neither has a restore before cluster version 11.
    let ids = membership.finished_restores().map(|record| record.id);
    let ids = ids.chain(last.map(|restore| restore.id));
    let mut names: BTreeSet<_> = ids.map(|id| format!("restored-{id:x}")).collect();
    let opened = last.filter(|fill| fill.standby.is_some() && !membership.follows);
    names.extend(opened.map(|fill| format!("opened-{:x}", fill.id)));
    let arrived = view.moved().table().arrived.iter();
    names.extend(arrived.map(|prefix| format!("arrived-{}", prefix.revision)));
    names
}

/// Returns the time of the last forced recovery in this member's history, or 0.
fn forced_ms(node: &Node) -> u64 {
    node.published.status.load().raft.lineage().forced_ms
}

/// Prunes the backups of removed members, and reports the old backups that remain.
async fn prune_stranded(node: &Node, parts: &Parts, files: &BackupFiles, schedule: &Schedule) {
    // No new backup replaces them.
    if node.latest().custody() == Custody::Moved {
        return;
    }
    let (membership, schedule) = (Membership::clone(node.latest().membership()), schedule.clone());
    let (peers, forced_ms) = (Arc::clone(&node.peers), forced_ms(node));
    let is_copy = files.writer().tag != Tag::new(&parts.incarnation, forced_ms);
    let prune = move |files: &BackupFiles| {
        let incarnations = peers.incarnations().into_iter();
        let mut tags: Vec<_> = incarnations.map(|peer| Tag::new(&peer, forced_ms)).collect();
        // The tags of peers that are copies would relate this history to that of their originals.
        let members = membership.members.iter();
        let peer_urls: Vec<_> = members.flat_map(|member| member.peer_urls.clone()).collect();
        tags.retain(|tag| !is_copy && !tag.is_claimed_by_other(files.directory(), &peer_urls));
        let related = files.writer().related_tags(files.directory(), &tags)?;
        // Prunes even if the tags cannot be recorded: the cause may be a full disk.
        let recorded = files.writer().record_tags(files.directory(), &related);
        let mut unpruned = stranded::prune(files, &membership, &related, &schedule, SystemTime::now())?;
        unpruned.error = unpruned.error.or(recorded.err());
        Ok::<_, io::Error>(unpruned)
    };
    let unpruned = match on_disk(files, prune).await {
        Ok(unpruned) => unpruned,
        Err(error) => return warn!(node.logger, "cannot remove old backups"; "error" => %error),
    };
    if let Some(error) = unpruned.error {
        warn!(node.logger, "cannot remove old backups"; "error" => %error);
    }
    let count = unpruned.names.len() as u64;
    if parts.history.unpruned.swap(count, Ordering::Relaxed) != count
        && let Some(name) = unpruned.names.first()
    {
        warn!(node.logger, "found old backups that --backup-keep has not deleted"; "files" => count,
            "example" => name);
    }
}

async fn back_up(node: &Node, parts: &Parts, path: PathBuf, recipients: Option<&Recipients>) -> Result<Head, String> {
    let deadline = tokio::time::Instant::now() + node.limits.request_timeout;
    if let Err(error) = node.read_index(deadline).await {
        return Err(format!(
            "no quorum has confirmed that this member's state is current ({error}). Run `dipperctl doctor`"
        ));
    }
    if node.latest().custody() == Custody::Moved {
        return Err("a move has closed the cluster, so its state is not current. Back up the destination".to_owned());
    }
    if recipients.is_none() {
        plaintext::check(node).await?;
    }
    if node
        .latest()
        .membership()
        .is_stale_standby(host::unix_ms().cast_unsigned())
    {
        return Err("this standby has not been current for over a minute. Check `dipperctl follow`".to_owned());
    }
    let published = Arc::clone(&node.published);
    let (directory, state) = (path.parent().map(Path::to_owned), parts.state_root.clone());
    let admit = move |head: Head| {
        // A backup on the member's own disk must not fill that disk.
        let room = directory
            .as_deref()
            .and_then(|directory| available_bytes_beside(directory, &state));
        match room {
            Some(room) if room < head.bytes => Err(format!(
                "not enough space: the backup needs {} bytes, and {room} are available. Use another disk \
                 (--backup-dir), or keep fewer (--backup-keep)",
                head.bytes
            )),
            _ => Ok(()),
        }
    };
    let latest = move || published.view.load_full();
    match recipients.map(Recipients::encryptor) {
        Some(encryptor) => parts.backups.save_encrypted(latest, path, admit, Age(encryptor)).await,
        None => parts.backups.save(latest, path, admit).await,
    }
}

struct Age(Encryptor);

impl Cipher for Age {
    fn update(&mut self, plaintext: &[u8]) -> Bytes {
        self.0.update(plaintext)
    }

    fn finish(self) -> Bytes {
        self.0.finish()
    }
}

async fn on_disk<T: Send + 'static>(files: &BackupFiles, work: impl FnOnce(&BackupFiles) -> T + Send + 'static) -> T {
    let files = files.clone();
    blocking(move || work(&files)).await
}
