//! Per-RPC statistics for the `grpc_server_*` and `etcd_server_*` metrics: calls started, status codes and latencies.
//! Also manages the span of a traced call. The counters are plain atomics; the `metrics` module names and renders them.
//!
//! A streaming call ends when its response stream ends. A call that the client abandons is counted as `Canceled`.

use super::{
    audit::{Outcome, PendingLine},
    metadata_keys,
    table::Rpc,
};
use crate::{
    histogram::{Histogram, SharedHistogram},
    metrics::{Handling, RequestMetrics, RpcMetrics},
    tracing::{CallSpan, Trace, Tracer},
    usage::Usage,
};
use slog::{Logger, warn};
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};
use tonic::{Code, Status, metadata::MetadataMap};

/// gRPC's status codes are 0..=16.
const CODES: usize = 17;

/// Number of client API version buckets: 3.0 to 3.30, plus one for missing or unrecognized versions.
const VERSIONS: usize = 32;

/// Counters for all RPCs.
pub struct RpcCounters {
    counts: Vec<Count>,
    /// Latency of range reads, excluding the wait for the read index. Index 0 is for failures and 1 for successes.
    ranges: [SharedHistogram<100, 20>; 2],
    /// Latency of read-only transactions, indexed like `ranges`. etcd reports these separately from other transactions.
    read_only_txns: [SharedHistogram<1000, 14>; 2],
    /// Number of range reads made by RPCs other than Range.
    other_ranges: AtomicU64,
    events: AtomicU64,
    /// Number of operations received on Operations streams.
    operations: AtomicU64,
    /// Calls per client API version, for unary and for streaming RPCs.
    versions: [[AtomicU64; VERSIONS]; 2],
    observers: CallObservers,
    usage: Arc<Usage>,
}

/// Optional instrumentation in addition to the counters.
#[derive(Default)]
pub struct CallObservers {
    /// Whether to record `grpc_server_handling_seconds` (`--metrics=extensive`).
    pub is_extensive: bool,
    pub tracer: Tracer,
    /// Threshold and logger for slow-read warnings. Slow writes are logged by the apply thread.
    pub slow: Option<(Duration, Logger)>,
}

#[derive(Default)]
struct Count {
    started: AtomicU64,
    handled: [AtomicU64; CODES],
    /// Messages received on streams.
    received: AtomicU64,
    sent: AtomicU64,
    /// Call latency, indexed by outcome: 0 for failure, 1 for success.
    took: [SharedHistogram<1000, 14>; 2],
    handling: [AtomicU64; Handling::BOUNDS_MS.len()],
}

impl Default for RpcCounters {
    fn default() -> Self {
        Self::new(CallObservers::default())
    }
}

impl RpcCounters {
    /// Creates counters that start at zero.
    pub fn new(observers: CallObservers) -> Self {
        Self {
            counts: Rpc::ALL.iter().map(|_| Count::default()).collect(),
            observers,
            ranges: Default::default(),
            read_only_txns: Default::default(),
            other_ranges: AtomicU64::new(0),
            events: AtomicU64::new(0),
            operations: AtomicU64::new(0),
            versions: Default::default(),
            usage: Arc::default(),
        }
    }

    /// Returns the usage statistics behind the Usage service.
    pub fn usage(&self) -> &Arc<Usage> {
        &self.usage
    }

    /// Counts a new call and starts its span. The call ends when [`CallTracker::end`] is called or the tracker is
    /// dropped.
    pub fn start(self: &Arc<Self>, rpc: Rpc, metadata: &MetadataMap) -> (CallTracker, Trace) {
        self.of(rpc).started.fetch_add(1, Ordering::Relaxed);
        let version = metadata
            .as_ref()
            .get(&metadata_keys::CLIENT_API_VERSION)
            .and_then(|version| minor(version.to_str().ok()?));
        self.versions[usize::from(rpc.has_response_stream())][version.unwrap_or(VERSIONS - 1)]
            .fetch_add(1, Ordering::Relaxed);
        let header = |name: &str| metadata.get(name).and_then(|value| value.to_str().ok());
        let (span, trace) = self.observers.tracer.call((rpc.service(), rpc.method()), header);
        let started = CallTracker {
            counters: Arc::clone(self),
            rpc,
            began: Instant::now(),
            reading_since: None,
            is_read_only_txn: false,
            span,
            ended: false,
            denial: None,
        };
        (started, trace)
    }

    fn of(&self, rpc: Rpc) -> &Count {
        &self.counts[rpc as usize]
    }

    /// Returns how many calls of `rpc` have started.
    pub fn started(&self, rpc: Rpc) -> u64 {
        self.of(rpc).started.load(Ordering::Relaxed)
    }

    /// Counts operations received on an Operations stream.
    pub(crate) fn count_operations(&self, operations: usize) {
        self.operations.fetch_add(operations as u64, Ordering::Relaxed);
    }

    /// Returns how many calls and streamed operations have started.
    pub(crate) fn requests_total(&self) -> u64 {
        let calls: u64 = Rpc::ALL.iter().map(|&rpc| self.started(rpc)).sum();
        calls + self.operations.load(Ordering::Relaxed)
    }

    /// Returns how many calls of `rpc` have ended with `code`.
    pub fn handled(&self, rpc: Rpc, code: Code) -> u64 {
        self.of(rpc).handled[code as usize].load(Ordering::Relaxed)
    }

    /// Counts range reads made by an RPC other than Range.
    pub fn read_ranges(&self, ranges: usize) {
        self.other_ranges.fetch_add(ranges as u64, Ordering::Relaxed);
    }

    /// Returns the tracer that exports spans.
    pub fn tracer(&self) -> &Tracer {
        &self.observers.tracer
    }
}

/// Parses the minor version from `3.x`.
fn minor(version: &str) -> Option<usize> {
    let minor = version.strip_prefix("3.")?.split('.').next()?.parse().ok()?;
    (minor < VERSIONS - 1).then_some(minor)
}

impl RpcCounters {
    /// Returns the counters of every RPC and status code for the metrics page. As in go-grpc-middleware, each series
    /// exists before the first call.
    pub fn per_rpc(&self) -> Vec<RpcMetrics> {
        Rpc::ALL.iter().map(|&rpc| self.metrics_of(rpc)).collect()
    }

    fn metrics_of(&self, rpc: Rpc) -> RpcMetrics {
        let (count, started) = (self.of(rpc), self.started(rpc));
        let took = count.took.each_ref().map(SharedHistogram::load);
        let handled: Vec<_> = match rpc {
            Rpc::Txn => [&took[..], &self.read_only_txns()].concat(),
            _ => took.to_vec(),
        };
        // A unary call receives one message, and sends one unless it fails.
        let (received, sent) = match rpc.kind() {
            "unary" => (started, self.handled(rpc, Code::Ok)),
            "server_stream" => (started, count.sent.load(Ordering::Relaxed)),
            _ => (
                count.received.load(Ordering::Relaxed),
                count.sent.load(Ordering::Relaxed),
            ),
        };
        RpcMetrics {
            kind: rpc.kind(),
            service: rpc.service(),
            method: rpc.method(),
            started,
            handled: CODE_NAMES
                .iter()
                .enumerate()
                .map(|(code, name)| (*name, self.handled(rpc, Code::from_i32(code as i32))))
                .collect(),
            received,
            sent,
            handling: self.observers.is_extensive.then(|| Handling {
                counts: count.handling.each_ref().map(|count| count.load(Ordering::Relaxed)),
                sum_seconds: handled.iter().map(Histogram::sum_seconds).sum(),
                count: handled.iter().map(Histogram::count).sum(),
            }),
            took,
        }
    }

    fn read_only_txns(&self) -> [Histogram<1000, 14>; 2] {
        self.read_only_txns.each_ref().map(SharedHistogram::load)
    }

    /// Returns the counters that are aggregated over all RPCs.
    pub fn requests(&self) -> RequestMetrics {
        let mut versions = Vec::new();
        for (kind, counts) in ["unary", "stream"].into_iter().zip(&self.versions) {
            for (minor, count) in counts.iter().enumerate() {
                let count = count.load(Ordering::Relaxed);
                let name = if minor == VERSIONS - 1 {
                    "unknown".to_owned()
                } else {
                    format!("3.{minor}")
                };
                versions.extend((count > 0).then_some((kind, name, count)));
            }
        }
        RequestMetrics {
            ranges: self.ranges.each_ref().map(SharedHistogram::load),
            read_only_txns: self.read_only_txns(),
            other_ranges: self.other_ranges.load(Ordering::Relaxed),
            events: self.events.load(Ordering::Relaxed),
            versions,
        }
    }
}

/// Go's names of the gRPC status codes, indexed by code. Dashboards and alerts match on these names.
const CODE_NAMES: [&str; CODES] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// Tracks a call in progress and records its outcome.
pub struct CallTracker {
    counters: Arc<RpcCounters>,
    rpc: Rpc,
    began: Instant,
    /// When the range read began, after any wait for the read index.
    reading_since: Option<Instant>,
    is_read_only_txn: bool,
    span: CallSpan,
    ended: bool,
    /// The line for the audit log if the stream ends because its user has lost a permission.
    pub(super) denial: Option<Box<PendingLine>>,
}

impl CallTracker {
    /// Records the call's status code and latency. Invoking this method again has no effect.
    pub fn end(&mut self, code: Code) {
        if std::mem::replace(&mut self.ended, true) {
            return;
        }
        if let Some(mut line) = self.denial.take().filter(|_| code == Code::PermissionDenied) {
            drop(line.end(Outcome::of_error(&proto::Error::PermissionDenied), None));
        }
        let (counters, count, now) = (&self.counters, self.counters.of(self.rpc), Instant::now());
        let is_ok = usize::from(code == Code::Ok);
        let took = now - self.began;
        count.handled[code as usize].fetch_add(1, Ordering::Relaxed);
        let durations = if self.is_read_only_txn {
            &counters.read_only_txns
        } else {
            &count.took
        };
        durations[is_ok].observe(took);
        if let Some(since) = self.reading_since {
            counters.ranges[is_ok].observe(now - since);
            self.warn_if_slow(took, now - since);
        }
        if counters.observers.is_extensive
            && let Some(bucket) = Handling::BOUNDS_MS
                .iter()
                .position(|bound| took.as_micros() <= bound * 1000)
        {
            count.handling[bucket].fetch_add(1, Ordering::Relaxed);
        }
        self.span
            .end(code as i32, (is_ok == 0).then_some(CODE_NAMES[code as usize]));
    }

    fn warn_if_slow(&self, took: Duration, read: Duration) {
        if let Some((_, logger)) = self.counters.observers.slow.as_ref().filter(|(slow, _)| took >= *slow) {
            warn!(logger, "request took long"; "rpc" => self.rpc.method(), "took_ms" => took.as_millis() as u64,
                "read_index_ms" => took.saturating_sub(read).as_millis() as u64, "read_ms" => read.as_millis() as u64);
        }
    }

    /// Records the end of a streaming call if `result`, the stream's next item, is an error.
    pub fn end_on_error<T>(&mut self, result: &Result<T, Status>) {
        if let Err(status) = result {
            self.end(status.code());
        }
    }

    /// Marks the start of a range read, for the range latency histogram.
    pub fn start_range_read(&mut self) {
        self.reading_since = Some(Instant::now());
    }

    /// Marks the call as a read-only transaction, whether or not it succeeds.
    pub fn mark_read_only(&mut self) {
        self.is_read_only_txn = true;
    }

    /// Counts messages received on a stream.
    pub fn received(&self, messages: usize) {
        let received = &self.counters.of(self.rpc).received;
        received.fetch_add(messages as u64, Ordering::Relaxed);
    }

    /// Counts messages sent on a stream, and the watch events in them.
    pub fn sent(&self, messages: usize, events: usize) {
        let sent = &self.counters.of(self.rpc).sent;
        sent.fetch_add(messages as u64, Ordering::Relaxed);
        self.counters.events.fetch_add(events as u64, Ordering::Relaxed);
    }
}

impl Drop for CallTracker {
    fn drop(&mut self) {
        self.end(Code::Cancelled);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts one successful put and one that the client abandons.
    fn counters_after_two_puts() -> Arc<RpcCounters> {
        let counters = Arc::new(RpcCounters::new(CallObservers {
            is_extensive: true,
            ..CallObservers::default()
        }));
        let start = |rpc| counters.start(rpc, &MetadataMap::new()).0;
        start(Rpc::Put).end(Code::Ok);
        drop(start(Rpc::Put));
        counters
    }

    #[test]
    fn each_call_is_counted_once() {
        let counters = counters_after_two_puts();
        assert_eq!(counters.started(Rpc::Put), 2);
        assert_eq!(counters.handled(Rpc::Put, Code::Ok), 1);
        assert_eq!(counters.handled(Rpc::Put, Code::Cancelled), 1);
        let metrics = counters.per_rpc();
        assert!(metrics.len() == Rpc::ALL.len() && metrics.iter().all(|rpc| rpc.handled.len() == CODES));
        let put = &metrics[Rpc::Put as usize];
        assert_eq!(put.handled[..2], [("OK", 1), ("Canceled", 1)]);
        assert_eq!(
            (put.received, put.sent, put.took[0].count(), put.took[1].count()),
            (2, 1, 1, 1)
        );
        assert_eq!(put.handling.as_ref().map(|handling| handling.count), Some(2));
    }

    #[test]
    #[ignore = "make test-faults, alone: asserts latency"]
    fn immediate_calls_fall_into_the_first_latency_bucket() {
        let metrics = counters_after_two_puts().per_rpc();
        let handling = metrics[Rpc::Put as usize].handling.as_ref().unwrap();
        assert_eq!((handling.counts[0], handling.count), (2, 2));
    }

    #[test]
    fn calls_are_counted_by_client_api_version() {
        let counters = Arc::new(RpcCounters::default());
        for version in ["3.5", "3.5", "3.99", "nonsense"] {
            let mut metadata = MetadataMap::new();
            metadata.insert("client-api-version", version.parse().unwrap());
            drop(counters.start(Rpc::Watch, &metadata));
        }
        let stream = |version: &str, count| ("stream", version.to_owned(), count);
        assert_eq!(counters.requests().versions, [stream("3.5", 2), stream("unknown", 2)]);
    }
}
