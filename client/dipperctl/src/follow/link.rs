//! The way of changes from a live cluster to the destination, and back again to be compared.

use std::{
    collections::{BTreeSet, VecDeque},
    time::{Duration, Instant},
};

use bytes::Bytes;
use dipper_client::{
    Batch, Client, Code, Error, Watcher,
    etcdserverpb::{AlarmType, LeaseTimeToLiveRequest, ResponseHeader},
    follow::{ArchivedEvent, ChangedLease},
    mvccpb::{Event, event::EventType},
};
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use prost::Message;
use tokio::time::timeout;

use super::{
    compare::{self, Keys},
    parted,
    target::{REQUEST_BYTES, Target},
};
use crate::{
    failure::{Exit, Failure},
    insist::insist,
};

/// Of a lease that has ended before anybody could ask: its keys go with the changes that follow.
const ENDED_TTL: i64 = 60;
/// Leases that the source is asked about at once.
const LEASES_AT_ONCE: usize = 32;
/// How long a step waits for a change.
const QUIET: Duration = Duration::from_secs(1);
/// How often the source is asked for what its watch does not tell.
const LOOK_EVERY: Duration = Duration::from_secs(5);

pub struct Link {
    pub source: Client,
    pub target: Target,
    changes: Watcher,
    /// What the destination tells its watches.
    done: Watcher,
    /// Of that, what was not compared yet.
    told: VecDeque<Event>,
    /// The leases of the destination.
    leases: BTreeSet<i64>,
    source_revision: i64,
    looked: Instant,
}

impl Link {
    /// Goes on from where the destination is.
    pub async fn open(source: Client, destination: Client) -> Result<Self, Failure> {
        if source
            .alarms()
            .await?
            .alarms
            .iter()
            .any(|alarm| alarm.alarm() == AlarmType::Corrupt)
        {
            let text = "the source has the alarm CORRUPT. If a move raised it, `dipperctl alarm disarm` opens the source again: \
                do that only while the destination still refuses writes or is stopped, or the two will part";
            return Err(Failure::new(Exit::Error, text));
        }
        let target = Target::find(destination).await?;
        compare::are_two(&source, &target.client).await?;
        let (revision, source_revision) = (target.revision(), revision_of(&source).await?);
        if source_revision < revision {
            return Err(parted(&format!(
                "the destination is at revision {revision}, ahead of the source at {source_revision}"
            )));
        }
        // A wrong source shows before anything is written.
        if !Keys::default().compare_page(&source, &target).await? {
            return Err(compacted(revision));
        }
        Ok(Self {
            changes: watch(&source, revision + 1).await?,
            done: watch(&target.client, revision + 1).await?,
            leases: leases_of(&target.client).await?,
            told: VecDeque::new(),
            looked: Instant::now(),
            source,
            target,
            source_revision,
        })
    }

    /// How far the destination is, in words.
    pub fn lag(&self) -> String {
        let revision = self.target.revision();
        format!(
            "at revision {revision}, {} behind the source",
            (self.source_revision - revision).max(0)
        )
    }

    /// Waits a moment for changes, does them, and compares what the destination made of them.
    pub async fn step(&mut self) -> Result<(), Failure> {
        let (mut events, mut bytes) = (Vec::new(), 0);
        let mut next = timeout(QUIET, self.changes.next()).await.ok();
        while let Some(Some(batch)) = next {
            let batch = self.unless_compacted(batch)?;
            self.source_revision = self.source_revision.max(batch.header.revision);
            bytes += batch.events.iter().map(Message::encoded_len).sum::<usize>();
            events.extend(batch.events);
            // What is here already goes with it.
            next = (bytes < REQUEST_BYTES)
                .then(|| self.changes.next().now_or_never())
                .flatten();
        }
        let changes: Vec<_> = events.iter().map(change).collect();
        let attached = changes.iter().map(|change| change.lease);
        let new = attached.filter(|lease| *lease != 0 && !self.leases.contains(lease));
        self.copy_leases(new.collect()).await?;
        self.target.redo(&changes).await?;
        self.compare(&events).await
    }

    /// Now and then settles the leases. A source that is gone shows here: its watch only falls silent.
    pub async fn look_after(&mut self) -> Result<(), Failure> {
        if self.looked.elapsed() >= LOOK_EVERY {
            self.settle_leases().await?;
            self.looked = Instant::now();
        }
        Ok(())
    }

    /// Leases without keys begin and end without an event.
    pub async fn settle_leases(&mut self) -> Result<(), Failure> {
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

    /// Reads the TTL of each lease again: its id may have been granted anew.
    pub async fn refresh_leases(&mut self) -> Result<(), Failure> {
        self.copy_leases(leases_of(&self.source).await?).await
    }

    async fn copy_leases(&mut self, ids: BTreeSet<i64>) -> Result<(), Failure> {
        let asked = stream::iter(&ids).map(|id| lease(&self.source, *id));
        let leases: Vec<_> = asked.buffered(LEASES_AT_ONCE).try_collect().await?;
        self.leases.extend(ids);
        self.target.set_leases(&leases).await
    }

    async fn compare(&mut self, events: &[Event]) -> Result<(), Failure> {
        for event in events {
            while self.told.is_empty() {
                let Some(batch) = self.done.next().await else { break };
                self.told.extend(batch?.events);
            }
            let told = self.told.pop_front().unwrap_or_default();
            if told != *event {
                return Err(compare::differ(event.kv.as_ref(), told.kv.as_ref()));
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
    parted(&format!(
        "the source has compacted what followed revision {revision}, where the destination is"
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

/// The revision that a cluster has now.
pub async fn revision_of(client: &Client) -> Result<i64, Error> {
    let answer = insist(client, async |client| client.get("\0").count_only().await).await?;
    Ok(answer.header.unwrap_or_default().revision)
}

async fn watch(client: &Client, from: i64) -> Result<Watcher, Error> {
    insist(client, async |client| {
        client.watch("").from_key().start_revision(from).await
    })
    .await
}

/// The header of a linearizable answer, which a closed cluster gives too.
pub async fn present(client: &Client) -> Result<ResponseHeader, Error> {
    match client.alarms().await?.header {
        Some(header) => Ok(header),
        // etcd 3.4 lists alarms without a header, but it serves reads when it is closed.
        None => Ok(client.get("\0").count_only().await?.header.unwrap_or_default()),
    }
}

/// A member lists the leases that it has applied, so the same member gives a linearizable answer first.
async fn leases_of(client: &Client) -> Result<BTreeSet<i64>, Error> {
    insist(client, async |client| {
        let (caught_up, listed) = (present(client).await?, client.lease_list().await?);
        if listed.header.unwrap_or_default().member_id != caught_up.member_id {
            return Err(Error::Server {
                code: Code::Unavailable,
                text: "two calls reached different members; name the members themselves, and no proxy".to_owned(),
                row: None,
            });
        }
        Ok(listed.leases.iter().map(|lease| lease.id).collect())
    })
    .await
}

async fn lease(source: &Client, id: i64) -> Result<ChangedLease, Error> {
    let request = LeaseTimeToLiveRequest { id, keys: false };
    let ttl = insist(source, async |client| client.lease_time_to_live(request).await)
        .await?
        .granted_ttl;
    Ok(ChangedLease {
        id,
        ttl: if ttl > 0 { ttl } else { ENDED_TTL },
    })
}
