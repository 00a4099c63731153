//! A listener that limits its open connections, because they compete with the store for file descriptors. Excess
//! connections are closed immediately, and connections that never send anything are closed after a timeout.

use std::{
    future::Future as _,
    io,
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use proto::stream::Stream;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{TcpListener, TcpStream},
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
    task::JoinSet,
    time::{Sleep, sleep},
};

use crate::{
    limits::{ACCEPT_PAUSE, FIRST_BYTES_TIMEOUT, METRICS_CONNECTIONS_MAX},
    tls::{Acceptor, Listener},
};

/// A listener with a limit on open connections.
pub struct BoundedListener {
    address: SocketAddr,
    arrivals: mpsc::Receiver<(Connection, SocketAddr)>,
    /// The accept task, aborted on drop.
    _accepting: JoinSet<()>,
}

/// An accepted connection and its permit.
pub struct Connection {
    stream: Stream,
    /// Timer that closes the connection if the client sends nothing in time.
    first_bytes_timer: Option<Pin<Box<Sleep>>>,
    _permit: OwnedSemaphorePermit,
}

impl BoundedListener {
    pub fn new(
        Listener {
            socket: listener,
            acceptor,
        }: Listener,
    ) -> io::Result<Self> {
        listener.set_nonblocking(true)?;
        let listener = TcpListener::from_std(listener)?;
        let (arrived, arrivals) = mpsc::channel(METRICS_CONNECTIONS_MAX);
        let address = listener.local_addr()?;
        let mut accepting = JoinSet::new();
        accepting.spawn(accept(listener, Arc::new(acceptor), arrived));
        Ok(Self {
            address,
            arrivals,
            _accepting: accepting,
        })
    }
}

async fn accept(listener: TcpListener, acceptor: Arc<Acceptor>, arrived: mpsc::Sender<(Connection, SocketAddr)>) {
    let permits = Arc::new(Semaphore::new(METRICS_CONNECTIONS_MAX));
    loop {
        match (listener.accept().await, Arc::clone(&permits).try_acquire_owned()) {
            (Ok((stream, address)), Ok(permit)) => {
                let (acceptor, arrived) = (Arc::clone(&acceptor), arrived.clone());
                // Spawn a task, so that a slow handshake does not delay other connections.
                tokio::spawn(async move {
                    if let Ok(connection) = admit(&acceptor, stream, permit).await {
                        drop(arrived.send((connection, address)).await);
                    }
                });
            }
            (Ok(_), Err(_)) => {}
            (Err(_), _) => sleep(ACCEPT_PAUSE).await,
        }
    }
}

async fn admit(acceptor: &Acceptor, stream: TcpStream, permit: OwnedSemaphorePermit) -> io::Result<Connection> {
    Ok(Connection {
        stream: acceptor.admit_here(stream).await?,
        first_bytes_timer: Some(Box::pin(sleep(FIRST_BYTES_TIMEOUT))),
        _permit: permit,
    })
}

impl axum::serve::Listener for BoundedListener {
    type Io = Connection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Connection, SocketAddr) {
        match self.arrivals.recv().await {
            Some(arrival) => arrival,
            // The channel closes only during shutdown.
            None => std::future::pending().await,
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.stream).poll_read(cx, buf);
        match &mut self.first_bytes_timer {
            Some(until) if read.is_pending() => until.as_mut().poll(cx).map(|()| Err(io::ErrorKind::TimedOut.into())),
            _ => {
                self.first_bytes_timer = None;
                read
            }
        }
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
