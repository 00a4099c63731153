//! A member's configuration, parsed once from etcd's flags and `ETCD_*` variables, or from a configuration file.
//!
//! `Config::parse` opens only configuration files, resolves no names and prints nothing. Checks that need DNS are in
//! [`Config::check_advertised_urls`], and checks of the directories are in `data_dir`.

mod advertised;
mod audit;
mod auto;
mod backup;
mod checks;
mod discovery;
mod document;
mod env_file;
mod file;
mod flag_values;
mod flags;
mod gates;
mod given;
mod invisible;
mod json;
mod logging;
mod misspelled;
mod replaced;
mod root_password;
mod signing;
mod spelling;
mod table;
mod telemetry;
mod text;
mod tls;
mod values;
mod warnings;
mod zone;

use std::{
    collections::BTreeMap,
    ffi::OsString,
    io,
    net::IpAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use ::archive::Archive;
use api::{
    auth::Signing,
    lifecycle::DrainDelay,
    tls::{Side, TlsSettings},
    tracing,
    web::Web,
};
use host::{
    ClusterId, Discovery, InitialMember, ListenSocket, ListenUrl, MemberId, StartError, Url,
    addresses::initial_cluster,
    data_dir::{self, AutoDir, holds_member},
    resources::memory::MemoryBudget,
    snapshots::Schedule,
};

pub use self::{
    advertised::{are_same_addresses, look_up, resolve},
    auto::AutoConfig,
    env_file::Variables,
    file::read as read_file,
    logging::{LogConfig, LogFormat, LogOutput, Rotation},
    root_password::RootPassword,
    table::{Effect, FLAGS, Flag},
    values::Retention,
    warnings::LogNote,
};
use self::{flag_values::Values, flags::ParsedArgs};
use crate::{
    driver::Slow,
    limits::{
        LEARNERS_MAX, QUOTA_DEFAULT_BYTES, REQUEST_BYTES_MAX, SNAPSHOT_COUNT_MAX, TXN_OPS_MAX,
        WATCH_PROGRESS_INTERVAL_MIN,
    },
};

/// The etcd API version that Dipper serves. Clients read it to decide which features they can use.
pub const ETCD_API_VERSION: &str = "3.7.1";

/// Whether the first start bootstraps a new cluster or joins one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterState {
    /// All members of `--initial-cluster` bootstrap the cluster together.
    New,
    /// The cluster is already running.
    Existing,
    /// The member asks its peers.
    Auto,
}

const CLUSTER_STATES: &[(&str, ClusterState)] = &[
    ("new", ClusterState::New),
    ("existing", ClusterState::Existing),
    ("auto", ClusterState::Auto),
];

/// Whether other processes may listen on the member's ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ports {
    /// The ports are exclusive.
    Own,
    /// Processes of the same user may share them (`SO_REUSEPORT`).
    Shared,
}

/// A member's validated configuration.
// Each `bool` is an independent flag.
#[allow(clippy::struct_excessive_bools)]
#[derive(Clone, Debug)]
pub struct Config {
    /// The effective flag values, for diagnostics.
    pub flags: BTreeMap<&'static str, String>,
    pub name: String,
    /// This member's zone. With `None`, the member has no label.
    pub zone: Option<String>,
    pub data_dir: PathBuf,
    /// The directory of the Raft log. With `None`, the log is in the data directory.
    pub wal_dir: Option<PathBuf>,
    pub listen_peer_urls: Vec<ListenUrl>,
    pub listen_client_urls: Vec<ListenUrl>,
    /// Unix sockets for clients.
    pub listen_client_sockets: Vec<ListenSocket>,
    pub listen_metrics_urls: Vec<ListenUrl>,
    pub listen_client_http_urls: Vec<ListenUrl>,
    /// Features and access rules of the HTTP endpoints.
    pub web: Web,
    pub initial_advertise_peer_urls: Vec<Url>,
    pub advertise_client_urls: Vec<Url>,
    /// The DNS domain from which the initial members are discovered.
    pub discovery: Option<Discovery>,
    /// The members of `--initial-cluster`, including this member, sorted by id.
    pub initial_cluster: Vec<InitialMember>,
    pub initial_cluster_state: ClusterState,
    /// The settings of [`ClusterState::Auto`].
    pub auto: Option<AutoConfig>,
    pub initial_cluster_token: String,
    /// If set, a cluster that this member founds is closed until a backup is restored into it, above this revision.
    pub awaits_restore_above: Option<i64>,
    pub strict_reconfig_check: bool,
    pub max_learners: u32,
    pub force_new_cluster: bool,
    pub heartbeat_interval: Duration,
    pub election_timeout: Duration,
    pub derived_timing: replica::Derived,
    pub snapshot_count: u64,
    /// Log entries retained for lagging followers.
    pub snapshot_catchup_entries: u64,
    pub max_txn_ops: usize,
    pub max_request_bytes: usize,
    /// Maximum concurrent requests per connection.
    pub max_concurrent_streams: u32,
    /// Interval and timeout of pings to idle clients. `None` disables them.
    pub grpc_keepalive: Option<(Duration, Duration)>,
    /// Time between failing readiness and disconnecting the clients.
    pub drain_delay: DrainDelay,
    pub ports: Ports,
    pub memory: MemoryBudget,
    pub preallocate: bool,
    /// Whether this member keeps the cluster at the last release's version.
    pub hold_cluster_version: bool,
    /// The storage quota. `None` disables it.
    pub quota_backend_bytes: Option<u64>,
    /// How much history automatic compaction keeps. `None` disables automatic compaction.
    pub auto_compaction: Option<Retention>,
    pub watch_progress_notify_interval: Duration,
    /// Interval between integrity checks. If `None`, the interval is chosen automatically to keep CPU usage low.
    pub corrupt_check_time: Option<Duration>,
    pub initial_corrupt_check: bool,
    /// The schedule of automatic backups. `None` disables them.
    pub backups: Option<Schedule>,
    /// The continuous archive and its retention. A retention of `None` is unlimited.
    pub archive: Option<(Archive, Option<Duration>)>,
    /// The public keys that the archive and scheduled backups are encrypted to. `None` disables encryption.
    pub backup_recipients: Option<::archive::Recipients>,
    /// TLS for the client and metrics listeners.
    pub client_tls: Option<TlsSettings>,
    /// TLS between members.
    pub peer_tls: Option<TlsSettings>,
    pub auth_token: Signing,
    pub auth_token_ttl: Duration,
    pub bcrypt_cost: u32,
    pub initial_root_password: Option<RootPassword>,
    /// Whether each gRPC method gets histograms.
    pub extensive_metrics: bool,
    pub slow: Slow,
    /// The settings for distributed tracing. `None` disables tracing.
    pub tracing: Option<tracing::Settings>,
    pub log: LogConfig,
    /// The audit log. `None` disables it.
    pub audit: Option<host::audit::Settings>,
}

/// The action that the command line requests.
#[derive(Debug)]
pub enum Parsed {
    /// Run a member.
    Run { config: Box<Config>, notes: Vec<LogNote> },
    /// Report the errors that a start would hit.
    Check { config: Box<Config>, notes: Vec<LogNote> },
    /// Run again with `args`, which include `--check`, and with the variables of `--env-file` as the environment.
    CheckWith { args: Vec<String>, variables: Variables },
    /// Print the help text.
    Help(String),
    /// Print the version.
    Version(String),
}

impl Config {
    /// Parses the command line (without the program name) and the environment.
    pub fn parse(
        args: impl Iterator<Item = OsString>,
        env: impl Iterator<Item = (String, String)>,
    ) -> Result<Parsed, StartError> {
        match flags::read(args, env)? {
            ParsedArgs::Help(text) => Ok(Parsed::Help(text)),
            ParsedArgs::Version => Ok(Parsed::Version(version_text())),
            ParsedArgs::Run { values, notes } => {
                let (config, notes) = Self::with_notes(values, notes)?;
                Ok(Parsed::Run { config, notes })
            }
            ParsedArgs::Check { values, notes } => {
                let (config, notes) = Self::with_notes(values, notes)?;
                Ok(Parsed::Check { config, notes })
            }
            ParsedArgs::CheckWith { args, env_file } => {
                let variables = env_file::read(&env_file)?;
                Ok(Parsed::CheckWith { args, variables })
            }
        }
    }

    fn with_notes(
        mut values: given::FlagMap,
        mut notes: Vec<LogNote>,
    ) -> Result<(Box<Self>, Vec<LogNote>), StartError> {
        spelling::normalize(&mut values);
        notes.extend(replaced::replace(&mut values));
        let values = Values(values);
        let config = Self::from_values(&values).map_err(|error| invisible::explain(error, &values.0))?;
        let mut config = Box::new(config);
        notes.extend(invisible::notes(&values.0));
        notes.extend(config.initial_root_password.as_ref().and_then(RootPassword::note));
        misspelled::check(&values, &notes)?;
        if config.backup_recipients.is_none() && config.backup_encryption().is_some() {
            backup::check_plaintext_is_meant(&values, &notes)?;
        }
        if config.backups.is_some() {
            backup::check_keep_is_meant(&values, &notes)?;
        }
        let retention = config.archive.as_ref().and_then(|(_, retention)| *retention);
        notes.extend(backup::retention_note(&values, retention));
        config.auto = auto::read(&values, (&config.listen_peer_urls, config.peer_tls.as_ref()))?;
        config.audit = audit::read(&values, &config.log, &mut notes)?;
        notes.extend(values.read("feature-gates", gates::read)?.notes());
        let unreachable = config.advertise_client_urls.iter().find(|url| url.port() == 0);
        notes.extend(unreachable.map(|url| LogNote::NoPort { url: url.to_string() }));
        Ok((config, notes))
    }

    /// Returns the id of the cluster that these flags would bootstrap.
    pub fn cluster_id(&self) -> ClusterId {
        let ids: Vec<MemberId> = self.initial_cluster.iter().map(|member| member.id).collect();
        match self.awaits_restore_above {
            Some(revision) => ClusterId::of_closed(&ids, revision),
            None => ClusterId::of_initial(&ids),
        }
    }

    /// Returns this member's id in the cluster that these flags would bootstrap.
    pub fn member_id(&self) -> MemberId {
        self.own().id
    }

    /// Returns this member's URLs in `--initial-cluster`.
    pub fn own_peer_urls(&self) -> &[Url] {
        &self.own().peer_urls
    }

    /// Describes whether backups are encrypted. Returns `None` if the member writes none.
    pub fn backup_encryption(&self) -> Option<&'static str> {
        (self.archive.is_some() || self.backups.is_some()).then_some(match self.backup_recipients {
            Some(_) => "on",
            None => "off, because --backup-recipients is not set",
        })
    }

    /// Refuses backups to a directory that would be lost with the member's container.
    pub fn check_backups_are_durable(&self) -> Result<(), StartError> {
        let scheduled = self
            .backups
            .iter()
            .map(|schedule| ("--backup-dir", &*schedule.directory));
        let archive = (self.archive.iter()).filter_map(|(archive, _)| Some(("--backup-to", archive.directory()?)));
        scheduled
            .chain(archive)
            .try_for_each(|(flag, directory)| host::data_dir::check_outlives_container(flag, directory, &self.data_dir))
    }

    /// Returns the directories that the member has opened, even if others have since taken their paths.
    pub fn auto_dir(&self) -> AutoDir {
        AutoDir {
            data_dir: host::data_dir::pinned::resolve(&self.data_dir),
            wal_dir: self.wal_dir.as_deref().map(host::data_dir::pinned::resolve),
        }
    }

    /// Returns `--data-dir` and `--wal-dir`.
    pub fn directories(&self) -> impl Iterator<Item = &PathBuf> {
        std::iter::once(&self.data_dir).chain(&self.wal_dir)
    }

    fn own(&self) -> &InitialMember {
        let own = self.initial_cluster.iter().find(|member| member.name == self.name);
        own.expect("parse refuses an initial cluster without this member")
    }

    /// Fails if this member's addresses in `--initial-cluster` differ from `--initial-advertise-peer-urls`. `resolve`
    /// looks up a host name, and is called only if the URLs differ as strings.
    pub fn check_advertised_urls(&self, resolve: impl Fn(&str) -> io::Result<Vec<IpAddr>>) -> Result<(), StartError> {
        advertised::check_advertised(
            &self.name,
            &self.own().peer_urls,
            &self.initial_advertise_peer_urls,
            resolve,
        )
    }

    fn from_values(values: &Values) -> Result<Self, StartError> {
        let name = initial_cluster::check_name(values.text("name"))?;
        let data_dir = data_directory(values, &name);
        let wal_dir = Some(PathBuf::from(values.text("wal-dir"))).filter(|path| !path.as_os_str().is_empty());
        data_dir::check_names(&data_dir, wal_dir.as_deref())?;
        values.choose("logger", &[("zap", ())])?;
        let (heartbeat_interval, election_timeout) = intervals(values)?;
        let (listen_client_urls, listen_client_sockets) = for_clients(values)?;
        let peer_urls = values.peer_urls()?;
        let initial_cluster = initial_cluster(values, &name, &data_dir, &peer_urls)?;
        Ok(Self {
            flags: values.effective(),
            zone: values.read("zone", |text| zone::read(text, &name))?,
            initial_root_password: root_password::read(values, &data_dir)?,
            data_dir,
            wal_dir,
            listen_peer_urls: checks::not_empty(values.get("listen-peer-urls"), values.listen("listen-peer-urls")?)?,
            listen_client_urls,
            listen_client_sockets,
            listen_metrics_urls: values.listen("listen-metrics-urls")?,
            listen_client_http_urls: values.listen("listen-client-http-urls")?,
            web: telemetry::web(values)?,
            initial_advertise_peer_urls: peer_urls,
            advertise_client_urls: values.client_urls()?,
            discovery: discovery(values)?,
            initial_cluster,
            initial_cluster_state: values.choose("initial-cluster-state", CLUSTER_STATES)?,
            auto: None,
            initial_cluster_token: values.text("initial-cluster-token").to_owned(),
            awaits_restore_above: values.read("await-restore", values::switch)?.then_some(0),
            strict_reconfig_check: values.read("strict-reconfig-check", values::switch)?,
            max_learners: values.bounded("max-learners", 0, LEARNERS_MAX)? as u32,
            force_new_cluster: values.read("force-new-cluster", values::switch)?,
            heartbeat_interval,
            election_timeout,
            derived_timing: derived_timing(values),
            snapshot_count: values.bounded("snapshot-count", 1, SNAPSHOT_COUNT_MAX)?,
            snapshot_catchup_entries: catchup_entries(values)?,
            max_txn_ops: values.bounded("max-txn-ops", 1, TXN_OPS_MAX)? as usize,
            max_request_bytes: values.bounded("max-request-bytes", 1, REQUEST_BYTES_MAX)? as usize,
            max_concurrent_streams: values.bounded("max-concurrent-streams", 1, u64::from(u32::MAX))? as u32,
            grpc_keepalive: grpc_keepalive(values)?,
            drain_delay: drain_delay(values)?,
            ports: ports(values)?,
            memory: values.read("memory-budget", values::memory_budget)?,
            hold_cluster_version: values.read("hold-cluster-version", values::switch)?,
            preallocate: values.read("preallocate", values::switch)?,
            quota_backend_bytes: quota(values.read("quota-backend-bytes", values::quota)?),
            auto_compaction: auto_compaction(values)?,
            watch_progress_notify_interval: values
                .interval("watch-progress-notify-interval", WATCH_PROGRESS_INTERVAL_MIN)?,
            corrupt_check_time: Some(values.read("corrupt-check-time", values::duration)?)
                .filter(|time| !time.is_zero()),
            initial_corrupt_check: values.read("experimental-initial-corrupt-check", values::switch)?
                || values.read("feature-gates", gates::read)?.is_on("InitialCorruptCheck"),
            backups: backup::schedule(values)?,
            archive: backup::archive(values)?,
            backup_recipients: backup::recipients(values)?,
            client_tls: tls::settings(values, Side::Clients)?,
            peer_tls: tls::settings(values, Side::Peers)?,
            auth_token: values.read("auth-token", signing::signing)?,
            auth_token_ttl: Duration::from_secs(values.bounded("auth-token-ttl", 1, u64::from(u32::MAX))?),
            bcrypt_cost: values.bounded("bcrypt-cost", 4, 31)? as u32,
            extensive_metrics: values.choose("metrics", &[("basic", false), ("extensive", true)])?,
            slow: telemetry::slow(values)?,
            tracing: telemetry::tracing(values)?,
            log: logging::log_to(values)?,
            audit: None,
            name,
        })
    }
}

/// Returns the URLs and Unix sockets on which clients are served.
fn for_clients(values: &Values) -> Result<(Vec<ListenUrl>, Vec<ListenSocket>), StartError> {
    let given = values.get("listen-client-urls");
    let (urls, sockets) = (values.listen("listen-client-urls")?, values.sockets());
    if given.given && !values.get("advertise-client-urls").given {
        return Err(checks::advertise_missing());
    }
    let urls = if sockets.is_empty() {
        checks::not_empty(given, urls)?
    } else {
        urls
    };
    Ok((urls, sockets))
}

fn initial_cluster(
    values: &Values,
    name: &str,
    data_dir: &Path,
    peer_urls: &[Url],
) -> Result<Vec<InitialMember>, StartError> {
    let (cluster, token) = (values.get("initial-cluster"), values.text("initial-cluster-token"));
    let alone = || vec![(name.to_owned(), peer_urls.to_vec())];
    let members = if cluster.given {
        initial_cluster::parse(&cluster.text, &cluster.origin)?
    } else {
        alone()
    };
    match initial_cluster::with_ids(members, name, token) {
        // Ignore the error if the member has started before, because `--initial-cluster` matters only on the first
        // start.
        Err(_) if holds_member(data_dir) => initial_cluster::with_ids(alone(), name, token),
        checked => checked,
    }
}

fn discovery(values: &Values) -> Result<Option<Discovery>, StartError> {
    let given = |name: &str| Some(values.text(name).to_owned()).filter(|text| !text.is_empty());
    let Some(domain) = given("discovery-srv") else {
        return Ok(None);
    };
    if values.get("initial-cluster").given {
        return Err(checks::two_clusters());
    }
    let suffix = given("discovery-srv-name");
    Ok(Some(Discovery { domain, suffix }))
}

fn intervals(values: &Values) -> Result<(Duration, Duration), StartError> {
    let heartbeat = values.read("heartbeat-interval", values::whole)?;
    let election = values.read("election-timeout", values::whole)?;
    checks::intervals(heartbeat, election)?;
    Ok((Duration::from_millis(heartbeat), Duration::from_millis(election)))
}

fn data_directory(values: &Values, name: &str) -> PathBuf {
    match values.get("data-dir") {
        value if value.given && !value.text.is_empty() => PathBuf::from(&value.text),
        _ => PathBuf::from(format!("{name}.dipper")),
    }
}

fn derived_timing(values: &Values) -> replica::Derived {
    match ["election-timeout", "heartbeat-interval"].map(|name| values.get(name).given) {
        [true, _] => replica::Derived::Nothing,
        [false, true] => replica::Derived::ElectionTimeout,
        [false, false] => replica::Derived::ElectionTimeoutAndHeartbeat,
    }
}

/// The delay of `--drain-delay=auto`. A load balancer that needs 3 failed checks, 2 s apart, notices within it.
const DRAIN_DELAY_AUTO: Duration = Duration::from_secs(10);

fn drain_delay(values: &Values) -> Result<DrainDelay, StartError> {
    values.read("drain-delay", |text| match text {
        "auto" => Ok(DrainDelay::Auto(DRAIN_DELAY_AUTO)),
        text => values::delay(text).map(DrainDelay::Given),
    })
}

fn catchup_entries(values: &Values) -> Result<u64, StartError> {
    let name = "snapshot-catchup-entries";
    if values.get(name).given {
        values.bounded(name, 1, SNAPSHOT_COUNT_MAX)
    } else {
        Ok((values.read("snapshot-count", values::whole)? / 2).max(1))
    }
}

fn grpc_keepalive(values: &Values) -> Result<Option<(Duration, Duration)>, StartError> {
    let interval = values.read("grpc-keepalive-interval", values::duration)?;
    let timeout = values.read("grpc-keepalive-timeout", values::duration)?;
    let is_on = !interval.is_zero() && !timeout.is_zero();
    Ok(is_on.then_some((interval, timeout)))
}

fn ports(values: &Values) -> Result<Ports, StartError> {
    let is_shared = values.read("socket-reuse-port", values::switch)?;
    Ok(if is_shared { Ports::Shared } else { Ports::Own })
}

fn quota(bytes: i64) -> Option<u64> {
    match bytes {
        0 => Some(QUOTA_DEFAULT_BYTES),
        bytes => u64::try_from(bytes).ok(),
    }
}

/// Minimum value of `--auto-compaction-interval`. Every compaction costs a Raft entry and a flush.
const COMPACTION_INTERVAL_MIN: Duration = Duration::from_secs(1);

fn auto_compaction(values: &Values) -> Result<Option<Retention>, StartError> {
    let (mode, retention) = ("auto-compaction-mode", "auto-compaction-retention");
    let counts_revisions = values.choose(mode, &[("periodic", false), ("revision", true)])?;
    let interval = values.interval("auto-compaction-interval", COMPACTION_INTERVAL_MIN)?;
    values.read(retention, |text| match text {
        "" => Ok(Some(Retention::WhileSpaceLasts)),
        _ if counts_revisions => values::revisions(text, interval),
        _ => values::retention(text),
    })
}

fn version_text() -> String {
    format!(
        "dipper Version: {}\netcd API: {ETCD_API_VERSION}\n",
        env!("CARGO_PKG_VERSION")
    )
}
