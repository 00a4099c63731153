//! A single stream type for plaintext and TLS connections over TCP.
//!
//! TLS handshakes run on a dedicated thread, so a connection must be able to move between tokio runtimes.

use std::{
    io::{self, IoSlice, Read, Write},
    net::SocketAddr,
    os::fd::{AsFd, BorrowedFd},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use rustls::{StreamOwned, pki_types::CertificateDer};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};
use tokio_rustls::TlsStream;

use crate::cutoff::{Blocking, Cutoff, Direction};

/// A plaintext or TLS connection.
#[derive(Debug)]
pub enum Stream {
    /// A plaintext connection.
    Plain(Tcp),
    /// A TLS connection.
    Tls(Box<TlsStream<Tcp>>),
}

/// The TCP socket underlying a [`Stream`].
#[derive(Debug)]
pub struct Tcp {
    socket: Registration,
    cutoff: Option<Arc<Cutoff>>,
}

#[derive(Debug)]
enum Registration {
    Attached(TcpStream),
    Detached(std::net::TcpStream),
    /// Moving the socket between runtimes failed.
    Lost,
}

/// A [`Stream`] that is detached from any runtime, so that it can move to another.
#[derive(Debug)]
pub struct Moving(Stream);

/// A blocking, bidirectional byte stream.
pub trait Duplex: Read + Write + Send {}

impl<T: Read + Write + Send> Duplex for T {}

impl Tcp {
    fn new(socket: Registration) -> Self {
        Self { socket, cutoff: None }
    }

    fn leave(&mut self) -> io::Result<()> {
        self.socket = match std::mem::replace(&mut self.socket, Registration::Lost) {
            Registration::Attached(stream) => Registration::Detached(stream.into_std()?),
            other => other,
        };
        Ok(())
    }

    fn enter(&mut self) -> io::Result<()> {
        self.socket = match std::mem::replace(&mut self.socket, Registration::Lost) {
            Registration::Detached(stream) => Registration::Attached(TcpStream::from_std(stream)?),
            other => other,
        };
        Ok(())
    }

    fn into_blocking(mut self) -> io::Result<Blocking> {
        self.leave()?;
        let cutoff = self.cutoff;
        match self.socket {
            Registration::Detached(socket) => socket.set_nonblocking(false).map(|()| Blocking { socket, cutoff }),
            _ => Err(io::ErrorKind::NotConnected.into()),
        }
    }

    fn poll<T>(
        &mut self,
        direction: Direction,
        cx: &mut Context<'_>,
        io: impl FnOnce(Pin<&mut TcpStream>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let Registration::Attached(socket) = &mut self.socket else {
            return Poll::Ready(Err(io::ErrorKind::NotConnected.into()));
        };
        match &self.cutoff {
            Some(cutoff) => cutoff.poll(direction, cx, |cx| io(Pin::new(socket), cx)),
            None => io(Pin::new(socket), cx),
        }
    }
}

impl From<TcpStream> for Tcp {
    fn from(stream: TcpStream) -> Self {
        Self::new(Registration::Attached(stream))
    }
}

impl From<TcpStream> for Stream {
    fn from(stream: TcpStream) -> Self {
        Self::Plain(stream.into())
    }
}

impl From<std::net::TcpStream> for Moving {
    fn from(stream: std::net::TcpStream) -> Self {
        Self(Stream::Plain(Tcp::new(Registration::Detached(stream))))
    }
}

impl Stream {
    /// Wraps a TLS stream whose handshake is complete.
    pub fn tls(stream: impl Into<TlsStream<Tcp>>) -> Self {
        Self::Tls(Box::new(stream.into()))
    }

    /// Detaches the stream from its runtime. Reattach it with [`Moving::enter`].
    pub fn leave(mut self) -> io::Result<Moving> {
        self.tcp_mut().leave()?;
        Ok(Moving(self))
    }

    /// Returns the TCP stream of a plaintext connection, or `Err(self)` otherwise.
    pub fn into_plain(self) -> Result<TcpStream, Self> {
        match self {
            Self::Plain(Tcp {
                socket: Registration::Attached(stream),
                cutoff: None,
            }) => Ok(stream),
            other => Err(other),
        }
    }

    /// Converts to a blocking stream. Also returns a second handle to the socket, for setting timeouts and for shutting
    /// it down from another thread.
    pub fn into_blocking(self) -> io::Result<(Box<dyn Duplex>, std::net::TcpStream)> {
        let of = |tcp: Tcp| {
            let stream = tcp.into_blocking()?;
            let handle = stream.socket.try_clone()?;
            io::Result::Ok((stream, handle))
        };
        Ok(match self {
            Self::Plain(tcp) => {
                let (stream, handle) = of(tcp)?;
                (Box::new(stream), handle)
            }
            Self::Tls(stream) => match *stream {
                TlsStream::Client(stream) => {
                    let (tcp, session) = stream.into_inner();
                    let (stream, handle) = of(tcp)?;
                    (Box::new(StreamOwned::new(session, stream)), handle)
                }
                TlsStream::Server(stream) => {
                    let (tcp, session) = stream.into_inner();
                    let (stream, handle) = of(tcp)?;
                    (Box::new(StreamOwned::new(session, stream)), handle)
                }
            },
        })
    }

    /// Returns the peer's certificate chain, leaf first. Empty if the peer presented none.
    pub fn certificates(&self) -> &[CertificateDer<'static>] {
        match self {
            Self::Plain(_) => &[],
            Self::Tls(stream) => stream.get_ref().1.peer_certificates().unwrap_or_default(),
        }
    }

    /// Returns the switch that ends this connection. The stream owns it.
    pub fn cutoff(&mut self) -> &Arc<Cutoff> {
        self.tcp_mut().cutoff.get_or_insert_default()
    }

    /// Returns the peer's address.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        match &self.tcp().socket {
            Registration::Attached(stream) => stream.peer_addr(),
            Registration::Detached(stream) => stream.peer_addr(),
            Registration::Lost => Err(io::ErrorKind::NotConnected.into()),
        }
    }

    fn tcp(&self) -> &Tcp {
        match self {
            Self::Plain(tcp) => tcp,
            Self::Tls(stream) => stream.get_ref().0,
        }
    }

    fn tcp_mut(&mut self) -> &mut Tcp {
        match self {
            Self::Plain(tcp) => tcp,
            Self::Tls(stream) => stream.get_mut().0,
        }
    }
}

impl Moving {
    /// Attaches the stream to the current runtime.
    pub fn enter(mut self) -> io::Result<Stream> {
        self.0.tcp_mut().enter()?;
        Ok(self.0)
    }
}

/// Gives access to socket options.
impl AsFd for Stream {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match &self.tcp().socket {
            Registration::Attached(stream) => stream.as_fd(),
            Registration::Detached(stream) => stream.as_fd(),
            Registration::Lost => unreachable!("a stream is dropped when moving it fails"),
        }
    }
}

impl AsyncRead for Tcp {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.poll(Direction::Read, cx, |socket, cx| socket.poll_read(cx, buf))
    }
}

impl AsyncWrite for Tcp {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll(Direction::Write, cx, |socket, cx| socket.poll_write(cx, buf))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll(Direction::Write, cx, |socket, cx| socket.poll_write_vectored(cx, bufs))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll(Direction::Write, cx, AsyncWrite::poll_shutdown)
    }
}

impl AsyncRead for Stream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(tcp) => Pin::new(tcp).poll_read(cx, buf),
            Self::Tls(stream) => Pin::new(stream).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(tcp) => Pin::new(tcp).poll_write(cx, buf),
            Self::Tls(stream) => Pin::new(stream).poll_write(cx, buf),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(tcp) => Pin::new(tcp).poll_write_vectored(cx, bufs),
            Self::Tls(stream) => Pin::new(stream).poll_write_vectored(cx, bufs),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// Flushes the stream. This is required with TLS, which may still be buffering written data.
    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(tcp) => Pin::new(tcp).poll_flush(cx),
            Self::Tls(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(tcp) => Pin::new(tcp).poll_shutdown(cx),
            Self::Tls(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }
}
