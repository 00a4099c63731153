//! The destination of `follow` and `move`. Splits changes into requests that are small enough for it.

use std::{mem, time::Duration};

use dipper_client::{
    Client, Reason,
    follow::{ArchivedEntry, ArchivedEvent, ChangedLease, FollowRequest, Journal, Place},
};
use prost::Message;
use proto::Prefixes;

use super::{
    deletes::coalesce_deletes,
    etcd::Etcd,
    limits,
    request_size::{REQUEST_BYTES, REVISION_EVENTS_MAX, encoded_len},
};
use crate::{
    checks::alarms,
    failure::Failure,
    plan::Refusal,
    requests::{move_status, revision_of, unless_etcd},
    retry::retry,
};

/// Maximum number of leases per request.
const REQUEST_LEASES: usize = 10_000;
/// A request of more than twice [`REQUEST_BYTES`] gets this timeout, plus 1 s for every [`REQUEST_BYTES`].
const LARGE_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

pub struct Target {
    pub client: Client,
    /// The prefixes that the destination follows. Empty if it follows all keys.
    pub prefixes: Prefixes,
    revision: i64,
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
        let position = retry(&client, async |client| client.follow(&FollowRequest::default()).await).await;
        let kind = match unless_etcd(position) {
            Ok(Some(response)) => Kind::Dipper(response.place.unwrap_or_default()),
            Ok(None) => Kind::Etcd(Etcd::new(client.clone()).await?),
            Err(error) if error.reason() == Some(Reason::NotFollowing) => {
                return Err(Refusal::DestinationHasData.into());
            }
            Err(error) => return Err(error.into()),
        };
        let followed = Prefixes::new(move_status(&client, &Prefixes::default()).await?.followed_prefixes);
        if followed != *prefixes {
            return Err(Refusal::FollowsOtherKeys(followed).into());
        }
        retry(&client, alarms::clear_inherited).await?;
        let revision = revision_of(&client).await?;
        Ok(Self {
            client,
            prefixes: followed,
            revision,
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
                result.map_err(|error| limits::explain(error, &self.client, &[]))?;
            }
            return Ok(());
        }
        for leases in leases.chunks(REQUEST_LEASES) {
            self.send(vec![self.entry(leases.to_vec(), Vec::new())]).await?;
        }
        Ok(())
    }

    /// Restarts the TTLs of an etcd, as a standby does when it opens.
    pub async fn restart_leases(&self) -> Result<(), Failure> {
        if let Kind::Etcd(etcd) = &self.kind {
            etcd.renew_all().await?;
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
        sent.map_err(|error| limits::explain(error, &client, &request.entries[0].events))?;
        self.revision = self.revision.max(last.revision);
        Ok(())
    }
}

fn is_same_revision(one: &ArchivedEvent, next: &ArchivedEvent) -> bool {
    one.revision == next.revision
}
