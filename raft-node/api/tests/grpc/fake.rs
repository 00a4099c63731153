//! A fake member without Raft, which applies proposals immediately to an in-memory `Store`. Its leases never expire.
//! The fake is served on a real listener, so tests connect like ordinary clients.

use api::{
    auth::{Passwords, Signing, Tokens},
    lifecycle::{DrainDelay, Lifecycle},
    mailbox::{Mailbox, Written},
    member::{Admin, ClusterStatus, Identity, Limits, Member, Role},
    rpc::RpcCounters,
    tls::{Acceptor, Listener},
    transport::{ServerHandle, serve},
    watch::Watchers,
};
use host::snapshots::{Backups, Outgoing};
use kv::{LogEntry, MemoryEngine, Response, Store, StoreOptions, View};
use prost::Message;
use proto::{
    Error,
    etcdserverpb::TxnRequest,
    node::{Command, CommandBatch, Member as NodeMember, Membership, command::Op},
    recovery::{RecoverRequest, RecoverResponse},
    usage::{Order, TopResponse},
};
use std::{
    collections::BTreeMap,
    net::TcpListener,
    os::unix::net::UnixListener,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering},
    },
    time::Duration,
};
use testkit::request;
use tokio::{sync::watch, time::Instant};
use tonic::transport::{Channel, Endpoint};

pub const CLUSTER: u64 = 0xc1;
pub const OWN: u64 = 0xa1;
pub const OTHER: u64 = 0xb2;
pub const TERM: u64 = 5;

/// The fake member. Tests control it through its public fields.
pub struct Fake {
    state: Mutex<State>,
    pub limits: Limits,
    watchers: Watchers,
    tokens: Tokens,
    passwords: Passwords,
    backups: Backups,
    pub leader: watch::Sender<u64>,
    pub serving: watch::Sender<bool>,
    pub members: watch::Sender<Arc<Membership>>,
    pub lifecycle: Arc<Lifecycle>,
    /// While set, a member without a leader is cut off. Otherwise it takes part in an election.
    pub is_cut_off: AtomicBool,
    /// While set, linearizable reads last until their deadline.
    pub lags: AtomicBool,
    /// The same for writes.
    pub writes_hang: AtomicBool,
    pub is_behind: AtomicBool,
    pub is_recovering: AtomicBool,
    /// Whether the other member is reachable.
    pub is_reachable: AtomicBool,
    lease_ids: AtomicI64,
    /// While set, watchers are not notified of new views, and the outcomes of submitted commands are held back.
    pub silent: AtomicBool,
    /// While set, linearizable reads time out although a leader is known.
    pub read_index_times_out: AtomicBool,
    is_learner: AtomicBool,
    /// Number of upcoming writes to reject as if the leader had not learned the cluster version yet.
    pub early_writes: AtomicU64,
    /// Number of upcoming reads that the read pool rejects.
    pub refused_reads: AtomicU64,
    pub pool_reads: AtomicU64,
    pub moved_to: AtomicU64,
    pub submitted: AtomicU64,
    /// Number of lease renewal batches.
    pub renewals: AtomicU64,
    /// Holding this lock blocks lease renewals.
    pub renewing: tokio::sync::Mutex<()>,
    held: Mutex<Vec<(Arc<Mailbox>, Written)>>,
}

struct State {
    store: Store<MemoryEngine>,
    index: u64,
    leases: BTreeMap<i64, i64>,
}

/// Returns a put nested in `depth` transactions.
pub fn nested(depth: usize) -> TxnRequest {
    request::nested_txn(depth, request::put("nested", "1"))
}

pub fn limits() -> Limits {
    Limits {
        memory: host::resources::memory::MemoryBudget::new(8 << 30).unwrap(),
        streams_per_connection_max: 100_000,
        keep_alive: None,
        learners_max: 1,
        max_txn_ops: 128,
        max_request_bytes: 1_572_864,
        connections_max: 100,
        quota_bytes: Some(2 << 30),
        progress_interval: Duration::from_mins(10),
        request_timeout: Duration::from_secs(7),
        require_leader_after: Duration::from_millis(100),
        election_timeout: Duration::from_millis(500),
    }
}

pub fn lifecycle(drain_delay: Duration) -> Arc<Lifecycle> {
    Lifecycle::new(
        DrainDelay::Auto(drain_delay),
        slog::Logger::root(slog::Discard, slog::o!()),
    )
}

/// Decrements `left` and returns `true`, or returns `false` if `left` is already 0.
fn take_one(left: &AtomicU64) -> bool {
    let less = |left: u64| left.checked_sub(1);
    left.try_update(Ordering::SeqCst, Ordering::SeqCst, less).is_ok()
}

impl Fake {
    pub fn new(limits: Limits, event_cache_bytes: usize) -> Self {
        let mut store = Store::open(
            MemoryEngine::new(),
            StoreOptions {
                event_cache_bytes,
                ..StoreOptions::default()
            },
        );
        let member = |id: u64, name: &str, urls: &[&str]| NodeMember {
            id,
            name: name.to_owned(),
            peer_urls: vec![format!("http://peer-{id:x}")],
            client_urls: urls.iter().map(|url| (*url).to_owned()).collect(),
            ..NodeMember::default()
        };
        let members = vec![
            member(OTHER, "b", &["http://leader:1"]),
            member(OWN, "a", &["http://own:1"]),
        ];
        store.bootstrap(Membership {
            cluster_id: CLUSTER,
            members,
            version: proto::CLUSTER_VERSION,
            ..Membership::default()
        });
        let revision = store.view().revision();
        Self {
            state: Mutex::new(State {
                store,
                index: 0,
                leases: BTreeMap::new(),
            }),
            limits,
            watchers: Watchers::new(revision),
            tokens: Tokens::new(&Signing::Simple, Duration::from_mins(5)).unwrap(),
            passwords: Passwords::start(4).unwrap(),
            backups: Backups::new(std::env::temp_dir()),
            leader: watch::Sender::new(OWN),
            serving: watch::Sender::new(true),
            members: watch::Sender::default(),
            lifecycle: lifecycle(Duration::ZERO),
            is_cut_off: AtomicBool::new(false),
            is_behind: AtomicBool::new(false),
            is_recovering: AtomicBool::new(false),
            writes_hang: AtomicBool::new(false),
            lags: AtomicBool::new(false),
            is_reachable: AtomicBool::new(false),
            lease_ids: AtomicI64::new(100),
            silent: AtomicBool::new(false),
            read_index_times_out: AtomicBool::new(false),
            is_learner: AtomicBool::new(false),
            early_writes: AtomicU64::new(0),
            refused_reads: AtomicU64::new(0),
            pool_reads: AtomicU64::new(0),
            moved_to: AtomicU64::new(0),
            submitted: AtomicU64::new(0),
            renewals: AtomicU64::new(0),
            renewing: tokio::sync::Mutex::new(()),
            held: Mutex::default(),
        }
    }

    /// Applies a command as one entry.
    pub fn apply(&self, command: Command) -> Result<Response, Error> {
        self.apply_all(vec![command])
    }

    /// Applies `commands` as one log entry, and returns the first result.
    pub fn apply_all(&self, commands: Vec<Command>) -> Result<Response, Error> {
        let mut state = self.state.lock().unwrap();
        state.index += 1;
        let batch = CommandBatch {
            version: proto::COMMAND_VERSION,
            commands,
            ..CommandBatch::default()
        };
        let changes_members = matches!(batch.commands[0].op, Some(Op::Reconfigure(_)));
        let entry = LogEntry {
            index: state.index,
            term: TERM,
            data: batch.encode_to_vec().into(),
            changes_members,
        };
        let mut outcomes = state.store.apply_and_respond(&[entry], |_| [0]);
        for change in &outcomes[0].lease_changes {
            match *change {
                kv::LeaseChange::Granted { id, ttl } => state.leases.insert(id, ttl),
                kv::LeaseChange::Revoked { id } => state.leases.remove(&id),
                kv::LeaseChange::Started { .. } | kv::LeaseChange::Checkpoint { .. } => None,
            };
        }
        if !self.silent.load(Ordering::SeqCst) {
            self.watchers.published(&state.store.view());
        }
        outcomes.remove(0).results.remove(0)
    }

    /// Makes the member a learner or a voter.
    pub fn set_learner(&self, is_learner: bool) {
        self.is_learner.store(is_learner, Ordering::SeqCst);
        self.members.send_replace(Arc::default());
    }

    /// Clears `silent` and delivers the held outcomes to operation streams.
    pub fn release(&self) {
        self.silent.store(false, Ordering::SeqCst);
        for (mailbox, written) in self.held.lock().unwrap().drain(..) {
            mailbox.put(written);
            mailbox.announce();
        }
    }

    /// Clears `silent` and notifies the watchers.
    pub fn tell(&self) {
        self.silent.store(false, Ordering::SeqCst);
        self.watchers.published(&self.state.lock().unwrap().store.view());
    }
}

impl Admin for Fake {
    async fn move_leader(&self, target: u64, _: Instant) -> Result<(), Error> {
        self.moved_to.store(target, Ordering::SeqCst);
        Ok(())
    }

    async fn cluster_overview(&self) -> Arc<doctor::Cluster> {
        Arc::default()
    }

    async fn peer_usage(&self, _: u64, _: Order) -> Vec<TopResponse> {
        Vec::new()
    }

    async fn recover(&self, _: RecoverRequest) -> Result<RecoverResponse, Error> {
        Ok(RecoverResponse::default())
    }

    async fn back_up(&self, deadline: Instant) -> Result<Outgoing, Error> {
        let view = self.view();
        self.backups.begin(move || Arc::clone(&view), deadline).await
    }

    async fn allow_removal_delay(&self, _: u64, _: Duration) -> Duration {
        Duration::ZERO
    }

    async fn leave_cluster(&self, deadline: Instant) -> Result<(), Error> {
        let change = Some(proto::node::reconfigure::Change::Remove(self.identity().member_id));
        let removal = proto::node::command::Op::Reconfigure(proto::node::Reconfigure { change });
        self.propose(Command::from(removal), deadline).await.map(drop)
    }
}

impl Member for Fake {
    type Engine = MemoryEngine;

    fn role(&self) -> Role {
        if self.is_learner.load(Ordering::SeqCst) {
            return Role::Learner;
        }
        Role::of(self.view().membership(), OWN)
    }

    fn is_reachable(&self, _: u64) -> bool {
        self.is_reachable.load(Ordering::SeqCst)
    }

    fn flush_inbox(&self) {}

    fn identity(&self) -> Identity {
        Identity {
            cluster_id: CLUSTER,
            member_id: OWN,
        }
    }

    fn limits(&self) -> &Limits {
        &self.limits
    }

    async fn propose(&self, command: Command, deadline: Instant) -> Result<Response, Error> {
        if self.writes_hang.load(Ordering::SeqCst) {
            tokio::time::sleep_until(deadline).await;
        }
        if *self.leader.borrow() == 0 || Instant::now() >= deadline {
            Err(Error::Timeout)
        } else if take_one(&self.early_writes) {
            Err(Error::NotCapable)
        } else {
            self.apply(command)
        }
    }

    fn submit(&self, commands: Vec<(u64, Command, Instant)>, to: &Arc<Mailbox>) -> Vec<u64> {
        self.submitted.fetch_add(commands.len() as u64, Ordering::SeqCst);
        for (id, command, _) in commands {
            let written = (id, self.apply(command));
            if self.silent.load(Ordering::SeqCst) {
                self.held.lock().unwrap().push((Arc::clone(to), written));
            } else {
                to.put(written);
            }
        }
        to.announce();
        Vec::new()
    }

    async fn read_index(&self, deadline: Instant) -> Result<Arc<View<MemoryEngine>>, Error> {
        if self.lags.load(Ordering::SeqCst) {
            tokio::time::sleep_until(deadline).await;
            return Err(Error::Timeout);
        }
        if *self.leader.borrow() == 0 || self.read_index_times_out.load(Ordering::SeqCst) {
            Err(Error::Timeout)
        } else {
            Ok(self.view())
        }
    }

    fn view(&self) -> Arc<View<MemoryEngine>> {
        self.state.lock().unwrap().store.view()
    }

    fn blocking<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = Result<T, Error>> + Send + 'static {
        let run = (!take_one(&self.refused_reads)).then(|| {
            self.pool_reads.fetch_add(1, Ordering::SeqCst);
            tokio::task::spawn_blocking(read)
        });
        async move {
            match run {
                Some(run) => Ok(run.await.unwrap()),
                None => Err(Error::RequestTooManyRequests),
            }
        }
    }

    async fn look_up<T: Send + 'static>(&self, read: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
        self.blocking(read).await
    }

    fn cluster_status(&self) -> ClusterStatus {
        let state = self.state.lock().unwrap();
        let leader = *self.leader.borrow();
        ClusterStatus {
            is_paused: false,
            can_others_serve: true,
            leader,
            is_leaderless: leader == 0,
            is_electing: leader == 0 && !self.is_cut_off.load(Ordering::SeqCst),
            is_recovering: self.is_recovering.load(Ordering::SeqCst),
            is_behind: self.is_behind.load(Ordering::SeqCst),
            term: TERM,
            term_id: 0,
            round_trip: Duration::ZERO,
            raft_index: state.index,
            disk_full: false,
            delete_room_bytes: u64::MAX,
            serving: true,
        }
    }

    fn leader(&self) -> watch::Receiver<u64> {
        self.leader.subscribe()
    }

    fn serving(&self) -> watch::Receiver<bool> {
        self.serving.subscribe()
    }

    fn members(&self) -> watch::Receiver<Arc<Membership>> {
        self.members.subscribe()
    }

    fn lifecycle(&self) -> &Arc<Lifecycle> {
        &self.lifecycle
    }

    fn tokens(&self) -> &Tokens {
        &self.tokens
    }

    fn passwords(&self) -> &Passwords {
        &self.passwords
    }

    fn watchers(&self) -> &Watchers {
        &self.watchers
    }

    fn next_lease_id(&self) -> i64 {
        self.lease_ids.fetch_add(1, Ordering::SeqCst)
    }

    async fn lease_renew(&self, ids: Vec<i64>, _: Instant) -> Result<Vec<i64>, Error> {
        self.renewals.fetch_add(1, Ordering::SeqCst);
        drop(self.renewing.lock().await);
        let state = self.state.lock().unwrap();
        Ok(ids
            .iter()
            .map(|id| state.leases.get(id).copied().unwrap_or(0))
            .collect())
    }

    async fn lease_remaining(&self, id: i64, _: Instant) -> Result<i64, Error> {
        Ok(self.state.lock().unwrap().leases.get(&id).copied().unwrap_or(-1))
    }
}

/// A running server for a fake member, and a channel to it.
pub struct Served {
    pub fake: Arc<Fake>,
    pub counters: Arc<RpcCounters>,
    pub channel: Channel,
    pub address: std::net::SocketAddr,
    pub handle: Option<ServerHandle>,
}

fn channel_to(address: std::net::SocketAddr) -> Channel {
    Endpoint::from_shared(format!("http://{address}"))
        .unwrap()
        // Disable h2's limit on error resets. h2 forgets most cancelled streams and counts their in-flight frames as
        // server errors. After 1,024 errors it would close the connection, and tests drop thousands of streams
        // concurrently.
        .http2_max_local_error_reset_streams(None)
        .connect_lazy()
}

impl Served {
    pub fn start() -> Self {
        Self::with(limits(), 64 << 20)
    }

    pub fn with(limits: Limits, event_cache_bytes: usize) -> Self {
        Self::behind(limits, event_cache_bytes, Acceptor::default())
    }

    /// Starts a server that admits connections through `acceptor`. The `channel` field is always plaintext, so TLS
    /// tests must replace it.
    pub fn behind(limits: Limits, event_cache_bytes: usize, acceptor: Acceptor) -> Self {
        Self::serve(Fake::new(limits, event_cache_bytes), acceptor, Vec::new())
    }

    /// Starts a server for `fake` that also listens on the Unix `sockets`.
    pub fn serve(fake: Fake, acceptor: Acceptor, sockets: Vec<Listener<UnixListener>>) -> Self {
        let fake = Arc::new(fake);
        let counters = Arc::new(RpcCounters::default());
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let http = axum::Router::new().route("/health", axum::routing::get(|| async { "{\"health\":\"true\"}" }));
        let handle = serve(
            Arc::clone(&fake),
            Arc::clone(&counters),
            (
                vec![Listener {
                    socket: listener,
                    acceptor,
                }],
                sockets,
            ),
            (http, api::web::Web::default()),
            2,
        )
        .unwrap();
        Self {
            fake,
            counters,
            channel: channel_to(address),
            address,
            handle: Some(handle),
        }
    }

    pub fn another_channel(&self) -> Channel {
        channel_to(self.address)
    }

    /// Returns a channel that names itself as `dipper-client` does, and so gets Dipper's own response fields.
    pub fn dipper_client_channel(&self) -> Channel {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.address)).unwrap();
        endpoint.user_agent("dipper-client/0").unwrap().connect_lazy()
    }

    /// Returns another handle to the same server. Only the original handle can stop the server.
    pub fn share(&self) -> Self {
        Self {
            fake: Arc::clone(&self.fake),
            counters: Arc::clone(&self.counters),
            channel: self.channel.clone(),
            address: self.address,
            handle: None,
        }
    }

    pub fn stop(&mut self, within: Duration) {
        let handle = self.handle.take().unwrap();
        tokio::task::block_in_place(|| handle.stop(std::time::Instant::now() + within));
    }
}

impl Drop for Served {
    fn drop(&mut self) {
        if let Some(handle) = self.handle.take() {
            let stop = move || handle.stop(std::time::Instant::now());
            std::thread::spawn(stop).join().unwrap();
        }
    }
}

/// Returns the code and message of a failed call.
pub fn refusal<T: std::fmt::Debug>(result: Result<T, tonic::Status>) -> (tonic::Code, String) {
    let status = result.unwrap_err();
    (status.code(), status.message().to_owned())
}

/// Returns the code and message that the error table specifies for `error`.
pub fn row(error: &Error) -> (tonic::Code, String) {
    (tonic::Code::from_i32(error.code() as i32), error.text().to_owned())
}
