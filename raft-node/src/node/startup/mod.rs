//! Member startup, from the configuration to the first iteration of the Raft loop.

pub mod archive_storage;
pub mod check;
mod founding;
mod full_disk;
pub mod joining;
pub mod listen;
pub mod opening;
mod spawn;

use std::{
    os::unix::net::UnixListener,
    path::PathBuf,
    sync::{Arc, OnceLock, Weak, atomic::AtomicU64},
    time::{Duration, Instant},
};

use api::{
    auth::{Passwords, Tokens},
    lifecycle::Lifecycle,
    member::{Identity, Limits},
    rpc::{CallObservers, RpcCounters},
    status::Status,
    tls::{Listener, Tls},
    tracing::Tracer,
    transport::{ServerHandle, serve},
    web::{Web, http},
};
use arc_swap::ArcSwapOption;
use host::{
    Cause, MemberId, StartError,
    data_dir::{
        DataDir, DataDirLock, Incarnation, KnownPeers, Phase, UnusedDir, holds_member, state_directory::StateDirectory,
    },
    resources::{disks::Disks, open_files::Shares},
    snapshots::Backups,
};
use kv::engine::SpaceWait;
use replica::log::Log;
use slog::Logger;
use tokio::{runtime::Runtime, sync::SetOnce};

use self::{
    full_disk::PausedStart,
    listen::{Listeners, Reserved, bind, reserve, sockets},
    opening::{Opened, Start, open_member, pin_directories},
};
use super::{
    Node, Running,
    auto::{Automatic, waiting::is_damage},
    blocking::BlockingPool,
    certificates::Certificates,
    recovery::{
        Recovery,
        force_new_cluster::{self, Force},
    },
    removal::Removal,
    requests::{
        Service, health, lookups::Lookups, metrics::MetricsSource, peer_pages::peer_page, status_samples::StatusSamples,
    },
    space::Space,
    tasks,
};
use crate::{
    config::{AutoConfig, Config},
    driver::{Driver, DriverParts, Published, RaftInbox, Sink},
    ending::{End, Ending},
    inbox::Inbox,
    limits,
    peer::{Credentials, Incarnations, JoinSecret, OtherIncarnation, PeerConfig, PeerNet, PeerUrls},
};

/// The client ports of a member that is starting. They stay closed, because the start can take long, and a refused
/// connection is the only failure after which every client uses another member.
struct ClientPorts {
    grpc: Reserved,
    /// The ports of `--listen-client-http-urls`. They are served in the same way as the `grpc` ports.
    http: Reserved,
}

impl ClientPorts {
    fn reserve(config: &Config, tls: Option<&Arc<Tls>>) -> Result<Self, StartError> {
        let reserve = |flag, urls| reserve(flag, urls, tls, config.ports);
        let ports = Self {
            grpc: reserve("listen-client-urls", &config.listen_client_urls)?,
            http: reserve("listen-client-http-urls", &config.listen_client_http_urls)?,
        };
        drop(sockets(&config.listen_client_sockets, tls)?);
        Ok(ports)
    }
}

/// A member that has opened its storage but does not take part in the cluster yet.
pub struct Prepared {
    listeners: Listeners,
    clients: ClientPorts,
    certificates: Certificates,
    credentials: Credentials,
    auto: Option<Arc<Automatic>>,
    opened: Opened,
    lock: DataDirLock,
    /// The data directory, if it has never been used in a cluster. [`Running::undo_first_start`] needs it.
    pub unused: Option<UnusedDir>,
}

/// Binds the listeners and opens the storage of the member that `config` describes. This can take a long time, and it
/// is safe to kill the process at any point.
pub fn prepare(config: &mut Config, logger: &Logger) -> Result<Prepared, StartError> {
    check::tracing(config)?;
    let certificates = Certificates::read(config, logger)?;
    let (clients, peers) = (certificates.clients.as_ref(), certificates.peers.as_ref());
    let peer = bind("listen-peer-urls", &config.listen_peer_urls, peers, config.ports)?;
    let client_ports = ClientPorts::reserve(config, clients)?;
    let pages = bind(
        "listen-metrics-urls",
        &config.listen_metrics_urls,
        clients,
        config.ports,
    )?;
    pin_directories(config, logger)?;
    let credentials = credentials(config, peers)?;
    let (listeners, auto) = (Listeners { peer, pages }, Automatic::new(config, &credentials, logger)?);
    let has_flag = config.force_new_cluster;
    let (mut force, mut damage) = (force_new_cluster::arm(config, logger)?, None);
    // An operator who sets the flag has chosen this data, whatever its state, so only damage leads to a repair.
    let mut is_forced = matches!(force, Some(Force::Flag));
    if !is_forced && config.auto_dir().phase() == Phase::Emptied {
        return Err(tasks::former_peers::refusal("a former peer, before this start"));
    }
    founding::close_beside_archive(config, &credentials, logger)?;
    let space_wait = SpaceWait::default();
    let paused = PausedStart {
        directories: config.directories().cloned().collect(),
        flags: config.flags.clone(),
        listeners: &listeners,
        secret: &credentials.secret,
        clients: [&client_ports.grpc, &client_ports.http],
        wait: &space_wait,
        logger,
    };
    let (opened, lock, unused) = loop {
        let start = match &auto {
            Some(_) if is_forced => Some(Start::WithData),
            Some(auto) => Some(auto.wait(config, &listeners, damage.take())?),
            None => None,
        };
        // A member that has waited may have replaced its data.
        credentials.secret.set_agreed(config.auto_dir().record().agreed_secret);
        // A first or forced start fails on a full disk instead, because an operator is waiting for it.
        let is_restart = force.is_none() && holds_member(&config.data_dir);
        let opened = paused.serve_during(|| {
            if is_restart {
                let start = || auto.as_ref().map(|_| Start::WithData);
                paused.retry(|| open_member(config, (start(), None), &space_wait, &credentials, logger))
            } else {
                open_member(config, (start, force.take()), &space_wait, &credentials, logger)
            }
        });
        match opened {
            Err(error) if auto.is_some() && is_damage(&error) => {
                if std::mem::take(&mut is_forced) {
                    force_new_cluster::give_up(config, logger)?;
                }
                damage = Some(error);
            }
            opened => break opened?,
        }
    };
    if has_flag {
        force_new_cluster::spend(&opened.data_dir)?;
    }
    agree_on_first_secret(config, &opened, &credentials.secret)?;
    clients.map_or(Ok(()), |tls| tls.keep_self_signed_in(&opened.data_dir.root))?;
    Ok(Prepared {
        clients: client_ports,
        listeners,
        certificates,
        credentials,
        auto,
        opened,
        lock,
        unused,
    })
}

fn credentials(config: &Config, tls: Option<&Arc<Tls>>) -> Result<Credentials, StartError> {
    let configured = config.auto.as_ref().map(AutoConfig::secret).transpose()?.flatten();
    let secret = JoinSecret::new(configured.as_deref());
    secret.set_agreed(config.auto_dir().record().agreed_secret);
    Ok(Credentials {
        tls: tls.cloned(),
        secret: Arc::new(secret),
    })
}

/// Requires the configured join secret if the cluster is new or restored. None of its members can have an earlier one.
fn agree_on_first_secret(config: &Config, opened: &Opened, secret: &JoinSecret) -> Result<(), StartError> {
    // The term stays 0 until the first election. A member that joins has no state yet.
    let has_never_run = opened.log.recovered().hard_state.term == 0 && !opened.store.is_empty();
    let configured = secret.configured();
    if has_never_run && configured.is_some() && secret.agreed() != configured {
        config.auto_dir().update(|record| record.agreed_secret = configured)?;
        secret.set_agreed(configured);
    }
    Ok(())
}

impl Prepared {
    /// Starts the member. Once started, it takes part in elections and may become the leader.
    pub fn start(self, config: &Config, ending: Arc<Ending>, logger: &Logger) -> Result<Running, StartError> {
        let Self {
            listeners,
            clients,
            certificates,
            credentials,
            auto,
            opened,
            lock,
            unused: _,
        } = self;
        let identity = Identity {
            cluster_id: opened.data_dir.cluster.0,
            member_id: opened.data_dir.member.0,
        };
        let (log, has_founded) = (opened.log.reader(), opened.has_founded);
        let history_hold = opened.state_directory.history_hold().clone();
        let (incarnation, watermarks) = (opened.data_dir.incarnation.0, opened.data_dir.watermarks_file());
        opened.data_dir.watch_files();
        let recovery = Recovery::open(&opened.data_dir, config, auto.clone());
        let core = Core::start(
            config,
            identity,
            opened,
            (listeners.peer, certificates, credentials),
            ending,
            logger,
        )?;
        if auto.is_none() && config.auto_dir().phase() == Phase::Removed {
            let reason = "a peer said so before this start".to_owned();
            core.published.ending.raise(End::Removed(reason));
        }
        let inbox = Arc::clone(&core.inbox);
        let background = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .max_blocking_threads(limits::BLOCKING_THREADS)
            .thread_name("background")
            .on_thread_park(move || inbox.announce())
            .enable_all()
            .build()
            .map_err(|error| unusable("threads", &error))?;
        let node = Arc::new(core.node(config, identity, &background, logger));
        let service = Arc::new(core.service(config, node, auto, recovery)?);
        drop(core.service_slot.set(Arc::downgrade(&service)));
        let grpc = clients.grpc.listen()?;
        let addresses = grpc.iter().filter_map(|listener| listener.socket.local_addr().ok());
        let client_addresses = addresses.collect();
        let sockets = sockets(&config.listen_client_sockets, core.certificates.clients.as_ref())?;
        let ports = grpc.into_iter().chain(clients.http.listen()?).collect();
        // The ports must close with the server.
        drop(clients);
        let clients = (ports, sockets);
        let server = serve_clients(&service, &background, (clients, config.web.clone()), listeners.pages)?;
        let found = spawn::StartupResults {
            history_hold,
            certificates: core.certificates,
            disks: core.disks,
            log,
            has_founded,
            client_addresses,
            incarnation,
            watermarks,
        };
        spawn::tasks(&background, &service, config, found);
        let (driver, peers) = (core.driver, core.peers);
        Ok(Running {
            archive: Arc::clone(&service.metrics.archive_progress),
            service,
            server,
            driver,
            peers,
            background,
            lock,
        })
    }
}

/// A weak reference to the service for the peer listeners, which start before the service exists.
type ServiceSlot = OnceLock<Weak<Service>>;

/// The member's threads and disks, before clients are served.
struct Core {
    driver: Driver,
    peers: Arc<PeerNet>,
    published: Arc<Published>,
    service_slot: Arc<ServiceSlot>,
    inbox: Arc<RaftInbox>,
    clock: Instant,
    disks: Disks,
    certificates: Certificates,
    credentials: Credentials,
    tracer: Tracer,
    /// The state directory.
    state_root: PathBuf,
}

impl Core {
    fn start(
        config: &Config,
        identity: Identity,
        opened: Opened,
        (listeners, certificates, credentials): (Vec<Listener>, Certificates, Credentials),
        ending: Arc<Ending>,
        logger: &Logger,
    ) -> Result<Self, StartError> {
        let clock = Instant::now();
        let tracer = tracer(config, identity, logger)?;
        let Opened {
            data_dir,
            log,
            store,
            replica,
            state_directory,
            disks,
            space_wait,
            others,
            has_founded: _,
        } = opened;
        let first_status = Status {
            cluster_id: identity.cluster_id,
            member_id: identity.member_id,
            torn_tail_cut_bytes: log.recovered().torn_tail_cut,
            ..Status::default()
        };
        let mut published = Published::new(store.engine().clone(), store.view(), first_status, ending);
        published.space_wait = space_wait;
        let published = Arc::new(published);
        let inbox = Arc::new(Inbox::new(replica::limits::RAFT_INBOX_MAX));
        let sink = Sink {
            inbox: Arc::clone(&inbox),
            published: Arc::clone(&published),
            state_directory: state_directory.clone(),
            format: data_dir.format.clone(),
            member: data_dir.member,
        };
        let (format, state_root) = (data_dir.format.clone(), data_dir.kv.clone());
        let log_directory = data_dir.raft.clone();
        let service_slot = Arc::new(ServiceSlot::new());
        let pages = (Arc::clone(&published), Arc::clone(&service_slot));
        let mut peer_config = peer_config(config, others, identity, data_dir, &state_directory, listeners, pages);
        peer_config.credentials.clone_from(&credentials);
        let peers = PeerNet::start(peer_config, logger.clone(), sink).map_err(|why| unusable("peer streams", &why))?;
        let peers = Arc::new(peers);
        let driver = Driver::start(DriverParts {
            replica,
            log,
            log_directory,
            store,
            state_directory,
            format,
            published: Arc::clone(&published),
            inbox: Arc::clone(&inbox),
            peers: Arc::clone(&peers),
            clock,
            snapshot_count: config.snapshot_count,
            slow: config.slow,
            tracer: tracer.clone(),
            logger: logger.clone(),
        })
        .map_err(|error| unusable("threads", &error))?;
        Ok(Self {
            driver,
            peers,
            published,
            service_slot,
            inbox,
            clock,
            disks,
            certificates,
            credentials,
            tracer,
            state_root,
        })
    }

    fn node(&self, config: &Config, identity: Identity, background: &Runtime, logger: &Logger) -> Node {
        Node {
            identity,
            limits: request_limits(config),
            inbox: Arc::clone(&self.inbox),
            clock: self.clock,
            published: Arc::clone(&self.published),
            introduced: SetOnce::new(),
            peers: Arc::clone(&self.peers),
            credentials: self.credentials.clone(),
            pool: BlockingPool::new(background.handle().clone()),
            logger: logger.clone(),
        }
    }

    fn service(
        &self,
        config: &Config,
        node: Arc<Node>,
        auto: Option<Arc<Automatic>>,
        recovery: Arc<Recovery>,
    ) -> Result<Service, StartError> {
        let passwords = Passwords::start(config.bcrypt_cost).map_err(|error| unusable("threads", &error))?;
        let lifecycle = Lifecycle::new(config.drain_delay, node.logger.clone());
        let space = Arc::new(Space::new(self.state_root.clone()));
        let metrics = Arc::new(MetricsSource {
            node: Arc::clone(&node),
            flags: config.flags.clone(),
            lifecycle: Arc::clone(&lifecycle),
            space: Arc::clone(&space),
            counters: Arc::new(RpcCounters::new(CallObservers {
                is_extensive: config.extensive_metrics,
                tracer: self.tracer.clone(),
                slow: Some((config.slow.request, node.logger.clone())),
            })),
            traffic: ArcSwapOption::empty(),
            backup_history: Arc::new(tasks::backups::History::new(config.backups.as_ref())),
            archive_progress: Arc::new(tasks::archive::Progress::new(config.archive.is_some())),
            verdicts: Arc::default(),
            auto: auto.clone(),
            certificates: self.certificates.clone(),
        });
        Ok(Service {
            removal: Removal::new(Arc::clone(&node), Arc::clone(&lifecycle), config),
            samples: Arc::new(StatusSamples::new(Arc::clone(&node), Arc::clone(&metrics))),
            subscribers: Arc::default(),
            lookups: Lookups::new(node.pool.runtime.clone()),
            // Lease IDs must be unique across restarts and members, so the first ID has the time in its high bits and
            // part of the member ID in its middle bits.
            lease_ids: AtomicU64::new((seconds_since_epoch() << 31) ^ ((node.identity.member_id & 0xffff) << 15)),
            backups: Arc::new(Backups::new(self.state_root.clone())),
            tokens: Tokens::new(&config.auth_token, config.auth_token_ttl)?,
            passwords: Arc::new(passwords),
            has_root_password: config.initial_root_password.is_some(),
            backup_recipients: (config.backup_recipients.as_ref()).map_or_default(archive::Recipients::to_string),
            node,
            lifecycle,
            space,
            recovery,
            auto,
            metrics,
        })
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

fn serve_clients(
    service: &Arc<Service>,
    background: &Runtime,
    (client, web): ((Vec<Listener>, Vec<Listener<UnixListener>>), Web),
    pages: Vec<Listener>,
) -> Result<ServerHandle, StartError> {
    let router = http::router(health::Source(Arc::clone(service)));
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let threads = (cores / 2).clamp(1, limits::GRPC_THREADS_MAX);
    let counters = Arc::clone(&service.metrics.counters);
    let server = serve(Arc::clone(service), counters, client, (router.clone(), web), threads)
        .map_err(|error| unusable("the client listeners", &error))?;
    service.metrics.traffic.store(Some(Arc::clone(server.traffic())));
    for listener in pages {
        // These ports close with the runtime, after the last request: a proxy may cut the clients when `/livez` fails.
        background.spawn(http::serve_metrics(listener, router.clone(), std::future::pending()));
    }
    Ok(server)
}

fn tracer(config: &Config, identity: Identity, logger: &Logger) -> Result<Tracer, StartError> {
    let Some(settings) = &config.tracing else {
        return Ok(Tracer::default());
    };
    Tracer::start(settings, MemberId(identity.member_id), logger)
        .map_err(|why| unusable("--distributed-tracing-address", &why))
}

fn unusable(what: &str, why: &dyn std::fmt::Display) -> StartError {
    StartError::new(Cause::Unusable, format!("cannot use {what}: {why}"))
}

/// Persists the peers' incarnations in the data directory.
struct StoredIncarnations(KnownPeers);

impl Incarnations for StoredIncarnations {
    fn learn(&mut self, id: u64, incarnation: [u8; 16]) -> Result<(), OtherIncarnation> {
        self.0
            .learn(MemberId(id), Incarnation(incarnation))
            .map_err(|other| OtherIncarnation { known: other.known.0 })
    }

    fn forget(&mut self, removed: &[u64]) {
        let removed: Vec<_> = removed.iter().copied().map(MemberId).collect();
        self.0.forget(&removed);
    }

    fn all(&self) -> Vec<[u8; 16]> {
        self.0.incarnations().map(|incarnation| incarnation.0).collect()
    }
}

fn peer_config(
    config: &Config,
    others: Vec<PeerUrls>,
    identity: Identity,
    data_dir: DataDir,
    state_directory: &StateDirectory,
    listeners: Vec<Listener>,
    (published, service_slot): (Arc<Published>, Arc<ServiceSlot>),
) -> PeerConfig {
    let table = Arc::clone(&published.members.borrow());
    PeerConfig {
        cluster_id: identity.cluster_id,
        member_id: identity.member_id,
        incarnation: data_dir.incarnation.0,
        listeners,
        credentials: Credentials::default(),
        peers: others,
        table,
        held_version: config.hold_cluster_version.then_some(proto::OLDEST_PEER_VERSION),
        election_timeout: config.election_timeout,
        known: Box::new(StoredIncarnations(data_dir.peers)),
        // Do not derive this from the local `max_request_bytes`: a peer may accept larger requests, and every entry
        // must replicate.
        frame_bytes_max: limits::PEER_FRAME_BYTES_MAX + limits::REQUEST_BYTES_MAX as usize,
        urgent_bytes_max: limits::PEER_URGENT_BYTES_MAX,
        bulk_bytes_max: limits::PEER_BULK_BYTES_MAX,
        incoming: state_directory.incoming(),
        pages: Arc::new(move |path| {
            let service = service_slot.get().and_then(Weak::upgrade);
            peer_page(path, &published.view.load(), service.as_deref())
        }),
        is_declared: Box::new({
            let auto = config.auto.clone();
            move |url| auto.as_ref().is_none_or(|auto| auto.may_declare(url))
        }),
    }
}

fn seconds_since_epoch() -> u64 {
    host::unix_ms() as u64 / 1000
}
