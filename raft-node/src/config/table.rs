//! The table of flags: every flag of etcd 3.4 to 3.7, its default, one sentence, and what a member does with it.
//!
//! From it come the parser, the help text, the `ETCD_*` variables and the page on configuration. Not here: how the
//! values are read from a command line (`flags`), and what they mean (`config::mod`).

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
];

/// What a member does with a flag that is given.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Acts on its value.
    Read,
    /// Notes it in the log: the result is the same with every value.
    Nothing,
    /// Notes it in the log if the value is the default or empty, and refuses any other: the result would not be what
    /// was asked for.
    Refused,
}

/// A flag: etcd's name, the text in force when it is not given, and one sentence.
#[derive(Debug)]
pub struct Flag {
    pub name: &'static str,
    /// What older releases of etcd called it.
    pub older: &'static [&'static str],
    /// For [`Effect::Read`] the default of Dipper, for others that of etcd.
    pub default: &'static str,
    /// What it sets, or why nothing needs to be set.
    pub about: &'static str,
    pub effect: Effect,
}

/// What the text of a flag is; a configuration file has other ways to write some of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Switch,
    /// A length of time, such as `10s`.
    Time,
    /// Several texts with commas in between.
    List,
    Text,
}

impl Flag {
    /// What its text is.
    pub fn kind(&self) -> Kind {
        // A number without a unit counts hours or revisions.
        let is_retention = self.name == "auto-compaction-retention";
        if self.is_switch() {
            Kind::Switch
        } else if LISTS.contains(&self.name) {
            Kind::List
        } else if !is_retention && self.default.len() > 1 && duration(self.default).is_ok() {
            Kind::Time
        } else {
            Kind::Text
        }
    }

    /// Whether it is a boolean, which stands alone or with `=`, and never takes the next word.
    pub fn is_switch(&self) -> bool {
        ["true", "false"].contains(&self.default)
    }

    /// Returns whether repeated occurrences add up. Of every other flag, lists included, etcd keeps only the last.
    pub fn accumulates(&self) -> bool {
        self.name == "feature-gates"
    }

    /// Its names, older ones first.
    pub fn names(&self) -> impl Iterator<Item = &'static str> + use<> {
        self.older.iter().copied().chain([self.name])
    }
}

// A macro, because a table is read by its columns.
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

const NO_DISCOVERY: &str = "the members of a new cluster are those of --initial-cluster";
const NO_V2: &str = "etcd's v2 API is not served";
const NO_BBOLT: &str = "there is no bbolt file";
const NO_DEFRAGMENTATION: &str = "there is nothing to defragment";
const COMPARED: &str = "members compare their states all the time, compacted or not";
const LEASES: &str = "a new leader gives every lease its whole time again";
const COMPACTION: &str = "a compaction removes whole ranges of history at once";
const PEER_TIMEOUTS: &str = "connections between members have fixed timeouts";

/// Every flag, in the order of the help text.
pub const FLAGS: &[Flag] = flags! {
    Read "config-file" "" "A file in YAML or JSON with all flags; no other flag or variable counts beside it";
    Read "name" "default" "Human-readable name of this member";
    Read "data-dir" "${name}.dipper" "Directory of all that this member keeps";
    Read "wal-dir" "" "Directory of the log, if it should lie on another disk than the data directory";
    Read "listen-peer-urls" "http://localhost:2380" "Where to listen for the other members";
    Read "listen-client-urls" "http://localhost:2379" "Where to listen for clients";
    Read "listen-client-http-urls" "" "Where else to serve clients, for those who want a port for HTTP alone";
    Read "listen-metrics-urls" "" "Where else to serve /metrics and /health";
    Read "enable-grpc-gateway" "true" "Serve the API as JSON over HTTP, too, below /v3/";
    Read "console" "true" "Serve a page for browsers at /console/: see docs/console";
    Read "cors" "*" "Sites whose scripts may read what is served over HTTP: http://host:port,... or '*'";
    Read "host-whitelist" "*" "Host names by which a client may call this member over HTTP without TLS, or '*'";
    Read "initial-advertise-peer-urls" "http://localhost:2380" "Where the other members reach this one";
    Read "advertise-client-urls" "http://localhost:2379" "Where clients reach this member";
    Read "initial-cluster" "${name}=${initial-advertise-peer-urls}"
        "All members of a new cluster: name=url,name=url,...";
    Read "discovery-srv" "" "Instead of that: the domain whose SRV records name the members of a new cluster";
    Read "discovery-srv-name" "" "What stands behind a dash in the names of these records";
    Read "initial-cluster-state" "new" "Whether the cluster is 'new' or 'existing'";
    Read "initial-cluster-token" "etcd-cluster" "Keeps clusters apart that were started with the same URLs";
    Read "strict-reconfig-check" "true" "Refuse changes of members that would leave no majority of those who are here";
    Read "max-learners" older "experimental-max-learners" "1" "Learners that a cluster may have";
    Read "force-new-cluster" "false"
        "Go on alone with what this member has, when the majority is gone for good; see docs/failures";
    Read "heartbeat-interval" "30" "Milliseconds between two heartbeats of a leader";
    Read "election-timeout" "500" "Milliseconds without a leader before an election";
    Read "snapshot-count" "10000" "Committed entries between two snapshots";
    Read "snapshot-catchup-entries" older "experimental-snapshot-catchup-entries" "${snapshot-count}/2"
        "Entries that are kept for members that lag";
    Read "max-txn-ops" "128" "Operations that a transaction may have";
    Read "max-request-bytes" "1572864" "Bytes that a client's request may have";
    Read "max-concurrent-streams" "100000" "Requests that a client may have at a time on one connection";
    Read "grpc-keepalive-interval" "2h" "Time after which a quiet client is pinged (0: never)";
    Read "grpc-keepalive-timeout" "20s" "How long the answer to such a ping may take before the connection is closed (0: no pings)";
    Read "socket-reuse-port" "false" "Let other processes listen on the same ports";
    Read "quota-backend-bytes" "0" "Bytes of live data before writes are refused (0: 2 GiB, negative: no quota)";
    Read "auto-compaction-mode" "periodic" "What the retention counts: time (periodic) or revisions (revision)";
    Read "auto-compaction-retention" "1h" "How much history is kept (no unit: hours, or revisions; 0: all)";
    Read "auto-compaction-interval" "5m" "Time between compactions when the retention counts revisions";
    Read "backup-interval" "0s" "Time between two backups that this member writes by itself (0: none)";
    Read "backup-dir" "" "Where they go";
    Read "backup-keep" "7" "How many of them are kept";
    Read "backup-to" "" "Directory or bucket (s3://, gs://, az://) for every change, to restore the cluster as of any second";
    Read "backup-retention" "0s" "How old the oldest second there may become (0: all are kept)";
    Read "corrupt-check-time" older "experimental-corrupt-check-time" "0s"
        "Time between two looks at all keys (0: as often as a fiftieth of a processor allows)";
    Read "feature-gates" "" "etcd's gates; 'InitialCorruptCheck=true' looks at all keys before the first client is served";
    Read "experimental-initial-corrupt-check" "false" "Look at all keys before the first client is served";
    Read "watch-progress-notify-interval" older "experimental-watch-progress-notify-interval" "10m"
        "Interval of progress notices on quiet watches";
    Read "cert-file" "" "Certificate that clients are shown";
    Read "key-file" "" "Its key";
    Read "trusted-ca-file" "" "Who vouches for clients; with it each needs a certificate";
    Read "client-cert-auth" "false" "A client is the user whom the common name of their certificate names";
    Read "client-crl-file" "" "Certificates that are revoked";
    Read "client-cert-allowed-cn" "" "Common names of which one must be in a client's certificate";
    Read "client-cert-allowed-hostname" "" "Hosts of which one must be in a client's certificate";
    Read "auto-tls" "false" "Make a certificate for clients at each start";
    Read "peer-cert-file" "" "Certificate that other members are shown";
    Read "peer-key-file" "" "Its key";
    Read "peer-client-cert-file" "" "Certificate to show instead when this member connects to another one";
    Read "peer-client-key-file" "" "Its key";
    Read "peer-trusted-ca-file" "" "Who vouches for other members; with it each needs a certificate";
    Read "peer-client-cert-auth" "false" "Refuse members without a certificate; needs --peer-trusted-ca-file";
    Read "peer-crl-file" "" "Certificates that are revoked";
    Read "peer-cert-allowed-cn" "" "Common names of which one must be in another member's certificate";
    Read "peer-cert-allowed-hostname" "" "Hosts of which one must be in another member's certificate";
    Read "peer-skip-client-san-verification" older "experimental-peer-skip-client-san-verification" "false"
        "Let members connect from other addresses than their certificates name";
    Read "peer-auto-tls" "false" "Make a certificate for other members at each start";
    Read "self-signed-cert-validity" "1" "Years for which such a certificate is good";
    Read "cipher-suites" "" "Cipher suites of TLS 1.2, by their names in etcd; all good ones if empty";
    Read "tls-min-version" "TLS1.2" "TLS1.2 or TLS1.3";
    Read "tls-max-version" "" "TLS1.2 or TLS1.3; the newest if empty";
    Read "auth-token" "simple" "How tokens are signed: 'simple', or 'jwt,sign-method=...,pub-key=...,priv-key=...,ttl=...'";
    Read "auth-token-ttl" "300" "Seconds that a simple token lives after its last use";
    Read "bcrypt-cost" "10" "How much work it takes to try a password: one more doubles it (4 to 31)";
    Read "metrics" "basic" "'extensive' adds histograms of each gRPC method";
    Read "warning-apply-duration" older "experimental-warning-apply-duration" "100ms"
        "From how long on an apply is named in the log";
    Read "warning-unary-request-duration" older "experimental-warning-unary-request-duration" "300ms"
        "From how long on a request is named in the log, with its phases";
    Read "enable-distributed-tracing" older "experimental-enable-distributed-tracing" "false"
        "Send traces of requests to a collector by OTLP";
    Read "distributed-tracing-address" older "experimental-distributed-tracing-address" "localhost:4317"
        "Where the collector takes them, over gRPC";
    Read "distributed-tracing-service-name" older "experimental-distributed-tracing-service-name" "etcd"
        "What it calls this service";
    Read "distributed-tracing-instance-id" older "experimental-distributed-tracing-instance-id" ""
        "What it calls this member; must be unique";
    Read "distributed-tracing-sampling-rate" older "experimental-distributed-tracing-sampling-rate" "0"
        "Of a million requests so many are traced, beside those whose client traces them";
    Read "log-level" "info" "debug, info, warn, error, panic or fatal";
    Read "debug" "false" "The same as --log-level=debug, which counts beside it";
    Read "logger" "zap" "Only 'zap': lines with zap's keys";
    Read "log-format" "json" "'json', or 'console' for people";
    Read "log-outputs" older "log-output" "default" "'default' and 'stderr', 'stdout', or files";
    Read "enable-log-rotation" "false" "Begin a new log file when the one that --log-outputs has is full";
    Read "log-rotation-config-json"
        r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}"#
        "When that is, and what becomes of the old ones: MiB, days, files; 0 for the latter two: no limit";

    Nothing "client-cert-file" "" "a member opens no connections to clients";
    Nothing "client-key-file" "" "a member opens no connections to clients";
    Nothing "unsafe-no-fsync" "false" "every acknowledged write is synced to disk first, whatever is asked for";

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

    Nothing "pre-vote" "true" "a member always asks the others for their votes before it stands for election";
    Nothing "initial-election-tick-advance" "true" "the first election takes no longer than any other";
    Nothing "downgrade-check-time" older "experimental-downgrade-check-time" "5s"
        "there is no older version to go back to";
    Nothing "raft-read-timeout" "5s" PEER_TIMEOUTS;
    Nothing "raft-write-timeout" "5s" PEER_TIMEOUTS;

    Nothing "grpc-keepalive-min-time" "5s" "clients may ping as often as they like";
    Nothing "socket-reuse-address" "false" "an address in TIME_WAIT can always be bound";

    Nothing "max-wals" "5" "the log is truncated by itself";
    Nothing "max-snapshots" "5" "snapshots are removed by themselves";
    Nothing "backend-batch-limit" "0" "writes that wait together are committed together";
    Nothing "backend-batch-interval" "0s" "writes that wait together are committed together";
    Nothing "backend-bbolt-freelist-type" older "experimental-backend-bbolt-freelist-type" "map" NO_BBOLT;
    Nothing "bootstrap-defrag-threshold-megabytes" older "experimental-bootstrap-defrag-threshold-megabytes" "0"
        NO_DEFRAGMENTATION;
    Nothing "experimental-stop-grpc-service-on-defrag" "false" NO_DEFRAGMENTATION;
    Nothing "compaction-batch-limit" older "experimental-compaction-batch-limit" "1000" COMPACTION;
    Nothing "compaction-sleep-interval" older "experimental-compaction-sleep-interval" "10ms" COMPACTION;
    Nothing "memory-mlock" older "experimental-memory-mlock" "false" "memory is bounded, and never locked";
    Nothing "experimental-txn-mode-write-with-shared-buffer" "true" "transactions are applied one after the other";
    Nothing "experimental-enable-lease-checkpoint" "false" LEASES;
    Nothing "experimental-enable-lease-checkpoint-persist" "false" LEASES;

    Nothing "compact-hash-check-time" older "experimental-compact-hash-check-time" "1m" COMPARED;
    Nothing "experimental-compact-hash-check-enabled" "false" COMPARED;

    Nothing "enable-pprof" "false" "there are no profiles in Go's format";
    Nothing "log-package-levels" "" "the level is that of --log-level";
};
