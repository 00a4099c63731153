//! A socket that coalesces all writes from one poll of an HTTP/2 connection into one system call.
//!
//! `h2` writes each frame larger than a few hundred bytes separately. Under load, a connection has about ten messages
//! ready at once, and a separate system call, packet and wakeup per message would cost as much CPU as all HTTP/2
//! processing.
//!
//! ```text
//!   small frames:   frame, frame, frame -> buffer; one write after the poll
//!   a large frame:  flush the buffer, then write the frame without copying it
//! ```
//! A blocked socket applies backpressure, so at most [`BUFFER_BYTES_MAX`] are buffered for a peer that does not read.

use std::{
    future::Future,
    io::{self, IoSlice},
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, ready},
};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::stream::Stream;

/// Maximum buffered bytes, enough for tens of small requests. Copying more would cost more than a system call.
const BUFFER_BYTES_MAX: usize = 16 << 10;
/// Writes of at least this size bypass the buffer.
const LARGE_BYTES: usize = 4 << 10;

/// A connection that buffers small writes. The future that writes to it must be wrapped with [`Socket::drive`].
#[derive(Clone, Debug)]
pub struct Socket(Arc<Mutex<Buffered>>);

#[derive(Debug)]
struct Buffered {
    stream: Stream,
    bytes: Vec<u8>,
    /// Number of buffered bytes already written.
    sent: usize,
    /// Whether the last flush was incomplete.
    is_blocked: bool,
    /// See [`Socket::transferred_bytes`].
    transferred_bytes: usize,
}

impl Buffered {
    fn send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.is_blocked = true;
        while self.sent < self.bytes.len() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &self.bytes[self.sent..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                sent => {
                    self.sent += sent;
                    self.transferred_bytes += sent;
                }
            }
        }
        // Flush the stream too, because the TLS layer may still buffer some of the data.
        ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
        // Free the buffer, because thousands of connections may be open while few are writing.
        (self.bytes, self.sent, self.is_blocked) = (Vec::new(), 0, false);
        Poll::Ready(Ok(()))
    }
}

impl Socket {
    /// Wraps a connection.
    pub fn new(stream: impl Into<Stream>) -> Self {
        Self(Arc::new(Mutex::new(Buffered {
            stream: stream.into(),
            bytes: Vec::new(),
            sent: 0,
            is_blocked: false,
            transferred_bytes: 0,
        })))
    }

    /// Returns the number of bytes that have been read and written so far.
    pub fn transferred_bytes(&self) -> usize {
        self.buffered().transferred_bytes
    }

    /// Calls `inspect` with the connection, for access to its socket options.
    pub fn with_stream<T>(&self, inspect: impl FnOnce(&Stream) -> T) -> T {
        inspect(&self.buffered().stream)
    }

    /// Wraps the future that uses this socket, so that the buffer is flushed after every poll.
    pub fn drive<F: Future>(&self, connection: F) -> Driven<F> {
        Driven {
            connection: Box::pin(connection),
            socket: self.clone(),
        }
    }

    fn buffered(&self) -> MutexGuard<'_, Buffered> {
        // Only one task takes this lock, and the state is always consistent, so poisoning is harmless.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl AsyncRead for Socket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let (mut buffered, before) = (self.buffered(), buf.filled().len());
        let read = Pin::new(&mut buffered.stream).poll_read(cx, buf);
        buffered.transferred_bytes += buf.filled().len() - before;
        read
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let bytes = bufs.iter().map(|buf| buf.len()).sum::<usize>();
        let mut buffered = self.buffered();
        if buffered.is_blocked || bytes >= LARGE_BYTES || buffered.bytes.len() + bytes > BUFFER_BYTES_MAX {
            ready!(buffered.send(cx))?;
        }
        if bytes >= LARGE_BYTES {
            let sent = ready!(Pin::new(&mut buffered.stream).poll_write_vectored(cx, bufs))?;
            buffered.transferred_bytes += sent;
            return Poll::Ready(Ok(sent));
        }
        for buf in bufs {
            buffered.bytes.extend_from_slice(buf);
        }
        Poll::Ready(Ok(bytes))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// Does nothing, because [`Driven`] flushes after the current poll.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut buffered = self.buffered();
        ready!(buffered.send(cx))?;
        Pin::new(&mut buffered.stream).poll_shutdown(cx)
    }
}

/// The future returned by [`Socket::drive`].
pub struct Driven<F> {
    connection: Pin<Box<F>>,
    socket: Socket,
}

impl<F: Future> Future for Driven<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let end = self.connection.as_mut().poll(cx);
        if end.is_pending() {
            // Ignore a write error here. The connection's next read reports the failure.
            let _ = self.socket.buffered().send(cx);
        }
        end
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{future::poll_fn, io::Read};
    use tokio::net::TcpStream;

    #[test]
    fn small_writes_are_buffered_and_stay_in_order() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.expect("a runtime");
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("its address");
        let stream = runtime.block_on(TcpStream::connect(address)).expect("a connection");
        let (mut other, _) = listener.accept().expect("an incoming connection");
        let socket = Socket::new(stream);
        let mut end = socket.clone();
        let mut polls = 0;
        let other_sees = other.try_clone().expect("a second handle");
        let connection = poll_fn(move |cx| {
            polls += 1;
            if polls > 1 {
                return Pin::new(&mut end)
                    .poll_shutdown(cx)
                    .map(|done| done.expect("a clean shutdown"));
            }
            for size in [3, 5, LARGE_BYTES, 7] {
                let written = Pin::new(&mut end).poll_write(cx, &vec![size as u8; size]);
                assert!(matches!(written, Poll::Ready(Ok(bytes)) if bytes == size));
                if size < LARGE_BYTES && size != 7 {
                    other_sees.set_nonblocking(true).expect("a socket");
                    let seen = other_sees.peek(&mut [0; 16]).map_err(|error| error.kind());
                    assert_eq!(seen, Err(io::ErrorKind::WouldBlock), "sent before the poll was over");
                }
            }
            cx.waker().wake_by_ref();
            Poll::Pending
        });
        runtime.block_on(socket.drive(connection));
        other.set_nonblocking(false).expect("a socket");
        let mut received = Vec::new();
        other.read_to_end(&mut received).expect("a read to EOF");
        let expected: Vec<u8> = [3, 5, LARGE_BYTES, 7]
            .iter()
            .flat_map(|size| vec![*size as u8; *size])
            .collect();
        assert_eq!(received, expected);
    }
}
