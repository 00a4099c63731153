//! A wrapper around a client connection that counts open connections and gRPC traffic. The wrapper sits below HTTP/2,
//! so the byte counts include framing.
//!
//! A connection whose protocol is still unknown after [`FIRST_BYTES_TIMEOUT`] is closed.
//!
//! Shutdown uses a lingering close: the server closes its write half first, and closes the socket once the client has
//! closed its own half. A closed socket responds to any incoming bytes, even a window update, with a TCP reset. A
//! client that got the reset before reading its last responses would treat those requests as lost.

use super::authority::{AuthorityFilter, Protocol};
use crate::{
    client_limits::LimitUse,
    connections::{Connections, OpenSlot, Slot},
    limits::{FIRST_BYTES_TIMEOUT, LINGER_TIMEOUT, TCP_KEEPALIVE_IDLE, TCP_KEEPALIVE_INTERVAL, TCP_KEEPALIVE_PROBES},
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
    time::{Sleep, sleep},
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
    /// Fires if the client does not identify its protocol in time.
    first_bytes_timer: Option<Pin<Box<Sleep>>>,
    /// Bytes received before the protocol was known.
    uncounted: usize,
    /// Timer that limits the wait for the client to close its half. Set once the server has closed its write half.
    lingering: Option<Pin<Box<Sleep>>>,
    /// A guard that makes graceful shutdown wait for this connection, even after an upgrade to WebSocket.
    _open: Watcher,
}

impl Connection {
    /// Registers an accepted connection with the calling runtime.
    pub(super) fn new(stream: Moving, permit: ConnectionPermit, open: Watcher) -> io::Result<Self> {
        Self::with_first_bytes_timeout(stream, permit, open, FIRST_BYTES_TIMEOUT)
    }

    fn with_first_bytes_timeout(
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
            first_bytes_timer: Some(Box::pin(sleep(timeout))),
            uncounted: 0,
            lingering: None,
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
                    Poll::Pending => return self.poll_first_bytes_timer(cx),
                }
                if read.filled().is_empty() {
                    break;
                }
                self.filter.hold(read.filled());
                self.count_received(read.filled().len());
            }
            Poll::Ready(Ok(()))
        })
        .await
    }

    fn count_sent(&self, sent: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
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
        let protocol = self.filter.protocol();
        if protocol.is_some() {
            self.first_bytes_timer = None;
        }
        if protocol == Some(Protocol::Grpc) {
            let bytes = std::mem::take(&mut self.uncounted) as u64;
            self.permit.traffic.received_bytes.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    fn poll_first_bytes_timer(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.first_bytes_timer {
            Some(until) => until.as_mut().poll(cx).map(|()| Err(io::ErrorKind::TimedOut.into())),
            None => Poll::Pending,
        }
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        while buf.remaining() > 0 && !self.filter.release(buf) {
            match Pin::new(&mut self.stream).poll_read(cx, buf) {
                Poll::Ready(read) => read?,
                Poll::Pending => return self.poll_first_bytes_timer(cx),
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
    use futures_util::FutureExt as _;
    use hyper_util::server::graceful::GracefulShutdown;
    use std::net::TcpListener;
    use tokio::{io::AsyncReadExt as _, runtime::Builder};

    fn pair(timeout: Duration) -> (std::net::TcpStream, Connection, Arc<Traffic>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (stream, _) = listener.accept().unwrap();
        stream.set_nonblocking(true).unwrap();
        let traffic = Arc::new(Traffic::default());
        let permit = ConnectionPermit::new(&traffic, Connections::for_probes(1).open(None).now_or_never().unwrap());
        (
            client,
            Connection::with_first_bytes_timeout(stream.into(), permit, GracefulShutdown::new().watcher(), timeout)
                .unwrap(),
            traffic,
        )
    }

    #[test]
    fn connection_times_out_only_if_the_client_has_never_sent_a_byte() {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let silence = Duration::from_millis(50);
            let (_silent, mut connection, traffic) = pair(silence);
            let began = Instant::now();
            let error = connection.read_u8().await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::TimedOut);
            assert!(began.elapsed() >= silence);
            drop(connection);
            assert_eq!(traffic.connections(), 0);

            let (mut client, mut connection, traffic) = pair(silence);
            io::Write::write_all(&mut client, b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").unwrap();
            assert_eq!(connection.read_u8().await.unwrap(), b'P');
            let mut rest = [0; 24];
            let more = tokio::time::timeout(4 * silence, connection.read_exact(&mut rest)).await;
            assert!(more.is_err(), "an idle gRPC connection must stay open");
            assert_eq!(traffic.received_bytes(), 24);

            let (mut client, mut connection, traffic) = pair(silence);
            io::Write::write_all(&mut client, b"GET /metrics HTTP/1.1\r\n\r\n").unwrap();
            assert_eq!(connection.read_u8().await.unwrap(), b'G');
            assert_eq!(traffic.received_bytes(), 0, "a scrape must not count as gRPC traffic");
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
