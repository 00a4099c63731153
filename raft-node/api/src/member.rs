//! The interface between the gRPC services and a member. The running node implements it, and so does a test member that
//! applies commands immediately. Every method that waits takes its request's deadline.
//!
//! No method interprets commands. That is left to the state machine.

use crate::{
    auth::{Passwords, Tokens},
    mailbox::Mailbox,
    watch::Watchers,
};
use host::backup::Outgoing;
use kv::{Response, View, engine::Engine};
use proto::{
    Error,
    node::{Command, Membership},
    usage::{Order, TopResponse},
};
use std::{future::Future, sync::Arc, time::Duration};
use tokio::{sync::watch, time::Instant};

/// The ids in every response header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The cluster's id.
    pub cluster_id: u64,
    /// This member's id.
    pub member_id: u64,
}

/// Request limits, derived from the flags.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Maximum operations in one branch of a transaction.
    pub max_txn_ops: usize,
    /// Maximum bytes of one proposal.
    pub max_request_bytes: usize,
    /// Maximum concurrent client connections.
    pub connections_max: usize,
    /// Maximum concurrent requests per connection.
    pub streams_per_connection_max: u32,
    /// Idle time before a client is pinged, and the timeout of the ping.
    pub keep_alive: Option<(Duration, Duration)>,
    /// Maximum number of learners.
    pub learners_max: u32,
    /// Live bytes above which writes that add data are rejected. `None` disables the quota.
    pub quota_bytes: Option<u64>,
    /// Interval of progress notifications on idle watches that requested them.
    pub progress_interval: Duration,
    /// Timeout of a request that has no deadline.
    pub request_timeout: Duration,
    /// Time without a leader after which streams that require one are closed.
    pub require_leader_after: Duration,
    /// The value of `--election-timeout`.
    pub election_timeout: Duration,
}

impl Limits {
    /// Grows a timeout that waits for the cluster in proportion to the election timeout.
    pub fn scaled(&self, default: Duration) -> Duration {
        replica::scale_timeout(default, self.election_timeout)
    }
}

/// A member's current view of the cluster's status.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClusterStatus {
    /// The leader's id, or 0 if no leader is known.
    pub leader: u64,
    /// The Raft term.
    pub term: u64,
    /// Index of the last entry in this member's log.
    pub raft_index: u64,
    /// Index of the last applied entry.
    pub applied_index: u64,
    /// Whether free space is so low that writes that add data must be rejected.
    pub disk_full: bool,
    /// Whether this member has applied a current leader's commit index since it started. Until then, a local read could
    /// return older data than it did before the restart.
    pub serving: bool,
}

/// A member, as the services see it.
pub trait Member: Send + Sync + 'static {
    /// The storage engine.
    type Engine: Engine;

    /// Returns the cluster and member ids.
    fn identity(&self) -> Identity;
    /// Returns the request limits.
    fn limits(&self) -> &Limits;
    /// Records that the quota rejected a write.
    fn quota_is_reached(&self) {}
    /// Replicates and applies `command`; forwards it when another member leads.
    fn propose(&self, command: Command, deadline: Instant) -> impl Future<Output = Result<Response, Error>> + Send;
    /// Like [`Self::propose`] for a batch. Each outcome arrives in `to` under its command's id. Returns the ids of the
    /// commands that were not proposed because the queue was full.
    fn submit(&self, commands: Vec<(u64, Command, Instant)>, to: &Arc<Mailbox>) -> Vec<u64>;
    /// Returns a view that includes every write that any member acknowledged before the call.
    fn read_index(&self, deadline: Instant) -> impl Future<Output = Result<Arc<View<Self::Engine>>, Error>> + Send;
    /// Returns the latest published view.
    fn view(&self) -> Arc<View<Self::Engine>>;
    /// Waits until this member is serving, then returns the latest published view.
    fn settled_view(&self, deadline: Instant) -> impl Future<Output = Result<Arc<View<Self::Engine>>, Error>> + Send {
        async move {
            if !self.cluster_status().serving {
                let mut serving = self.serving();
                let settled = tokio::time::timeout_at(deadline, serving.wait_for(|serving| *serving)).await;
                settled.map_err(|_| Error::NoLeader)?.map_err(|_| Error::Stopped)?;
            }
            Ok(self.view())
        }
    }
    /// Runs a read that may touch the disk on the bounded pool, or fails with `RequestTooManyRequests` if that is full.
    /// The read starts immediately, not when the future is polled.
    fn blocking<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = Result<T, Error>> + Send + 'static;
    /// Like [`Self::blocking`], but for a single-key read. Such reads are queued and share a thread.
    fn look_up<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = Result<T, Error>> + Send;
    /// Starts a backup of the latest view.
    fn back_up(&self, deadline: Instant) -> impl Future<Output = Result<Outgoing, Error>> + Send;
    /// Returns the member's latest published status.
    fn cluster_status(&self) -> ClusterStatus;
    /// Subscribes to the leader's id, which is 0 if there is no leader.
    fn leader(&self) -> watch::Receiver<u64>;
    /// Subscribes to [`ClusterStatus::serving`].
    fn serving(&self) -> watch::Receiver<bool>;
    /// Subscribes to membership changes. `is_learner` reflects a change before subscribers are notified.
    fn members(&self) -> watch::Receiver<Arc<Membership>>;
    /// Subscribes to a flag that is set when the member starts to shut down.
    fn stopping(&self) -> watch::Receiver<bool>;
    /// Returns the token issuer and verifier.
    fn tokens(&self) -> &Tokens;
    /// Returns the password hasher.
    fn passwords(&self) -> &Passwords;
    /// Returns the index of this member's watches.
    fn watchers(&self) -> &Watchers;
    /// Returns a positive lease id that is unique across calls and members.
    fn next_lease_id(&self) -> i64;
    /// Renews a batch of leases on the leader. The result for each lease is its granted TTL, 0 if the lease does not
    /// exist, or `LEASE_UNDECIDED` if the renewal must be retried.
    fn lease_renew(&self, ids: Vec<i64>, deadline: Instant) -> impl Future<Output = Result<Vec<i64>, Error>> + Send;
    /// Returns a lease's remaining seconds by the leader's clock, or -1 if it does not exist.
    fn lease_remaining(&self, id: i64, deadline: Instant) -> impl Future<Output = Result<i64, Error>> + Send;
    /// Transfers leadership to the voter `target` and waits until it leads. Works only on the leader.
    fn move_leader(&self, target: u64, deadline: Instant) -> impl Future<Output = Result<(), Error>> + Send;
    /// Returns whether this member is a learner, or does not know of its promotion yet.
    fn is_learner(&self) -> bool;
    /// Returns whether `member` is reachable.
    fn is_reachable(&self, member: u64) -> bool;
    /// Raises the cluster version enough to allow membership changes, if only `gone` blocks that. `gone` is an
    /// unreachable member that is being removed.
    fn raise_version_without(&self, gone: u64) -> impl Future<Output = Result<(), Error>> + Send;
    /// Removes this member, which is already draining, from the cluster. Succeeds only once the removal is committed.
    fn leave_cluster(&self, deadline: Instant) -> impl Future<Output = Result<(), Error>> + Send;
    /// Collects the status of all members.
    fn cluster_overview(&self) -> impl Future<Output = Arc<doctor::Cluster>> + Send;
    /// Returns the peers' top usage by `order`, counted since the last call for `subscriber`.
    fn peer_usage(&self, subscriber: u64, order: Order) -> impl Future<Output = Vec<TopResponse>> + Send;
    /// Wakes the Raft thread for the queued requests. A runtime calls this when it becomes idle.
    fn flush_inbox(&self);
}
