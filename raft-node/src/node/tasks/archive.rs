//! The continuous archive (`--backup-to`), which copies every change to a directory or bucket shortly after it is
//! applied. The leader writes it, and the next leader continues at its end. Clients never wait for it: changes are read
//! from the state, which keeps them until they are compacted.
//!
//! ```text
//! changes    1   2   3   .   5   6   7      4 is missing: it was compacted while the storage was unavailable
//! snapshots  ^               ^              any second outside that gap can be restored
//! ```

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use api::{member::Member as _, metrics::BackupMetrics};
use archive::{Archive, ChangeWriter, Error};
use doctor::unix_ms;
use kv::backup::Gap;
use proto::node::Place;
use slog::{info, warn};
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep},
};

use super::{blocking, wait_until_serving};
use crate::{limits, node::Node};

/// The archive's lag and failure count.
#[derive(Debug)]
pub struct Progress {
    is_kept: bool,
    /// Unix time in ms of the oldest change that is not archived yet; 0 if there is none.
    behind_since_ms: AtomicU64,
    failures: AtomicU64,
}

impl Progress {
    /// Creates the initial progress. `is_kept` is whether an archive is configured.
    pub fn new(is_kept: bool) -> Self {
        Self {
            is_kept,
            behind_since_ms: AtomicU64::new(0),
            failures: AtomicU64::new(0),
        }
    }

    /// Returns the metrics, if an archive is configured.
    pub fn facts(&self) -> Option<BackupMetrics> {
        let since = self.behind_since_ms.load(Ordering::Relaxed);
        self.is_kept.then(|| BackupMetrics {
            age_seconds: if since == 0 {
                0
            } else {
                now_ms().saturating_sub(since) / 1000
            },
            failures: self.failures.load(Ordering::Relaxed),
        })
    }

    fn is_behind_since(&self, ms: u64) {
        self.behind_since_ms.store(ms, Ordering::Relaxed);
    }
}

fn now_ms() -> u64 {
    unix_ms() as u64
}

/// Writes the archive whenever this member is the leader.
pub async fn write(node: Arc<Node>, archive: Archive, retention: Option<Duration>) {
    let mut leader = node.published.leader.subscribe();
    loop {
        let own = node.identity.member_id;
        if leader.wait_for(|leader| *leader == own).await.is_err() || !wait_until_serving(&node).await {
            return;
        }
        let began = now_ms();
        if let Err(error) = lead(&node, &archive, retention).await {
            let progress = &node.archive_progress;
            progress.failures.fetch_add(1, Ordering::Relaxed);
            if progress.behind_since_ms.load(Ordering::Relaxed) == 0 {
                progress.is_behind_since(began);
            }
            warn!(node.logger, "cannot write to the archive, trying again"; "error" => %error);
            sleep(limits::ARCHIVE_RETRY).await;
        }
    }
}

/// Writes the archive until this member loses leadership.
async fn lead(node: &Arc<Node>, archive: &Archive, retention: Option<Duration>) -> Result<(), Error> {
    // A standby's changes are in the archive of the cluster that it follows. Its own starts when it accepts writes.
    if node.latest().membership().follows {
        sleep(limits::ARCHIVE_EVERY).await;
        return Ok(());
    }
    let mut line = ChangeWriter::find(archive, node.identity.cluster_id).await?;
    let mut snapshots = Snapshots::behind(&line);
    // Wait for everything that the previous leader committed.
    let Ok(view) = node.read_index(Instant::now() + node.limits.request_timeout).await else {
        sleep(limits::ARCHIVE_EVERY).await;
        return Ok(());
    };
    // This happens after `--force-new-cluster`.
    let is_of_another_history = line.last().is_some_and(|last| !view.has_entry(last));
    if line.position().is_none() || is_of_another_history {
        begin_anew(node, &mut line, &mut snapshots);
    }
    while *node.published.leader.borrow() == node.identity.member_id {
        let (view, place) = (node.latest(), line.position().unwrap_or_default());
        match blocking(move || view.changes_after(&place, limits::ARCHIVE_OBJECT_BYTES)).await {
            Ok(entries) if entries.is_empty() => node.archive_progress.is_behind_since(0),
            Ok(entries) => {
                let first = entries[0].journal.as_ref();
                let since = first.map(|journal| journal.time_ms).filter(|ms| *ms > 0);
                node.archive_progress.is_behind_since(since.unwrap_or_else(now_ms));
                let bytes = match line.append(entries).await {
                    Err(Error::Conflict) => return Ok(()),
                    appended => appended?,
                };
                snapshots.change_bytes += bytes;
                if bytes >= limits::ARCHIVE_OBJECT_BYTES {
                    continue;
                }
            }
            Err(Gap) => {
                warn!(node.logger, "history was compacted before it was archived: there is a gap in the archive";
                    "revision" => place.revision);
                begin_anew(node, &mut line, &mut snapshots);
            }
        }
        snapshots.start_if_due(node, archive, &line, retention).await;
        sleep(limits::ARCHIVE_EVERY).await;
    }
    node.archive_progress.is_behind_since(0);
    Ok(())
}

fn begin_anew(node: &Node, line: &mut ChangeWriter, snapshots: &mut Snapshots) {
    line.restart_after(node.latest().place());
    snapshots.is_wanted = true;
}

/// Schedules the archive's snapshots. One is due when the changes since the last snapshot exceed its size, because a
/// restore must read them all.
struct Snapshots {
    is_wanted: bool,
    last_bytes: usize,
    change_bytes: usize,
    begun_at: Instant,
    in_progress: Option<JoinHandle<Result<usize, String>>>,
}

impl Snapshots {
    fn behind(line: &ChangeWriter) -> Self {
        Self {
            is_wanted: !line.has_snapshot(),
            last_bytes: 0,
            change_bytes: 0,
            begun_at: Instant::now(),
            in_progress: None,
        }
    }

    async fn start_if_due(
        &mut self,
        node: &Arc<Node>,
        archive: &Archive,
        line: &ChangeWriter,
        retention: Option<Duration>,
    ) {
        if let Some(done) = self.in_progress.take_if(|task| task.is_finished()) {
            match done.await {
                Ok(Ok(bytes)) => self.last_bytes = bytes,
                Ok(Err(why)) => {
                    node.archive_progress.failures.fetch_add(1, Ordering::Relaxed);
                    warn!(node.logger, "cannot write a snapshot to the archive, trying again"; "error" => why);
                    self.is_wanted = true;
                }
                // The runtime is shutting down.
                Err(_) => return,
            }
        }
        let is_much = self.change_bytes > self.last_bytes.max(limits::ARCHIVE_SNAPSHOT_BYTES_MIN);
        let is_old = self.begun_at.elapsed() > limits::ARCHIVE_SNAPSHOT_EVERY && self.change_bytes > 0;
        let may_begin = self.in_progress.is_none();
        if may_begin && (self.is_wanted || is_much || is_old) {
            (self.is_wanted, self.change_bytes, self.begun_at) = (false, 0, Instant::now());
            let task = save(Arc::clone(node), archive.clone(), line.next(), retention);
            self.in_progress = Some(tokio::spawn(task));
        }
    }
}

/// Uploads and verifies a snapshot, then removes objects older than `retention`.
async fn save(node: Arc<Node>, archive: Archive, number: u64, retention: Option<Duration>) -> Result<usize, String> {
    let (cluster, published) = (node.identity.cluster_id, Arc::clone(&node.published));
    let deadline = Instant::now() + limits::ARCHIVE_SNAPSHOT_WAITS_MAX;
    let begun = node.backups.begin(move || published.view.load_full(), deadline).await;
    let mut outgoing = begun.map_err(|error| error.to_string())?;
    let (place, bytes): (Place, _) = (outgoing.place, outgoing.bytes_left);
    let upload = archive.begin_snapshot(cluster, (number, place, now_ms()), bytes).await;
    let mut upload = upload.map_err(|error| error.to_string())?;
    while let Some(piece) = outgoing.next().await {
        let written = match piece {
            Ok(piece) => upload.write(piece).await.map_err(|error| error.to_string()),
            Err(error) => Err(error.to_string()),
        };
        if let Err(error) = written {
            upload.abort().await;
            return Err(error);
        }
    }
    upload.finish().await.map_err(|error| error.to_string())?;
    info!(node.logger, "wrote a snapshot to the archive and verified it"; "revision" => place.revision, "bytes" => bytes);
    if let Some(age) = retention {
        let forgotten = archive.delete_expired(cluster, now_ms(), age).await;
        forgotten.map_err(|error| error.to_string())?;
    }
    Ok(bytes as usize)
}
