//! Streams changes from a live cluster to the destination, and verifies the events that they cause there.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use dipper_client::{
    Client, Error, ServerError,
    follow::ArchivedEvent,
    mvccpb::{Event, event::EventType},
};
use prost::Message;
use proto::Prefixes;
use tokio::time::sleep;

use super::{
    compaction::Compactor,
    compare::{self, KeyComparison},
    feed::Feed,
    history::extend_history,
    leases,
    moves_of_source::{self, Replayed},
    target::Target,
};
use crate::{
    failure::Failure,
    report::Progress,
    requests::{linearizable_header, revision_of},
    retry::retry,
};

/// Interval at which `follow` polls for the changes of prefixes once it has caught up.
pub const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Interval at which leases and compactions are copied. Watches report neither.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(5);
/// Replayed bytes after which compactions are copied sooner, because catching up fills the destination quickly.
const ETCD_COMPACTION_CHECK_BYTES: u64 = 1 << 20;
/// The same for Dipper, whose quota does not count history. Each check costs a round trip to the source.
const COMPACTION_CHECK_BYTES: u64 = 16 << 20;

/// A replication link from a live source cluster to the destination.
pub struct Link {
    pub source: Client,
    pub target: Target,
    changes: Feed,
    /// The destination's events, used to verify the replayed changes.
    applied: Feed,
    /// IDs of the leases that exist at the destination.
    leases: BTreeSet<i64>,
    compactor: Compactor,
    last_maintenance: Instant,
    replayed_bytes: u64,
    /// The value of `replayed_bytes` when the compactor last ran.
    checked_bytes: u64,
    /// Whether the next step reads the journal of a source that has moved prefixes, instead of the watch.
    may_be_in_move: bool,
}

/// All changes of the source that the destination lacks, up to `complete_revision`.
#[derive(Default)]
pub struct Changes {
    events: Vec<Event>,
    complete_revision: i64,
    /// Whether an earlier call of [`Link::receive`] has already received them from the source.
    pub was_buffered: bool,
}

impl Link {
    /// Opens a link that resumes from the destination's current revision. Without prefixes, it copies all keys.
    pub async fn open(source: Client, destination: Client, prefixes: &Prefixes) -> Result<Self, Failure> {
        let link = Self::resume(source, destination, prefixes).await?;
        // This detects a wrong source before anything is written.
        link.compare_keys(1).await?;
        if !prefixes.is_empty() {
            extend_history(&link.source, &link.target.client, prefixes).await?;
        }
        Ok(link)
    }

    /// Opens a link without reading a key of the source, which may have closed them.
    pub async fn resume(source: Client, destination: Client, prefixes: &Prefixes) -> Result<Self, Failure> {
        let target = Target::find(destination, prefixes).await?;
        let revision = target.revision();
        let source_revision = retry(&source, linearizable_header).await?.revision;
        if source_revision < revision {
            return Err(Failure::diverged(&format!(
                "the destination is at revision {revision}, ahead of the source at {source_revision}"
            )));
        }
        let changes = Feed::open(&source, prefixes, revision).await;
        let mut changes = changes.map_err(|error| unless_compacted(error, revision))?;
        changes.latest_revision = source_revision;
        Ok(Self {
            may_be_in_move: true,
            ..Self::reading(changes, source, target).await?
        })
    }

    /// Opens a link that replays `changes`, which must begin after the destination's revision.
    pub async fn reading(changes: Feed, source: Client, target: Target) -> Result<Self, Failure> {
        Ok(Self {
            changes,
            applied: Feed::open(&target.client, &target.prefixes, target.revision()).await?,
            leases: leases::list(&target.client).await?,
            compactor: Compactor::new(),
            last_maintenance: Instant::now(),
            replayed_bytes: 0,
            checked_bytes: 0,
            may_be_in_move: false,
            source,
            target,
        })
    }

    /// Compares up to `pages_max` pages of keys at the destination's revision.
    pub async fn compare_keys(&self, pages_max: usize) -> Result<(), Failure> {
        let mut keys = if self.target.prefixes.is_empty() {
            KeyComparison::outside(&moves_of_source::incomparable(&self.source, &self.target).await?)
        } else {
            KeyComparison::new(&self.target.prefixes)
        };
        let mut progress = Progress::new();
        for page in 0..pages_max {
            if page > 0 {
                progress.report(format!("{} keys compared", keys.compared));
            }
            if !keys.compare_page(&self.source, &self.target).await? {
                return Err(diverged_by_compaction(self.target.revision()));
            }
            if keys.is_done() {
                break;
            }
        }
        Ok(())
    }

    /// Describes the destination's revision and replication lag.
    pub fn lag(&self) -> String {
        let revision = self.target.revision();
        format!(
            "at revision {revision}, {} behind the source",
            (self.changes.latest_revision - revision).max(0)
        )
    }

    /// Waits briefly for changes, replays them at the destination, and verifies the resulting events.
    pub async fn step(&mut self) -> Result<(), Failure> {
        let changes = self.receive().await?;
        self.replay(changes).await
    }

    /// Waits briefly for changes. Those from the journal of a source that has moved prefixes are replayed at once.
    pub async fn receive(&mut self) -> Result<Changes, Failure> {
        if self.may_be_in_move && self.cross_moves().await? {
            return Ok(Changes::default());
        }
        let was_buffered = self.changes.has_buffered();
        let next = self.changes.next().await;
        let revision = self.target.revision();
        let may_lack_changes = match &next {
            Err(error) => error.row() == Some(&ServerError::Compacted),
            Ok((events, _)) if events.is_empty() => self.changes.latest_revision > revision,
            Ok((events, _)) => !moves_of_source::are_contiguous(events, revision),
        };
        if may_lack_changes && self.cross_moves().await? {
            return Ok(Changes::default());
        }
        let (events, complete_revision) = next.map_err(|error| unless_compacted(error, self.target.revision()))?;
        Ok(Changes {
            events,
            complete_revision,
            was_buffered,
        })
    }

    /// Replays changes at the destination, and verifies the resulting events.
    pub async fn replay(
        &mut self,
        Changes {
            events,
            complete_revision,
            ..
        }: Changes,
    ) -> Result<(), Failure> {
        self.replayed_bytes += events.iter().map(Message::encoded_len).sum::<usize>() as u64;
        let changes: Vec<_> = events.iter().map(change).collect();
        let attached = changes.iter().map(|change| change.lease);
        let new = attached.filter(|lease| *lease != 0 && !self.leases.contains(lease));
        self.copy_leases(new.collect()).await?;
        self.target.replay(&changes).await?;
        self.target.skip_to(complete_revision).await?;
        self.compare(&events).await
    }

    /// Catches up from the journal of a source that has moved prefixes, and watches again. Returns whether it did.
    async fn cross_moves(&mut self) -> Result<bool, Failure> {
        self.may_be_in_move = false;
        if !self.target.prefixes.is_empty() {
            return Ok(false);
        }
        let Some(replayed) = Box::pin(moves_of_source::replay(&self.source, &mut self.target)).await? else {
            return Ok(false);
        };
        if replayed == Replayed::Closed {
            self.may_be_in_move = true;
            sleep(POLL_INTERVAL).await;
            return Ok(true);
        }
        let revision = self.target.revision();
        self.changes = Feed::open(&self.source, &self.target.prefixes, revision).await?;
        self.applied = Feed::open(&self.target.client, &self.target.prefixes, revision).await?;
        self.leases = leases::list(&self.target.client).await?;
        Ok(true)
    }

    /// Replays changes up to the source's current revision, and returns how long that took.
    pub async fn catch_up(&mut self, status: &str, progress: &mut Progress) -> Result<Duration, Failure> {
        let began = Instant::now();
        let revision = revision_of(&self.source).await?;
        self.changes.latest_revision = self.changes.latest_revision.max(revision);
        loop {
            progress.report(format!("{}; {status}", self.lag()));
            if self.target.revision() >= revision {
                return Ok(began.elapsed());
            }
            self.step().await?;
            self.maintain().await?;
        }
    }

    /// Waits until the next step is due. Only a link that polls and has caught up needs that.
    pub async fn pace(&self) {
        if !self.target.prefixes.is_empty() && self.target.revision() >= self.changes.latest_revision {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Copies leases and compactions, and reads the source's revision, if that is due. This also detects an unreachable
    /// source, whose watch would just go quiet.
    pub async fn maintain(&mut self) -> Result<(), Failure> {
        let is_due = self.last_maintenance.elapsed() >= MAINTENANCE_INTERVAL;
        if is_due {
            let is_standby_of_all = self.target.prefixes.is_empty() && !self.target.is_etcd();
            if is_standby_of_all
                && moves_of_source::table(&self.source).await? != moves_of_source::table(&self.target.client).await?
            {
                self.cross_moves().await?;
            }
            self.sync_leases().await?;
            // The revision in a watch response is stale if the response was queued, or if its member is behind.
            self.changes.latest_revision = revision_of(&self.source).await?;
            self.last_maintenance = Instant::now();
        }
        let unchecked_bytes_max = if self.target.is_etcd() {
            ETCD_COMPACTION_CHECK_BYTES
        } else {
            COMPACTION_CHECK_BYTES
        };
        if is_due || self.replayed_bytes - self.checked_bytes >= unchecked_bytes_max {
            self.checked_bytes = self.replayed_bytes;
            self.compactor
                .run(&self.source, &self.target, self.replayed_bytes)
                .await?;
        }
        Ok(())
    }

    /// Makes the destination's leases match the source's. Granting or ending a lease without keys produces no event.
    pub async fn sync_leases(&mut self) -> Result<(), Failure> {
        self.leases = leases::sync(&self.source, &mut self.target).await?;
        Ok(())
    }

    /// Copies the TTL of every lease again, because an ID may have been reused for a new lease.
    pub async fn refresh_leases(&mut self) -> Result<(), Failure> {
        // For prefixes, every sync compares the TTLs.
        if !self.target.prefixes.is_empty() {
            return Ok(());
        }
        self.copy_leases(leases::list(&self.source).await?).await
    }

    async fn copy_leases(&mut self, ids: BTreeSet<i64>) -> Result<(), Failure> {
        leases::copy(&self.source, &mut self.target, &ids).await?;
        self.leases.extend(ids);
        Ok(())
    }

    async fn compare(&mut self, events: &[Event]) -> Result<(), Failure> {
        for event in events {
            let actual = self.applied.next_like(event).await?.unwrap_or_default();
            if actual != *event {
                return Err(compare::mismatch(event.kv.as_ref(), actual.kv.as_ref()));
            }
        }
        Ok(())
    }
}

/// Returns the failure for an `error` in reading the source's changes after the destination's `revision`.
fn unless_compacted(error: Error, revision: i64) -> Failure {
    if error.row() == Some(&ServerError::Compacted) {
        diverged_by_compaction(revision)
    } else {
        error.into()
    }
}

fn diverged_by_compaction(revision: i64) -> Failure {
    Failure::diverged(&compacted(revision).to_string())
}

/// Returns the failure, without advice, for a source that no longer has the changes after the destination's `revision`.
pub fn compacted(revision: i64) -> Failure {
    Failure::refused(format!(
        "the source has compacted its history, or raised its revision, past the destination's revision {revision}"
    ))
}

fn change(event: &Event) -> ArchivedEvent {
    let kv = event.kv.clone().unwrap_or_default();
    ArchivedEvent {
        revision: kv.mod_revision,
        key: kv.key,
        is_delete: event.r#type() == EventType::Delete,
        value: kv.value,
        lease: kv.lease,
        ..ArchivedEvent::default()
    }
}
