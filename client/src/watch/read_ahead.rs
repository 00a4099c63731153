//! The background task of a watcher. It reads the server's stream into a buffer even while the application is not
//! reading, and reconnects to the next endpoint when the stream fails.
//!
//! ```text
//! created  (start 0)      next = header.revision + 1      fixes the start of a watch with start_revision 0
//! events ... 7, 8, 9      next = 10                       a revision split across fragments is held until complete
//! progress at 12          next = 13                       all events up to 12 have been received
//! quiet for a minute      request progress, so that `next` stays ahead of compactions
//! stream lost             back off, and reopen on another member with start_revision = next
//! member evicted          the same, when the member is drained or silent and another is not
//! buffer full             close the stream, wait until half the buffer is free, reopen with start_revision = next
//! ```
//!
//! A watch shares its connection with all other calls. Unread data in one HTTP/2 stream consumes the connection's
//! flow-control window, and four unread watches would exhaust it. The task therefore never leaves data unread.
//!
//! Each watcher has its own stream. The stream carries the `hasleader` metadata, so a member that is partitioned from
//! the cluster closes the stream instead of stalling silently. See the `watch` module for the public API.

use std::{
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use prost::Message;
use proto::{
    etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchResponse},
    mvccpb::Event,
};
use tokio::{
    sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc},
    task::AbortHandle,
    time::{Instant, sleep, timeout, timeout_at},
};
use tonic::Code;
use tracing::{debug, info, warn};

use super::{
    stream::{Stop, WatchStream, check_canceled, receive, stop_of},
    timeline::Timeline,
};
use crate::{
    Client, Error,
    transport::{
        backoff::Backoff,
        nearest, quiet,
        retry::{self, LastError},
        route::{Endpoint, Failure},
        silence,
    },
};

/// Number of keepalive intervals after which a quiet watch requests progress. By default a server reports it only
/// every 10 minutes, and Kubernetes keeps 5 minutes of history.
const QUIET_INTERVALS: u32 = 10;

/// Time for which a stream must last to reset the backoff. A proxy may accept every stream, and then close it.
const STABLE_AFTER: Duration = Duration::from_secs(1);

/// Maximum size of a watch's buffer. It is twice the stream's flow-control window, so that scheduling delays alone do
/// not fill the buffer of an application that keeps up.
const READ_AHEAD_BYTES: usize = 8 << 20;
const READ_AHEAD_EVENTS: usize = 16 << 10;
/// Minimum number of bytes that an event counts against the buffer, so that the byte limit also bounds the number of
/// events.
const EVENT_BYTES_MIN: usize = READ_AHEAD_BYTES / READ_AHEAD_EVENTS;

/// The application's end of the buffer. Dropping it aborts the task and cancels the watch.
#[derive(Debug)]
pub(crate) struct ReadAhead {
    /// Receives batches from the task. Batches are boxed to keep idle watches small, because the channel allocates 32
    /// slots at a time.
    batches: mpsc::Receiver<Box<BufferedBatch>>,
    progress: Arc<Notify>,
    task: AbortHandle,
}

/// A buffered batch of events, progress notification or error.
#[derive(Debug)]
pub(crate) struct BufferedBatch {
    pub header: ResponseHeader,
    /// The first revision after this batch.
    pub next: i64,
    pub timeline: Timeline,
    pub delivery: Delivery,
    /// This batch's share of the buffer, released on drop.
    _permit: OwnedSemaphorePermit,
}

/// The content of a [`BufferedBatch`].
#[derive(Debug)]
pub(crate) enum Delivery {
    /// The events of one or more complete revisions. An empty list is a progress notification: all events before the
    /// next revision have been received.
    Events(Vec<Event>),
    /// An error that is not retried. Nothing follows it.
    Failed(Error),
    /// The stream was lost, or could not be reopened.
    Interrupted(Error),
    /// All later events come from a new stream.
    Resumed,
}

/// Whether a watch delivers [`Delivery::Interrupted`] and [`Delivery::Resumed`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reconnects {
    Hidden,
    Reported,
}

impl ReadAhead {
    /// Returns the next batch, or `None` after an error or once the task's runtime has shut down.
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Box<BufferedBatch>>> {
        self.batches.poll_recv(cx)
    }

    /// Requests a progress notification from the server.
    pub fn request_progress(&self) {
        self.progress.notify_one();
    }
}

impl Drop for ReadAhead {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The task's state: the watch request, its position and the current stream.
#[derive(Debug)]
pub(crate) struct Reader {
    client: Client,
    /// The watch request. Its `start_revision` is the next revision to receive.
    request: WatchCreateRequest,
    header: ResponseHeader,
    timeline: Timeline,
    open: Option<WatchStream>,
    /// Whether a progress request is outstanding and must be repeated on a new stream.
    awaits_progress: bool,
    /// Whether the token was already renewed for this connection attempt. A second rejection is final.
    has_renewed_token: bool,
    reconnects: Reconnects,
    backoff: Backoff,
}

impl Reader {
    pub fn new(client: Client, request: WatchCreateRequest, timeline: Timeline, reconnects: Reconnects) -> Self {
        Self {
            client,
            request,
            header: ResponseHeader::default(),
            timeline,
            open: None,
            awaits_progress: false,
            has_renewed_token: false,
            reconnects,
            backoff: Backoff::for_streams(),
        }
    }

    /// Waits up to the call deadline for a member to confirm the watch. Returns the response header and the watch's
    /// start revision.
    pub async fn open(&mut self) -> Result<(ResponseHeader, i64), Error> {
        let deadline = self.client.transport.deadline();
        let mut last = LastError::default();
        while Instant::now() < deadline {
            let endpoint = self.client.transport.route.first();
            match timeout_at(deadline, self.connect(&endpoint)).await {
                Ok(Ok(())) => return Ok((self.header, self.request.start_revision)),
                Ok(Err(Stop::Final(error))) => return Err(error),
                Ok(Err(Stop::Resume(error))) => last.record(&endpoint, error),
                Err(_) => break,
            }
            self.backoff.pause_before(deadline).await;
        }
        Err(self.client.transport.deadline_error(last.error))
    }

    pub fn timeline(&self) -> &Timeline {
        &self.timeline
    }

    /// Spawns the background task, which begins after `delay`.
    pub fn start(self, delay: Duration) -> ReadAhead {
        // One slot for each event that fits in the buffer, and one for the final error.
        let (sender, batches) = mpsc::channel(READ_AHEAD_EVENTS + 1);
        let progress = Arc::new(Notify::new());
        let task = tokio::spawn(self.run(delay, sender, Arc::clone(&progress))).abort_handle();
        ReadAhead {
            batches,
            progress,
            task,
        }
    }

    async fn run(mut self, mut delay: Duration, sender: mpsc::Sender<Box<BufferedBatch>>, progress: Arc<Notify>) {
        let buffer = Arc::new(Semaphore::new(READ_AHEAD_BYTES));
        loop {
            if !delay.is_zero() {
                sleep(std::mem::take(&mut delay)).await;
            }
            let delivery = match self.step(&progress).await {
                Ok(None) => continue,
                Ok(Some(delivery)) => delivery,
                Err(Stop::Final(error)) => Delivery::Failed(error),
                Err(Stop::Resume(error)) => {
                    self.abandon_stream(&error);
                    delay = self.backoff.next_delay();
                    Delivery::Interrupted(error)
                }
            };
            let is_reconnect = matches!(delivery, Delivery::Interrupted(_) | Delivery::Resumed);
            if is_reconnect && self.reconnects == Reconnects::Hidden {
                continue;
            }
            let is_last = matches!(delivery, Delivery::Failed(_));
            let read = BufferedBatch {
                header: self.header,
                next: self.request.start_revision,
                timeline: self.timeline.clone(),
                _permit: self.reserve(&delivery, &buffer).await,
                delivery,
            };
            if sender.send(Box::new(read)).await.is_err() || is_last {
                return;
            }
        }
    }

    async fn step(&mut self, progress: &Notify) -> Result<Option<Delivery>, Stop> {
        let Some(open) = &mut self.open else {
            // Box the reconnect future, because it would otherwise more than double the memory of an idle task.
            return Box::pin(self.reconnect()).await.map(|()| Some(Delivery::Resumed));
        };
        let quiet_limit = self.client.transport.options.keepalive_interval * QUIET_INTERVALS;
        tokio::select! {
            biased;
            () = progress.notified() => {
                open.hides_progress = false;
                self.awaits_progress = true;
                open.request_progress();
                Ok(None)
            }
            () = silence::evicted(&self.client.transport, &open.endpoint, &mut open.evictions) => {
                self.open = None;
                Ok(None)
            }
            response = receive(&mut open.responses) => Ok(self.on_response(response?)?.map(Delivery::Events)),
            () = sleep(quiet_limit), if !quiet_limit.is_zero() => {
                open.hides_progress = !self.awaits_progress;
                open.request_progress();
                Ok(None)
            }
        }
    }

    /// Reserves buffer space for a batch. If the buffer is full, closes the stream and waits until half of the buffer
    /// is free. Resuming sooner would reopen the stream for every batch, which costs the server more than sending the
    /// events.
    async fn reserve(&mut self, delivery: &Delivery, buffer: &Arc<Semaphore>) -> OwnedSemaphorePermit {
        let bytes = match delivery {
            Delivery::Events(events) => charged_bytes(events),
            Delivery::Interrupted(_) | Delivery::Resumed => EVENT_BYTES_MIN,
            Delivery::Failed(_) => 0,
        };
        if let Ok(permit) = Arc::clone(buffer).try_acquire_many_owned(bytes as u32) {
            return permit;
        }
        debug!("pausing a watch until the application reads its events");
        self.open = None;
        let wanted = bytes.max(READ_AHEAD_BYTES / 2);
        let permit = Arc::clone(buffer).acquire_many_owned(wanted as u32).await;
        let mut permit = permit.expect("the buffer is never closed");
        drop(permit.split(wanted - bytes));
        permit
    }

    /// Reopens the stream. If the member does not confirm the watch within the call deadline, the next attempt uses
    /// another member.
    async fn reconnect(&mut self) -> Result<(), Stop> {
        let time_limit = self.client.transport.options.call_deadline;
        let endpoint = self.client.transport.route.first();
        timeout(time_limit, self.connect(&endpoint)).await.unwrap_or_else(|_| {
            self.client.transport.route.failed(&endpoint, Failure::Unresponsive);
            Err(Stop::Resume(Error::timeout(time_limit)))
        })
    }

    /// Opens a stream at the next revision and waits for its confirmation.
    async fn connect(&mut self, preferred: &Arc<Endpoint>) -> Result<(), Stop> {
        let began = Instant::now();
        let mut endpoint = Arc::clone(preferred);
        let result = match retry::connected(&self.client.transport, preferred).await {
            Ok(connected) => {
                endpoint = connected;
                let mut evictions = endpoint.health().evictions();
                let transport = self.client.transport.clone();
                let opening = Box::pin(self.open_stream(&endpoint));
                tokio::select! {
                    biased;
                    opened = silence::supervised(&transport, &endpoint, opening) => opened,
                    () = silence::evicted(&transport, &endpoint, &mut evictions) => {
                        let cause = "the member is drained or does not respond".to_owned();
                        return Err(Stop::Resume(Error::Unavailable { cause }));
                    }
                }
            }
            Err(status) => Err(stop_of(&status)),
        };
        match result {
            Ok(open) => {
                if self.awaits_progress {
                    open.request_progress();
                }
                nearest::survey_if_due(&self.client.transport, &endpoint, began);
                quiet::monitor(&self.client.transport, &endpoint);
                self.open = Some(open);
                self.has_renewed_token = false;
                Ok(())
            }
            Err(Stop::Final(error))
                if !self.has_renewed_token && self.client.transport.route.invalidate_token(&error, began) =>
            {
                self.has_renewed_token = true;
                Err(Stop::Resume(error))
            }
            Err(stop) => {
                if let Stop::Resume(error) = &stop {
                    self.client.transport.route.failed(&endpoint, failure_of(error));
                }
                Err(stop)
            }
        }
    }

    async fn open_stream(&mut self, endpoint: &Arc<Endpoint>) -> Result<WatchStream, Stop> {
        let (stream, response) = WatchStream::open(endpoint, self.request.clone(), &self.timeline).await?;
        self.confirm(response.get_ref())?;
        let deadline = self.client.transport.deadline();
        let continues = self.timeline.continues(
            &endpoint.wire,
            &self.request,
            (&self.header, response.metadata()),
            deadline,
        );
        if !continues.await.map_err(|status| stop_of(&status))? {
            warn!(
                endpoint = endpoint.name,
                "cannot resume a watch: the cluster was restored or replaced"
            );
            self.timeline.replaced_at = Some(self.header.revision);
        }
        if let Some(compact_revision) = self.timeline.replaced_at {
            return Err(Stop::Final(Error::Compacted { compact_revision }));
        }
        self.timeline.record(&self.header);
        debug!(
            endpoint = endpoint.name,
            revision = self.request.start_revision,
            "watching"
        );
        Ok(stream)
    }

    fn confirm(&mut self, response: &WatchResponse) -> Result<(), Stop> {
        self.header = response.header.unwrap_or_default();
        check_canceled(response)?;
        if !response.created {
            return Err(Stop::Resume(Error::from_text(
                Code::Internal,
                "the first response does not confirm the watch",
            )));
        }
        if self.request.start_revision == 0 {
            self.request.start_revision = self.header.revision + 1;
        }
        Ok(())
    }

    /// Processes one response. Returns the events of the revisions that it completes, an empty list for a progress
    /// notification, or `None` if there is nothing to deliver.
    fn on_response(&mut self, response: WatchResponse) -> Result<Option<Vec<Event>>, Stop> {
        self.header = response.header.unwrap_or_default();
        check_canceled(&response)?;
        self.timeline.record(&self.header);
        let open = self.open.as_mut().expect("a response comes from an open stream");
        let mut events = std::mem::take(&mut open.unfinished);
        let is_progress = events.is_empty() && response.events.is_empty() && !response.fragment && !response.created;
        events.extend(response.events);
        if response.fragment {
            let last = events.last().map_or(0, revision_of);
            let whole = events.partition_point(|event| revision_of(event) < last);
            open.unfinished = events.split_off(whole);
        }
        let next = &mut self.request.start_revision;
        // Guard against duplicates. `next` is no bound for that: before 3.4.31 and 3.5.13, etcd's response to a
        // progress request can overtake events.
        events.retain(|event| self.timeline.keeps_duplicates || revision_of(event) >= open.event_revision_min);
        match events.last() {
            Some(event) => {
                *next = revision_of(event) + 1;
                open.event_revision_min = *next;
            }
            None if is_progress => *next = (*next).max(self.header.revision + 1),
            None => return Ok(None),
        }
        if !is_progress {
            return Ok(Some(events));
        }
        // Only the response to a progress request has a negative ID.
        let is_expected = if response.watch_id < 0 {
            self.awaits_progress = false;
            !open.hides_progress
        } else {
            self.request.progress_notify
        };
        Ok(is_expected.then_some(events))
    }

    fn abandon_stream(&mut self, error: &Error) {
        if let Some(open) = self.open.take() {
            info!(endpoint = open.endpoint.name, %error, "watch interrupted: resuming");
            self.client.transport.route.failed(&open.endpoint, failure_of(error));
            if open.opened_at.elapsed() >= STABLE_AFTER {
                self.backoff.reset();
            }
        }
    }
}

/// Returns the number of buffer bytes to reserve for a batch. A batch larger than the buffer reserves the whole buffer.
fn charged_bytes(events: &[Event]) -> usize {
    let bytes = events.iter().map(|event| event.encoded_len().max(EVENT_BYTES_MIN));
    bytes.sum::<usize>().clamp(EVENT_BYTES_MIN, READ_AHEAD_BYTES)
}

fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

fn failure_of(error: &Error) -> Failure {
    match error {
        Error::Unavailable { .. } | Error::Timeout { .. } => Failure::Unresponsive,
        Error::Server {
            row: Some(proto::Error::NoLeader),
            ..
        } => Failure::Leaderless,
        _ => Failure::Refused,
    }
}
