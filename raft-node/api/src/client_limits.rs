//! Counts and logs how often each limit on clients is reached. The counts belong to the process, which runs one member.

use std::{
    collections::BTreeMap,
    error::Error,
    sync::Mutex,
    time::{Duration, Instant},
};

use slog::{Logger, warn};
use tokio::{sync::Notify, time::sleep};

/// Minimum interval between the log lines of one limit.
const LOG_EVERY: Duration = Duration::from_secs(10);
const BUDGET: &str = "raise --memory-budget, or the memory limit that it follows from";
const FIXED: &str = "the limit is fixed: find the busiest clients with dipperctl top, and reduce their request rate";

/// Length at which a refused origin or host is cut in the log.
const REFUSED_CHARS_MAX: usize = 256;

/// The refusals of each limit that has been reached.
pub type Refusals = BTreeMap<Limit, Refused>;

#[derive(Clone)]
pub struct Refused {
    pub count: u64,
    pub last_at: Instant,
    /// The origin or host of the last refusal, if the limit is on those.
    last_name: Option<String>,
}

static REFUSALS: Mutex<Refusals> = Mutex::new(BTreeMap::new());
static REFUSED: Notify = Notify::const_new();

/// A limit on clients. docs/reference/limits.md describes them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Limit {
    /// The label in metrics and log lines.
    pub name: &'static str,
    fix: &'static str,
}

/// A limit, its current use and its capacity.
pub type LimitUse = (Limit, usize, usize);

impl Limit {
    pub const CONNECTIONS: Self = Self::new("connections", "raise --memory-budget and the open-file limit");
    pub const OPEN_REQUESTS: Self = Self::new("open_requests", BUDGET);
    pub const WATCHES: Self = Self::new("watches", BUDGET);
    pub const FRAMES: Self = Self::new("frame_memory", BUDGET);
    pub const REQUESTS: Self = Self::new("request_memory", BUDGET);
    pub const RESPONSES: Self = Self::new("response_memory", BUDGET);
    pub const LEASES: Self = Self::new("leases", BUDGET);
    pub const USERS: Self = Self::new("users", BUDGET);
    pub const SCANS: Self = Self::new("long_scans", FIXED);
    pub const REQUEST_SIZE: Self = Self::new("request_size", "send fewer operations, or raise --memory-budget");
    pub const RESPONSE_SIZE: Self = Self::new("response_size", "use smaller ranges, or raise --memory-budget");
    pub const DISK_READS: Self = Self::new("disk_reads", FIXED);
    pub const LOGINS: Self = Self::new("logins", FIXED);
    pub const RAFT: Self = Self::new("raft_queues", "reduce the request rate, or raise --memory-budget");
    pub const REQUEST_HEADERS: Self = Self::new(
        "request_headers",
        "the limit is fixed: find the client that sends oversized or incomplete HTTP headers",
    );
    pub const HTTP2_FRAMES: Self = Self::new(
        "http2_frames",
        "the limit is fixed: find the client that floods the member with stream resets or header frames",
    );
    pub const METRICS_CONNECTIONS: Self = Self::new(
        "metrics_connections",
        "the limit is fixed: keep fewer connections open to --listen-metrics-urls",
    );
    pub const TLS_HANDSHAKES: Self = Self::new(
        "tls_handshakes",
        "the limit is fixed: spread out new connections, or find the host that stalls its handshakes",
    );
    pub const ORIGINS: Self = Self::new("origins", "if the origin is your own application's, add it to --cors");
    pub const HOSTS: Self = Self::new("hosts", "if the host name is your own, add it to --host-whitelist");
    /// The limits that have no [`LimitUse`], because they apply to each request, connection, listener, user or queue.
    pub const WITHOUT_USE: [Self; 11] = [
        Self::REQUEST_SIZE,
        Self::RESPONSE_SIZE,
        Self::DISK_READS,
        Self::LOGINS,
        Self::RAFT,
        Self::REQUEST_HEADERS,
        Self::HTTP2_FRAMES,
        Self::METRICS_CONNECTIONS,
        Self::TLS_HANDSHAKES,
        Self::ORIGINS,
        Self::HOSTS,
    ];

    const fn new(name: &'static str, fix: &'static str) -> Self {
        Self { name, fix }
    }

    /// Records that this limit has refused a request, has timed out a wait or has closed a connection.
    pub fn record(self) {
        self.count(None);
    }

    /// Records that this limit has refused the origin or host `name`.
    pub(crate) fn record_name(self, name: &str) {
        self.count(Some(name.chars().take(REFUSED_CHARS_MAX).collect()));
    }

    fn count(self, last_name: Option<String>) {
        let mut refusals = REFUSALS.lock().expect("a panic aborts");
        let refused = Refused {
            count: refusals.get(&self).map_or(0, |refused| refused.count) + 1,
            last_at: Instant::now(),
            last_name,
        };
        refusals.insert(self, refused);
        REFUSED.notify_one();
    }

    /// Records a refusal, and returns etcd's error for it.
    pub fn refuse(self) -> proto::Error {
        self.record();
        proto::Error::RequestTooManyRequests
    }
}

/// Records a connection's `error`, if it says that `h2` or hyper closed the connection at one of its limits.
pub(crate) fn record_close(error: &(dyn Error + 'static)) {
    let is_flood = |error: &h2::Error| error.is_library() && error.reason() == Some(h2::Reason::ENHANCE_YOUR_CALM);
    if error.downcast_ref().is_some_and(is_flood) {
        Limit::HTTP2_FRAMES.record();
    } else if error.downcast_ref().is_some_and(hyper::Error::is_parse_too_large) {
        Limit::REQUEST_HEADERS.record();
    } else if let Some(source) = error.source() {
        record_close(source);
    }
}

pub fn refusals() -> Refusals {
    REFUSALS.lock().expect("a panic aborts").clone()
}

/// Logs the new refusals of each limit, until it is dropped.
pub async fn log_refusals(logger: Logger) {
    let mut logged = BTreeMap::new();
    loop {
        REFUSED.notified().await;
        for (limit, Refused { count, last_name, .. }) in refusals() {
            let new = count - logged.insert(limit, count).unwrap_or(0);
            if new > 0 {
                let logger = last_name.map_or_else(|| logger.clone(), |name| logger.new(slog::o!("refused" => name)));
                warn!(logger, "a limit on clients was reached"; "limit" => limit.name, "refusals" => new, "fix" => limit.fix);
            }
        }
        sleep(LOG_EVERY).await;
    }
}
