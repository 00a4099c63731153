//! A TCP proxy that simulates a wide-area link: it delays data, and can limit its rate or hold it back.

use std::{
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::mpsc,
    task::JoinSet,
    time::{Instant, sleep, sleep_until},
};

use crate::{Cluster, ports::Port, rpc::runtime};

/// Maximum bytes that a connection forwards before the next connection has its turn.
const CHUNK_BYTES: usize = 16 << 10;
/// Idle time that a link may make up for, so that late timers do not lower its rate.
const BURST: Duration = Duration::from_millis(20);
/// Maximum bytes that a connection with its own rate limit delivers at a time, so that data arrives without long gaps.
const PIECE_BYTES: usize = 4096;

/// A running proxy. Dropping it closes its connections.
pub struct Proxy {
    port: Port,
    link: Link,
    _task: JoinSet<()>,
}

/// The state that a proxy shares with its connections.
#[derive(Clone, Default)]
struct Link(Arc<Mutex<LinkState>>);

#[derive(Default)]
struct LinkState {
    /// The one-way delay.
    delay: Duration,
    /// Time before a new connection carries data.
    handshake: Duration,
    to_target: Bandwidth,
    /// The rate limit of each connection and direction, or 0.
    connection_bytes_per_s: u64,
    is_cut: bool,
    accepted: u64,
    /// The number of open connections.
    open: usize,
    /// The first byte that each client sent.
    first_bytes: Vec<u8>,
}

#[derive(Clone, Copy)]
enum Direction {
    ToTarget,
    ToClient,
}

/// The capacity of one direction, which all connections share.
#[derive(Default)]
struct Bandwidth {
    /// The rate limit in bytes/s, and the time at which the bytes accepted so far have passed.
    limit: Option<(u64, Instant)>,
    carried_bytes: u64,
}

impl Proxy {
    /// Starts a proxy to `target` (`HOST:PORT`) with the one-way delay `delay`.
    pub fn start(target: &str, delay: Duration) -> Self {
        let proxy = Self::listen(Port::reserve(), &[target]);
        proxy.link.state().delay = delay;
        proxy
    }

    /// Starts a proxy without a delay on `port`. It assigns connections to `targets` in turn.
    pub fn listen(port: Port, targets: &[&str]) -> Self {
        let (link, mut task) = (Link::default(), JoinSet::new());
        let targets = targets.iter().map(|&target| target.to_owned()).collect();
        let listener = std::net::TcpListener::bind(port.address()).expect("the port is reserved");
        listener.set_nonblocking(true).unwrap();
        // The proxy does not use the test's runtime, so that it keeps working while the test blocks.
        task.spawn_on(serve(listener, targets, link.clone()), runtime().handle());
        Self {
            port,
            link,
            _task: task,
        }
    }

    /// Starts a proxy to the peer port of member `i`, which has not started yet, and makes all members dial the proxy.
    pub fn for_member(cluster: &mut Cluster, i: usize, delay: Duration) -> Self {
        let url = cluster.member(i).peer_url.clone();
        let (scheme, target) = url.split_once("://").expect("a URL");
        let proxy = Self::start(target, delay);
        let advertised = format!("{scheme}://{}", proxy.address());
        cluster.advertise(&url, &advertised);
        cluster.member_mut(i).peer_url = advertised;
        proxy
    }

    /// Returns `127.0.0.1:PORT`.
    pub fn address(&self) -> String {
        self.port.address()
    }

    /// Returns `http://127.0.0.1:PORT`.
    pub fn url(&self) -> String {
        self.port.url()
    }

    /// Changes the delay. New connections also wait one round trip, as they would for the TCP handshake.
    pub fn set_round_trip_ms(&self, time_ms: u64) {
        let mut state = self.link.state();
        state.handshake = Duration::from_millis(time_ms);
        state.delay = state.handshake / 2;
    }

    /// Limits the total rate of all connections towards the target.
    pub fn limit_rate(&self, bytes_per_s: u64) {
        self.link.state().to_target.limit = Some((bytes_per_s, Instant::now()));
    }

    /// Limits the rate of each connection in each direction. A rate of 0 removes the limit.
    pub fn limit_connection_rate(&self, bytes_per_s: u64) {
        self.link.state().connection_bytes_per_s = bytes_per_s;
    }

    /// Holds back all data, or lets it flow again. No connection is closed.
    pub fn set_cut(&self, is_cut: bool) {
        self.link.state().is_cut = is_cut;
    }

    /// Returns the number of connections accepted so far.
    pub fn accepted(&self) -> u64 {
        self.link.state().accepted
    }

    /// Returns the number of connections that are open in at least one direction.
    pub fn connections(&self) -> usize {
        self.link.state().open
    }

    /// Returns the first byte of each connection whose client began to send since the last call.
    pub fn take_first_bytes(&self) -> Vec<u8> {
        std::mem::take(&mut self.link.state().first_bytes)
    }

    /// Returns the number of bytes forwarded towards the target.
    pub fn carried_bytes(&self) -> u64 {
        self.link.state().to_target.carried_bytes
    }
}

impl Link {
    fn state(&self) -> MutexGuard<'_, LinkState> {
        self.0.lock().unwrap()
    }
}

impl Bandwidth {
    /// Accepts `bytes`. If the rate is limited, returns the time at which they have passed.
    fn reserve(&mut self, bytes: usize) -> Option<Instant> {
        self.carried_bytes += bytes as u64;
        let (bytes_per_s, busy_until) = self.limit.as_mut()?;
        let start = (*busy_until).max(Instant::now() - BURST);
        *busy_until = start + Duration::from_nanos(bytes as u64 * 1_000_000_000 / *bytes_per_s);
        Some(*busy_until)
    }
}

async fn serve(listener: std::net::TcpListener, targets: Vec<String>, link: Link) {
    let (listener, mut pumps) = (TcpListener::from_std(listener).unwrap(), JoinSet::new());
    for target in targets.iter().cycle() {
        let Ok((client, _)) = listener.accept().await else {
            return;
        };
        link.state().accepted += 1;
        if let Ok(server) = TcpStream::connect(target).await
            && client.set_nodelay(true).and(server.set_nodelay(true)).is_ok()
        {
            let ((from_client, to_client), (from_server, to_server)) = (client.into_split(), server.into_split());
            let requests = pump(from_client, to_server, Direction::ToTarget, link.clone());
            let responses = pump(from_server, to_client, Direction::ToClient, link.clone());
            let link = link.clone();
            link.state().open += 1;
            pumps.spawn(async move {
                tokio::join!(requests, responses);
                link.state().open -= 1;
            });
        }
    }
}

/// Forwards one direction of a connection. Dropping `to` at the end passes the close on.
async fn pump(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, direction: Direction, link: Link) {
    let (link, (queue, mut queued)) = (&link, mpsc::channel(1024));
    let connected_at = Instant::now() + link.state().handshake;
    let read = async move {
        let mut buffer = vec![0; CHUNK_BYTES];
        let mut awaits_first_byte = matches!(direction, Direction::ToTarget);
        while let Ok(length @ 1..) = from.read(&mut buffer).await {
            if std::mem::take(&mut awaits_first_byte) {
                link.state().first_bytes.push(buffer[0]);
            }
            let passed_at = match direction {
                Direction::ToTarget => link.state().to_target.reserve(length),
                Direction::ToClient => None,
            };
            if let Some(passed_at) = passed_at {
                sleep_until(passed_at).await;
            }
            let due = connected_at.max(Instant::now()) + link.state().delay;
            if queue.send((due, buffer[..length].to_vec())).await.is_err() {
                break;
            }
        }
    };
    let write = async move {
        while let Some((due, bytes)) = queued.recv().await {
            // Even a timer that has expired can take 1 ms.
            if due > Instant::now() {
                sleep_until(due).await;
            }
            if deliver(&mut to, &bytes, link).await.is_err() {
                break;
            }
        }
    };
    tokio::join!(read, write);
}

/// Writes `bytes` at the connection's rate, and waits while the link is cut.
async fn deliver(to: &mut OwnedWriteHalf, bytes: &[u8], link: &Link) -> std::io::Result<()> {
    let bytes_per_s = link.state().connection_bytes_per_s;
    for piece in bytes.chunks(if bytes_per_s == 0 { CHUNK_BYTES } else { PIECE_BYTES }) {
        if let Some(micros) = (piece.len() as u64 * 1_000_000).checked_div(bytes_per_s) {
            sleep(Duration::from_micros(micros)).await;
        }
        while link.state().is_cut {
            sleep(Duration::from_millis(20)).await;
        }
        to.write_all(piece).await?;
    }
    Ok(())
}
