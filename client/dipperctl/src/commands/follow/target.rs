//! The destination of `follow` and `move`. Splits changes into requests that are small enough for it.

use std::{mem, time::Duration};

use dipper_client::{
    Client, Code, Error, ServerError,
    follow::{ArchivedEntry, ArchivedEvent, ChangedLease, FollowRequest, Journal, Place},
};
use doctor::prefix_flags;
use prost::Message;
use proto::Prefixes;

use super::{
    alarms,
    deletes::coalesce_deletes,
    etcd::Etcd,
    prefix, refusal,
    request_size::{REQUEST_BYTES, REVISION_EVENTS_MAX, encoded_len},
    revision::revision_of,
    standby,
};
use crate::{
    failure::{Exit, Failure},
    support::retry::retry,
};

/// Maximum number of leases per request.
const REQUEST_LEASES: usize = 10_000;
/// A request of more than twice [`REQUEST_BYTES`] gets this timeout, plus 1 s for every [`REQUEST_BYTES`].
const LARGE_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// How a destination treats the writes of clients.
pub enum Mode {
    /// A Dipper cluster that rejects them, with its archive position.
    Following(Place),
    /// A Dipper cluster that accepts them.
    Open,
    /// An etcd, which always accepts them.
    Etcd,
}

impl Mode {
    /// Waits for the destination and returns its mode. The request goes through the Raft log, so the result includes
    /// every request to open the destination that is already in the log.
    pub async fn of(client: &Client) -> Result<Self, Failure> {
        match retry(client, async |client| client.follow(&FollowRequest::default()).await).await {
            Ok(response) => Ok(Self::Following(response.place.unwrap_or_default())),
            Err(Error::Server { text, .. }) if text == kv::NOT_FOLLOWING.text() => Ok(Self::Open),
            Err(Error::Server {
                code: Code::Unimplemented,
                ..
            }) => Ok(Self::Etcd),
            Err(error) if error.row() == Some(&ServerError::Corrupt) => Err(alarms::corrupt_destination()),
            Err(error) => Err(error.into()),
        }
    }
}

pub struct Target {
    pub client: Client,
    /// The prefixes that the destination follows. Empty if it follows all keys.
    pub prefixes: Prefixes,
    revision: i64,
    /// The number of abandoned moves at the time of connecting, if the destination counts them.
    abandoned_moves: Option<u64>,
    kind: Kind,
    /// Whether the archive entry that is being replayed skips revisions.
    skips_revisions: bool,
}

enum Kind {
    /// A Dipper cluster, with its archive position at the time of connecting.
    Dipper(Place),
    Etcd(Etcd),
}

impl Target {
    /// Waits for the destination, then detects whether it is Dipper or etcd and reads its revision. Fails unless it
    /// follows exactly `prefixes`.
    pub async fn find(client: Client, prefixes: &Prefixes) -> Result<Self, Failure> {
        let kind = match Mode::of(&client).await? {
            Mode::Following(place) => Kind::Dipper(place),
            Mode::Etcd => Kind::Etcd(Etcd::new(client.clone()).await?),
            Mode::Open => {
                let text = "the destination holds data, and does not follow another cluster. Check the endpoints: \
                            only a cluster that was never written to can be filled";
                return Err(Failure::new(Exit::Error, text));
            }
        };
        let followed = match kind {
            Kind::Dipper(_) => Prefixes::new(prefix::status(&client, &Prefixes::default()).await?.followed_prefixes),
            Kind::Etcd(_) => Prefixes::default(),
        };
        if followed != *prefixes {
            let text = if followed.is_empty() {
                "the destination has all keys. Omit --prefix".to_owned()
            } else {
                format!(
                    "the destination follows {followed}. Use exactly{}",
                    prefix_flags(&followed)
                )
            };
            return Err(Failure::arguments(format!(
                "{text}, or replace a standby's keys with --refill"
            )));
        }
        let status = standby::status(&client).await?;
        retry(&client, alarms::clear_inherited).await?;
        let revision = revision_of(&client).await?;
        Ok(Self {
            client,
            prefixes: followed,
            revision,
            abandoned_moves: status.is_supported.then_some(status.abandoned_moves),
            kind,
            skips_revisions: false,
        })
    }

    /// Returns the last revision that the destination has applied.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    pub fn is_etcd(&self) -> bool {
        matches!(self.kind, Kind::Etcd(_))
    }

    /// Returns the archive position to resume from, if the destination was filled from an archive.
    pub fn archive_position(&self) -> Option<Place> {
        match self.kind {
            Kind::Dipper(place) if place != Place::default() => Some(place),
            _ => None,
        }
    }

    /// Grants leases. A TTL of 0 instead revokes the lease, provided that it has no keys.
    pub async fn set_leases(&mut self, leases: &[ChangedLease]) -> Result<(), Failure> {
        if let Kind::Etcd(etcd) = &mut self.kind {
            for lease in leases {
                let result = etcd.set_lease(*lease).await;
                result.map_err(|error| refusal::explain(error, &self.client, &[]))?;
            }
            return Ok(());
        }
        for leases in leases.chunks(REQUEST_LEASES) {
            self.send(vec![self.entry(leases.to_vec(), Vec::new())]).await?;
        }
        Ok(())
    }

    /// Replays complete revisions. Their leases must already exist at the destination.
    pub async fn replay(&mut self, events: &[ArchivedEvent]) -> Result<(), Failure> {
        let events = &events[events.partition_point(|event| event.revision <= self.revision)..];
        let (mut pending, mut pending_bytes) = (Vec::new(), 0);
        for revision in events.chunk_by(is_same_revision) {
            let bytes = encoded_len(revision);
            let is_large = revision.len() > REVISION_EVENTS_MAX || bytes > REQUEST_BYTES;
            if is_large || pending_bytes + bytes > REQUEST_BYTES {
                self.replay_batch(mem::take(&mut pending)).await?;
                pending_bytes = 0;
            }
            if is_large {
                // Merging the deletes reads the destination at the revision before.
                self.skip_to(revision[0].revision - 1).await?;
                let coalesced = retry(&self.client, async |client| coalesce_deletes(client, revision).await).await?;
                self.replay_batch(coalesced).await?;
            } else {
                pending.extend_from_slice(revision);
                pending_bytes += bytes;
            }
        }
        self.replay_batch(pending).await
    }

    async fn replay_batch(&mut self, events: Vec<ArchivedEvent>) -> Result<(), Failure> {
        if let Kind::Etcd(etcd) = &mut self.kind {
            for revision in events.chunk_by(is_same_revision) {
                etcd.replay(revision).await?;
                self.revision = revision[0].revision;
            }
        } else if !events.is_empty() {
            self.send(vec![self.entry(Vec::new(), events)]).await?;
        }
        Ok(())
    }

    /// Advances a destination that follows prefixes to `revision`, up to which it has all their changes.
    pub async fn skip_to(&mut self, revision: i64) -> Result<(), Failure> {
        if self.prefixes.is_empty() || revision <= self.revision {
            return Ok(());
        }
        let entry = ArchivedEntry {
            place: Some(Place { revision, index: 0 }),
            ..self.entry(Vec::new(), Vec::new())
        };
        self.send(vec![entry]).await
    }

    /// Replays archive entries.
    pub async fn replay_entries(&mut self, entries: Vec<ArchivedEntry>) -> Result<(), Failure> {
        let (mut pending, mut pending_bytes) = (Vec::new(), 0);
        for mut entry in entries {
            entry.events.retain(|event| self.prefixes.selects(&event.key));
            let bytes = entry.encoded_len();
            if pending_bytes + bytes > REQUEST_BYTES {
                self.send(mem::take(&mut pending)).await?;
                pending_bytes = 0;
            }
            if bytes > REQUEST_BYTES {
                // Too large for one request: send its leases and revisions first, then the entry without its events.
                let leases = entry.journal.iter().flat_map(|journal| &journal.leases);
                let granted: Vec<_> = leases.filter(|lease| lease.ttl > 0).copied().collect();
                self.skips_revisions = entry.journal.as_ref().is_some_and(|journal| journal.skips_revisions);
                self.set_leases(&granted).await?;
                self.replay(&mem::take(&mut entry.events)).await?;
            }
            pending.push(entry);
            pending_bytes += bytes;
        }
        self.send(pending).await
    }

    /// Enables client writes on the destination. Does nothing for etcd, which always accepts them. Fails if a move was
    /// abandoned since [`Self::find`].
    pub async fn open_for_writes(&self) -> Result<(), Failure> {
        if self.is_etcd() {
            return Ok(());
        }
        let end = FollowRequest {
            ends: true,
            abandoned_moves: self.abandoned_moves,
            ..FollowRequest::default()
        };
        match retry(&self.client, async |client| client.follow(&end).await).await {
            // An earlier attempt succeeded, but its response was lost.
            Err(Error::Server { text, .. }) if text == kv::NOT_FOLLOWING.text() => Ok(()),
            result => Ok(result.map(drop)?),
        }
    }

    /// Builds an archive entry without a Raft index or authors, because a watch reports neither.
    fn entry(&self, leases: Vec<ChangedLease>, events: Vec<ArchivedEvent>) -> ArchivedEntry {
        let revision = events.last().map_or(self.revision, |last| last.revision);
        ArchivedEntry {
            place: Some(Place { revision, index: 0 }),
            journal: Some(Journal {
                first: self.revision + 1,
                leases,
                skips_revisions: self.skips_revisions,
                ..Journal::default()
            }),
            events,
        }
    }

    async fn send(&mut self, entries: Vec<ArchivedEntry>) -> Result<(), Failure> {
        let Some(last) = entries.last().and_then(|entry| entry.place) else {
            return Ok(());
        };
        let request = FollowRequest {
            entries,
            ..FollowRequest::default()
        };
        // On a slow link the usual timeout would cancel every attempt of a large request.
        let client = match request.encoded_len() / REQUEST_BYTES {
            0 | 1 => self.client.clone(),
            seconds => self
                .client
                .with_deadline(LARGE_REQUEST_TIMEOUT + Duration::from_secs(seconds as u64)),
        };
        let sent = retry(&client, async |client| client.follow(&request).await).await;
        sent.map_err(|error| refusal::explain(error, &client, &request.entries[0].events))?;
        self.revision = self.revision.max(last.revision);
        Ok(())
    }
}

fn is_same_revision(one: &ArchivedEvent, next: &ArchivedEvent) -> bool {
    one.revision == next.revision
}
