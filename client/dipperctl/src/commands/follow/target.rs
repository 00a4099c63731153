//! The destination of `follow` and `move`. Splits changes into requests that are small enough for it.

use std::mem;

use dipper_client::{
    Client, Code, Error,
    follow::{ArchivedEntry, ArchivedEvent, ChangedLease, FollowRequest, Journal, Place},
};
use prost::Message;

use super::{deletes::coalesce_deletes, etcd::Etcd, revision::revision_of};
use crate::{failure::Failure, support::retry::retry};

/// Target request size. It fits in the allowance for gRPC overhead, so a member accepts it with any
/// `--max-request-bytes`.
pub const REQUEST_BYTES: usize = 400 << 10;
/// Maximum number of events in a revision that is sent without merging deletes: etcd's default `--max-txn-ops`.
const REVISION_EVENTS_MAX: usize = 128;
/// Maximum number of leases per request.
const REQUEST_LEASES: usize = 10_000;

pub struct Target {
    pub client: Client,
    revision: i64,
    kind: Kind,
}

enum Kind {
    /// A Dipper cluster, with its archive position at the time of connecting.
    Dipper(Place),
    Etcd(Etcd),
}

impl Target {
    /// Waits for the destination, then detects whether it is Dipper or etcd and reads its revision.
    pub async fn find(client: Client) -> Result<Self, Failure> {
        let kind = match retry(&client, async |client| client.follow(&FollowRequest::default()).await).await {
            Ok(response) => Kind::Dipper(response.place.unwrap_or_default()),
            Err(Error::Server {
                code: Code::Unimplemented,
                ..
            }) => Kind::Etcd(Etcd::new(client.clone()).await?),
            Err(error) => return Err(error.into()),
        };
        let revision = revision_of(&client).await?;
        Ok(Self { client, revision, kind })
    }

    /// Returns the last revision that the destination has applied.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Returns the archive position to resume from, if the destination was restored from an archive.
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
                etcd.set_lease(*lease).await?;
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
            let bytes: usize = revision.iter().map(Message::encoded_len).sum();
            let is_large = revision.len() > REVISION_EVENTS_MAX || bytes > REQUEST_BYTES;
            if is_large || pending_bytes + bytes > REQUEST_BYTES {
                self.replay_batch(mem::take(&mut pending)).await?;
                pending_bytes = 0;
            }
            if is_large {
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

    /// Replays archive entries.
    pub async fn replay_entries(&mut self, entries: Vec<ArchivedEntry>) -> Result<(), Failure> {
        let (mut pending, mut pending_bytes) = (Vec::new(), 0);
        for mut entry in entries {
            let bytes = entry.encoded_len();
            if pending_bytes + bytes > REQUEST_BYTES {
                self.send(mem::take(&mut pending)).await?;
                pending_bytes = 0;
            }
            if bytes > REQUEST_BYTES {
                // Too large for one request: send its leases and revisions first, then the entry without its events.
                let leases = entry.journal.iter().flat_map(|journal| &journal.leases);
                let granted: Vec<_> = leases.filter(|lease| lease.ttl > 0).copied().collect();
                self.set_leases(&granted).await?;
                self.replay(&mem::take(&mut entry.events)).await?;
            }
            pending.push(entry);
            pending_bytes += bytes;
        }
        self.send(pending).await
    }

    /// Enables client writes on the destination. Does nothing for etcd, which always accepts them.
    pub async fn open_for_writes(&self) -> Result<(), Failure> {
        if matches!(self.kind, Kind::Etcd(_)) {
            return Ok(());
        }
        let end = FollowRequest {
            entries: Vec::new(),
            ends: true,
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
                ..Journal::default()
            }),
            events,
        }
    }

    async fn send(&mut self, entries: Vec<ArchivedEntry>) -> Result<(), Failure> {
        let Some(last) = entries.last().and_then(|entry| entry.place) else {
            return Ok(());
        };
        let request = FollowRequest { entries, ends: false };
        retry(&self.client, async |client| client.follow(&request).await).await?;
        self.revision = self.revision.max(last.revision);
        Ok(())
    }
}

fn is_same_revision(one: &ArchivedEvent, next: &ArchivedEvent) -> bool {
    one.revision == next.revision
}
