//! Streams changes from a live cluster to the destination, and verifies them by watching the destination.

use std::{
    collections::{BTreeSet, VecDeque},
    time::{Duration, Instant},
};

use bytes::Bytes;
use dipper_client::{
    Batch, Client, Code, Error, Watcher,
    etcdserverpb::{AlarmType, LeaseTimeToLiveRequest},
    follow::{ArchivedEvent, ChangedLease},
    mvccpb::{Event, event::EventType},
};
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use prost::Message;
use tokio::time::timeout;

use super::{
    compare::{self, KeyComparison},
    diverged,
    revision::{linearizable_header, revision_of},
    target::{REQUEST_BYTES, Target},
};
use crate::{
    failure::{Exit, Failure},
    support::retry::retry,
};

/// Placeholder TTL in seconds for a lease that ended before its TTL could be read. Later events delete its keys.
const EXPIRED_LEASE_TTL: i64 = 60;
/// Maximum number of concurrent TTL requests to the source.
const LEASE_LOOKUP_CONCURRENCY: usize = 32;
/// Maximum time that [`Link::step`] waits for a change.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between lease list comparisons. Watches do not report lease changes.
const LEASE_SYNC_INTERVAL: Duration = Duration::from_secs(5);

/// A replication link from a live source cluster to the destination.
pub struct Link {
    pub source: Client,
    pub target: Target,
    changes: Watcher,
    /// Watch on the destination, used to verify the replayed changes.
    applied: Watcher,
    /// Events from `applied` that have not been compared with the source's yet.
    unverified: VecDeque<Event>,
    /// IDs of the leases that exist at the destination.
    leases: BTreeSet<i64>,
    source_revision: i64,
    last_lease_sync: Instant,
}

impl Link {
    /// Opens a link that resumes from the destination's current revision.
    pub async fn open(source: Client, destination: Client) -> Result<Self, Failure> {
        if source
            .alarms()
            .await?
            .alarms
            .iter()
            .any(|alarm| alarm.alarm() == AlarmType::Corrupt)
        {
            let text = "the source has the alarm CORRUPT. If a move raised it, `dipperctl alarm disarm` re-enables \
                        writes on the source. Do that only while the destination still rejects writes or is stopped, \
                        or the clusters will diverge";
            return Err(Failure::new(Exit::Error, text));
        }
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
            leases: leases_of(&target.client).await?,
            unverified: VecDeque::new(),
            last_lease_sync: Instant::now(),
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
        let (mut events, mut bytes) = (Vec::new(), 0);
        let mut next = timeout(IDLE_TIMEOUT, self.changes.next()).await.ok();
        while let Some(Some(batch)) = next {
            let batch = self.unless_compacted(batch)?;
            self.source_revision = self.source_revision.max(batch.header.revision);
            bytes += batch.events.iter().map(Message::encoded_len).sum::<usize>();
            events.extend(batch.events);
            // Add any further events that have already arrived to the same batch.
            next = (bytes < REQUEST_BYTES)
                .then(|| self.changes.next().now_or_never())
                .flatten();
        }
        let changes: Vec<_> = events.iter().map(change).collect();
        let attached = changes.iter().map(|change| change.lease);
        let new = attached.filter(|lease| *lease != 0 && !self.leases.contains(lease));
        self.copy_leases(new.collect()).await?;
        self.target.replay(&changes).await?;
        self.compare(&events).await
    }

    /// Synchronizes leases periodically. This also detects an unreachable source, whose watch would just go quiet.
    pub async fn sync_leases_if_due(&mut self) -> Result<(), Failure> {
        if self.last_lease_sync.elapsed() >= LEASE_SYNC_INTERVAL {
            self.sync_leases().await?;
            self.last_lease_sync = Instant::now();
        }
        Ok(())
    }

    /// Makes the destination's leases match the source's. Granting or ending a lease without keys produces no event.
    pub async fn sync_leases(&mut self) -> Result<(), Failure> {
        let source = leases_of(&self.source).await?;
        self.leases = leases_of(&self.target.client).await?;
        let ended: Vec<_> = self
            .leases
            .difference(&source)
            .map(|id| ChangedLease { id: *id, ttl: 0 })
            .collect();
        self.target.set_leases(&ended).await?;
        self.leases.retain(|id| source.contains(id));
        self.copy_leases(&source - &self.leases).await
    }

    /// Copies the TTL of every lease again, because an ID may have been reused for a new lease.
    pub async fn refresh_leases(&mut self) -> Result<(), Failure> {
        self.copy_leases(leases_of(&self.source).await?).await
    }

    async fn copy_leases(&mut self, ids: BTreeSet<i64>) -> Result<(), Failure> {
        let lookups = stream::iter(&ids).map(|id| lease(&self.source, *id));
        let leases: Vec<_> = lookups.buffered(LEASE_LOOKUP_CONCURRENCY).try_collect().await?;
        self.leases.extend(ids);
        self.target.set_leases(&leases).await
    }

    async fn compare(&mut self, events: &[Event]) -> Result<(), Failure> {
        for event in events {
            while self.unverified.is_empty() {
                let Some(batch) = self.applied.next().await else { break };
                self.unverified.extend(batch?.events);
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

async fn watch(client: &Client, from: i64) -> Result<Watcher, Error> {
    retry(client, async |client| {
        client.watch("").from_key().start_revision(from).await
    })
    .await
}

/// Lists the cluster's leases. A member lists only the leases that it has applied, so a linearizable request to the
/// same member comes first.
async fn leases_of(client: &Client) -> Result<BTreeSet<i64>, Error> {
    retry(client, async |client| {
        let (caught_up, listed) = (linearizable_header(client).await?, client.lease_list().await?);
        if listed.header.unwrap_or_default().member_id != caught_up.member_id {
            return Err(Error::Server {
                code: Code::Unavailable,
                text: "two requests reached different members; connect to members directly, not via a proxy".to_owned(),
                row: None,
            });
        }
        Ok(listed.leases.iter().map(|lease| lease.id).collect())
    })
    .await
}

async fn lease(source: &Client, id: i64) -> Result<ChangedLease, Error> {
    let request = LeaseTimeToLiveRequest { id, keys: false };
    let ttl = retry(source, async |client| client.lease_time_to_live(request).await)
        .await?
        .granted_ttl;
    Ok(ChangedLease {
        id,
        ttl: if ttl > 0 { ttl } else { EXPIRED_LEASE_TTL },
    })
}
