//! Reads the source's changes, and the events that they cause at the destination.
//!
//! All keys are read with one watch on each cluster, which etcd supports too. Prefixes are polled with `MoveChanges`.

use std::{collections::VecDeque, rc::Rc, time::Duration};

use dipper_client::{
    Client, Code, Error, Watcher,
    follow::{MoveChangesRequest, MoveChangesResponse},
    mvccpb::Event,
};
use futures_util::FutureExt;
use prost::Message;
use proto::Prefixes;
use tokio::time::{sleep, timeout};

use super::{request_size::REQUEST_BYTES, spool::Spool};
use crate::{requests::revision_of, retry::retry};

/// Maximum time that [`Feed::next`] waits for a change.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// Size up to which a watch's waiting responses are taken together. `follow` pays one round trip to the source for them.
const RECEIVED_BYTES: usize = 4 << 20;
/// Interval at which an empty spool is read again.
const SPOOL_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The changes of one cluster, in order.
pub struct Feed {
    client: Client,
    reader: Reader,
    /// Complete revisions that have not been taken yet.
    received: VecDeque<Event>,
    /// The error that ended the watch after them.
    deferred: Option<Error>,
    /// The revision up to which all changes were received.
    complete_revision: i64,
    /// The cluster's revision, as last reported in a response or set by the owner of the feed.
    pub latest_revision: i64,
}

enum Reader {
    Watch(Box<Watcher>),
    Poll(Prefixes),
    Spool(Rc<Spool>),
}

impl Feed {
    /// Opens a feed of the changes after `revision`. Without prefixes, it has all keys.
    pub async fn open(client: &Client, prefixes: &Prefixes, revision: i64) -> Result<Self, Error> {
        let reader = if prefixes.is_empty() {
            Reader::Watch(Box::new(watch(client, revision + 1).await?))
        } else {
            Reader::Poll(prefixes.clone())
        };
        Ok(Self::new(client, reader, revision))
    }

    /// Returns a feed of the changes after `revision`, which another feed of `client` pushes into `spool`.
    pub fn of_spool(client: &Client, spool: Rc<Spool>, revision: i64) -> Self {
        Self::new(client, Reader::Spool(spool), revision)
    }

    fn new(client: &Client, reader: Reader, revision: i64) -> Self {
        Self {
            client: client.clone(),
            reader,
            received: VecDeque::new(),
            deferred: None,
            complete_revision: revision,
            latest_revision: revision,
        }
    }

    /// Returns complete revisions of about one request's size, and the revision up to which that has returned all
    /// changes. A watch waits briefly for them.
    ///
    /// etcd sends up to 1,000 revisions of any size in one batch, which could fill the destination before the next
    /// compaction.
    pub async fn next(&mut self) -> Result<(Vec<Event>, i64), Error> {
        if self.received.is_empty() {
            self.receive().await?;
        }
        let (mut events, mut bytes) = (Vec::new(), 0);
        while let Some(next) = self.received.front() {
            if bytes >= REQUEST_BYTES && events.last().map(revision) != Some(revision(next)) {
                return Ok((events, revision(next) - 1));
            }
            bytes += next.encoded_len();
            events.extend(self.received.pop_front());
        }
        Ok((events, self.complete_revision))
    }

    /// Returns whether [`Self::next`] would return only changes that an earlier call has received.
    pub fn has_buffered(&self) -> bool {
        !self.received.is_empty()
    }

    /// Returns the next event, or `None` if the cluster has none up to the revision of `expected`.
    pub async fn next_like(&mut self, expected: &Event) -> Result<Option<Event>, Error> {
        if matches!(self.reader, Reader::Poll(_)) && self.received.is_empty() {
            // The revisions in between have no events, and may be compacted by now.
            self.complete_revision = self.complete_revision.max(revision(expected) - 1);
        }
        while self.received.is_empty() && self.complete_revision < revision(expected) {
            self.receive().await?;
            if self.received.is_empty() {
                // A watch reconnects silently, whereas this request reports an unreachable cluster.
                revision_of(&self.client).await?;
            }
        }
        Ok(self.received.pop_front())
    }

    async fn receive(&mut self) -> Result<(), Error> {
        let watcher = match &mut self.reader {
            Reader::Watch(watcher) => &mut **watcher,
            Reader::Poll(prefixes) => {
                let page = changes(&self.client, prefixes, self.complete_revision + 1).await?;
                self.received.extend(page.events);
                self.complete_revision = self.complete_revision.max(page.complete_revision);
                self.latest_revision = page.last_revision;
                return Ok(());
            }
            Reader::Spool(spool) => {
                let (mut events, complete_revision) = spool.pop(REQUEST_BYTES).map_err(|error| Error::Server {
                    code: Code::Internal,
                    text: format!("cannot read the spooled changes from scratch space: {error}"),
                    row: None,
                })?;
                if events.is_empty() {
                    sleep(SPOOL_POLL_INTERVAL).await;
                }
                // The spool begins before the snapshot.
                events.retain(|event| revision(event) > self.complete_revision);
                self.received.extend(events);
                self.complete_revision = self.complete_revision.max(complete_revision);
                return Ok(());
            }
        };
        if let Some(error) = self.deferred.take() {
            return Err(error);
        }
        let mut bytes = 0;
        let mut next = timeout(IDLE_TIMEOUT, watcher.next()).await.ok();
        while let Some(Some(batch)) = next {
            let batch = match batch {
                // A closed source ends the watch after its last changes, which a move still needs.
                Err(error) if !self.received.is_empty() => {
                    self.deferred = Some(error);
                    break;
                }
                batch => batch?,
            };
            self.latest_revision = self.latest_revision.max(batch.header.revision);
            self.complete_revision = batch.events.last().map_or(self.complete_revision, revision);
            bytes += batch.events.iter().map(Message::encoded_len).sum::<usize>();
            self.received.extend(batch.events);
            // Add any further events that have already arrived to the same batch.
            next = (bytes < RECEIVED_BYTES)
                .then(|| watcher.next().now_or_never())
                .flatten();
        }
        Ok(())
    }
}

/// Returns the revision of an event.
pub fn revision(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// Returns a page of the changes to the keys with `prefixes`.
pub async fn changes(client: &Client, prefixes: &Prefixes, from_revision: i64) -> Result<MoveChangesResponse, Error> {
    let request = MoveChangesRequest {
        after: None,
        prefixes: prefixes.as_slice().to_vec(),
        from_revision,
    };
    retry(client, async |client| client.move_changes(&request).await).await
}

/// Watches all keys from revision `from` on.
async fn watch(client: &Client, from: i64) -> Result<Watcher, Error> {
    retry(client, async |client| {
        client.watch("").from_key().start_revision(from).await
    })
    .await
}
