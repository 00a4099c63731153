//! The destination, and changes cut into requests that it takes.

use std::mem;

use dipper_client::{
    Client, Code, Error,
    follow::{ArchivedEntry, ArchivedEvent, ChangedLease, FollowRequest, Journal, Place},
};
use prost::Message;

use super::{deletes::shortened, etcd::Etcd, link::revision_of};
use crate::{failure::Failure, insist::insist};

/// What is sent at once: gRPC's allowance, which a member takes whatever its `--max-request-bytes` is.
pub const REQUEST_BYTES: usize = 400 << 10;
/// Changes of one revision that are sent as they are: what a transaction of etcd takes by default.
const REVISION_EVENTS_MAX: usize = 128;
/// Leases in one request.
const REQUEST_LEASES: usize = 10_000;

pub struct Target {
    pub client: Client,
    revision: i64,
    kind: Kind,
}

enum Kind {
    /// With where it was in an archive when it was found.
    Dipper(Place),
    Etcd(Etcd),
}

impl Target {
    /// Waits for the destination, and asks what it is and how far.
    pub async fn find(client: Client) -> Result<Self, Failure> {
        let kind = match insist(&client, async |client| client.follow(&FollowRequest::default()).await).await {
            Ok(answer) => Kind::Dipper(answer.place.unwrap_or_default()),
            Err(Error::Server {
                code: Code::Unimplemented,
                ..
            }) => Kind::Etcd(Etcd::hold(client.clone()).await?),
            Err(error) => return Err(error.into()),
        };
        let revision = revision_of(&client).await?;
        Ok(Self { client, revision, kind })
    }

    /// The destination has all up to this one.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Where it goes on, if it was restored from an archive.
    pub fn place_in_archive(&self) -> Option<Place> {
        match self.kind {
            Kind::Dipper(place) if place != Place::default() => Some(place),
            _ => None,
        }
    }

    /// Grants leases, and ends those with a TTL of 0 that have no keys.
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

    /// Makes whole revisions, whose leases it has.
    pub async fn redo(&mut self, events: &[ArchivedEvent]) -> Result<(), Failure> {
        let events = &events[events.partition_point(|event| event.revision <= self.revision)..];
        let (mut waiting, mut waiting_bytes) = (Vec::new(), 0);
        for revision in events.chunk_by(is_same_revision) {
            let bytes: usize = revision.iter().map(Message::encoded_len).sum();
            let is_long = revision.len() > REVISION_EVENTS_MAX || bytes > REQUEST_BYTES;
            if is_long || waiting_bytes + bytes > REQUEST_BYTES {
                self.redo_piece(mem::take(&mut waiting)).await?;
                waiting_bytes = 0;
            }
            if is_long {
                let short = insist(&self.client, async |client| shortened(client, revision).await).await?;
                self.redo_piece(short).await?;
            } else {
                waiting.extend_from_slice(revision);
                waiting_bytes += bytes;
            }
        }
        self.redo_piece(waiting).await
    }

    async fn redo_piece(&mut self, events: Vec<ArchivedEvent>) -> Result<(), Failure> {
        if let Kind::Etcd(etcd) = &mut self.kind {
            for revision in events.chunk_by(is_same_revision) {
                etcd.redo(revision).await?;
                self.revision = revision[0].revision;
            }
        } else if !events.is_empty() {
            self.send(vec![self.entry(Vec::new(), events)]).await?;
        }
        Ok(())
    }

    /// Does what entries of an archive did.
    pub async fn redo_entries(&mut self, entries: Vec<ArchivedEntry>) -> Result<(), Failure> {
        let (mut waiting, mut waiting_bytes) = (Vec::new(), 0);
        for mut entry in entries {
            let bytes = entry.encoded_len();
            if waiting_bytes + bytes > REQUEST_BYTES {
                self.send(mem::take(&mut waiting)).await?;
                waiting_bytes = 0;
            }
            if bytes > REQUEST_BYTES {
                // Its revisions go ahead in pieces. The entry then brings the rest.
                let leases = entry.journal.iter().flat_map(|journal| &journal.leases);
                let granted: Vec<_> = leases.filter(|lease| lease.ttl > 0).copied().collect();
                self.set_leases(&granted).await?;
                self.redo(&mem::take(&mut entry.events)).await?;
            }
            waiting.push(entry);
            waiting_bytes += bytes;
        }
        self.send(waiting).await
    }

    /// Lets it take writes of clients, which an etcd does anyway.
    pub async fn open_for_writes(&self) -> Result<(), Failure> {
        if matches!(self.kind, Kind::Etcd(_)) {
            return Ok(());
        }
        let end = FollowRequest {
            entries: Vec::new(),
            ends: true,
        };
        match insist(&self.client, async |client| client.follow(&end).await).await {
            // An attempt whose answer was lost has done it.
            Err(Error::Server { text, .. }) if text == kv::FOLLOWS_NOBODY.text() => Ok(()),
            answered => Ok(answered.map(drop)?),
        }
    }

    /// An entry without an index or authors, which a watch does not tell.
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
        insist(&self.client, async |client| client.follow(&request).await).await?;
        self.revision = self.revision.max(last.revision);
        Ok(())
    }
}

fn is_same_revision(one: &ArchivedEvent, next: &ArchivedEvent) -> bool {
    one.revision == next.revision
}
