//! Opens a connection to an endpoint: name resolution, then the TCP, TLS and HTTP/2 handshakes.
//!
//! The addresses of a name race each other with staggered starts, as in Happy Eyeballs (RFC 8305). The race includes
//! all handshakes, because the kernel accepts TCP connections for a member that hangs.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt, stream::FuturesUnordered};
use h2::{
    Ping, PingPong, Reason,
    client::{Builder, SendRequest},
};
use proto::{socket::Socket, stream::Stream};
use tokio::{
    task::AbortHandle,
    time::{Instant, sleep, timeout},
};
use tracing::{debug, warn};

use crate::{
    ConnectOptions,
    transport::{
        address::{Address, Target},
        health::{Health, Observed},
        keepalive::{CloseGuard, State, keep_alive},
        tls::Tls,
    },
};

/// Maximum size of a received frame. With the default of 16 KiB, a 10 MB response takes 600 reads and 600 writes.
const FRAME_BYTES_MAX: u32 = 1 << 20;
/// HTTP/2 receive windows, per stream and per connection.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;

/// Shortest timeout of a connection attempt. It allows for the TCP and TLS handshakes at a round-trip time of 1 s.
const CONNECT_TIMEOUT_MIN: Duration = Duration::from_secs(3);
/// Head start of each address of a name over the next one.
const ADDRESS_STAGGER: Duration = Duration::from_millis(250);

/// An established connection. Dropping it closes the connection once its calls have ended.
#[derive(Debug)]
pub(super) struct Connection {
    pub sender: SendRequest<Bytes>,
    pub state: Arc<State>,
    pub task: AbortHandle,
    pub target: Target,
    pub opened_at: Instant,
    pub round_trip: Duration,
}

/// The settings of all connections to one endpoint.
#[derive(Debug)]
pub(super) struct Dialer {
    pub address: Address,
    pub tls: Option<Tls>,
    pub health: Arc<Health>,
    options: ConnectOptions,
    /// Multiplier of the keepalive interval. It doubles whenever the server complains about too many pings.
    keepalive_factor: Arc<AtomicU32>,
}

impl Dialer {
    pub fn new(address: Address, tls: Option<Tls>, options: &ConnectOptions) -> Self {
        Self {
            address,
            tls,
            health: Arc::new(Health::new()),
            options: options.clone(),
            keepalive_factor: Arc::new(AtomicU32::new(1)),
        }
    }

    /// Connects to the first of `targets` that responds. `previous` is tried last, because its connection may have
    /// been given up for a reason that no handshake shows, such as a member without a leader.
    pub async fn dial_any(&self, mut targets: Vec<Target>, previous: Option<&Target>) -> io::Result<Connection> {
        if let Some(at) = targets.iter().position(|target| Some(target) == previous) {
            targets.rotate_left(at + 1);
        }
        let mut targets = targets.into_iter();
        let mut attempts = FuturesUnordered::new();
        let mut failure: Option<io::Error> = None;
        loop {
            attempts.extend(targets.next().map(|target| self.dial(target)));
            tokio::select! {
                attempt = attempts.next() => match attempt {
                    Some(Ok(connection)) => return Ok(connection),
                    // A refusal at one address must not hide a bad certificate at another.
                    Some(Err(error)) if failure.is_some() && is_absent(&error) => {}
                    Some(Err(error)) => failure = Some(error),
                    None => return Err(failure.unwrap_or_else(|| io::Error::other("the name has no address"))),
                },
                () = sleep(ADDRESS_STAGGER), if targets.len() > 0 => {}
            }
        }
    }

    pub async fn dial(&self, target: Target) -> io::Result<Connection> {
        let time_limit = self.options.connect_timeout.max(CONNECT_TIMEOUT_MIN);
        let state = Arc::new(State::new());
        let connecting = timeout(time_limit, async {
            let stream = target.connect().await?;
            let stream = match &self.tls {
                Some(tls) => tls.connect(stream, &self.address.host()).await?,
                None => Stream::from(stream),
            };
            let socket = Socket::new(stream);
            let connection = Builder::new()
                .enable_push(false)
                .max_frame_size(FRAME_BYTES_MAX)
                .initial_window_size(STREAM_WINDOW_BYTES)
                .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
                // Frames may still arrive for streams that this client cancelled. Do not treat them as abuse.
                .max_local_error_reset_streams(None)
                // By default, h2 closes a connection that has about 50,000 small unread frames. Watch events can reach
                // that number while the application is busy. Lift the limit, because the flow-control windows already
                // bound unread data.
                .data_frame_budget(usize::MAX)
                .handshake(Observed {
                    socket: socket.clone(),
                    health: Arc::clone(&self.health),
                    state: Arc::clone(&state),
                });
            let (sender, connection) = connection.await.map_err(|error| self.rejected(error))?;
            io::Result::Ok((sender, connection, socket))
        });
        let timed_out = |_| io::Error::new(io::ErrorKind::TimedOut, "connect timed out");
        let (sender, mut connection, socket) = connecting.await.map_err(timed_out)??;
        let mut pings = connection.ping_pong().expect("ping_pong is called only once");
        let mut connection = socket.drive(connection);
        // Wait for a ping round trip, because a completed handshake does not prove that the member will serve requests.
        // The kernel accepts connections for a paused or exiting member, and TLS 1.3 completes before the server has
        // verified the client's certificate. A write sent on such a connection would have an unknown outcome.
        let first_ping = async {
            tokio::select! {
                ended = &mut connection => Err(match ended {
                    Ok(()) => self.with_tls_hint(closed()),
                    Err(error) => self.rejected(error),
                }),
                pong = pings.ping(Ping::opaque()) => pong.map(drop).map_err(|error| self.rejected(error)),
            }
        };
        let pinged_at = Instant::now();
        timeout(time_limit, first_ping).await.map_err(timed_out)??;
        Ok(Connection {
            sender,
            task: self.spawn(connection, pings, CloseGuard(Arc::clone(&state))),
            state,
            target,
            opened_at: pinged_at,
            round_trip: pinged_at.elapsed(),
        })
    }

    /// Converts an error of the HTTP/2 handshake. A port that expects TLS closes the connection, after an alert that is
    /// an invalid frame. The client may notice either first.
    fn rejected(&self, error: h2::Error) -> io::Error {
        if error.is_io() || error.reason() == Some(Reason::FRAME_SIZE_ERROR) {
            return self.with_tls_hint(io::Error::other(error));
        }
        io::Error::other(error)
    }

    fn with_tls_hint(&self, error: io::Error) -> io::Error {
        if self.tls.is_some() {
            return error;
        }
        io::Error::new(error.kind(), format!("{error}; if the port expects TLS, use https://"))
    }

    /// Spawns the task that drives a connection. It exits when the last stream and sender are dropped, or when a ping
    /// times out. Pending calls receive any connection error.
    fn spawn(
        &self,
        connection: impl Future<Output = Result<(), h2::Error>> + Send + 'static,
        pings: PingPong,
        guard: CloseGuard,
    ) -> AbortHandle {
        let endpoint = self.address.key();
        let next_factor = Arc::clone(&self.keepalive_factor);
        let factor = next_factor.load(Relaxed);
        let interval = self.options.keepalive_interval.saturating_mul(factor);
        let ping_timeout = self.options.keepalive_timeout;
        let task = tokio::spawn(async move {
            tokio::select! {
                biased;
                ended = connection => match ended {
                    Ok(()) => debug!(endpoint, "connection closed"),
                    Err(error) if complains_about_pings(&error) => {
                        warn!(endpoint, %error, "the server limits pings: doubling the keepalive interval");
                        next_factor.fetch_max(factor.saturating_mul(2), Relaxed);
                    }
                    Err(error) => warn!(endpoint, %error, "connection lost"),
                },
                () = keep_alive(pings, &guard.0, interval, ping_timeout), if !interval.is_zero() => {
                    warn!(endpoint, "no response to a keepalive ping: closing the connection");
                }
            }
            drop(guard);
        });
        task.abort_handle()
    }
}

/// Returns whether the server closed the connection because of its pings. Other limits use the same code, and `h2` shows
/// the debug data of a GOAWAY only in its message.
fn complains_about_pings(error: &h2::Error) -> bool {
    error.reason() == Some(Reason::ENHANCE_YOUR_CALM) && error.to_string().contains("too_many_pings")
}

/// Returns whether `error` says only that no server is at an address.
fn is_absent(error: &io::Error) -> bool {
    use io::ErrorKind::{AddrNotAvailable, ConnectionRefused, NetworkUnreachable};
    matches!(error.kind(), AddrNotAvailable | ConnectionRefused | NetworkUnreachable)
}

pub(super) fn closed() -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionReset, "the member closed the connection")
}

#[cfg(test)]
mod tests {
    use tokio::{io::AsyncWriteExt, net::TcpListener};

    use super::*;

    #[tokio::test]
    async fn only_a_complaint_about_pings_doubles_the_keepalive_interval() {
        assert_eq!(keepalive_factor_after("too_many_pings").await, 2);
        assert_eq!(keepalive_factor_after("too_many_data_frames").await, 1);
    }

    #[tokio::test]
    async fn every_way_in_which_a_tls_port_rejects_plaintext_suggests_https() {
        const ALERT: &[u8] = &[21, 3, 3, 0, 2, 2, 50, 0, 0];
        for (response, resets) in [(ALERT, false), (ALERT, true), (&[], false), (&[], true)] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let target = listener.local_addr().unwrap();
            let _server = tokio::spawn(async move {
                let mut stream = listener.accept().await.unwrap().0;
                stream.write_all(response).await.unwrap();
                if resets {
                    // Closing a socket with unread data resets the connection.
                    stream.readable().await.unwrap();
                    return None;
                }
                stream.shutdown().await.unwrap();
                Some(stream)
            });
            let (address, _) = Address::parse(&target.to_string(), false).unwrap();
            let dialer = Dialer::new(address, None, &ConnectOptions::default());
            let error = dialer.dial(Target::Tcp(target)).await.unwrap_err();
            assert!(
                error.to_string().ends_with("use https://"),
                "{response:?}, {resets}: {error}"
            );
        }
    }

    /// Connects to a server that responds to a call with `ENHANCE_YOUR_CALM` and the debug data `complaint`.
    async fn keepalive_factor_after(complaint: &'static str) -> u32 {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let target = listener.local_addr().unwrap();
        let _server = tokio::spawn(async move {
            let mut stream = listener.accept().await.unwrap().0;
            drop(h2::server::handshake(&mut stream).await.unwrap().accept().await);
            let go_away = [
                0,
                0,
                8 + complaint.len() as u8,
                7,
                0,
                0,
                0,
                0,
                0,
                0,
                0,
                0,
                0,
                0,
                0,
                0,
                11,
            ];
            stream.try_write(&[&go_away, complaint.as_bytes()].concat()).unwrap();
            stream
        });
        let (address, _) = Address::parse(&target.to_string(), false).unwrap();
        let dialer = Dialer::new(address, None, &ConnectOptions::default());
        let mut connection = dialer.dial(Target::Tcp(target)).await.unwrap();
        let request = tonic::codegen::http::Request::get(format!("http://{target}/")).body(());
        let _call = connection.sender.send_request(request.unwrap(), true).unwrap();
        let wait = testkit::wait::Wait::up_to(Duration::from_secs(30));
        wait.until_async("the close", async || !connection.state.is_open())
            .await;
        dialer.keepalive_factor.load(Relaxed)
    }
}
