//! The peer transport: framed TCP between members, run by one thread with one runtime.
//!
//! ```text
//!   driver --send(to, lane, frame)--> queue (bounded in bytes) --> writer task ==URGENT/BULK==> reader task --sink.frame-->
//!   driver --send_snapshot(to, ..)--------------------------> file thread ==SNAPSHOT==> file thread --sink.snapshot_received-->
//! ```
//! Each member dials every other member and sends only on connections that it dialled. Two members therefore have two
//! streams per lane (connection class) and never need to agree on which stream to keep. `handshake` decides who may
//! connect. Raft messages are opaque here. The transport and the driver never block each other: a full or disconnected
//! queue drops the frame, and Raft retries.
//!
//! The replica chooses each message's lane, handles responses and decides when to send a snapshot.

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

use api::tls::{Acceptor, Listener};
use arc_swap::ArcSwap;
use proto::node::{Membership, PeerFrame};
use slog::Logger;
use tokio::{
    sync::{mpsc, watch},
    task::JoinSet,
    time::Instant,
};

use crate::limits;

pub mod frame;
mod handshake;
mod http;
mod inbound;
mod incarnations;
mod incoming;
mod link;
mod liveness;
mod local;
mod outbound;
mod progress;
mod provisional;
mod resolver;
mod route;
mod secret;
mod shutdown;
mod sink;
mod snapshot;
mod snapshot_receiver;
mod timeouts;

pub use handshake::PROTOCOL_VERSION;
pub use http::{NOT_A_MEMBER, Page, http_get, http_get_unverified, http_get_within, serve_pages};
pub use incarnations::{Incarnations, OtherIncarnation};
pub use link::{PeerCounts, PeerUrls, RTT_BUCKETS, RoundTrips, Sent};
pub use local::{IsDeclared, Pages};
pub use proto::node::Lane;
pub use secret::{Credentials, JoinSecret, OTHER_SECRET, PROVES_NO_SECRET};
pub use sink::{PeerSink, ReceivedSnapshot};
pub use snapshot::SnapshotSource;

use http::into_tokio;
use incoming::SnapshotReceiver;
use link::Link;
use local::Local;
use provisional::ProvisionalPeers;
use timeouts::Timeouts;

/// Configuration of a [`PeerNet`].
pub struct PeerConfig {
    pub cluster_id: u64,
    pub member_id: u64,
    /// Incarnation of this member's data directory.
    pub incarnation: [u8; 16],
    /// The peer listeners. The caller binds them, so that a port conflict is reported early in startup.
    pub listeners: Vec<Listener>,
    pub credentials: Credentials,
    /// The other members.
    pub peers: Vec<PeerUrls>,
    /// The member table. It is empty until a joining member has its first snapshot.
    pub table: Arc<Membership>,
    /// The version above which this member keeps the cluster from rising, with `--hold-cluster-version`.
    pub held_version: Option<u32>,
    /// The value of `--election-timeout`. Connection timeouts scale with it.
    pub election_timeout: Duration,
    pub known: Box<dyn Incarnations>,
    /// Maximum size of a frame that is sent or received. It may exceed a queue's limit, because an empty queue accepts
    /// one frame of up to this size.
    pub frame_bytes_max: usize,
    /// Maximum bytes queued for one peer's urgent lane.
    pub urgent_bytes_max: usize,
    /// Maximum bytes queued for one peer's bulk lane.
    pub bulk_bytes_max: usize,
    /// The directory for incoming snapshots. It must exist, be on the same file system as the state directory, and hold
    /// nothing else.
    pub incoming: PathBuf,
    pub pages: Pages,
    /// Keeps a cluster and its copy apart while the copy's member table lists members of both. An undeclared URL is not
    /// dialled because a stranger announces it, and a refusal from such a URL does not stop this member.
    pub is_declared: IsDeclared,
}

/// Transport counters since startup.
#[derive(Clone, Debug, Default)]
pub struct PeerStats {
    pub peers: BTreeMap<u64, PeerCounts>,
    /// Connections closed because they did not send valid frames.
    pub garbage: u64,
    /// Number of handshakes rejected for a wrong secret, cluster ID, member ID, protocol version or incarnation.
    pub refused: u64,
}

/// The peer transport, which owns this member's connections to and from all other members.
pub struct PeerNet {
    local: Arc<Local>,
    peers: watch::Sender<Vec<PeerUrls>>,
    transfers: mpsc::Sender<(u64, SnapshotSource)>,
    thread: thread::JoinHandle<()>,
}

impl PeerNet {
    /// Starts the peer thread, which dials the peers and accepts their connections.
    ///
    /// Startup must first finish or undo any snapshot installation, because everything left in `incoming` is treated as
    /// an interrupted transfer.
    pub fn start(config: PeerConfig, logger: Logger, sink: impl PeerSink) -> Result<PeerNet, String> {
        let snapshot_receiver = SnapshotReceiver::open(config.incoming)?;
        let local = Arc::new(Local {
            cluster_id: config.cluster_id,
            member_id: config.member_id,
            incarnation: config.incarnation,
            process: host::random_member_id().0,
            held_version: config.held_version,
            is_declared: config.is_declared,
            known: Mutex::new(config.known),
            table: ArcSwap::new(config.table),
            provisional: ProvisionalPeers::new(config.member_id),
            timeouts: Timeouts {
                election: config.election_timeout,
            },
            frame_bytes_max: config.frame_bytes_max,
            urgent_bytes_max: config.urgent_bytes_max,
            bulk_bytes_max: config.bulk_bytes_max,
            pages: config.pages,
            tls: config.credentials.tls,
            secret: config.credentials.secret,
            sink: Arc::new(sink),
            logger,
            links: ArcSwap::default(),
            snapshot_receiver,
            garbage: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            logged_refusals: Mutex::default(),
        });
        let (peers, peers_changed) = watch::channel(config.peers);
        let (transfers, transfer_requests) = mpsc::channel(limits::PEER_SNAPSHOT_TASKS_MAX);
        let flush_inbox = local.sink.clone();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .on_thread_park(move || flush_inbox.flush_inbox())
            .build()
            .map_err(|error| format!("cannot start the peer runtime: {error}"))?;
        let listeners = {
            let _inside = runtime.enter();
            let listeners = config.listeners.into_iter();
            listeners
                .map(|listener| Ok((into_tokio(listener.socket)?, listener.acceptor)))
                .collect::<Result<Vec<_>, String>>()?
        };
        let shared = local.clone();
        let thread = thread::Builder::new()
            .name("peer".into())
            .spawn(move || {
                runtime.block_on(serve(shared, listeners, peers_changed, transfer_requests));
                runtime.shutdown_timeout(limits::PEER_STOP);
            })
            .map_err(|error| format!("cannot start the peer thread: {error}"))?;
        Ok(PeerNet {
            local,
            peers,
            transfers,
            thread,
        })
    }

    /// Replaces the set of peers. New peers are dialled, and streams to peers that are no longer listed are closed. A
    /// removed member is told of its removal when it next connects.
    pub fn set_peers(&self, peers: Vec<PeerUrls>, table: Arc<Membership>) {
        self.local.table.store(table);
        self.peers.send_replace(peers);
    }

    /// Dials a member at `urls` before those of the member table, and closes the connections to its other URLs. The
    /// caller must have verified that the member runs there. Repeating a call has no effect.
    pub fn suggest_urls(&self, member: u64, urls: Vec<String>) {
        if let Some(link) = self.local.link(member) {
            link.reroute(|route| route.suggest(urls));
        }
    }

    /// Returns how long both lanes to a member have been open.
    pub fn connected_for(&self, member: u64) -> Option<Duration> {
        self.local.link(member)?.connected_for()
    }

    /// Sends a checkpoint's files to a member and reports the result to `PeerSink::snapshot_sent`. A transfer in
    /// progress to that member is cancelled without a report.
    pub fn send_snapshot(&self, to: u64, source: SnapshotSource) {
        if self.transfers.try_send((to, source)).is_err() {
            self.local.sink.snapshot_sent(to, false);
        }
    }

    /// Returns the version at which this member holds the cluster, if it does.
    pub fn held_version(&self) -> Option<u32> {
        self.local.held_version
    }

    /// Returns the newest cluster version that a member allows, or 0 while it is disconnected.
    pub fn version_allowed_by(&self, member: u64) -> u32 {
        self.local.link(member).map_or(0, |link| link.allowed_version())
    }

    /// Returns the newest cluster version that `member` supported at its last handshake, even if it is disconnected
    /// now. Returns 0 if it has not connected since startup.
    pub fn last_version_of(&self, member: u64) -> u32 {
        self.local.link(member).map_or(0, |link| link.last_version())
    }

    /// Returns whether a member is connected, and is configured with the same join secret or, like this one, with none.
    pub fn shares_secret(&self, member: u64) -> bool {
        let link = self.local.link(member);
        link.is_some_and(|link| link.is_connected() && link.shares_secret.load(Ordering::Relaxed))
    }

    /// Returns the incarnations of the accepted peers. Blocks while one is being stored.
    pub fn incarnations(&self) -> Vec<[u8; 16]> {
        self.local.known.lock().unwrap_or_else(PoisonError::into_inner).all()
    }

    /// Returns the counters for metrics.
    pub fn stats(&self) -> PeerStats {
        PeerStats {
            peers: self
                .local
                .links
                .load()
                .values()
                .map(|link| (link.id, link.counts()))
                .collect(),
            garbage: self.local.garbage.load(Ordering::Relaxed),
            refused: self.local.refused.load(Ordering::Relaxed),
        }
    }

    /// Sends the queued frames, closes all streams and stops the thread. Takes at most `PEER_FLUSH + PEER_STOP`.
    pub fn stop(self) {
        let PeerNet {
            local: _,
            peers,
            transfers,
            thread,
        } = self;
        // The peer thread exits when these channels close. Dropping the `PeerNet` closes them too.
        drop((peers, transfers));
        // A panic aborts the process, unless the files are lost.
        drop(thread.join());
    }

    /// Queues a frame on a peer's urgent or bulk lane, or drops it. Never blocks. [`Self::flush`] sends it.
    pub fn send(&self, to: u64, lane: Lane, frame: PeerFrame) -> Sent {
        match self.local.links.load().get(&to) {
            Some(link) => link.push(lane, frame),
            None => Sent::Dropped,
        }
    }

    /// Sends the queued frames without blocking.
    pub fn flush(&self) {
        for link in self.local.links.load().values() {
            link.flush();
        }
    }
}

/// Runs the peer thread, which owns every task, until the `PeerNet` is dropped.
async fn serve(
    local: Arc<Local>,
    listeners: Vec<(tokio::net::TcpListener, Acceptor)>,
    mut peers: watch::Receiver<Vec<PeerUrls>>,
    mut transfers: mpsc::Receiver<(u64, SnapshotSource)>,
) {
    let mut listener = JoinSet::new();
    listener.spawn(inbound::serve(local.clone(), listeners));
    let mut admitted = local.provisional.subscribe();
    let mut lanes = BTreeMap::new();
    let mut snapshots = BTreeMap::new();
    let wanted = peers.borrow_and_update().clone();
    reconcile(&local, &mut lanes, &mut snapshots, wanted);
    loop {
        tokio::select! {
            changed = peers.changed() => {
                if changed.is_err() {
                    break;
                }
                let wanted = peers.borrow_and_update().clone();
                reconcile(&local, &mut lanes, &mut snapshots, wanted);
            }
            Ok(()) = admitted.changed() => {
                let wanted = peers.borrow().clone();
                reconcile(&local, &mut lanes, &mut snapshots, wanted);
            }
            Some((to, source)) = transfers.recv() => match lanes.get(&to) {
                // Replacing a `JoinSet` in the map aborts the previous transfer.
                Some(lanes) => {
                    let mut transfer = JoinSet::new();
                    transfer.spawn(snapshot::send(local.clone(), lanes.link.clone(), source));
                    snapshots.insert(to, transfer);
                }
                None => local.sink.snapshot_sent(to, false),
            },
        }
    }
    flush(&lanes).await;
}

/// The tasks that keep the lanes to one peer open.
struct Lanes {
    link: Arc<Link>,
    _tasks: JoinSet<()>,
}

impl Drop for Lanes {
    fn drop(&mut self) {
        self.link.remove();
    }
}

/// Keeps connections only to `wanted` peers and to new members that the local member table lacks, and publishes them.
fn reconcile(
    local: &Arc<Local>,
    lanes: &mut BTreeMap<u64, Lanes>,
    snapshots: &mut BTreeMap<u64, JoinSet<()>>,
    wanted: Vec<PeerUrls>,
) {
    let table = local.table.load();
    let mut rejected = local.provisional.prune(&table);
    let wanted = local.provisional.urls().into_iter().chain(wanted);
    let wanted: BTreeMap<u64, Vec<String>> = wanted.filter(|(id, _)| *id != local.member_id).collect();
    rejected.retain(|id| !wanted.contains_key(id));
    let mut known = local.known.lock().unwrap_or_else(PoisonError::into_inner);
    known.forget(&table.removed);
    known.forget(&rejected);
    drop(known);
    lanes.retain(|id, _| wanted.contains_key(id));
    snapshots.retain(|id, transfer| {
        let keep = lanes.contains_key(id);
        if !keep && transfer.try_join_next().is_none() {
            local.sink.snapshot_sent(*id, false);
        }
        keep
    });
    for (id, urls) in wanted {
        if let Some(lanes) = lanes.get(&id) {
            // Open streams stay open, so that frames in flight are not lost.
            lanes.link.reroute(|route| route.list(urls));
            continue;
        }
        lanes.entry(id).or_insert_with(|| {
            let link = Arc::new(Link::new(
                (id, urls),
                local.urgent_bytes_max,
                local.bulk_bytes_max,
                local.frame_bytes_max,
            ));
            let mut tasks = JoinSet::new();
            for lane in [Lane::Urgent, Lane::Bulk] {
                tasks.spawn(outbound::keep_open(local.clone(), link.clone(), lane));
            }
            Lanes { link, _tasks: tasks }
        });
    }
    local.links.store(Arc::new(
        lanes.iter().map(|(id, lanes)| (*id, lanes.link.clone())).collect(),
    ));
}

/// Waits up to `PEER_FLUSH` for the queued frames to be sent.
async fn flush(lanes: &BTreeMap<u64, Lanes>) {
    for lanes in lanes.values() {
        lanes.link.finish();
    }
    let until = Instant::now() + limits::PEER_FLUSH;
    while Instant::now() < until && lanes.values().any(|lanes| !lanes.link.is_closed()) {
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}
