//! The application in one zone. It uses the client library with default options, for Dipper and for etcd.
//!
//! Requests start at a fixed rate, whether or not earlier ones have completed. A request that hangs on a lost member
//! therefore does not hide the moment at which the store serves again.

use std::{
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

use dipper_client::{Client, ConnectOptions, Writes};
use requests::Clock;
use tokio::{sync::oneshot, task::JoinSet, time::MissedTickBehavior};

use super::wan::{MEMBERS, Zone};
use crate::os::{
    command::{Error, Result},
    network::{CLIENT_PORT, Network, Node, client_address, inside},
    tasks,
};
use messages::revision;

/// The prefix of all written keys.
pub const PREFIX: &str = "write/";
/// The key that all reads request. It exists before an application starts.
pub const READ_KEY: &str = "setting";
pub const VALUE: &[u8] = &[b'v'; 256];
/// Interval between writes around a loss, and so the resolution of the time without writes.
const TICK: Duration = Duration::from_millis(25);
/// Interval between ticks until the first loss. It gives each kind more than 2,000 latency samples in 20 s.
const LATENCY_TICK: Duration = Duration::from_micros(2400);
/// The requests of consecutive ticks, so that each kind is sent 10 times per second at [`TICK`].
const CYCLE: [Option<Kind>; 4] = [
    Some(Kind::Write),
    Some(Kind::LinearizableRead),
    Some(Kind::SerializableRead),
    None,
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Write,
    /// A write through a client that knows only the first member of its own zone.
    PinnedWrite,
    LinearizableRead,
    SerializableRead,
}

impl Kind {
    pub fn is_write(self) -> bool {
        matches!(self, Self::Write | Self::PinnedWrite)
    }
}

/// A completed request.
#[derive(Clone, Debug)]
pub struct Request {
    pub zone: Zone,
    pub kind: Kind,
    pub key: String,
    pub began: u64,
    pub ended: u64,
    /// The revision in the response, or the error.
    pub outcome: std::result::Result<i64, String>,
}

/// The state that the applications share with the trial.
pub struct Traffic {
    clock: Clock,
    requests: Mutex<Vec<Request>>,
    next_key: AtomicU64,
    is_probing: AtomicBool,
    /// Whether probing has ever started, which ends the latency measurement.
    has_probed: AtomicBool,
}

impl Traffic {
    pub fn new(clock: Clock) -> Arc<Self> {
        Arc::new(Self {
            clock,
            requests: Mutex::default(),
            next_key: AtomicU64::new(0),
            is_probing: AtomicBool::new(false),
            has_probed: AtomicBool::new(false),
        })
    }

    /// Returns the completed requests, oldest first.
    pub fn requests(&self) -> MutexGuard<'_, Vec<Request>> {
        self.requests.lock().expect("no thread panics while it holds the lock")
    }

    /// Returns whether a request that began after `time` has succeeded.
    pub fn has_succeeded_since(&self, time: u64, zone: Zone, kind: Kind) -> bool {
        let requests = self.requests();
        let mut recent = requests.iter().rev().take_while(|request| request.ended > time);
        recent.any(|request| {
            (request.zone, request.kind) == (zone, kind) && request.began > time && request.outcome.is_ok()
        })
    }

    /// While probing, applications write on every tick, and those in the near zones also use their pinned client.
    pub fn set_probing(&self, is_probing: bool) {
        self.has_probed.fetch_or(is_probing, Ordering::Relaxed);
        self.is_probing.store(is_probing, Ordering::Relaxed);
    }
}

/// A running application. Dropping this value abandons its pending requests.
pub struct Application {
    finish: oneshot::Sender<()>,
    thread: thread::JoinHandle<Result<()>>,
}

impl Application {
    pub fn start(network: &Network, zone: Zone, traffic: &Arc<Traffic>) -> Result<Self> {
        let (finish, finished) = oneshot::channel();
        let traffic = Arc::clone(traffic);
        let thread = inside(network.namespace(Node::Member(zone.application_host())), move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(send_requests(zone, traffic, finished))
        })?;
        Ok(Self { finish, thread })
    }

    /// Stops the application as a power cut does. Its pending requests are not recorded.
    pub fn kill(self) -> Result<()> {
        drop(self.finish);
        tasks::join(self.thread, "an application")
    }

    /// Stops the application once its pending requests have completed.
    pub fn finish(self) -> Result<()> {
        // The send fails only if the thread has ended, and `join` reports why.
        let _ = self.finish.send(());
        tasks::join(self.thread, "an application")
    }
}

async fn send_requests(zone: Zone, traffic: Arc<Traffic>, mut finished: oneshot::Receiver<()>) -> Result<()> {
    let client = connect(0..MEMBERS, Writes::default())?;
    let pinned = connect(zone.members().take(1), Writes::ToEndpoints)?;
    // The call deadline bounds the number of pending requests.
    let mut pending = JoinSet::new();
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut latency_ticks = tokio::time::interval(LATENCY_TICK);
    for scheduled in CYCLE.into_iter().cycle() {
        let has_probed = traffic.has_probed.load(Ordering::Relaxed);
        let interval = if has_probed { &mut ticks } else { &mut latency_ticks };
        tokio::select! {
            _ = interval.tick() => {}
            signal = &mut finished => match signal {
                Ok(()) => break,
                Err(_) => return Ok(()),
            },
        }
        let mut start = |client: &Client, kind| pending.spawn(send(client.clone(), zone, kind, Arc::clone(&traffic)));
        if let Some(kind) = scheduled {
            start(&client, kind);
        }
        if traffic.is_probing.load(Ordering::Relaxed) {
            if scheduled != Some(Kind::Write) {
                start(&client, Kind::Write);
            }
            if zone != Zone::Far {
                start(&pinned, Kind::PinnedWrite);
            }
        }
        while let Some(done) = pending.try_join_next() {
            done.map_err(|error| Error::Failed(error.to_string()))?;
        }
    }
    pending.join_all().await;
    Ok(())
}

/// Creates a client with default timeouts. Must be called inside a Tokio runtime.
pub fn connect(members: impl Iterator<Item = usize>, writes: Writes) -> Result<Client> {
    let endpoints = members.map(|member| format!("{}:{CLIENT_PORT}", client_address(member)));
    let options = ConnectOptions {
        writes,
        ..ConnectOptions::default()
    };
    Client::lazy(endpoints, options).map_err(|error| Error::Failed(error.to_string()))
}

async fn send(client: Client, zone: Zone, kind: Kind, traffic: Arc<Traffic>) {
    let key = if kind.is_write() {
        format!("{PREFIX}{}", traffic.next_key.fetch_add(1, Ordering::Relaxed))
    } else {
        READ_KEY.to_owned()
    };
    let began = traffic.clock.now();
    let header = match kind {
        Kind::Write | Kind::PinnedWrite => client.put(key.clone(), VALUE).send().await.map(|put| put.header),
        Kind::LinearizableRead => client.get(READ_KEY).send().await.map(|range| range.header),
        Kind::SerializableRead => client
            .get(READ_KEY)
            .serializable()
            .send()
            .await
            .map(|range| range.header),
    };
    let outcome = header
        .map(|header| revision(header.as_ref()))
        .map_err(|error| error.to_string());
    // Read the clock under the lock, which keeps the requests sorted.
    let mut requests = traffic.requests();
    requests.push(Request {
        zone,
        kind,
        key,
        began,
        ended: traffic.clock.now(),
        outcome,
    });
}
