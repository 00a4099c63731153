//! Lightweight writers that record only the time of each response, so that they barely affect the measurement.
//!
//! Each writer knows all endpoints and starts with a different endpoint. Half of the writers send writes to the leader,
//! and the rest use round-robin. In each group, half use the streaming transport. `failover` and `steady` evaluate the
//! results.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use dipper_client::{Client, Writes};
use requests::Clock;
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use super::client::{Access, Transport, connect};
use crate::os::{
    command::{Error, Result},
    tasks,
};

pub const MEMBERS: usize = 3;

/// The result of one write.
#[derive(Clone, Debug)]
pub struct Write {
    pub client: usize,
    pub ended: u64,
    /// The error, if the write was not acknowledged.
    pub error: Option<String>,
}

impl Write {
    pub fn is_acknowledged(&self) -> bool {
        self.error.is_none()
    }
}

/// When a writer sends its next write.
#[derive(Clone, Copy)]
pub struct Pacing {
    pub pause: Duration,
    /// How long it waits for a response first. The write stays in flight afterwards.
    pub patience: Duration,
}

/// A closed loop with this pause.
impl From<Duration> for Pacing {
    fn from(pause: Duration) -> Self {
        let patience = Duration::MAX;
        Self { pause, patience }
    }
}

/// Writers on their own thread.
pub struct Writers {
    stop: Arc<AtomicBool>,
    thread: thread::JoinHandle<Result<Vec<Write>>>,
}

impl Writers {
    pub fn start(clock: Clock, is_etcd: bool, clients: usize, pacing: impl Into<Pacing>) -> Self {
        Self::start_at(MEMBERS, clock, is_etcd, clients, pacing)
    }

    /// Starts writers with the endpoints of the first `member_count` members, some of which may not be running.
    pub fn start_at(
        member_count: usize,
        clock: Clock,
        is_etcd: bool,
        clients: usize,
        pacing: impl Into<Pacing>,
    ) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let pacing = pacing.into();
        let thread =
            tasks::spawn(async move || write_all(member_count, clock, is_etcd, clients, pacing, stopped).await);
        Self { stop, thread }
    }

    pub fn stop(self) -> Result<Vec<Write>> {
        self.stop.store(true, Ordering::Relaxed);
        tasks::join(self.thread, "the writers")
    }
}

async fn write_all(
    member_count: usize,
    clock: Clock,
    is_etcd: bool,
    clients: usize,
    pacing: Pacing,
    stop: Arc<AtomicBool>,
) -> Result<Vec<Write>> {
    let mut tasks = Vec::new();
    for client in 0..clients {
        let order: Vec<usize> = (0..member_count).map(|i| (client + i) % member_count).collect();
        // Half of the clients send writes to the leader, as Dipper's client library does. The rest use round-robin, as
        // etcd's client does.
        let writes = if client % 2 == 0 {
            Writes::ToLeader
        } else {
            Writes::ToEndpoints
        };
        let way = if client % 4 < 2 {
            Transport::Calls
        } else {
            Transport::Streams
        };
        let access = Access { is_etcd, token: None };
        let connection = connect(&order, writes, way, &access, Duration::from_secs(5))?;
        tasks.push(tokio::task::spawn_local(write(
            client,
            connection,
            clock,
            pacing,
            Arc::clone(&stop),
        )));
    }
    let mut writes = Vec::new();
    for task in tasks {
        writes.extend(task.await.map_err(|error| Error::Failed(error.to_string()))?);
    }
    Ok(writes)
}

async fn write(client: usize, connection: Client, clock: Clock, pacing: Pacing, stop: Arc<AtomicBool>) -> Vec<Write> {
    let mut writes = Vec::new();
    let mut overdue = JoinSet::new();
    while !stop.load(Ordering::Relaxed) {
        let connection = connection.clone();
        let value = writes.len().to_string();
        let mut write = Box::pin(async move {
            let outcome = connection.put(format!("w{client}"), value).send().await;
            Write {
                client,
                ended: clock.now(),
                error: outcome.err().map(|error| error.to_string()),
            }
        });
        match timeout(pacing.patience, &mut write).await {
            Ok(write) => writes.push(write),
            Err(_) => drop(overdue.spawn_local(write)),
        }
        sleep(pacing.pause).await;
    }
    writes.extend(overdue.join_all().await);
    writes
}
