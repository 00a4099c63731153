//! Counts and logs how often each limit on clients is reached. The counts belong to the process, which runs one member.

use std::{
    collections::BTreeMap,
    sync::Mutex,
    time::{Duration, Instant},
};

use slog::{Logger, warn};
use tokio::{sync::Notify, time::sleep};

/// Minimum interval between the log lines of one limit.
const LOG_EVERY: Duration = Duration::from_secs(10);
const BUDGET: &str = "raise --memory-budget, or the memory limit that it follows from";
const FIXED: &str = "the limit is fixed: find the busiest clients with dipperctl top, and reduce their request rate";

/// The number of refusals and the time of the last one, for each limit that has been reached.
pub type Refusals = BTreeMap<Limit, (u64, Instant)>;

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
    /// The limits that have no [`LimitUse`], because they apply to each request, user or queue.
    pub const WITHOUT_USE: [Self; 5] = [
        Self::REQUEST_SIZE,
        Self::RESPONSE_SIZE,
        Self::DISK_READS,
        Self::LOGINS,
        Self::RAFT,
    ];

    const fn new(name: &'static str, fix: &'static str) -> Self {
        Self { name, fix }
    }

    /// Records that this limit has refused a request, has timed out a wait or has closed a connection.
    pub fn record(self) {
        let mut refusals = REFUSALS.lock().expect("a panic aborts");
        let count = refusals.get(&self).map_or(0, |(count, _)| *count);
        refusals.insert(self, (count + 1, Instant::now()));
        REFUSED.notify_one();
    }

    /// Records a refusal, and returns etcd's error for it.
    pub fn refuse(self) -> proto::Error {
        self.record();
        proto::Error::RequestTooManyRequests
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
        for (limit, (count, _)) in refusals() {
            let new = count - logged.insert(limit, count).unwrap_or(0);
            if new > 0 {
                warn!(logger, "a limit on clients was reached"; "limit" => limit.name, "refusals" => new, "fix" => limit.fix);
            }
        }
        sleep(LOG_EVERY).await;
    }
}
