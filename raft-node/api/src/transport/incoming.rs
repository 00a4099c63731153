//! The body of a request, over either version of HTTP.
//!
//! Flow control bounds the bytes that a handler has not read yet, but `h2` needs about 256 bytes to queue a frame, and a
//! lease renewal has 15. The connection therefore moves each frame out of `h2` when it arrives, and merges the small
//! ones. The client gets its window back only when the handler reads them.
//!
//! ```text
//!   h2 --wakes--> Inbox --lists itself in--> Arrivals, which the connection collects after each read
//!                   \--wakes--> the handler
//! ```

use std::{
    collections::VecDeque,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, Weak},
    task::{Context, Poll, Wake, Waker},
};

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use h2::{Reason, RecvStream};
use http_body::{Body, Frame};
use tonic::codegen::StdError;

use crate::limits::{MERGED_FRAMES_BYTES_MAX, SMALL_FRAME_BYTES};

/// The body of a request.
pub(crate) enum Incoming {
    Http1(hyper::body::Incoming),
    Http2(Http2Body),
}

impl From<hyper::body::Incoming> for Incoming {
    fn from(body: hyper::body::Incoming) -> Self {
        Self::Http1(body)
    }
}

impl Body for Incoming {
    type Data = Bytes;
    type Error = StdError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, StdError>>> {
        match self.get_mut() {
            Self::Http1(body) => Pin::new(body).poll_frame(cx).map_err(Into::into),
            Self::Http2(body) => body.poll_chunk(cx).map_ok(Frame::data).map_err(Into::into),
        }
    }
}

/// The streams of one connection for which `h2` has queued frames.
#[derive(Clone, Default)]
pub(super) struct Arrivals(Arc<Mutex<Vec<Weak<Inbox>>>>);

impl Arrivals {
    /// Returns the body of a new request.
    pub fn open(&self, stream: RecvStream) -> Incoming {
        let input = Input {
            stream,
            unread: Unread::default(),
            end: None,
        };
        let inbox = Arc::new(Inbox {
            input: Mutex::new(Some(input)),
            reader: AtomicWaker::new(),
            arrivals: self.clone(),
        });
        inbox.collect();
        Incoming::Http2(Http2Body(inbox))
    }

    /// Moves all queued frames out of `h2`.
    pub fn collect(&self) {
        let inboxes = std::mem::take(&mut *locked(&self.0));
        for inbox in inboxes.iter().filter_map(Weak::upgrade) {
            inbox.collect();
        }
    }
}

/// The handler's end of an [`Inbox`].
pub(crate) struct Http2Body(Arc<Inbox>);

impl Http2Body {
    fn poll_chunk(&self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, h2::Error>>> {
        let mut input = locked(&self.0.input);
        let input = input.as_mut().expect("the input is taken only on drop");
        if let Some(chunk) = input.read() {
            return Poll::Ready(Some(Ok(chunk)));
        }
        if let Some(end) = &mut input.end {
            return Poll::Ready(std::mem::replace(end, Ok(())).err().map(Err));
        }
        self.0.reader.register(cx.waker());
        Poll::Pending
    }
}

impl Drop for Http2Body {
    /// Returns the window of the unread bytes. Also drops the stream, which holds its inbox as a waker.
    fn drop(&mut self) {
        let input = locked(&self.0.input).take();
        if let Some(mut input) = input {
            while input.read().is_some() {}
        }
    }
}

/// The input of one stream, and the waker by which `h2` announces more.
struct Inbox {
    /// `None` once the handler has dropped the body.
    input: Mutex<Option<Input>>,
    reader: AtomicWaker,
    arrivals: Arrivals,
}

impl Inbox {
    fn collect(self: &Arc<Self>) {
        if let Some(input) = &mut *locked(&self.input) {
            input.collect(&mut Context::from_waker(&Waker::from(Arc::clone(self))));
        }
        self.reader.wake();
    }
}

impl Wake for Inbox {
    /// Only lists the inbox, because `h2` holds its lock.
    fn wake(self: Arc<Self>) {
        locked(&self.arrivals.0).push(Arc::downgrade(&self));
    }
}

struct Input {
    stream: RecvStream,
    unread: Unread,
    /// The outcome that follows the unread bytes, or `None` while the client may send more.
    end: Option<Result<(), h2::Error>>,
}

impl Input {
    fn collect(&mut self, cx: &mut Context<'_>) {
        while self.end.is_none() {
            match self.stream.poll_data(cx) {
                Poll::Ready(Some(Ok(frame))) => self.unread.push(frame),
                Poll::Ready(Some(Err(error))) if error.reason() != Some(Reason::NO_ERROR) => {
                    self.end = Some(Err(error));
                }
                Poll::Ready(_) => {
                    // No handler reads trailers, so free them.
                    let _ = self.stream.poll_trailers(cx);
                    self.end = Some(Ok(()));
                }
                Poll::Pending => return,
            }
        }
    }

    /// Takes the next chunk, and lets the client send that many bytes again.
    fn read(&mut self) -> Option<Bytes> {
        let chunk = self.unread.pop()?;
        // This fails only if the stream is gone, and its window with it.
        let _ = self.stream.flow_control().release_capacity(chunk.len());
        Some(chunk)
    }
}

/// A queue of bytes whose memory does not depend on the size of the frames that brought them.
#[derive(Default)]
struct Unread {
    chunks: VecDeque<Bytes>,
    /// The small frames that follow `chunks`.
    merged: Vec<u8>,
}

impl Unread {
    fn push(&mut self, frame: Bytes) {
        if frame.is_empty() {
            return;
        }
        // Most requests are a single frame, which needs no copy.
        let is_first = self.chunks.is_empty() && self.merged.is_empty();
        let is_merged = frame.len() < SMALL_FRAME_BYTES && !is_first;
        let fits = is_merged && self.merged.len() + frame.len() <= MERGED_FRAMES_BYTES_MAX;
        if !fits && !self.merged.is_empty() {
            let merged = std::mem::take(&mut self.merged).into_boxed_slice();
            self.chunks.push_back(merged.into());
        }
        if is_merged {
            self.merged.extend_from_slice(&frame);
        } else {
            self.chunks.push_back(frame);
        }
    }

    fn pop(&mut self) -> Option<Bytes> {
        let chunk = self.chunks.pop_front();
        if self.chunks.is_empty() {
            // A stream may stay open long after a burst.
            self.chunks.shrink_to(4);
        }
        chunk.or_else(|| (!self.merged.is_empty()).then(|| std::mem::take(&mut self.merged).into()))
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("a panic aborts, so the lock is never poisoned")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_frames_are_merged_and_all_bytes_keep_their_order() {
        let sizes = [vec![1; 2 + MERGED_FRAMES_BYTES_MAX], vec![300, 0, 5, 255]].concat();
        let frames = sizes.iter().enumerate().map(|(at, size)| vec![at as u8; *size]);
        let frames: Vec<_> = frames.collect();
        let mut unread = Unread::default();
        for frame in &frames {
            unread.push(Bytes::copy_from_slice(frame));
        }
        let chunks: Vec<_> = std::iter::from_fn(|| unread.pop()).collect();
        let sizes: Vec<_> = chunks.iter().map(Bytes::len).collect();
        assert_eq!(sizes, [1, MERGED_FRAMES_BYTES_MAX, 1, 300, 260]);
        assert_eq!(chunks.concat(), frames.concat());
    }
}
