//! A cluster whose members are each reached over a link that can be slow, narrow, or drop all packets.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use testkit::{Cluster, Kind, ports::Port, rpc::runtime};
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

/// A TCP proxy. Dropping it closes its connections.
pub struct Link {
    pub port: Port,
    state: Arc<State>,
    _task: JoinSet<()>,
}

#[derive(Default)]
struct State {
    round_trip_ms: AtomicU64,
    /// The limit of each connection and direction, or 0.
    bytes_per_s: AtomicU64,
    is_cut: AtomicBool,
    accepted: AtomicU64,
}

impl Link {
    pub fn to(target: &str) -> Self {
        let (port, state, mut task) = (Port::reserve(), Arc::<State>::default(), JoinSet::new());
        let listener = std::net::TcpListener::bind(port.address()).unwrap();
        listener.set_nonblocking(true).unwrap();
        // The link has its own runtime, so that it keeps working while a test blocks.
        let serving = serve(listener, target.to_owned(), Arc::clone(&state));
        task.spawn_on(serving, runtime().handle());
        Self {
            port,
            state,
            _task: task,
        }
    }

    pub fn set_round_trip_ms(&self, time: u64) {
        self.state.round_trip_ms.store(time, Relaxed);
    }

    pub fn limit_rate(&self, bytes_per_s: u64) {
        self.state.bytes_per_s.store(bytes_per_s, Relaxed);
    }

    /// Holds back all data, or lets it flow again. No connection is closed.
    pub fn set_cut(&self, is_cut: bool) {
        self.state.is_cut.store(is_cut, Relaxed);
    }

    /// Returns the number of connections accepted so far.
    pub fn accepted(&self) -> u64 {
        self.state.accepted.load(Relaxed)
    }
}

async fn serve(listener: std::net::TcpListener, target: String, state: Arc<State>) {
    let (listener, mut pumps) = (TcpListener::from_std(listener).unwrap(), JoinSet::new());
    while let Ok((client, _)) = listener.accept().await {
        state.accepted.fetch_add(1, Relaxed);
        if let Ok(server) = TcpStream::connect(&target).await
            && client.set_nodelay(true).and(server.set_nodelay(true)).is_ok()
        {
            let ((from_client, to_client), (from_server, to_server)) = (client.into_split(), server.into_split());
            pumps.spawn(pump(from_client, to_server, Arc::clone(&state)));
            pumps.spawn(pump(from_server, to_client, Arc::clone(&state)));
        }
    }
}

async fn pump(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, state: Arc<State>) {
    let round_trip = || Duration::from_millis(state.round_trip_ms.load(Relaxed));
    let (queue, mut queued) = mpsc::channel(1024);
    // The TCP handshake takes one round trip.
    let connected_at = Instant::now() + round_trip();
    let read = async move {
        let mut buffer = vec![0; 4096];
        while let Ok(length @ 1..) = from.read(&mut buffer).await {
            let due = connected_at.max(Instant::now()) + round_trip() / 2;
            if queue.send((due, buffer[..length].to_vec())).await.is_err() {
                break;
            }
        }
    };
    let write = async {
        while let Some((due, bytes)) = queued.recv().await {
            if !round_trip().is_zero() {
                sleep_until(due).await;
            }
            if let Some(micros) = (bytes.len() as u64 * 1_000_000).checked_div(state.bytes_per_s.load(Relaxed)) {
                sleep(Duration::from_micros(micros)).await;
            }
            while state.is_cut.load(Relaxed) {
                sleep(Duration::from_millis(20)).await;
            }
            if to.write_all(&bytes).await.is_err() {
                break;
            }
        }
        drop(to.shutdown().await);
    };
    tokio::join!(read, write);
}

/// A cluster whose members advertise their links as their client URLs.
pub struct Sites {
    pub cluster: Cluster,
    pub links: Vec<Link>,
}

impl Sites {
    pub fn start(members: usize, flags: &[&str]) -> Self {
        Self::start_with(members, flags, |_| {})
    }

    /// Like [`Sites::start`], but lets `prepare` change the members' command lines first.
    pub fn start_with(members: usize, flags: &[&str], prepare: impl FnOnce(&mut Cluster)) -> Self {
        let mut cluster = Cluster::prepare(&std::env::temp_dir(), &Kind::Dipper, members, flags);
        let links: Vec<_> = (0..members).map(|i| Link::to(cluster.address(i))).collect();
        for (i, link) in links.iter().enumerate() {
            let arguments = &mut cluster.member_mut(i).arguments;
            arguments.retain(|flag| !flag.starts_with("--advertise-client-urls="));
            arguments.push(format!("--advertise-client-urls={}", link.port.url()));
        }
        prepare(&mut cluster);
        cluster.start_all();
        Self { cluster, links }
    }

    /// Returns the indexes of all members, starting with the leader.
    pub fn leader_first<const N: usize>(&self) -> [usize; N] {
        let leader = self.cluster.await_leader(Duration::from_mins(1));
        std::array::from_fn(|at| (leader + at) % N)
    }

    pub fn urls(&self, members: &[usize]) -> Vec<String> {
        members.iter().map(|&i| self.links[i].port.url()).collect()
    }

    /// Returns a client that reaches member `i` without its link.
    pub fn direct(&self, i: usize) -> dipper_client::Client {
        let options = dipper_client::ConnectOptions {
            writes: dipper_client::Writes::ToEndpoints,
            ..crate::auto_sync::options()
        };
        dipper_client::Client::lazy([self.cluster.client_url(i)], options).unwrap()
    }

    pub async fn id(&self, i: usize) -> u64 {
        self.direct(i).status().await.unwrap().header.unwrap().member_id
    }
}
