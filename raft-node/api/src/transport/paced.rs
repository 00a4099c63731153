//! Gives `h2` its input in batches of at most [`SMALL_FRAMES_PER_POLL`] small frames.
//!
//! `h2` queues every frame that it can read before it returns, and its queue never shrinks. Between two batches,
//! `incoming` empties that queue.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard},
    task::{Context, Poll, ready},
    time::Instant,
};

use bytes::{Buf as _, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{
    authority::{FRAME_HEADER_BYTES, Header, PREFACE},
    connection::Connection,
};
use crate::limits::{SMALL_FRAME_BYTES, SMALL_FRAMES_PER_POLL};

/// An HTTP/2 connection whose reads pause at the end of each batch.
pub(super) struct Paced {
    connection: Connection,
    frames: FrameCounter,
    /// The part of the last read that belongs to later batches.
    held: Bytes,
    pace: Pace,
}

/// A handle to the reads of a [`Paced`] connection, which `h2` owns.
#[derive(Clone)]
pub(super) struct Pace(Arc<Mutex<Reads>>);

struct Reads {
    /// The number of small frames that still fit into the current batch.
    frames_left: usize,
    last_at: Instant,
}

impl Pace {
    pub fn begin_batch(&self) {
        self.reads().frames_left = SMALL_FRAMES_PER_POLL;
    }

    /// Returns when the client last sent anything.
    pub fn read_at(&self) -> Instant {
        self.reads().last_at
    }

    fn reads(&self) -> MutexGuard<'_, Reads> {
        self.0.lock().expect("a panic aborts, so the lock is never poisoned")
    }
}

impl Paced {
    pub fn new(connection: Connection) -> (Self, Pace) {
        let pace = Pace(Arc::new(Mutex::new(Reads {
            frames_left: SMALL_FRAMES_PER_POLL,
            last_at: Instant::now(),
        })));
        let paced = Self {
            connection,
            frames: FrameCounter::default(),
            held: Bytes::new(),
            pace: pace.clone(),
        };
        (paced, pace)
    }
}

impl AsyncRead for Paced {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let mut reads = this.pace.reads();
        if reads.frames_left == 0 {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        if this.held.is_empty() {
            let before = buf.filled().len();
            ready!(Pin::new(&mut this.connection).poll_read(cx, buf))?;
            reads.last_at = Instant::now();
            let end = before + this.frames.count(&buf.filled()[before..], &mut reads.frames_left);
            this.held = Bytes::copy_from_slice(&buf.filled()[end..]);
            buf.set_filled(end);
        } else {
            let held = &this.held[..this.held.len().min(buf.remaining())];
            let passed = this.frames.count(held, &mut reads.frames_left);
            buf.put_slice(&held[..passed]);
            this.held.advance(passed);
            if this.held.is_empty() {
                this.held = Bytes::new();
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Paced {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.connection).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.connection).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.connection.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_shutdown(cx)
    }
}

/// A position among the frames of a connection. Unlike `authority`, it never gives up on its input.
struct FrameCounter {
    /// The number of bytes before the next frame header.
    skipped: usize,
    header: [u8; FRAME_HEADER_BYTES],
    header_bytes: usize,
}

impl Default for FrameCounter {
    fn default() -> Self {
        Self {
            skipped: PREFACE.len(),
            header: [0; FRAME_HEADER_BYTES],
            header_bytes: 0,
        }
    }
}

impl FrameCounter {
    /// Advances through `bytes` until `frames_left` small frames have begun, and returns the number of bytes passed.
    fn count(&mut self, bytes: &[u8], frames_left: &mut usize) -> usize {
        let mut rest = bytes;
        while !rest.is_empty() && *frames_left > 0 {
            let skipped = self.skipped.min(rest.len());
            self.skipped -= skipped;
            rest.advance(skipped);
            let end = FRAME_HEADER_BYTES.min(self.header_bytes + rest.len());
            rest.copy_to_slice(&mut self.header[self.header_bytes..end]);
            self.header_bytes = end;
            if let Some(header) = Header::of(&self.header[..end]) {
                // The limit on streams bounds their last frames.
                *frames_left -= usize::from(header.is_partial_data() && header.data_bytes_min() < SMALL_FRAME_BYTES);
                self.skipped = header.length;
                self.header_bytes = 0;
            }
        }
        bytes.len() - rest.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_ends_at_its_last_small_frame_however_the_input_is_split() {
        let frame = |kind, flags, length: u16| {
            let [high, low] = length.to_be_bytes();
            [&[0, high, low, kind, flags, 0, 0, 0, 1], &vec![0; length.into()][..]].concat()
        };
        let uncounted = [frame(1, 4, 10), frame(0, 1, 10), frame(0, 0, 256), frame(4, 1, 0)].concat();
        let (small, padded) = (frame(0, 0, 255), frame(0, 8, 257));
        let batch = [PREFACE, &small, &uncounted, &padded, &small[..FRAME_HEADER_BYTES]].concat();
        let input = [&batch, &small[FRAME_HEADER_BYTES..], &small].concat();
        for read_bytes in [1, 7, 100, input.len()] {
            let (mut counter, mut frames_left) = (FrameCounter::default(), 3);
            let reads = input.chunks(read_bytes);
            let passed: usize = reads.map(|read| counter.count(read, &mut frames_left)).sum();
            assert_eq!(passed, batch.len(), "reads of {read_bytes} bytes");
        }
    }
}
