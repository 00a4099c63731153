//! Assembles a running member from a configuration, and shuts it down.
//!
//! ```text
//!   start   data directory -> log -> state -> replay -> replica -> driver -> peers -> gRPC and HTTP
//!   stop    fail readiness, hand leadership over -> no new connections, streams end -> drain requests -> archive
//!           -> driver (sync, flush)
//! ```
//! The log is replayed into the state *before* the replica is created, or raft-rs would load all unapplied entries at
//! its first election. Listeners are bound first, so that a port conflict is reported before anything on disk is
//! changed.

pub mod audit;
mod auto;
mod others;
mod recovery;
mod removal;
mod requests;
mod space;
mod startup;
mod tasks;

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64},
    },
    thread,
    time::{Duration, Instant},
};

use api::{
    auth::{Passwords, Tokens},
    client_limits::Limit,
    lifecycle::{DrainDelay, Lifecycle},
    member::{Identity, Limits},
    rpc::RpcCounters,
    tls::{Handshakes, Tls, TlsSettings},
    transport::{ServerHandle, Traffic},
};
use arc_swap::ArcSwapOption;
use host::{
    Cause, StartError,
    backup::Backups,
    data_dir::{DataDirLock, DivergedCopy, Held},
    open_files::Shares,
};
use kv::Principal;
use proto::{Error, node::Command};
use recovery::lost_files;
use replica::{Answer, Input, Role, Time};
use requests::{lookups::Lookups, status_samples::StatusSamples, usage::UsageSubscribers};
use slog::{Logger, info, warn};
use space::delete_space;
use tasks::integrity;
use tokio::sync::{Semaphore, SetOnce, watch};

use crate::{
    config::Config,
    driver::{Driver, Outcome, Published, RaftInbox, View, Waiter},
    inbox::{
        Bounded,
        Priority::{Urgent, Weight},
        Unbounded, Wake,
    },
    limits,
    peer::PeerNet,
};

pub use self::{
    recovery::force_new_cluster::Order,
    removal::{ExitReason, Left},
    requests::metrics::Progress,
    startup::{Prepared, archive_storage, check, joining, prepare},
};

/// The member state that request handlers and background tasks share.
pub struct Node {
    identity: Identity,
    flags: BTreeMap<&'static str, String>,
    limits: Limits,
    inbox: Arc<RaftInbox>,
    clock: Instant,
    published: Arc<Published>,
    /// Keeps compacted history until it is archived. Inactive without `--backup-to`.
    history_hold: kv::HistoryHold,
    lifecycle: Arc<Lifecycle>,
    /// The time until which this member may delay its removal. The member that removes it says so.
    leaves_by: watch::Sender<Option<tokio::time::Instant>>,
    /// Set once this member's name and client URLs are in the replicated member list. As in etcd, reads wait until
    /// then.
    introduced: SetOnce<()>,
    /// Whether free space is so low that writes that add data must be rejected.
    disk_full: watch::Sender<bool>,
    disk_headroom: watch::Sender<Option<host::disks::Headroom>>,
    delete_space: delete_space::DeleteSpace,
    /// Whether the quota has rejected a write since the alarm was last evaluated.
    quota_is_reached: AtomicBool,
    disk_bytes: AtomicU64,
    lease_ids: AtomicU64,
    blocking: tokio::runtime::Handle,
    blocking_permits: Arc<Semaphore>,
    lookups: Lookups,
    peers: Arc<PeerNet>,
    auto: Option<Arc<auto::Automatic>>,
    diverged_copies: watch::Sender<Vec<DivergedCopy>>,
    recovery: Arc<recovery::Recovery>,
    status_samples: StatusSamples,
    subscribers: UsageSubscribers,
    /// The gRPC server's traffic counters. `None` until the server is running.
    traffic: ArcSwapOption<Traffic>,
    counters: Arc<RpcCounters>,
    tokens: Tokens,
    passwords: Passwords,
    /// Whether `--initial-root-password-file` is set.
    has_root_password: bool,
    backups: Backups,
    backup_history: tasks::backups::History,
    archive_progress: tasks::archive::Progress,
    /// The state directory.
    state_root: PathBuf,
    certificates: Certificates,
    logger: Logger,
}

/// A running member.
pub struct Running {
    node: Arc<Node>,
    server: ServerHandle,
    driver: Driver,
    peers: Arc<PeerNet>,
    background: tokio::runtime::Runtime,
    _lock: DataDirLock,
}

impl Node {
    /// Converts a deadline to the replica's clock.
    fn time(&self, deadline: tokio::time::Instant) -> Time {
        deadline.into_std().saturating_duration_since(self.clock)
    }

    async fn request(
        &self,
        deadline: tokio::time::Instant,
        input: impl FnOnce(Waiter, Time) -> Input<Waiter>,
    ) -> Result<Outcome, Error> {
        lost_files::refuse_if_lost().map_err(|_| Error::NoLeader)?;
        // Accept requests even while stopping. The client may have sent this request before it saw the connection
        // close, and an error would leave it unsure whether the write was applied. This cannot delay shutdown
        // indefinitely: streams are closed, new connections are refused, and the drain timeout limits the remaining
        // requests.
        let (reply, outcome) = Waiter::new();
        let input = input(reply, self.time(deadline));
        // Do not wake the Raft thread yet. This runtime wakes it before parking, so a batch of requests costs one
        // wakeup.
        let wake = match input {
            Input::Propose { .. } => Wake::Batched(Weight(1)),
            Input::Read { .. } | Input::LeaseRenew { .. } => Wake::Batched(Urgent),
            _ => Wake::Inline(Urgent),
        };
        let pushed = self.inbox.push(input, Bounded, wake);
        pushed.map_err(|_| Limit::RAFT.refuse())?;
        // No timer is needed: the replica fails the request at its deadline.
        outcome.await.map_err(|_| Error::Stopped)
    }

    async fn query(
        &self,
        deadline: tokio::time::Instant,
        input: impl FnOnce(Waiter, Time) -> Input<Waiter>,
    ) -> Result<Answer, Error> {
        match self.request(deadline, input).await? {
            Outcome::Answered(Answer::Failed(error)) => Err(error),
            Outcome::Answered(answer) => Ok(answer),
            Outcome::Written(_) => unreachable!("a query is never applied"),
        }
    }

    async fn write(&self, command: Command, deadline: tokio::time::Instant) -> Result<kv::Response, Error> {
        let propose = |waiter, deadline| Input::Propose {
            command,
            waiter,
            deadline,
        };
        self.request(deadline, propose).await?.written()
    }

    /// Waits until the member list has this member's name and client URLs.
    async fn introduced(&self, deadline: tokio::time::Instant) -> Result<(), Error> {
        if self.introduced.initialized() {
            return Ok(());
        }
        let introduced = tokio::time::timeout_at(deadline, self.introduced.wait()).await;
        introduced.map(drop).map_err(|_| Error::Timeout)
    }

    /// Replicates a command that this member issues itself.
    async fn propose_own(&self, mut command: Command) -> Result<kv::Response, Error> {
        (command.user, command.auth_revision) = (Principal::MEMBER.name, Principal::MEMBER.revision);
        let deadline = tokio::time::Instant::now() + self.limits.request_timeout;
        self.write(command, deadline).await
    }

    /// Returns the latest published view of the state.
    pub fn latest(&self) -> Arc<View> {
        self.published.view.load_full()
    }
}

impl Running {
    /// Resolves when startup is complete: the member has caught up, accepts clients, and has published its name and
    /// client URLs.
    pub async fn ready(&self) {
        self.node.introduced.wait().await;
    }

    /// Resolves with the reason when the process must exit.
    pub async fn ending(&self) -> ExitReason {
        let published = &self.node.published;
        tokio::select! {
            reason = wait_for_reason(&published.fatal) => ExitReason::Fatal(reason),
            loss = self.node.until_files_are_lost() => ExitReason::Fatal(loss.into()),
            reason = wait_for_reason(&published.removed) => ExitReason::Removed(reason),
            reason = wait_for_reason(&published.diverged) => ExitReason::Diverged(reason),
            () = self.node.removal_grace_elapsed() => ExitReason::Removed("its own state says so".to_owned()),
            () = self.node.dismissed() => ExitReason::Dismissed,
            () = integrity::wait_until_corrupt(&self.node) => ExitReason::Corrupt(integrity::corrupt_exit_reason()),
        }
    }

    /// Returns the history that this member holds.
    pub async fn held(&self) -> Option<Held> {
        self.node.until_reported().await;
        self.node.held()
    }

    /// Stops serving and voting without waiting for any request. Returns the history that this member holds.
    pub async fn halt(self) -> Option<Held> {
        let Self {
            node,
            server,
            driver,
            peers,
            background,
            _lock: lock,
        } = self;
        // The peer threads use the directory until the process ends.
        std::mem::forget((peers, lock));
        node.lifecycle.close();
        node.until_reported().await;
        let halt = move || {
            server.stop(Instant::now());
            driver.stop();
            background.shutdown_background();
            node.held()
        };
        let halted = tokio::task::spawn_blocking(halt).await;
        halted.expect("stopping does not panic")
    }

    /// Prepares a stop that an operator has requested. With `--drain-delay`, waits for load balancers to notice.
    pub async fn announce_stop(&self) {
        if let DrainDelay::Given(delay) = self.node.lifecycle.delay() {
            self.node
                .fail_readiness("stop signal", tokio::time::Instant::now() + delay)
                .await;
        }
    }

    /// Transfers leadership and stops the member within [`limits::STOP_MAX`]. All acknowledged writes are on disk when
    /// this returns.
    pub async fn stop(self, logger: &Logger) {
        self.end(logger, false).await;
    }

    /// Like [`Self::stop`], but also leaves the cluster after draining the clients. Returns once the other members can
    /// continue without this member, or after [`limits::LEAVE_MAX`].
    pub async fn leave(self, logger: &Logger) -> Left {
        info!(logger, "this member was dismissed: it leaves the cluster");
        self.end(logger, true).await
    }

    async fn end(self, logger: &Logger, leaves: bool) -> Left {
        info!(logger, "stopping: no new connections are taken");
        let drain_deadline = tokio::time::Instant::now() + limits::STOP_DRAIN;
        let is_former_leader = self.node.transfer_leadership(logger).await;
        let late_forwards = Instant::now() + limits::LATE_FORWARDS;
        self.node.lifecycle.close();
        let inbox = Arc::clone(&self.node.inbox);
        self.background.spawn(async move {
            tokio::time::sleep_until(drain_deadline).await;
            inbox.push(Input::GiveUp, Unbounded, Wake::Now(Urgent));
        });
        let finish = move || {
            self.server.stop((drain_deadline + limits::RESPONSE_GRACE).into_std());
            let archive_deadline =
                (tokio::time::Instant::now() + limits::STOP_ARCHIVE).min(drain_deadline + 2 * limits::RESPONSE_GRACE);
            self.background
                .block_on(tasks::archive::finish(&self.node, archive_deadline));
            let left = if leaves {
                self.background.block_on(self.node.remove_itself())
            } else {
                Left::No
            };
            self.node.counters.tracer().stop();
            self.background.shutdown_timeout(Duration::from_millis(500));
            if is_former_leader {
                thread::sleep(late_forwards.saturating_duration_since(Instant::now()));
            }
            self.driver.stop();
            drop(self.node);
            if let Ok(peers) = Arc::try_unwrap(self.peers) {
                peers.stop();
            }
            left
        };
        let left = tokio::task::spawn_blocking(finish)
            .await
            .expect("stopping does not panic");
        info!(logger, "stopped");
        left
    }
}

/// Resolves once `reason` is set.
async fn wait_for_reason<T: Clone>(reason: &watch::Sender<Option<T>>) -> T {
    let mut reason = reason.subscribe();
    match reason.wait_for(Option::is_some).await.map(|reason| reason.clone()) {
        Ok(Some(reason)) => reason,
        // The sender is dropped only during shutdown, when no reason is needed.
        Ok(None) | Err(_) => std::future::pending().await,
    }
}

impl Node {
    /// Makes this member unready, and ineligible for leadership. Returns when load balancers will have noticed.
    fn begin_stop(&self) -> tokio::time::Instant {
        self.inbox.push(Input::Stopping, Unbounded, Wake::Now(Urgent));
        self.lifecycle.begin_stop()
    }

    /// Begins the stop, and keeps serving until load balancers have noticed, but not after `deadline`.
    async fn fail_readiness(&self, cause: &str, deadline: tokio::time::Instant) {
        let until = self.begin_stop().min(deadline);
        let delay = until.saturating_duration_since(tokio::time::Instant::now());
        if !delay.is_zero() {
            info!(self.logger, "failing readiness checks before the client ports close"; "cause" => cause,
                "delay_ms" => delay.as_millis() as u64);
        }
        tokio::time::sleep_until(until).await;
    }

    /// Begins the stop, transfers leadership to another voter, and returns whether this member was the leader. The member
    /// keeps serving requests during the transfer.
    async fn transfer_leadership(&self, logger: &Logger) -> bool {
        self.begin_stop();
        let status = self.published.status.load_full();
        if status.raft.voters.len() < 2 {
            return false;
        }
        let round_trips = status.raft.round_trip * replica::limits::ELECTION_ROUND_TRIPS;
        let deadline = tokio::time::Instant::now() + replica::limits::HAND_OVER_MAX + round_trips;
        loop {
            let input = |waiter, deadline| Input::MoveLeader {
                target: None,
                waiter,
                deadline,
            };
            match self.query(deadline, input).await {
                Ok(_) => info!(logger, "leadership handed over"),
                // A member that was taking over when it began to stop must pass leadership on.
                Err(Error::NotLeader) => {
                    let role = self.published.status.load().raft.role;
                    if matches!(role, Role::Candidate | Role::Leader) && tokio::time::Instant::now() < deadline {
                        tokio::time::sleep(replica::limits::TICK).await;
                        continue;
                    }
                    return status.is_leader();
                }
                Err(error) => warn!(logger, "leadership could not be handed over"; "error" => %error),
            }
            return true;
        }
    }
}

/// The TLS configurations for clients and peers.
#[derive(Clone, Default)]
struct Certificates {
    clients: Option<Arc<Tls>>,
    peers: Option<Arc<Tls>>,
}

impl Certificates {
    fn read(config: &Config, logger: &Logger) -> Result<Self, StartError> {
        if config.client_tls.is_none() && config.peer_tls.is_none() {
            return Ok(Self::default());
        }
        let handshakes = Handshakes::start()
            .map_err(|error| StartError::new(Cause::Unusable, format!("cannot use threads: {error}")))?;
        let handshakes = Arc::new(handshakes);
        for (flag, urls, settings) in [
            ("listen-client-urls", &config.listen_client_urls, &config.client_tls),
            ("listen-peer-urls", &config.listen_peer_urls, &config.peer_tls),
        ] {
            let requires_certificate = settings
                .as_ref()
                .is_some_and(|settings| settings.trusted_ca_file.is_some());
            if requires_certificate && urls.iter().any(|listen| !listen.url.is_tls()) {
                warn!(logger, "nobody is asked for a certificate at http:// URLs"; "flag" => flag);
            }
        }
        let read = |settings: &Option<TlsSettings>| {
            let tls = settings
                .clone()
                .map(|settings| Tls::start(settings, &handshakes, logger));
            tls.transpose()
        };
        let clients = read(&config.client_tls)?;
        if let Some((tls, log)) = clients.as_ref().zip(audit::log()) {
            tls.audit_to(Arc::clone(log));
        }
        Ok(Self {
            clients,
            peers: read(&config.peer_tls)?,
        })
    }

    fn iter(&self) -> impl Iterator<Item = &Arc<Tls>> {
        self.clients.iter().chain(&self.peers)
    }
}

/// Derives the request limits from the configuration.
fn request_limits(config: &Config) -> Limits {
    let election = config.election_timeout;
    Limits {
        max_txn_ops: config.max_txn_ops,
        max_request_bytes: config.max_request_bytes,
        memory: config.memory,
        learners_max: config.max_learners,
        connections_max: Shares::of_this_process().connections,
        streams_per_connection_max: config.max_concurrent_streams,
        keep_alive: config.grpc_keepalive,
        quota_bytes: config.quota_backend_bytes,
        progress_interval: config.watch_progress_notify_interval,
        election_timeout: election,
        request_timeout: replica::request_timeout(election),
        // etcd uses 3 election timeouts. With its default flags, it also takes up to 2 s to notice the loss.
        require_leader_after: (3 * election).max(Duration::from_secs(5)),
    }
}
