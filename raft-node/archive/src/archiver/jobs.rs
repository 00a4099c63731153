//! The archiver's background jobs, snapshots and cleanups: when they start, and what their results change.

use std::{sync::Arc, time::Duration};

use proto::Backoff;
use tokio::task::JoinSet;

use super::{Settings, open::Open};
use crate::{Error, Event, Incarnation, Snapshot, Source, Timeline, names::SnapshotName};

/// Delay before a snapshot is tried again.
const SNAPSHOT_BACKOFF: Backoff = Backoff {
    min: Duration::from_secs(2),
    max: Duration::from_mins(5),
};
/// Maximum interval between cleanups. A shorter retention shortens it, but not after a failure.
const CLEANUP_INTERVAL_MS: u64 = 3_600_000;
const CLEANUP_INTERVAL_MIN_MS: u64 = 10_000;

/// The head at which a snapshot started.
struct Start {
    timeline: u64,
    number: u64,
    bytes_before: u64,
    recipients: u64,
    /// The file name of the base snapshot that it replaces. `None` if it starts a new span.
    replaces: Option<String>,
}

/// At most one snapshot and one cleanup. Dropping this cancels them.
#[derive(Default)]
pub struct Jobs {
    snapshot: JoinSet<(Start, Result<Snapshot, Error>)>,
    cleanup: JoinSet<Result<(), Error>>,
    /// Monotonic times before which the jobs do not start.
    snapshot_after_ms: u64,
    cleanup_after_ms: u64,
    /// Number of snapshots that have finished since one was last recorded.
    snapshot_retries: u32,
    /// Whether the last snapshot has become the head's base but no object records that yet.
    is_base_unrecorded: bool,
}

impl Jobs {
    /// Applies the results of finished jobs.
    pub fn finish(&mut self, open: &mut Open, source: &impl Source) {
        let now_ms = source.clock().monotonic_ms;
        let cleanup = self.cleanup.try_join_next();
        let cleanup = cleanup.map(|joined| joined.unwrap_or_else(|panic| Err(Error::Storage(panic.to_string()))));
        if let Some(Err(error)) = cleanup {
            self.cleanup_after_ms = now_ms + CLEANUP_INTERVAL_MS;
            source.report(Event::CleanupFailed(error));
        }
        let Some(finished) = self.snapshot.try_join_next() else {
            return;
        };
        // The backoff grows until a snapshot is recorded, whatever keeps that from happening.
        self.snapshot_after_ms = now_ms + SNAPSHOT_BACKOFF.delay(self.snapshot_retries).as_millis() as u64;
        self.snapshot_retries = self.snapshot_retries.saturating_add(1);
        self.is_base_unrecorded = false;
        let (start, snapshot) = match finished {
            Ok((start, Ok(snapshot))) => (start, snapshot),
            Ok((_, Err(error))) => return source.report(Event::SnapshotFailed(error)),
            Err(error) => return source.report(Event::SnapshotFailed(Error::Storage(error.to_string()))),
        };
        source.report(Event::SnapshotWritten {
            revision: snapshot.position().revision,
            bytes: snapshot.bytes(),
        });
        // Another leader may have moved the head meanwhile.
        let base = open.head.state.base.as_ref().map(|base| &base.file_name);
        match &start.replaces {
            _ if start.timeline != open.claim.timeline.id => return,
            None if start.number == open.head.span_number() => {
                open.head.start_span(&snapshot, start.recipients);
                open.is_compacted = false;
            }
            Some(replaced) if base == Some(replaced) && start.number <= open.head.next => {
                open.head.state.base = Some(snapshot.as_base(start.bytes_before, start.recipients));
            }
            _ => return,
        }
        (open.is_heartbeat_due, self.is_base_unrecorded) = (true, true);
    }

    /// Called after an object was written, which records the head's base.
    pub fn reset_snapshot_backoff(&mut self) {
        if std::mem::take(&mut self.is_base_unrecorded) {
            (self.snapshot_retries, self.snapshot_after_ms) = (0, 0);
        }
    }

    /// Starts a snapshot if one is due.
    pub fn start_snapshot<S: Source>(
        &mut self,
        open: &Open,
        source: &Arc<S>,
        settings: &Settings,
        owners: &[Incarnation],
    ) {
        let now_ms = source.clock().monotonic_ms;
        if self.snapshot.is_empty() && now_ms >= self.snapshot_after_ms && is_snapshot_due(open, settings, now_ms) {
            let (head, is_new_span) = (&open.head, open.needs_new_span());
            if is_new_span {
                let abandoned = head.abandoned_snapshot().map(|name| name.position);
                source.release_through(abandoned.unwrap_or_else(|| source.position()).revision);
            }
            let base = head.state.base.as_ref().filter(|_| !is_new_span);
            let start = Start {
                timeline: open.claim.timeline.id,
                number: if is_new_span { head.span_number() } else { head.next },
                bytes_before: head.state.bytes_before,
                recipients: settings.fingerprint(),
                replaces: base.map(|base| base.file_name.clone()),
            };
            let job = SnapshotJob {
                timeline: open.claim.timeline.clone(),
                source: Arc::clone(source),
                settings: settings.clone(),
                writer: owners.first().map_or(0, |own| u128::from_be_bytes(*own) as u32),
                elapsed_at: (open.elapsed_ms(now_ms), now_ms),
            };
            self.snapshot.spawn(async move {
                let result = job.run(start.number).await;
                (start, result)
            });
        }
    }

    /// Starts a cleanup if one is due.
    pub fn start_cleanup<S: Source>(&mut self, open: &Open, source: &Arc<S>, settings: &Settings) {
        let now_ms = source.clock().monotonic_ms;
        if let (Some(retention), Some(base)) = (settings.retention, open.head.base())
            && self.cleanup.is_empty()
            && now_ms >= self.cleanup_after_ms
            && !open.needs_new_span()
        {
            let retention_ms = u64::try_from(retention.as_millis()).unwrap_or(u64::MAX);
            self.cleanup_after_ms = now_ms + (retention_ms / 10).clamp(CLEANUP_INTERVAL_MIN_MS, CLEANUP_INTERVAL_MS);
            if let Some(expired_ms) = open.head.state.elapsed_ms.checked_sub(retention_ms) {
                let (timeline, source) = (open.claim.timeline.clone(), Arc::clone(source));
                self.cleanup.spawn(async move {
                    if let Some(oldest_revision) = timeline.delete_expired(expired_ms, base).await? {
                        source.report(Event::Expired { oldest_revision });
                    }
                    for earlier in timeline.expired_predecessors(retention_ms).await? {
                        earlier.delete().await?;
                        source.report(Event::TimelineExpired { id: earlier.id });
                    }
                    Ok(())
                });
            }
        }
    }
}

/// Returns whether a snapshot is due. Everything that this depends on is stored in the archive.
fn is_snapshot_due(open: &Open, settings: &Settings, now_ms: u64) -> bool {
    let (Some(base), Some(name), false) = (&open.head.state.base, open.head.base(), open.needs_new_span()) else {
        return true;
    };
    let age_ms = open.elapsed_ms(now_ms).saturating_sub(name.elapsed_ms);
    // A restore reads all changes since the snapshot, so they should not outgrow it.
    open.head.change_bytes() > base.bytes.max(settings.snapshot_bytes_min)
        || u128::from(age_ms) >= settings.snapshot_interval.as_millis()
        || base.recipients != settings.fingerprint()
}

struct SnapshotJob<S> {
    timeline: Timeline,
    source: Arc<S>,
    settings: Settings,
    writer: u32,
    /// The timeline's `elapsed_ms` at a monotonic time.
    elapsed_at: (u64, u64),
}

impl<S: Source> SnapshotJob<S> {
    async fn run(self, number: u64) -> Result<Snapshot, Error> {
        let export = self.source.export().await.map_err(Error::Storage)?;
        let clock = self.source.clock();
        let recipients = self.settings.recipients.as_ref();
        let name = SnapshotName {
            number,
            position: export.position,
            time_ms: export.time_ms,
            elapsed_ms: self.elapsed_at.0 + (clock.monotonic_ms - self.elapsed_at.1),
            is_encrypted: recipients.is_some(),
        };
        self.timeline.upload((name, self.writer), export, recipients).await
    }
}
