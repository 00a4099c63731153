//! A wrapper around a client connection that counts open connections and gRPC traffic. The wrapper sits below HTTP/2,
//! so the byte counts include framing.
//!
//! An idle connection stays open, as in etcd, even before its first byte: pools connect ahead of use, and a close could
//! cross a request. `connections` closes it when its slot is needed. Once a client has begun HTTP/1.1 headers or HTTP/2's
//! preface, it must finish them within [`REQUEST_HEAD_TIMEOUT`].
//!
//! Shutdown uses a lingering close: the server closes its write half first, and closes the socket once the client has
//! closed its own half. A closed socket responds to any incoming bytes, even a window update, with a TCP reset. A
//! client that got the reset before reading its last responses would treat those requests as lost.

use super::authority::{AuthorityFilter, Protocol};
use crate::{
    client_limits::{Limit, LimitUse},
    connections::{Connections, OpenSlot, Slot},
    limits::{LINGER_TIMEOUT, REQUEST_HEAD_TIMEOUT, TCP_KEEPALIVE_IDLE, TCP_KEEPALIVE_INTERVAL, TCP_KEEPALIVE_PROBES},
    rpc::admission::Admission,
};
use hyper_util::server::graceful::Watcher;
use proto::{socket::Socket, stream::Moving};
use rustix::{
    fd::AsFd,
    net::{AddressFamily, getpeername, sockopt},
};
use std::{
    future::{Future, poll_fn},
    io::{self, IoSlice},
    net::SocketAddr,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    task::{Context, Poll, ready},
    time::{Duration, Instant},
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::Notify,
    time::{Sleep, sleep, sleep_until},
};

/// Enables TCP keepalive, so that a client that disappears without closing does not hold its connection permit forever.
fn keep_alive(stream: &impl AsFd) -> io::Result<()> {
    if sockopt::socket_domain(stream)? == AddressFamily::UNIX {
        return Ok(());
    }
    sockopt::set_tcp_keepidle(stream, TCP_KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(stream, TCP_KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(stream, TCP_KEEPALIVE_PROBES)?;
    sockopt::set_socket_keepalive(stream, true)?;
    Ok(())
}

/// Counters for all client connections of a member.
#[derive(Default)]
pub struct Traffic {
    connections: AtomicUsize,
    received_bytes: AtomicU64,
    sent_bytes: AtomicU64,
    limits: Option<(Arc<Connections>, Arc<Admission>)>,
}

impl Traffic {
    pub(super) fn new(connections: &Arc<Connections>, admission: &Arc<Admission>) -> Self {
        Self {
            limits: Some((Arc::clone(connections), Arc::clone(admission))),
            ..Self::default()
        }
    }

    /// Returns the use of the server's limits.
    pub fn limit_uses(&self) -> impl Iterator<Item = LimitUse> {
        let limits = self.limits.iter();
        limits.flat_map(|(connections, admission)| connections.uses().into_iter().chain(admission.uses()))
    }

    /// Returns the number of open connections.
    pub fn connections(&self) -> usize {
        self.connections.load(Ordering::Relaxed)
    }

    /// Returns the bytes received from gRPC clients.
    pub fn received_bytes(&self) -> u64 {
        self.received_bytes.load(Ordering::Relaxed)
    }

    /// Returns the bytes sent to gRPC clients.
    pub fn sent_bytes(&self) -> u64 {
        self.sent_bytes.load(Ordering::Relaxed)
    }
}

/// The slot of one open connection, which is counted in [`Traffic`] until it is dropped.
pub(super) struct ConnectionPermit {
    traffic: Arc<Traffic>,
    pub open: OpenSlot,
}

impl ConnectionPermit {
    pub(super) fn new(traffic: &Arc<Traffic>, open: OpenSlot) -> Self {
        traffic.connections.fetch_add(1, Ordering::Relaxed);
        let traffic = Arc::clone(traffic);
        Self { traffic, open }
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.traffic.connections.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The input that [`Connection::read_ahead`] waits for.
#[derive(Clone, Copy)]
pub(super) enum Received {
    /// Enough bytes to tell HTTP/2 from HTTP/1.1.
    Protocol,
    /// The start of a request, or a PING.
    Request,
}

/// An open client connection and its permit.
pub(crate) struct Connection {
    stream: Socket,
    client: Option<SocketAddr>,
    permit: ConnectionPermit,
    filter: AuthorityFilter,
    /// Runs from the first byte that the server has not responded to, unless the protocol is HTTP/2.
    head_timer: Option<Pin<Box<Sleep>>>,
    head_timeout: Duration,
    /// Fires when a postponed ping is due.
    ping_timer: Option<Pin<Box<Sleep>>>,
    /// Bytes received before the protocol was known.
    uncounted: usize,
    /// Timer that limits the wait for the client to close its half. Set once the server has closed its write half.
    lingering: Option<Pin<Box<Sleep>>>,
    /// Notified at each flush, once [`Self::flushed`] has been called.
    flushed: Option<Arc<Notify>>,
    /// A guard that makes graceful shutdown wait for this connection, even after an upgrade to WebSocket.
    _open: Watcher,
}

impl Connection {
    /// Registers an accepted connection with the calling runtime.
    pub(super) fn new(stream: Moving, permit: ConnectionPermit, open: Watcher) -> io::Result<Self> {
        Self::with_head_timeout(stream, permit, open, REQUEST_HEAD_TIMEOUT)
    }

    fn with_head_timeout(
        stream: Moving,
        permit: ConnectionPermit,
        open: Watcher,
        timeout: Duration,
    ) -> io::Result<Self> {
        let stream = stream.enter()?;
        keep_alive(&stream)?;
        let client = getpeername(&stream).ok().flatten();
        let client = client.and_then(|address| SocketAddr::try_from(address).ok());
        Ok(Self {
            client,
            stream: Socket::new(stream),
            permit,
            filter: AuthorityFilter::default(),
            head_timer: None,
            head_timeout: timeout,
            ping_timer: None,
            uncounted: 0,
            lingering: None,
            flushed: None,
            _open: open,
        })
    }

    /// Returns the client's address, or `None` for a Unix socket.
    pub(super) fn client(&self) -> Option<SocketAddr> {
        self.client
    }

    /// Returns the number of connections that were open when this one arrived.
    pub(super) fn rank(&self) -> usize {
        self.permit.open.rank
    }

    pub(super) fn is_http2(&self) -> bool {
        self.filter.protocol() == Some(Protocol::Grpc)
    }

    pub(crate) fn slot(&self) -> Arc<Slot> {
        Arc::clone(&self.permit.open.slot)
    }

    /// Returns a handle to the socket for the task that drives the connection.
    pub(crate) fn socket(&self) -> Socket {
        self.stream.clone()
    }

    /// Returns a signal whose waiters are woken at each flush.
    pub(super) fn flushed(&mut self) -> Arc<Notify> {
        Arc::clone(self.flushed.get_or_insert_default())
    }

    /// Buffers input until `wanted` has arrived or the client has closed its half. Later reads return the buffered
    /// input. This method is cancel safe.
    pub(super) async fn read_ahead(&mut self, wanted: Received) -> io::Result<()> {
        poll_fn(|cx| {
            while !match wanted {
                Received::Protocol => self.filter.protocol().is_some(),
                Received::Request => self.filter.has_request(),
            } {
                let mut scratch = [0; 4096];
                let mut read = ReadBuf::new(&mut scratch);
                match Pin::new(&mut self.stream).poll_read(cx, &mut read) {
                    Poll::Ready(result) => result?,
                    Poll::Pending => return self.poll_head_timer(cx),
                }
                if read.filled().is_empty() {
                    break;
                }
                self.filter.hold(read.filled());
                self.filter.resume_ping(Instant::now);
                self.count_received(read.filled().len());
            }
            Poll::Ready(Ok(()))
        })
        .await
    }

    fn count_sent(&mut self, sent: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        self.head_timer = None;
        if let (Poll::Ready(Ok(bytes)), Some(Protocol::Grpc)) = (&sent, self.filter.protocol()) {
            self.permit
                .traffic
                .sent_bytes
                .fetch_add(*bytes as u64, Ordering::Relaxed);
        }
        sent
    }

    fn count_received(&mut self, bytes: usize) {
        self.uncounted += bytes;
        if self.is_http2() {
            self.head_timer = None;
            let bytes = std::mem::take(&mut self.uncounted) as u64;
            self.permit.traffic.received_bytes.fetch_add(bytes, Ordering::Relaxed);
        } else if bytes > 0 && self.head_timer.is_none() {
            self.head_timer = Some(Box::pin(sleep(self.head_timeout)));
        }
    }

    /// Resolves once for each postponed ping that becomes due while the client sends nothing.
    fn poll_ping_timer(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(due) = self.filter.ping_due_at() else {
            self.ping_timer = None;
            return Poll::Pending;
        };
        let timer = self.ping_timer.get_or_insert_with(|| Box::pin(sleep_until(due.into())));
        if timer.deadline() != due.into() {
            timer.as_mut().reset(due.into());
        }
        ready!(timer.as_mut().poll(cx));
        self.filter.resume_ping(|| due);
        Poll::Ready(())
    }

    /// Fails if the client's bytes have not become a request in time, and is otherwise pending.
    fn poll_head_timer(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Some(timer) = &mut self.head_timer else {
            return Poll::Pending;
        };
        ready!(timer.as_mut().poll(cx));
        self.head_timer = None;
        if self.permit.open.slot.is_busy() {
            return Poll::Pending;
        }
        Limit::REQUEST_HEADERS.record();
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        while buf.remaining() > 0 && !self.filter.release(buf) {
            match Pin::new(&mut self.stream).poll_read(cx, buf) {
                Poll::Ready(read) => read?,
                Poll::Pending if self.poll_ping_timer(cx).is_ready() => continue,
                Poll::Pending => return self.poll_head_timer(cx),
            }
            let read = buf.filled().len() - before;
            self.filter.inspect(buf, before);
            self.filter.resume_ping(Instant::now);
            self.count_received(read);
            if read == 0 {
                // Deliver buffered bytes before reporting end of stream.
                self.filter.release(buf);
                break;
            }
            if buf.filled().len() > before {
                break;
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let sent = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.count_sent(sent)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let sent = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        self.count_sent(sent)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Some(flushed) = &self.flushed {
            flushed.notify_waiters();
        }
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.lingering.is_none() {
            ready!(Pin::new(&mut this.stream).poll_shutdown(cx))?;
        }
        let until = this.lingering.get_or_insert_with(|| Box::pin(sleep(LINGER_TIMEOUT)));
        let mut scratch = [0; 4096];
        loop {
            let mut unwanted = ReadBuf::new(&mut scratch);
            match Pin::new(&mut this.stream).poll_read(cx, &mut unwanted) {
                Poll::Ready(Ok(())) if !unwanted.filled().is_empty() => {}
                // The client closed its half or the connection failed; either way the shutdown is complete.
                Poll::Ready(_) => return Poll::Ready(Ok(())),
                Poll::Pending => return until.as_mut().poll(cx).map(Ok),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connections::Use;
    use futures_util::FutureExt as _;
    use hyper_util::server::graceful::GracefulShutdown;
    use std::net::TcpListener;
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        runtime::Builder,
    };

    fn pair(timeout: Duration) -> (std::net::TcpStream, Connection, Arc<Traffic>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (stream, _) = listener.accept().unwrap();
        stream.set_nonblocking(true).unwrap();
        let traffic = Arc::new(Traffic::default());
        let permit = ConnectionPermit::new(&traffic, Connections::for_probes(1).open(None).now_or_never().unwrap());
        (
            client,
            Connection::with_head_timeout(stream.into(), permit, GracefulShutdown::new().watcher(), timeout).unwrap(),
            traffic,
        )
    }

    #[test]
    fn connection_times_out_only_within_the_head_of_a_request() {
        const PREFACE: &str = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
        const REQUEST: &str = "GET /metrics HTTP/1.1\r\n\r\n";
        const LIMIT: Duration = Duration::from_millis(50);
        // A request that gets its response, the bytes after it, whether a request is open, and whether a read times out.
        let cases = [
            ("", "", false, false),
            ("", &PREFACE[..10], false, true),
            ("", PREFACE, false, false),
            ("", &REQUEST[..10], false, true),
            ("", REQUEST, true, false),
            (REQUEST, "", false, false),
            (REQUEST, &REQUEST[..10], false, true),
        ];
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            for (served, sent, is_open, times_out) in cases {
                let (mut client, mut connection, traffic) = pair(LIMIT);
                io::Write::write_all(&mut client, served.as_bytes()).unwrap();
                connection.read_exact(&mut vec![0; served.len()]).await.unwrap();
                connection.write_all(served.as_bytes()).await.unwrap();
                io::Write::write_all(&mut client, sent.as_bytes()).unwrap();
                let _request = is_open.then(|| connection.slot().charge(Use::Requests, 1));
                let wait = if times_out { 600 * LIMIT } else { 4 * LIMIT };
                let read = tokio::time::timeout(wait, connection.read_exact(&mut [0; 100])).await;
                let error = read.ok().map(|read| read.unwrap_err().kind());
                assert_eq!(
                    error,
                    times_out.then_some(io::ErrorKind::TimedOut),
                    "{served:?} {sent:?}"
                );
                assert_eq!(traffic.received_bytes(), if sent == PREFACE { 24 } else { 0 });
                drop(connection);
                assert_eq!(traffic.connections(), 0);
            }
        });
    }

    #[test]
    fn tcp_keepalive_is_enabled() {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            keep_alive(&client).unwrap();
            assert!(sockopt::socket_keepalive(&client).unwrap());
            assert_eq!(sockopt::tcp_keepidle(&client).unwrap(), TCP_KEEPALIVE_IDLE);
        });
    }
}
