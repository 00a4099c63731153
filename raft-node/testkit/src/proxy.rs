//! A TCP proxy that simulates a wide-area link: it delays both directions, and can limit the rate towards its target.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex},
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
    time::{Instant, sleep_until},
};

use crate::{
    Cluster,
    rpc::{block_on, runtime},
};

/// Maximum bytes that a connection forwards before the next connection has its turn.
const CHUNK_BYTES: usize = 16 << 10;
/// Idle time that a link may make up for, so that late timers do not lower its rate.
const BURST: Duration = Duration::from_millis(20);

/// A running proxy. Dropping it closes its connections.
pub struct Proxy {
    address: SocketAddr,
    bandwidth: Arc<Mutex<Bandwidth>>,
    _task: JoinSet<()>,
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
        let listener = block_on(TcpListener::bind("127.0.0.1:0")).expect("a loopback port");
        let address = listener.local_addr().expect("the listener's address");
        let (bandwidth, mut task) = (Arc::default(), JoinSet::new());
        let serving = serve(listener, target.to_owned(), delay, Arc::clone(&bandwidth));
        task.spawn_on(serving, runtime().handle());
        Self {
            address,
            bandwidth,
            _task: task,
        }
    }

    /// Starts a proxy to the peer port of member `i`, which has not started yet, and makes all members dial the proxy.
    pub fn for_member(cluster: &mut Cluster, i: usize, delay: Duration) -> Self {
        let url = cluster.member(i).peer_url.clone();
        let (scheme, target) = url.split_once("://").expect("a URL");
        let proxy = Self::start(target, delay);
        let advertised = format!("{scheme}://{}", proxy.address);
        cluster.advertise(&url, &advertised);
        cluster.member_mut(i).peer_url = advertised;
        proxy
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Limits the total rate of all connections towards the target.
    pub fn limit_rate(&self, bytes_per_s: u64) {
        self.bandwidth.lock().unwrap().limit = Some((bytes_per_s, Instant::now()));
    }

    /// Returns the number of bytes forwarded towards the target.
    pub fn carried_bytes(&self) -> u64 {
        self.bandwidth.lock().unwrap().carried_bytes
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

async fn serve(listener: TcpListener, target: String, delay: Duration, bandwidth: Arc<Mutex<Bandwidth>>) {
    let mut pumps = JoinSet::new();
    while let Ok((client, _)) = listener.accept().await {
        if let Ok(server) = TcpStream::connect(&target).await
            && client.set_nodelay(true).and(server.set_nodelay(true)).is_ok()
        {
            let ((from_client, to_client), (from_server, to_server)) = (client.into_split(), server.into_split());
            pumps.spawn(pump(from_client, to_server, delay, Arc::clone(&bandwidth)));
            pumps.spawn(pump(from_server, to_client, delay, Arc::default()));
        }
    }
}

async fn pump(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, delay: Duration, bandwidth: Arc<Mutex<Bandwidth>>) {
    let (queue, mut queued) = mpsc::channel(1024);
    let read = async move {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(length @ 1..) = from.read(&mut buffer).await {
            let passed_at = bandwidth.lock().unwrap().reserve(length);
            if let Some(passed_at) = passed_at {
                sleep_until(passed_at).await;
            }
            let due = Instant::now() + delay;
            if queue.send((due, buffer[..length].to_vec())).await.is_err() {
                break;
            }
        }
    };
    let write = async move {
        while let Some((due, bytes)) = queued.recv().await {
            sleep_until(due).await;
            if to.write_all(&bytes).await.is_err() {
                break;
            }
        }
    };
    tokio::join!(read, write);
}
