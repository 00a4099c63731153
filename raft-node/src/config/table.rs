//! The flag table: every flag of etcd 3.4 to 3.7, with its default, description and effect.
//!
//! The parser, the help text, the `ETCD_*` variables and the manual's list (`make docs`) come from this table. The
//! `flags` module reads the values, and `config` interprets them.

use super::values::duration;

const LISTS: &[&str] = &[
    "listen-peer-urls",
    "listen-client-urls",
    "listen-client-http-urls",
    "listen-metrics-urls",
    "initial-advertise-peer-urls",
    "advertise-client-urls",
    "initial-cluster",
    "discovery-endpoints",
    "client-cert-allowed-cn",
    "client-cert-allowed-hostname",
    "peer-cert-allowed-cn",
    "peer-cert-allowed-hostname",
    "cipher-suites",
    "feature-gates",
    "log-outputs",
    "cors",
    "host-whitelist",
    "backup-recipients",
    "zone",
    "audit-exempt-users",
];

/// The flags that no release of etcd has, besides `--backup-*`.
const OWN: &[&str] = &[
    "zone",
    "console",
    "initial-cluster-file",
    "join-secret-file",
    "auto-restore",
    "hold-cluster-version",
    "await-restore",
    "drain-delay",
    "memory-budget",
    "preallocate",
    "auto-compaction-interval",
    "client-cert-allowed-cn",
    "initial-root-password-file",
    "audit-log",
    "audit-exempt-users",
];

/// The flags whose default is unsafe for an operator who meant to set them: it writes plaintext, or keeps fewer backups.
/// An empty value counts as given, even in a variable or the configuration file.
pub const GUARDED: [&str; 3] = ["backup-recipients", "backup-recipients-file", "backup-keep"];

/// The effect of setting a flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The value is used.
    Read,
    /// The flag is accepted and ignored, with a log message. Dipper behaves the same for every value.
    Nothing,
    /// The feature is unsupported. Setting the flag to its default or to an empty value is only logged; any other value
    /// is an error.
    Refused,
}

/// A flag with its default and description.
#[derive(Debug)]
pub struct Flag {
    pub name: &'static str,
    /// The flag's names in older etcd releases.
    pub older: &'static [&'static str],
    /// The default value: Dipper's for a flag with [`Effect::Read`], and etcd's for any other flag.
    pub default: &'static str,
    /// The help text, or the reason why the flag has no effect.
    pub about: &'static str,
    pub effect: Effect,
}

/// The type of a flag's value. A configuration file has additional syntax for some types.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Switch,
    /// A duration, such as `10s`.
    Time,
    /// A comma-separated list.
    List,
    Text,
}

impl Flag {
    /// Returns the type of the flag's value.
    pub fn kind(&self) -> Kind {
        if self.is_switch() {
            Kind::Switch
        } else if LISTS.contains(&self.name) {
            Kind::List
        } else if self.name == "drain-delay" || (self.default.len() > 1 && duration(self.default).is_ok()) {
            Kind::Time
        } else {
            Kind::Text
        }
    }

    /// Returns whether the flag is a boolean. A boolean flag takes a value only after `=`, never from the next
    /// argument.
    pub fn is_switch(&self) -> bool {
        ["true", "false"].contains(&self.default)
    }

    /// Returns whether the flag's value is an integer.
    pub fn is_integer(&self) -> bool {
        self.default.parse::<i128>().is_ok() || self.name == "snapshot-catchup-entries"
    }

    /// Returns whether the values of a repeated flag are combined. For all other flags, even lists, etcd keeps only the
    /// last value.
    pub fn accumulates(&self) -> bool {
        ["feature-gates", "backup-recipients", "audit-exempt-users"].contains(&self.name)
    }

    /// Returns whether only Dipper has the flag.
    pub fn is_own(&self) -> bool {
        OWN.contains(&self.name) || self.name.starts_with("backup-")
    }

    /// Returns the flag's names, older ones first.
    pub fn names(&self) -> impl Iterator<Item = &'static str> + use<> {
        self.older.iter().copied().chain([self.name])
    }
}

// A macro, so that rustfmt does not break the table's column alignment.
macro_rules! flags {
    ($($effect:ident $name:literal $(older $older:literal)? $default:literal $about:expr;)*) => {
        &[$(Flag {
            name: $name,
            older: &[$($older)?],
            default: $default,
            about: $about,
            effect: Effect::$effect,
        }),*]
    };
}

const NO_DISCOVERY: &str = "a new cluster takes its members from --initial-cluster";
const NO_V2: &str = "etcd's v2 API is not served";
const NO_BBOLT: &str = "there is no bbolt file";
const NO_DEFRAGMENTATION: &str = "there is nothing to defragment";
const COMPARED: &str = "members compare state hashes continuously, independent of compaction";
const LEASES: &str = "leases longer than 5 minutes always have checkpoints";
const COMPACTION: &str = "a compaction removes whole ranges of history in one step";
const PEER_TIMEOUTS: &str = "connections between members have fixed timeouts";

/// Every flag, in the order of the help text.
pub const FLAGS: &[Flag] = flags! {
    Read "config-file" "" "YAML or JSON configuration file; all other flags and variables are then ignored; see docs/reference/formats.md#configuration-file";
    Read "name" "default" "Human-readable name of this member";
    Read "zone" "" "Failure domain of this member, or of each member: name=zone,name=zone,...; see docs/operate/membership.md#zones";
    Read "data-dir" "${name}.dipper" "Path to the data directory";
    Read "wal-dir" "" "Path to a dedicated WAL directory, to put the log on another disk; must be outside the data directory";
    Read "listen-peer-urls" "http://localhost:2380" "URLs to listen on for peer traffic";
    Read "listen-client-urls" "http://localhost:2379" "URLs to listen on for client traffic, also unix:// and unixs://";
    Read "listen-client-http-urls" "" "Additional URLs to serve clients on, for a separate HTTP port";
    Read "listen-metrics-urls" "" "Additional URLs to serve /metrics and /health on; see docs/reference/metrics.md";
    Read "enable-grpc-gateway" "true" "Also serve the API as JSON over HTTP, under /v3/; see docs/start/compatibility.md#json-over-http";
    Read "console" "true" "Serve the web console at /console/; see docs/operate/monitor.md#web-console";
    Read "cors" "" "Origins of the web pages that may send HTTP requests: http://host:port,... or '*'; see docs/operate/secure.md#browsers";
    Read "host-whitelist" "*" "Host names accepted in HTTP requests without TLS, or '*'";
    Read "socket-reuse-port" "false" "Let other processes listen on the same ports";
    Read "initial-advertise-peer-urls" "http://localhost:2380" "Peer URLs to advertise to the other members";
    Read "advertise-client-urls" "http://localhost:2379" "Client URLs to advertise to clients; required with --listen-client-urls";
    Read "initial-cluster" "${name}=${initial-advertise-peer-urls}"
        "All members of a new cluster: name=url,name=url,...";
    Read "discovery-srv" "" "DNS domain whose SRV records list the initial members; replaces --initial-cluster; see docs/reference/configuration.md#members-from-dns";
    Read "discovery-srv-name" "" "Suffix of the SRV service name, appended after a dash";
    Read "initial-cluster-state" "new" "Whether the cluster is 'new' or 'existing', or 'auto'; see docs/operate/membership.md";
    Read "initial-cluster-file" "" "With 'auto': file that replaces --initial-cluster, and is read again every second";
    Read "join-secret-file" "" "With 'auto': file with a secret that all members share; optional with peer certificates";
    Read "auto-restore" "false" "With 'auto': restore the archive of --backup-to if all members are empty; see docs/reference/failures.md#all-members-are-empty";
    Read "await-restore" "false" "Found a new cluster closed, so that clients see no empty store before dipperctl restore; see docs/reference/failures.md#a-cluster-that-awaits-a-restore";
    Read "initial-cluster-token" "etcd-cluster" "Token that distinguishes clusters bootstrapped with the same URLs";
    Read "strict-reconfig-check" "true" "Reject membership changes that would leave no reachable quorum";
    Read "max-learners" older "experimental-max-learners" "1" "Maximum number of learners in the cluster; at most 32";
    Read "force-new-cluster" "false"
        "Force a one-member cluster from this member's data after permanent quorum loss; see docs/operate/recover.md#--force-new-cluster";
    Read "hold-cluster-version" "false"
        "Keep the cluster at the last release's formats, so that all members can be rolled back; see docs/operate/upgrade.md#hold-the-cluster-version";
    Read "heartbeat-interval" "30" "Milliseconds between leader heartbeats; if unset, raised on a slow network. Leave it unset; see docs/reference/limits.md#timing";
    Read "election-timeout" "500"
        "Milliseconds without a leader before an election; if unset, at least 5 heartbeats and 4 round trips. Leave it unset; see docs/reference/limits.md#timing";
    Read "max-txn-ops" "128" "Maximum number of operations in a transaction";
    Read "max-request-bytes" "1572864" "Maximum size of a client request, in bytes or with a unit; at most 512MiB";
    Read "max-concurrent-streams" "100000" "Maximum concurrent requests per client connection; a small memory budget lowers it";
    Read "grpc-keepalive-interval" "2h" "Idle time after which a client is pinged (0: never)";
    Read "grpc-keepalive-timeout" "20s" "Time to wait for a ping response before closing the connection (0: no pings)";
    Read "drain-delay" "auto" "Time that a member fails readiness before it disconnects its clients ('auto': 10s on a zone drain or a removal behind a load balancer, none on SIGTERM); see docs/operate/load-balancers.md#stop-a-member";
    Read "watch-progress-notify-interval" older "experimental-watch-progress-notify-interval" "10m"
        "Interval between progress notifications on idle watches";
    Read "memory-budget" "0" "Memory for caches, memtables and queues, such as 512MiB (0: about half of the usable memory); see docs/reference/limits.md#memory";
    Read "preallocate" "true" "Preallocate the reserve file and large WAL files, about 300 MiB. Turn this off only in tests";
    Read "quota-backend-bytes" "0" "Size of the live data at which writes are refused, such as 8GiB (0: 2 GiB, negative: no quota)";
    Read "auto-compaction-mode" "periodic" "Unit of the retention: time (periodic) or revisions (revision)";
    Read "auto-compaction-retention" "" "History to keep (bare number: hours or revisions; 0: all; unset: all until space runs short, then 1h); see docs/reference/configuration.md#history";
    Read "auto-compaction-interval" "5m" "Time between compactions when the retention counts revisions";
    Read "snapshot-count" "10000" "Committed entries between flushes of the state to disk";
    Read "snapshot-catchup-entries" older "experimental-snapshot-catchup-entries" "${snapshot-count}/2"
        "Log entries retained for lagging followers";
    Read "corrupt-check-time" older "experimental-corrupt-check-time" "0s"
        "Interval between integrity checks of all keys (0: as often as 2% of one core allows); see docs/reference/failures.md#checks-of-all-files";
    Read "feature-gates" "" "etcd's feature gates; 'InitialCorruptCheck=true' verifies all keys before serving clients. No other gate has an effect, except that AllAlpha includes that one";
    Read "experimental-initial-corrupt-check" "false" "Verify all keys before serving clients";
    Read "backup-interval" "0s" "Interval between scheduled backups (0: disabled); see docs/operate/backup.md#scheduled-backups";
    Read "backup-dir" "" "Directory for scheduled backups";
    Read "backup-keep" "7" "Number of scheduled backups to keep";
    Read "backup-to" ""
        "Directory or bucket (s3://, gs://, az://) to archive every change to, for point-in-time restore; see docs/operate/backup.md#archive-every-change";
    Read "backup-retention" "0s" "How far back the archive can restore, such as 30d (0: keep everything)";
    Read "backup-recipients" "" "Comma-separated age public keys to encrypt the archive and scheduled backups to; see docs/operate/backup.md#encrypt-backups";
    Read "backup-recipients-file" "" "File with the keys of --backup-recipients, one per line";
    Read "cert-file" "" "TLS certificate presented to clients";
    Read "key-file" "" "Private key for --cert-file";
    Read "trusted-ca-file" "" "CA file for client certificates; if set, every client needs a certificate";
    Read "client-cert-auth" "false" "Authenticate a client as the user in its certificate's common name";
    Read "client-crl-file" "" "Revocation list for client certificates";
    Read "client-cert-allowed-cn" "" "Allowed common names in client certificates";
    Read "client-cert-allowed-hostname" "" "Allowed host names and addresses in client certificates";
    Read "auto-tls" "false" "Generate a self-signed certificate for client TLS, and keep it in the data directory; see docs/reference/security.md#certificates";
    Read "peer-cert-file" "" "TLS certificate presented to peers";
    Read "peer-key-file" "" "Private key for --peer-cert-file";
    Read "peer-client-cert-file" "" "Certificate for outgoing peer connections, instead of --peer-cert-file";
    Read "peer-client-key-file" "" "Private key for --peer-client-cert-file";
    Read "peer-trusted-ca-file" "" "CA file for peer certificates; if set, every peer needs a certificate";
    Read "peer-client-cert-auth" "false" "Refuse members without a certificate; needs --peer-trusted-ca-file, which also implies it";
    Read "peer-crl-file" "" "Revocation list for peer certificates";
    Read "peer-cert-allowed-cn" "" "Allowed common names in peer certificates";
    Read "peer-cert-allowed-hostname" "" "Allowed host names and addresses in peer certificates";
    Read "peer-skip-client-san-verification" older "experimental-peer-skip-client-san-verification" "false"
        "Allow peers to connect from addresses that their certificates do not list";
    Read "peer-auto-tls" "false" "Generate a self-signed certificate for peer TLS at each start";
    Read "self-signed-cert-validity" "1" "Validity of self-signed certificates, in years";
    Read "cipher-suites" "" "TLS 1.2 cipher suites, named as in etcd; all supported ones if empty";
    Read "tls-min-version" "TLS1.2" "Minimum TLS version: TLS1.2 or TLS1.3";
    Read "tls-max-version" "" "Maximum TLS version: TLS1.2 or TLS1.3; the newest if empty";
    Read "auth-token" "simple" "How tokens are signed: 'simple', or 'jwt,sign-method=...,pub-key=...,priv-key=...,ttl=...'; see docs/reference/security.md#jwt";
    Read "auth-token-ttl" "300" "Lifetime of a simple token after its last use, in seconds";
    Read "bcrypt-cost" "10" "Cost of password hashing (4 to 31); each step doubles the work";
    Read "initial-root-password-file" "" "File with a password: a new cluster creates root and enables authentication; see docs/operate/secure.md#enable-authentication-from-the-first-start";
    Read "audit-log" "" "File, or 'stdout', for a JSON line about each request; see docs/operate/secure.md#audit-log";
    Read "audit-exempt-users" "" "Users whose data access is not audited, such as Kubernetes' API server";
    Read "metrics" "basic" "'extensive' adds histograms of each gRPC method";
    Read "warning-apply-duration" older "experimental-warning-apply-duration" "100ms"
        "Log a warning if an apply takes longer than this";
    Read "warning-unary-request-duration" older "experimental-warning-unary-request-duration" "300ms"
        "Log a warning, with the time per phase, if a request takes longer than this; see docs/operate/monitor.md#where-time-goes";
    Read "enable-distributed-tracing" older "experimental-enable-distributed-tracing" "false"
        "Send traces of requests to a collector by OTLP; see docs/operate/monitor.md#traces";
    Read "distributed-tracing-address" older "experimental-distributed-tracing-address" "localhost:4317"
        "Address of the OTLP gRPC collector";
    Read "distributed-tracing-service-name" older "experimental-distributed-tracing-service-name" "etcd"
        "Service name in traces";
    Read "distributed-tracing-instance-id" older "experimental-distributed-tracing-instance-id" ""
        "Instance id of this member in traces; must be unique";
    Read "distributed-tracing-sampling-rate" older "experimental-distributed-tracing-sampling-rate" "0"
        "Requests traced per million, in addition to those that clients trace";
    Read "log-level" "info" "Log level: debug, info, warn, error, panic or fatal";
    Read "debug" "false" "Same as --log-level=debug; an explicit --log-level takes precedence";
    Read "logger" "zap" "Only 'zap' is supported: log lines use zap's keys";
    Read "log-format" "json" "Log format: 'json', or the human-readable 'console'";
    Read "log-outputs" older "log-output" "default"
        "Log destinations: 'default' (stderr), 'stderr', 'stdout' or file paths; 'systemd/journal' also means stderr";
    Read "enable-log-rotation" "false" "Rotate the log file given in --log-outputs";
    Read "log-rotation-config-json"
        r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}"#
        "Log rotation limits: maxsize in MiB, maxage in days, maxbackups in files (last two: 0 is no limit)";

    Nothing "client-cert-file" "" "a member opens no connections to clients";
    Nothing "client-key-file" "" "a member opens no connections to clients";
    Nothing "unsafe-no-fsync" "false" "every write is fsynced before it is acknowledged";

    Refused "discovery" "" NO_DISCOVERY;
    Refused "discovery-token" "" NO_DISCOVERY;
    Refused "discovery-endpoints" "" NO_DISCOVERY;
    Nothing "discovery-fallback" "exit" NO_DISCOVERY;
    Nothing "discovery-proxy" "" NO_DISCOVERY;
    Nothing "discovery-dial-timeout" "2s" NO_DISCOVERY;
    Nothing "discovery-request-timeout" "5s" NO_DISCOVERY;
    Nothing "discovery-keepalive-time" "2s" NO_DISCOVERY;
    Nothing "discovery-keepalive-timeout" "6s" NO_DISCOVERY;
    Nothing "discovery-insecure-transport" "true" NO_DISCOVERY;
    Nothing "discovery-insecure-skip-tls-verify" "false" NO_DISCOVERY;
    Nothing "discovery-cert" "" NO_DISCOVERY;
    Nothing "discovery-key" "" NO_DISCOVERY;
    Nothing "discovery-cacert" "" NO_DISCOVERY;
    Nothing "discovery-user" "" NO_DISCOVERY;
    Nothing "discovery-password" "" NO_DISCOVERY;

    Refused "enable-v2" "false" NO_V2;
    Refused "experimental-enable-v2v3" "" NO_V2;
    Refused "proxy" "off" NO_V2;
    Nothing "proxy-failure-wait" "5000" NO_V2;
    Nothing "proxy-refresh-interval" "30000" NO_V2;
    Nothing "proxy-dial-timeout" "1000" NO_V2;
    Nothing "proxy-write-timeout" "5000" NO_V2;
    Nothing "proxy-read-timeout" "0" NO_V2;
    Nothing "v2-deprecation" "write-only" NO_V2;

    Nothing "pre-vote" "true" "pre-vote is always enabled";
    Nothing "initial-election-tick-advance" "true" "the first election takes no longer than any other";
    Nothing "downgrade-check-time" older "experimental-downgrade-check-time" "5s"
        "the downgrade API is not needed; see docs/operate/upgrade.md#roll-back";
    Nothing "raft-read-timeout" "5s" PEER_TIMEOUTS;
    Nothing "raft-write-timeout" "5s" PEER_TIMEOUTS;

    Nothing "grpc-keepalive-min-time" "5s" "clients may ping as often as they like";
    Nothing "socket-reuse-address" "false" "an address in TIME_WAIT can always be bound";

    Nothing "max-wals" "5" "the log is truncated automatically";
    Nothing "max-snapshots" "5" "snapshots are removed automatically";
    Nothing "backend-batch-limit" "0" "concurrent writes are batched automatically";
    Nothing "backend-batch-interval" "0s" "concurrent writes are batched automatically";
    Nothing "backend-bbolt-freelist-type" older "experimental-backend-bbolt-freelist-type" "map" NO_BBOLT;
    Nothing "bootstrap-defrag-threshold-megabytes" older "experimental-bootstrap-defrag-threshold-megabytes" "0"
        NO_DEFRAGMENTATION;
    Nothing "experimental-stop-grpc-service-on-defrag" "false" NO_DEFRAGMENTATION;
    Nothing "compaction-batch-limit" older "experimental-compaction-batch-limit" "1000" COMPACTION;
    Nothing "compaction-sleep-interval" older "experimental-compaction-sleep-interval" "10ms" COMPACTION;
    Nothing "memory-mlock" older "experimental-memory-mlock" "false" "memory is bounded, and never locked";
    Nothing "experimental-txn-mode-write-with-shared-buffer" "true" "transactions are applied sequentially";
    Nothing "experimental-enable-lease-checkpoint" "false" LEASES;
    Nothing "experimental-enable-lease-checkpoint-persist" "false" LEASES;

    Nothing "compact-hash-check-time" older "experimental-compact-hash-check-time" "1m" COMPARED;
    Nothing "experimental-compact-hash-check-enabled" "false" COMPARED;

    Nothing "enable-pprof" "false" "there are no profiles in Go's format";
    Nothing "log-package-levels" "" "--log-level applies to all modules";
};
