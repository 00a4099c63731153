//! The public watch API: the [`Watch`] builder and the [`Watcher`] that delivers events.
//!
//! See `read_ahead` for the background task that buffers events and reconnects.

mod read_ahead;
mod stream;
mod timeline;

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use proto::{
    etcdserverpb::{ResponseHeader, WatchCreateRequest, watch_create_request::FilterType},
    mvccpb::Event,
};

pub(crate) use self::read_ahead::Delivery;
use self::{
    read_ahead::{ReadAhead, Reader, Reconnects},
    timeline::Timeline,
};
use crate::{
    Client, Error, IntoBytes,
    keys::{first_key, prefix_pair},
    transport::backoff::Backoff,
};

/// A watch request, created by [`Client::watch`]. Await it or call [`Watch::open`] to start watching.
#[derive(Clone, Debug)]
#[must_use = "nothing is sent before .await or open()"]
pub struct Watch<'a> {
    client: &'a Client,
    request: WatchCreateRequest,
    timeline: Timeline,
    reconnects: Reconnects,
}

impl Client {
    /// Builds a watch on `key`, or on a range starting at `key`. Await it to get a [`Watcher`].
    pub fn watch(&self, key: impl IntoBytes) -> Watch<'_> {
        // Fragmentation keeps each message below the gRPC size limit. The client reassembles the fragments.
        let request = WatchCreateRequest {
            key: key.into_shared(),
            fragment: true,
            ..Default::default()
        };
        Watch {
            client: self,
            request,
            timeline: Timeline::default(),
            reconnects: Reconnects::Hidden,
        }
    }
}

impl Watch<'_> {
    /// Watches all keys that start with the given key.
    pub fn prefix(mut self) -> Self {
        (self.request.key, self.request.range_end) = prefix_pair(self.request.key);
        self
    }

    /// Watches all keys greater than or equal to the given key.
    pub fn from_key(mut self) -> Self {
        self.request.key = first_key(self.request.key);
        self.request.range_end = Bytes::from_static(&[0]);
        self
    }

    /// Watches all keys from the given key up to, but not including, `end`.
    pub fn range_end(mut self, end: impl IntoBytes) -> Self {
        self.request.range_end = end.into_shared();
        self
    }

    /// Starts at `revision`, inclusive. The default, 0, delivers only future changes.
    pub fn start_revision(mut self, revision: i64) -> Self {
        self.request.start_revision = revision;
        self
    }

    /// Starts right after the response that had `header`. Unlike [`Watch::start_revision`], this also notices if the
    /// cluster has been restored from a backup since that response.
    pub fn after(mut self, header: &ResponseHeader) -> Self {
        self.timeline.record(header);
        self.start_revision(header.revision.saturating_add(1))
    }

    /// Includes the previous key-value pair in each event, unless it has been compacted.
    pub fn prev_kv(mut self) -> Self {
        self.request.prev_kv = true;
        self
    }

    /// Delivers events even if a faulty server or proxy repeats or reorders them. By default, such events are dropped.
    /// This is for tools that test a cluster.
    pub fn keep_duplicates(mut self) -> Self {
        self.timeline.keeps_duplicates = true;
        self
    }

    /// Requests periodic progress notifications: empty batches that report the current revision while the watch is
    /// idle.
    pub fn progress_notify(mut self) -> Self {
        self.request.progress_notify = true;
        self
    }

    /// Excludes put events (`Noput`) or delete events (`Nodelete`).
    pub fn filter(mut self, filter: FilterType) -> Self {
        self.request.filters.push(filter.into());
        self
    }

    /// Makes [`Watcher::poll_delivery`] report each interruption and each new stream.
    pub(crate) fn report_reconnects(mut self) -> Self {
        self.reconnects = Reconnects::Reported;
        self
    }

    /// Starts the watch and waits up to the call deadline for a member to confirm it.
    ///
    /// Every matching change made after this returns will be delivered.
    pub async fn open(self) -> Result<Watcher, Error> {
        let Self {
            client,
            mut request,
            timeline,
            reconnects,
        } = self;
        client.add_prefix(&mut request)?;
        let mut reader = Reader::new(client.clone(), request.clone(), timeline, reconnects);
        let header;
        (header, request.start_revision) = reader.open().await?;
        Ok(Watcher {
            client: client.clone(),
            request,
            header,
            timeline: reader.timeline().clone(),
            reconnects,
            restarts: Backoff::default(),
            ahead: reader.start(Duration::ZERO),
        })
    }
}

/// A batch of watch events.
///
/// An empty batch is a progress notification: all events up to `header.revision` have been delivered.
#[derive(Clone, Debug, PartialEq)]
pub struct Batch {
    /// The header of the server's response. Do not resume a watch from this header's revision, which can be ahead of
    /// the events while the watch catches up. Use [`Watcher::next_revision`] instead.
    pub header: ResponseHeader,
    /// The events in revision order. No event is repeated, and a revision is never split across batches.
    pub events: Vec<Event>,
}

/// A running watch, created by [`Client::watch`]. Dropping it cancels the watch.
///
/// A background task buffers up to 8 MiB or 16,384 events, so a slow consumer does not block other watches or calls.
/// When the buffer is full, the watch pauses and later catches up from the server's history. It fails with
/// [`Error::Compacted`] if that history has been compacted in the meantime.
///
/// A watcher is also a [`Stream`] of the results of [`Watcher::next`]. That stream never ends, so stop at an error.
#[derive(Debug)]
pub struct Watcher {
    client: Client,
    /// The watch request. Its keys include the namespace's prefix, and its `start_revision` is the next revision to
    /// deliver.
    request: WatchCreateRequest,
    header: ResponseHeader,
    timeline: Timeline,
    reconnects: Reconnects,
    /// Delays the new task of an application that keeps reading after an error.
    restarts: Backoff,
    ahead: ReadAhead,
}

impl Watcher {
    /// Returns the next revision to be delivered. Pass it to [`Watch::start_revision`] to resume in a new watch.
    pub fn next_revision(&self) -> i64 {
        self.request.start_revision
    }

    /// Returns the header of the last response delivered, including a response that cancelled the watch.
    pub fn last_header(&self) -> ResponseHeader {
        self.header
    }

    /// Waits for the next batch, reconnecting across connection failures and elections without a time limit.
    ///
    /// This never returns `None`. It is cancel safe: dropping the future loses no events.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Compacted`] if the next revision has been compacted, and [`Error::Server`] if the server
    /// rejects the watch. The client does not retry these errors automatically. Calling `next` again reopens the watch
    /// at the same revision, after a backoff. Returns [`Error::Unavailable`] if the caller's runtime has shut down.
    ///
    /// A restore from a backup or a wipe also causes [`Error::Compacted`], because the history that the watch followed is gone.
    /// Read the keys again, and start a new watch.
    pub async fn next(&mut self) -> Option<Result<Batch, Error>> {
        StreamExt::next(self).await
    }

    /// Requests a progress notification: an empty [`Batch`] that arrives after all earlier events.
    pub fn request_progress(&mut self) {
        self.ahead.request_progress();
    }

    pub(crate) fn poll_delivery(&mut self, cx: &mut Context<'_>) -> Poll<Delivery> {
        let mut read = ready!(self.ahead.poll_next(cx));
        if read.is_none() {
            // The task has exited after an error or because its runtime shut down. Start a new one.
            let reader = Reader::new(
                self.client.clone(),
                self.request.clone(),
                self.timeline.clone(),
                self.reconnects,
            );
            self.ahead = reader.start(self.restarts.next_delay());
            read = ready!(self.ahead.poll_next(cx));
        }
        // A runtime that has shut down drops a new task immediately.
        let Some(read) = read else {
            return Poll::Ready(Delivery::Failed(Error::runtime_gone()));
        };
        self.header = read.header;
        self.request.start_revision = read.next;
        self.timeline = read.timeline;
        Poll::Ready(match read.delivery {
            Delivery::Events(events) => {
                self.restarts.reset();
                Delivery::Events(self.client.strip_prefix(events))
            }
            other => other,
        })
    }
}

impl Stream for Watcher {
    type Item = Result<Batch, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            let batch = match ready!(self.poll_delivery(cx)) {
                Delivery::Events(events) => Ok(Batch {
                    header: self.header,
                    events,
                }),
                Delivery::Failed(error) => Err(error),
                Delivery::Interrupted(_) | Delivery::Resumed => continue,
            };
            return Poll::Ready(Some(batch));
        }
    }
}
