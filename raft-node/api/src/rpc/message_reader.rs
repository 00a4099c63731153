//! Reads the messages of a request body, and claims their memory before it is used.
//!
//! ```text
//!   arriving bytes --> decompress, or translate JSON --> estimate the decoded size --> message, with its claim
//! ```
//! A unary request that does not fit is rejected, not delayed. Its unread frames would fill the connection's
//! flow-control window, and the admitted requests on that connection could then never finish. It is charged for the
//! bytes that have arrived, because announcing a size costs a client nothing.
//!
//! A message on a stream cannot be rejected without ending the stream, so it waits for memory first.

use std::{
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{self, Poll, ready},
};

use bytes::Bytes;
use http_body::Body;
use proto::Error;
use tokio::time::{Instant, Sleep, sleep, timeout};
use tonic::{Status, body::Body as AnyBody};

use super::{
    admission::{Account, Claim, Kind, Priority, attach},
    decoded_size::decoded_bytes_within,
    framing::{Framing, inflate},
    grpc_go_errors::larger_than_max,
    json,
    metered_read::Effort,
    table::Rpc,
};
use crate::{
    client_limits::Limit,
    limits::{
        DISCARD_TIMEOUT, END_OF_STREAM_TIMEOUT, GATEWAY_INLINE_BYTES, PARTIAL_REQUEST_BYTES_MAX, PROGRESS_BYTES_MIN,
        SMALL_REQUEST_BYTES_MAX, STALL_CHECKS, STALL_TIMEOUT,
    },
    member::Member,
    transport::incoming::Incoming,
};

/// The source of the request messages: a gRPC client or the JSON gateway.
pub(super) enum RequestBody {
    Grpc(Incoming),
    Json(AnyBody),
}

impl RequestBody {
    /// Polls for the next chunk, or `None` at the end of the request. Trailers count as an empty chunk.
    pub fn poll_data(&mut self, cx: &mut task::Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        let frame = match self {
            Self::Grpc(body) => {
                let frame = ready!(Pin::new(body).poll_frame(cx)).transpose();
                frame.map_err(Status::from_error)
            }
            Self::Json(body) => ready!(Pin::new(body).poll_frame(cx)).transpose(),
        };
        Poll::Ready(frame.map(|frame| frame.map(|frame| frame.into_data().unwrap_or_default())))
    }

    /// Drops chunks until the end of the request.
    pub fn poll_end(&mut self, cx: &mut task::Context<'_>) -> Poll<Result<(), Status>> {
        while ready!(self.poll_data(cx))?.is_some() {}
        Poll::Ready(Ok(()))
    }

    /// Drops what follows the only message of a request, and waits briefly for its end.
    pub async fn skip_rest(&mut self) -> Result<(), Status> {
        let ended = timeout(END_OF_STREAM_TIMEOUT, poll_fn(|cx| self.poll_end(cx))).await;
        ended.unwrap_or(Ok(()))
    }
}

/// The reason why a message could not be read.
pub(super) enum Failure {
    /// The body is malformed or too large, or the client is gone.
    Invalid(Status),
    /// The member does not admit the message.
    Refused(Error),
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        Self::Invalid(status)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Refused(error)
    }
}

/// A request body, and the position in it.
pub(super) struct Input {
    pub body: RequestBody,
    pub framing: Framing,
    /// The rest of the last chunk.
    pub unread: Bytes,
    /// Maximum size of one message.
    pub bytes_max: usize,
}

impl Input {
    /// Reads and drops the rest of a rejected request. An earlier response would reset the stream, and `h2` closes a
    /// connection on which many frames arrive for reset streams. Clients may also report the reset instead of the
    /// status.
    pub async fn discard(mut self) {
        let frames = async {
            // A WebSocket stays open after its request.
            let is_open = |framing: &mut Framing, chunk: Bytes| {
                !framing.is_json()
                    || framing
                        .scan(&chunk, self.bytes_max)
                        .is_ok_and(|scanned| !scanned.is_complete)
            };
            while is_open(&mut self.framing, std::mem::take(&mut self.unread))
                && let Ok(Some(chunk)) = poll_fn(|cx| self.body.poll_data(cx)).await
            {
                self.unread = chunk;
            }
        };
        // The request is rejected either way.
        let _ = timeout(DISCARD_TIMEOUT, frames).await;
    }
}

/// Reads the messages of one request.
pub(super) struct MessageReader<M> {
    member: Arc<M>,
    rpc: Rpc,
    input: Input,
    decoded_bytes_max: usize,
    /// The memory of the current message.
    claim: Claim,
    /// The size of the chunk that `input.unread` keeps in memory, and the claim for it.
    chunk: (usize, Option<Claim>),
}

impl<M: Member> MessageReader<M> {
    pub fn new(member: Arc<M>, rpc: Rpc, input: Input, account: &Account, decoded_bytes_max: usize) -> Self {
        Self {
            member,
            rpc,
            input,
            decoded_bytes_max,
            claim: account.claim(Kind::Requests),
            chunk: (0, None),
        }
    }

    /// Reads the only message of a request. Bytes after it are ignored, and an empty JSON body counts as `{}`.
    pub async fn only(mut self) -> Result<Bytes, Failure> {
        let (is_json, mut progress) = (self.input.framing.is_json(), Progress::default());
        let message = match self.receive(&mut progress).await {
            Ok(Some(message)) => message,
            Ok(None) if is_json => return Ok(Bytes::new()),
            Ok(None) => return Err(Status::internal("Missing request message.").into()),
            Err(Failure::Refused(error)) if !progress.has_stalled => {
                drop(self.claim);
                if !is_json || self.input.framing.check_end().is_err() {
                    self.input.discard().await;
                }
                return Err(error.into());
            }
            Err(failure) => return Err(failure),
        };
        self.input.unread = Bytes::new();
        if !is_json {
            self.input.body.skip_rest().await?;
        }
        self.prepare(message).await
    }

    /// Reads the next message of a stream, or returns `None` at its end.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Failure> {
        let Some(message) = self.receive(&mut Progress::default()).await? else {
            return Ok(None);
        };
        self.keep_chunk()?;
        self.prepare(message).await.map(Some)
    }

    /// Returns the next message as it was sent.
    async fn receive(&mut self, progress: &mut Progress) -> Result<Option<Bytes>, Failure> {
        let mut message = Vec::new();
        loop {
            if self.input.unread.is_empty() {
                let Some(chunk) = self.next_chunk(progress).await? else {
                    self.input.framing.check_end()?;
                    return Ok(None);
                };
                (self.chunk, self.input.unread) = ((chunk.len(), None), chunk);
            }
            let scanned = self.input.framing.scan(&self.input.unread, self.input.bytes_max)?;
            let part = self.input.unread.split_to(scanned.payload.end).slice(scanned.payload);
            let received = message.len() + part.len();
            self.charge(received, scanned.is_complete).await?;
            if self.input.unread.is_empty() {
                (self.chunk, self.input.unread) = ((0, None), Bytes::new());
            }
            // A slice keeps its whole chunk in memory, so only a large message that fills the chunk is not copied.
            let fills_chunk = message.is_empty() && self.input.unread.is_empty() && !self.rpc.has_request_stream();
            if scanned.is_complete && fills_chunk && received > SMALL_REQUEST_BYTES_MAX {
                return Ok(Some(part));
            }
            if let Some(announced) = self
                .input
                .framing
                .announced_bytes()
                .filter(|_| received > message.capacity())
            {
                // End at the exact size, because a key from this message keeps the whole buffer alive.
                message.reserve_exact(announced.min(16 * received) - message.len());
            }
            message.extend_from_slice(&part);
            if scanned.is_complete {
                return Ok(Some(message.into()));
            }
        }
    }

    /// Claims memory for a message of which `received` bytes have arrived.
    async fn charge(&mut self, received: usize, is_complete: bool) -> Result<(), Error> {
        let announced = self.input.framing.announced_bytes();
        let is_small = announced.unwrap_or(received) <= SMALL_REQUEST_BYTES_MAX;
        let is_stream = self.rpc.has_request_stream();
        // A unary gRPC request still has to wait for the end of its body.
        let is_ready = is_complete && (is_stream || announced.is_none());
        if received <= PARTIAL_REQUEST_BYTES_MAX || (is_small && is_ready) {
            return Ok(());
        }
        let priority = if is_small { Priority::High } else { Priority::Normal };
        let Some(announced) = announced.filter(|_| is_stream) else {
            self.claim.grow_or_refuse(received, priority)?;
            if is_stream {
                self.claim.await_client();
            }
            return Ok(());
        };
        if self.claim.try_grow(announced, priority).is_err() {
            self.keep_chunk()?;
            self.claim.grow(announced, priority, self.deadline()).await?;
        }
        // The stream is not polled while its client reads no responses, so only its connection can notice a stall.
        self.claim.await_client();
        Ok(())
    }

    /// Claims memory for a stream's current chunk, which stays in memory until its last message has been read.
    fn keep_chunk(&mut self) -> Result<(), Error> {
        if let (bytes, kept @ None) = &mut self.chunk
            && *bytes > SMALL_REQUEST_BYTES_MAX
        {
            let claim = kept.insert(self.claim.account().claim(Kind::Frames));
            claim.grow_or_refuse(*bytes, Priority::Normal)?;
            claim.await_client();
        }
        Ok(())
    }

    /// Converts a received message to plain protobuf, and claims the memory for decoding it.
    async fn prepare(&mut self, mut message: Bytes) -> Result<Bytes, Failure> {
        if self.claim.bytes() > 0 {
            self.claim = self.claim.take();
        }
        if self.input.framing.is_json() {
            message = Box::pin(self.translate(message)).await?;
        } else if self.input.framing.is_compressed() {
            message = Box::pin(self.decompress(message)).await?;
        }
        let decoded_bytes = decoded_bytes_within(self.rpc, &message, self.decoded_bytes_max);
        self.charge_decoding(message.len(), decoded_bytes).await?;
        let claim = (self.claim.bytes() > 0).then(|| self.claim.take());
        Ok(attach(claim, message))
    }

    /// Sets the claim to the memory of a message and of its decoded form, unless both are small.
    async fn charge_decoding(&mut self, message_bytes: usize, decoded_bytes: usize) -> Result<(), Error> {
        if decoded_bytes > self.decoded_bytes_max {
            Limit::REQUEST_SIZE.record();
            let has_operations = matches!(self.rpc, Rpc::Txn | Rpc::Stream);
            return Err(if has_operations {
                Error::TooManyOps
            } else {
                Error::RequestTooLarge
            });
        }
        let is_small = message_bytes.max(decoded_bytes) <= SMALL_REQUEST_BYTES_MAX;
        let bytes = if is_small { 0 } else { message_bytes + decoded_bytes };
        if bytes > self.claim.bytes() {
            self.claim.grow(bytes, Priority::High, self.deadline()).await?;
        }
        self.claim.set(bytes);
        Ok(())
    }

    async fn decompress(&mut self, compressed: Bytes) -> Result<Bytes, Failure> {
        loop {
            let message = inflate(&compressed, self.input.bytes_max)?;
            let bytes = message.len();
            if bytes <= SMALL_REQUEST_BYTES_MAX {
                return Ok(message.into());
            }
            match self.claim.try_grow(bytes, Priority::Normal) {
                Ok(()) => return Ok(message.into()),
                Err(_) if !self.rpc.has_request_stream() => return Err(Limit::REQUESTS.refuse().into()),
                Err(_) => drop(message),
            }
            self.claim.grow(bytes, Priority::High, self.deadline()).await?;
        }
    }

    async fn translate(&mut self, text: Bytes) -> Result<Bytes, Failure> {
        let (rpc, parsed_bytes) = (self.rpc, self.input.framing.json_bytes());
        // The parsed values and their encoding each take up to 3/4 of the text.
        let copies = if text.len() > SMALL_REQUEST_BYTES_MAX { 2 } else { 1 };
        self.charge_decoding(copies * text.len(), parsed_bytes).await?;
        let message = if text.len() > GATEWAY_INLINE_BYTES {
            let thread = Effort::Scan.claim(self.claim.account(), self.deadline()).await?;
            // The claims go along, because the translation continues if the request is canceled.
            let claim = self.claim.take();
            let translate = move || (json::to_protobuf(rpc, &text), claim, thread);
            let (message, claim, _) = self.member.blocking(translate).await?;
            self.claim = claim;
            message?
        } else {
            json::to_protobuf(rpc, &text)?
        };
        if message.len() > self.input.bytes_max {
            return Err(larger_than_max(message.len(), self.input.bytes_max).into());
        }
        Ok(message)
    }

    /// Returns the next chunk. Fails if a unary request stalls with memory that other requests need.
    async fn next_chunk(&mut self, progress: &mut Progress) -> Result<Option<Bytes>, Failure> {
        let is_checked = self.claim.bytes() > 0 && !self.rpc.has_request_stream();
        poll_fn(|cx| {
            if let Poll::Ready(chunk) = self.input.body.poll_data(cx)? {
                progress.bytes += chunk.as_ref().map_or(0, Bytes::len);
                return Poll::Ready(Ok(chunk));
            }
            if !is_checked {
                return Poll::Pending;
            }
            ready!(progress.poll_stalled(self.claim.account(), cx));
            Poll::Ready(Err(Limit::REQUESTS.refuse().into()))
        })
        .await
    }

    fn deadline(&self) -> Instant {
        Instant::now() + self.member.limits().request_timeout
    }
}

/// The progress of an upload in its current round of [`STALL_CHECKS`] checks.
#[derive(Default)]
struct Progress {
    bytes: usize,
    /// The timer of the next check.
    timer: Option<Pin<Box<Sleep>>>,
    checks: u32,
    /// The member's demands for memory when the round began.
    demands: u64,
    has_stalled: bool,
}

impl Progress {
    /// Resolves if the upload has stalled while other requests were refused. A slow client can take as long as it needs
    /// while its memory is not in demand.
    fn poll_stalled(&mut self, account: &Account, cx: &mut task::Context<'_>) -> Poll<()> {
        while !self.has_stalled {
            let timer = self.timer.get_or_insert_with(|| {
                if self.checks == 0 {
                    (self.bytes, self.demands) = (0, account.demands(Kind::Requests));
                }
                Box::pin(sleep(STALL_TIMEOUT / STALL_CHECKS))
            });
            ready!(timer.as_mut().poll(cx));
            // Count checks instead of time, so that a pause of the member is not held against the client.
            (self.timer, self.checks) = (None, (self.checks + 1) % STALL_CHECKS);
            self.has_stalled =
                self.checks == 0 && self.bytes < PROGRESS_BYTES_MIN && account.demands(Kind::Requests) > self.demands;
        }
        Poll::Ready(())
    }
}
