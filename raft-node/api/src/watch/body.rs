//! The response body of a watch stream. tonic's body copies each message into a per-stream buffer. `WatchBody` instead
//! passes shared events to HTTP/2 by reference, so 10,000 stalled clients share one copy of each event.
//!
//! The server polls for a chunk only after flow control has admitted the previous chunk. A stalled client therefore
//! costs 2 small chunks plus the events in its outbox. Small messages are copied into one chunk if the client's library
//! can read that, because sending a separate frame costs more than the copy.

use crate::rpc::{
    lazy_stream::{LazyStream, Source},
    response_body::trailers,
};
use bytes::Bytes;
use dipper_watch::{Chunk, Chunks, Encodings, EventsResponse, Packing};
use host::resources::memory::MemoryBudget;
use http_body::Frame;
use std::{
    collections::VecDeque,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};
use tokio_stream::Stream;
use tonic::{Status, codegen::Body};

/// The responses of one stream, followed by its status.
pub struct WatchBody<S: Source<Item = VecDeque<EventsResponse>>> {
    source: LazyStream<S>,
    chunks: Chunks,
    encodings: Arc<Encodings>,
    memory: MemoryBudget,
    /// The final status, which is sent after all responses.
    status: Option<Status>,
    has_ended: bool,
}

impl<S: Source<Item = VecDeque<EventsResponse>>> WatchBody<S> {
    /// Creates a body that sends the responses of `source`.
    pub fn new(source: S, packing: Packing, encodings: Arc<Encodings>, memory: MemoryBudget) -> Self {
        Self {
            source: LazyStream::new(source),
            chunks: Chunks::new(packing),
            encodings,
            memory,
            status: None,
            has_ended: false,
        }
    }

    fn frame(&self, chunk: Chunk) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let bytes = match chunk {
            Chunk::Copied(copied) => self.encodings.copied(copied),
            Chunk::Shared(shared) => shared,
        };
        Poll::Ready(Some(Ok(Frame::data(bytes))))
    }
}

impl<S: Source<Item = VecDeque<EventsResponse>>> Body for WatchBody<S> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        if this.has_ended {
            return Poll::Ready(None);
        }
        while this.status.is_none() {
            match this
                .chunks
                .next_full(this.encodings.chunk_bytes(this.memory.response_bytes()))
            {
                Ok(Some(chunk)) => return this.frame(chunk),
                Ok(None) => {}
                Err(status) => {
                    this.status = Some(status);
                    break;
                }
            }
            match Pin::new(&mut this.source).poll_next(cx) {
                Poll::Ready(Some(Ok(replies))) => this.chunks.extend(replies),
                Poll::Ready(Some(Err(status))) => this.status = Some(status),
                Poll::Ready(None) => this.status = Some(Status::ok("")),
                Poll::Pending => {
                    return match this.chunks.rest() {
                        Some(chunk) => this.frame(chunk),
                        None => Poll::Pending,
                    };
                }
            }
        }
        if let Some(chunk) = this.chunks.rest() {
            return this.frame(chunk);
        }
        this.has_ended = true;
        let status = this.status.take().unwrap_or_else(|| Status::ok(""));
        Poll::Ready(Some(trailers(&status)))
    }

    fn is_end_stream(&self) -> bool {
        self.has_ended
    }
}
