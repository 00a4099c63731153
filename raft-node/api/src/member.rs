//! The interface between the gRPC services and a member. The running node implements it, and so does a test member that
//! applies commands immediately. Every method that waits takes its request's deadline.
//!
//! No method interprets commands. That is left to the state machine.

use crate::{
    auth::{Passwords, Tokens},
    lifecycle::Lifecycle,
    mailbox::Mailbox,
};
use dipper_watch::Watchers;
use host::{audit::AuditLog, resources::memory::MemoryBudget, snapshots::Outgoing};
use kv::{Response, View, engine::Engine};
use proto::{
    Error,
    node::{Command, Lineage, Membership, command::Op},
    recovery::{RecoverRequest, RecoverResponse},
    restore::ArchiveCheck,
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

/// A member's role, according to its own member table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Voter,
    /// A learner, or a joining member that is not in its table yet.
    Learner,
    /// A member that has applied its own removal, and is about to exit.
    Removed,
}

impl Role {
    /// Returns the role of member `id` in `table`.
    pub fn of(table: &Membership, id: u64) -> Self {
        match table.member(id) {
            Some(member) if !member.is_learner => Self::Voter,
            None if table.removed.contains(&id) => Self::Removed,
            _ => Self::Learner,
        }
    }

    /// Refuses a unary request that only a voter serves.
    pub fn require_voter(self) -> Result<(), Error> {
        match self {
            Self::Voter => Ok(()),
            Self::Learner => Err(Error::NotSupportedForLearner),
            // Unlike `Stopped`, this tells a client that the request was not executed.
            Self::Removed => Err(Error::NoLeader),
        }
    }
}

/// Limits and timeouts for client requests, derived from the command-line flags.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Maximum operations in one branch of a transaction.
    pub max_txn_ops: usize,
    /// Maximum bytes of one proposal.
    pub max_request_bytes: usize,
    /// The budget that limits requests in progress and unsent responses.
    pub memory: MemoryBudget,
    /// Maximum concurrent client connections that the open files allow. `memory` limits them too.
    pub connections_max: usize,
    /// Maximum concurrent requests per connection.
    pub streams_per_connection_max: u32,
    /// HTTP/2 keepalive settings: the idle time before a client is pinged, and the timeout of the ping.
    pub keep_alive: Option<(Duration, Duration)>,
    /// Maximum number of learners.
    pub learners_max: u32,
    /// Storage quota on live keys and values. Above the quota, writes that add data are rejected. `None` disables the
    /// quota.
    pub quota_bytes: Option<u64>,
    /// Interval of progress notifications on idle watches that requested them.
    pub progress_interval: Duration,
    /// Timeout of a request that has no deadline.
    pub request_timeout: Duration,
    /// Time without a leader after which the member closes streams that were opened with etcd's require-leader option.
    pub require_leader_after: Duration,
    /// The value of `--election-timeout`.
    pub election_timeout: Duration,
}

impl Limits {
    /// Scales the timeout `default` in proportion to `--election-timeout`. Used for timeouts that wait for other
    /// members.
    pub fn scaled(&self, default: Duration) -> Duration {
        replica::scale_timeout(default, self.election_timeout)
    }
}

/// A member's current view of the cluster's status.
#[derive(Clone, Copy, Debug, Default)]
#[allow(clippy::struct_excessive_bools)] // The flags are independent.
pub struct ClusterStatus {
    /// The leader's id, or 0 if no leader is known.
    pub leader: u64,
    /// Whether requests that require a leader must be refused. They are accepted during a leadership transfer, and wait
    /// for the new leader.
    pub is_leaderless: bool,
    /// Whether no leader is known, but one can be expected soon.
    pub is_electing: bool,
    /// Whether this member applies entries much later than a quorum of the others.
    pub is_behind: bool,
    /// Whether this member is behind, but has no lag at present.
    pub is_recovering: bool,
    /// Whether this member takes no entries for lack of disk space.
    pub is_paused: bool,
    /// Whether another member leads a quorum that has the disk space to commit.
    pub can_others_serve: bool,
    /// The Raft term.
    pub term: u64,
    /// The random ID of the last term in this member's log, or 0. No other cluster has the same.
    pub term_id: u64,
    /// The round trip to the farthest voter.
    pub round_trip: Duration,
    /// Index of the last entry in this member's log.
    pub raft_index: u64,
    /// Whether no quorum has disk space for writes that add data, so that they must be rejected.
    pub disk_full: bool,
    /// The bytes that a quorum can still write in order to delete keys.
    pub delete_room_bytes: u64,
    /// Whether this member has caught up with a current leader's commit index since startup. While this is `false`, a
    /// local read could return older data than the member served before it restarted.
    pub serving: bool,
}

/// The interface through which the gRPC services use the local member.
pub trait Member: Send + Sync + 'static {
    /// The storage engine.
    type Engine: Engine;

    /// Returns the cluster and member ids.
    fn identity(&self) -> Identity;
    /// Returns the request limits.
    fn limits(&self) -> &Limits;
    /// Records that the quota rejected a write.
    fn quota_is_reached(&self) {}
    /// Returns whether the deletes of an operation may not fit on a disk. Only [`Self::propose`] checks that they do.
    fn may_lack_space_for(&self, _: &Op) -> bool {
        false
    }
    /// Replicates and applies `command`. A follower forwards the command to the leader.
    fn propose(&self, command: Command, deadline: Instant) -> impl Future<Output = Result<Response, Error>> + Send;
    /// Proposes a batch of `(ID, command, deadline)` tuples without waiting. Each result is delivered to the mailbox
    /// `to` with its command's ID. Returns the IDs of the commands that were not proposed because the queue was full.
    fn submit(&self, commands: Vec<(u64, Command, Instant)>, to: &Arc<Mailbox>) -> Vec<u64>;
    /// Waits for a read index, then returns a view that includes every write acknowledged by any member before this
    /// call.
    fn read_index(&self, deadline: Instant) -> impl Future<Output = Result<Arc<View<Self::Engine>>, Error>> + Send;
    /// Returns the latest published view.
    fn view(&self) -> Arc<View<Self::Engine>>;
    /// Waits until [`ClusterStatus::serving`] is `true`, then returns the latest published view.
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
    /// Runs `read`, which may touch the disk, on the bounded blocking pool. Fails with `RequestTooManyRequests` if the
    /// pool is full. The read starts immediately, not when the future is polled.
    fn blocking<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = Result<T, Error>> + Send + 'static;
    /// Runs a single-key `read` that may touch the disk. Unlike with [`Self::blocking`], such reads are queued and
    /// share a thread.
    fn look_up<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = Result<T, Error>> + Send;
    /// Returns the member's latest published status.
    fn cluster_status(&self) -> ClusterStatus;
    /// Returns the terms of the member's log and its commit index, if it has a log.
    fn history(&self) -> Option<(Arc<Lineage>, u64)> {
        None
    }
    /// Subscribes to the leader's id, which is 0 if there is no leader.
    fn leader(&self) -> watch::Receiver<u64>;
    /// Subscribes to [`ClusterStatus::serving`].
    fn serving(&self) -> watch::Receiver<bool>;
    /// Subscribes to membership changes. [`Self::role`] is updated before subscribers are notified.
    fn members(&self) -> watch::Receiver<Arc<Membership>>;
    /// Returns the member's lifecycle. The server keeps it up to date.
    fn lifecycle(&self) -> &Arc<Lifecycle>;
    /// Returns the token issuer and verifier.
    fn tokens(&self) -> &Tokens;
    /// Returns the password hasher.
    fn passwords(&self) -> &Passwords;
    /// Returns whether all RPCs must be rejected because `--initial-root-password-file` has not taken effect yet.
    fn awaits_root_user(&self) -> bool {
        false
    }
    /// Returns the audit log, if it is enabled.
    fn audit_log(&self) -> Option<&Arc<AuditLog>> {
        None
    }
    /// Returns the index of this member's watches.
    fn watchers(&self) -> &Watchers;
    /// Returns a positive lease id that is unique across calls and members.
    fn next_lease_id(&self) -> i64;
    /// Renews a batch of leases on the leader. The result for each lease is its granted TTL, 0 if the lease does not
    /// exist, or `LEASE_UNDECIDED` if the renewal must be retried.
    fn lease_renew(&self, ids: Vec<i64>, deadline: Instant) -> impl Future<Output = Result<Vec<i64>, Error>> + Send;
    /// Returns a lease's remaining seconds by the leader's clock, or -1 if it does not exist.
    fn lease_remaining(&self, id: i64, deadline: Instant) -> impl Future<Output = Result<i64, Error>> + Send;
    /// Returns this member's role. A promotion or a removal shows only once this member has learned of it.
    fn role(&self) -> Role;
    /// Returns whether [`Self::role`] is that of a learner.
    fn is_learner(&self) -> bool {
        self.role() == Role::Learner
    }
    /// Returns whether this member is paused and has no state, from which it could tell its role or its users.
    fn is_paused_without_state(&self) -> bool {
        self.cluster_status().is_paused && self.view().membership().members.is_empty()
    }
    /// Returns the error with which this member refuses requests while it is paused.
    fn pause_error(&self) -> Error {
        if self.is_paused_without_state() {
            replica::PAUSED_WITHOUT_STATE
        } else {
            replica::PAUSED
        }
    }
    /// Returns whether `member` is reachable.
    fn is_reachable(&self, member: u64) -> bool;
    /// Wakes the Raft thread to process queued requests. Each client-serving runtime calls this when it becomes idle.
    fn flush_inbox(&self);
}

/// The operations that only administrative RPCs need. Handlers of keys, leases and watches take a [`Member`], so they
/// cannot call these.
pub trait Admin: Member {
    /// Starts a backup of the latest view.
    fn back_up(&self, deadline: Instant) -> impl Future<Output = Result<Outgoing, Error>> + Send;
    /// Returns whether this member's files were deleted, so that only a backup from its process can save the data.
    fn has_lost_files(&self) -> bool {
        false
    }
    /// Returns the space on this member's fullest disk that remains for writes that add data, if that is known.
    fn disk_headroom_bytes(&self) -> Option<u64> {
        None
    }
    /// Returns the public keys to which this member encrypts backups, separated by commas.
    #[allow(clippy::unnecessary_literal_bound, reason = "an implementation borrows from itself")]
    fn backup_recipients(&self) -> &str {
        ""
    }
    /// Reads this member's archive, if it has one.
    fn check_archive(&self, _deadline: Instant) -> impl Future<Output = Option<ArchiveCheck>> + Send {
        std::future::ready(None)
    }
    /// Transfers leadership to the voter `target` and waits until it leads. Works only on the leader.
    fn move_leader(&self, target: u64, deadline: Instant) -> impl Future<Output = Result<(), Error>> + Send;
    /// Lets the member with ID `leaving` delay its removal by up to `delay_max`, for its load balancer. Returns the delay.
    fn allow_removal_delay(&self, leaving: u64, delay_max: Duration) -> impl Future<Output = Duration> + Send;
    /// Removes this member, which is already draining, from the cluster. Succeeds only once the removal is committed.
    fn leave_cluster(&self, deadline: Instant) -> impl Future<Output = Result<(), Error>> + Send;
    /// Collects the status of all members.
    fn cluster_overview(&self) -> impl Future<Output = Arc<doctor::Cluster>> + Send;
    /// Returns each peer's usage statistics, sorted by `order`. The statistics cover the time since the previous call
    /// with the same `subscriber`. The response for a peer that sent none has only `missing` set.
    fn peer_usage(&self, subscriber: u64, order: Order) -> impl Future<Output = Vec<TopResponse>> + Send;
    /// Takes a step of the recovery from a lost quorum.
    fn recover(&self, request: RecoverRequest) -> impl Future<Output = Result<RecoverResponse, Error>> + Send;
}
