//! Streams changes from a live cluster to the destination, and verifies them by watching the destination.

use std::{
    collections::{BTreeSet, VecDeque},
    time::{Duration, Instant},
};

use bytes::Bytes;
use dipper_client::{
    Batch, Client, Error, Watcher,
    follow::ArchivedEvent,
    mvccpb::{Event, event::EventType},
};
use futures_util::FutureExt;
use prost::Message;
use tokio::time::timeout;

use super::{
    advice::diverged,
    compaction::Compactor,
    compare::{self, KeyComparison},
    leases,
    request_size::REQUEST_BYTES,
    revision::revision_of,
    target::Target,
};
use crate::{failure::Failure, support::retry::retry};

/// Maximum time that [`Link::step`] waits for a change.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which leases and compactions are copied. Watches report neither.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(5);
/// Replayed bytes after which compactions are copied sooner, because catching up fills the destination quickly.
const COMPACTION_CHECK_BYTES: u64 = 1 << 20;

/// A replication link from a live source cluster to the destination.
pub struct Link {
    pub source: Client,
    pub target: Target,
    changes: Watcher,
    /// Complete revisions from `changes` that have not been replayed yet.
    received: VecDeque<Event>,
    /// Watch on the destination, used to verify the replayed changes.
    applied: Watcher,
    /// Events from `applied` that have not been compared with the source's yet.
    unverified: VecDeque<Event>,
    /// IDs of the leases that exist at the destination.
    leases: BTreeSet<i64>,
    source_revision: i64,
    compactor: Compactor,
    last_maintenance: Instant,
    replayed_bytes: u64,
    /// The value of `replayed_bytes` when the compactor last ran.
    checked_bytes: u64,
}

impl Link {
    /// Opens a link that resumes from the destination's current revision.
    pub async fn open(source: Client, destination: Client) -> Result<Self, Failure> {
        let target = Target::find(destination).await?;
        compare::check_distinct(&source, &target.client).await?;
        let (revision, source_revision) = (target.revision(), revision_of(&source).await?);
        if source_revision < revision {
            return Err(diverged(&format!(
                "the destination is at revision {revision}, ahead of the source at {source_revision}"
            )));
        }
        // Compare the first page of keys to detect a wrong source before anything is written.
        if !KeyComparison::default().compare_page(&source, &target).await? {
            return Err(compacted(revision));
        }
        Ok(Self {
            changes: watch(&source, revision + 1).await?,
            applied: watch(&target.client, revision + 1).await?,
            leases: leases::list(&target.client).await?,
            unverified: VecDeque::new(),
            received: VecDeque::new(),
            compactor: Compactor::new(),
            last_maintenance: Instant::now(),
            replayed_bytes: 0,
            checked_bytes: 0,
            source,
            target,
            source_revision,
        })
    }

    /// Describes the destination's revision and replication lag.
    pub fn lag(&self) -> String {
        let revision = self.target.revision();
        format!(
            "at revision {revision}, {} behind the source",
            (self.source_revision - revision).max(0)
        )
    }

    /// Waits briefly for changes, replays them at the destination, and verifies the resulting events.
    pub async fn step(&mut self) -> Result<(), Failure> {
        if self.received.is_empty() {
            self.receive().await?;
        }
        let events = self.take_revisions();
        let changes: Vec<_> = events.iter().map(change).collect();
        let attached = changes.iter().map(|change| change.lease);
        let new = attached.filter(|lease| *lease != 0 && !self.leases.contains(lease));
        self.copy_leases(new.collect()).await?;
        self.target.replay(&changes).await?;
        self.compare(&events).await
    }

    async fn receive(&mut self) -> Result<(), Failure> {
        let mut bytes = 0;
        let mut next = timeout(IDLE_TIMEOUT, self.changes.next()).await.ok();
        while let Some(Some(batch)) = next {
            let batch = self.unless_compacted(batch)?;
            self.source_revision = self.source_revision.max(batch.header.revision);
            bytes += batch.events.iter().map(Message::encoded_len).sum::<usize>();
            self.received.extend(batch.events);
            // Add any further events that have already arrived to the same batch.
            next = (bytes < REQUEST_BYTES)
                .then(|| self.changes.next().now_or_never())
                .flatten();
        }
        Ok(())
    }

    /// Takes complete revisions of about one request's size. etcd sends up to 1,000 revisions of any size in one batch,
    /// which could fill the destination before the next compaction.
    fn take_revisions(&mut self) -> Vec<Event> {
        let revision = |event: &Event| event.kv.as_ref().map(|kv| kv.mod_revision);
        let (mut events, mut bytes) = (Vec::new(), 0);
        while let Some(next) = self.received.front() {
            if bytes >= REQUEST_BYTES && events.last().and_then(revision) != revision(next) {
                break;
            }
            bytes += next.encoded_len();
            events.extend(self.received.pop_front());
        }
        self.replayed_bytes += bytes as u64;
        events
    }

    /// Copies leases and compactions, and reads the source's revision, if that is due. This also detects an unreachable
    /// source, whose watch would just go quiet.
    pub async fn maintain(&mut self) -> Result<(), Failure> {
        let is_due = self.last_maintenance.elapsed() >= MAINTENANCE_INTERVAL;
        if is_due {
            self.sync_leases().await?;
            // The revision in a watch response is stale if the response was queued, or if its member is behind.
            self.source_revision = revision_of(&self.source).await?;
            self.last_maintenance = Instant::now();
        }
        if is_due || self.replayed_bytes - self.checked_bytes >= COMPACTION_CHECK_BYTES {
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
        self.copy_leases(leases::list(&self.source).await?).await
    }

    async fn copy_leases(&mut self, ids: BTreeSet<i64>) -> Result<(), Failure> {
        leases::copy(&self.source, &mut self.target, &ids).await?;
        self.leases.extend(ids);
        Ok(())
    }

    async fn compare(&mut self, events: &[Event]) -> Result<(), Failure> {
        for event in events {
            while self.unverified.is_empty() {
                match timeout(IDLE_TIMEOUT, self.applied.next()).await {
                    Ok(Some(batch)) => self.unverified.extend(batch?.events),
                    Ok(None) => break,
                    // The watch reconnects silently, whereas this request reports an unreachable destination.
                    Err(_) => {
                        revision_of(&self.target.client).await?;
                    }
                }
            }
            let actual = self.unverified.pop_front().unwrap_or_default();
            if actual != *event {
                return Err(compare::mismatch(event.kv.as_ref(), actual.kv.as_ref()));
            }
        }
        Ok(())
    }

    fn unless_compacted(&self, batch: Result<Batch, Error>) -> Result<Batch, Failure> {
        batch.map_err(|error| match error {
            Error::Compacted { .. } => compacted(self.target.revision()),
            other => other.into(),
        })
    }
}

fn compacted(revision: i64) -> Failure {
    diverged(&format!(
        "the source has compacted its history past the destination's revision {revision}"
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
        range_end: Bytes::new(),
    }
}

/// Watches all keys from revision `from` on.
pub async fn watch(client: &Client, from: i64) -> Result<Watcher, Error> {
    retry(client, async |client| {
        client.watch("").from_key().start_revision(from).await
    })
    .await
}
