//! Status probes, and the owner of the background tasks that send them.
//!
//! The tasks are in `leader`, `nearest`, `silence` and `quiet`. Calls start them on demand, so a client without calls or
//! watches sends no probes. A probe is a `Status` RPC and not an HTTP/2 ping, because etcd penalizes frequent pings.

use std::{
    collections::BTreeMap,
    future::Future,
    sync::{Mutex, MutexGuard, atomic::Ordering::Relaxed},
    time::Duration,
};

use proto::etcdserverpb::{StatusRequest, StatusResponse};
use tokio::{
    task::{AbortHandle, JoinHandle},
    time::{Instant, timeout_at},
};
use tonic::Response;

use crate::transport::{attempt::Attempt, route::Endpoint};

/// Timeout of a probe on an established connection. It allows for a round trip of 1 s and one retransmission.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// A member's response to a probe.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Report {
    pub cluster_id: u64,
    pub member_id: u64,
    /// The leader's member ID, or 0.
    pub leader: u64,
    pub term: u64,
    /// See [`term_id`].
    pub term_id: Option<u64>,
    /// Whether the member is a voter that has a leader and is not drained.
    pub is_healthy: bool,
}

impl Report {
    pub fn is_from_leader(&self) -> bool {
        self.leader != 0 && self.leader == self.member_id
    }
}

/// Connects if necessary, requests the member's status and records the round trip. Returns `None` on any failure.
pub(crate) async fn probe(endpoint: &Endpoint) -> Option<Report> {
    endpoint.wire.connect().await.ok()?;
    let began = Instant::now();
    let attempt = Attempt {
        deadline: began + PROBE_TIMEOUT,
        requires_leader: false,
    };
    let method = "/etcdserverpb.Maintenance/Status";
    let call = endpoint.wire.unary(method, &StatusRequest {}, attempt);
    let response: Response<StatusResponse> = timeout_at(attempt.deadline, call).await.ok()?.ok()?;
    let (term_id, status) = (term_id(&response), response.into_inner());
    let (header, health) = (status.header?, endpoint.health());
    health.record_round_trip(began.elapsed());
    health.member_id.store(header.member_id, Relaxed);
    health.is_leaderless.store(status.leader == 0, Relaxed);
    Some(Report {
        cluster_id: header.cluster_id,
        member_id: header.member_id,
        leader: status.leader,
        term: status.raft_term,
        term_id,
        is_healthy: status.leader != 0 && !status.is_learner && !health.is_drained(),
    })
}

/// Returns the value that tells a cluster from one with the same IDs. etcd does not send it.
pub(crate) fn term_id<T>(response: &Response<T>) -> Option<u64> {
    response.metadata().get(proto::TERM_ID_KEY)?.to_str().ok()?.parse().ok()
}

/// The purpose of a task. At most one task runs for each.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Job {
    LeaderLookup,
    Survey,
    /// A check of the silent endpoint with this name.
    SilenceCheck(String),
    /// The `quiet` monitor of the endpoint at this memory address. A name could pass to a new endpoint.
    QuietMonitor(usize),
}

/// The running tasks, which all clones of a client share. Dropping it ends them, so a task must hold no `Transport`.
#[derive(Debug, Default)]
pub(crate) struct Probes(Mutex<BTreeMap<Job, AbortHandle>>);

impl Probes {
    /// Spawns `task`, unless a task for `job` is still running.
    pub fn start(&self, job: Job, task: impl Future<Output = ()> + Send + 'static) -> Option<JoinHandle<()>> {
        let mut tasks = self.tasks();
        tasks.retain(|_, task| !task.is_finished());
        if tasks.contains_key(&job) {
            return None;
        }
        let task = tokio::spawn(task);
        tasks.insert(job, task.abort_handle());
        Some(task)
    }

    fn tasks(&self) -> MutexGuard<'_, BTreeMap<Job, AbortHandle>> {
        self.0.lock().expect("no code that holds this lock can panic")
    }
}

impl Drop for Probes {
    fn drop(&mut self) {
        self.tasks().values().for_each(AbortHandle::abort);
    }
}
