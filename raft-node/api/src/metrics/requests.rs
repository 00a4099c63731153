//! Metrics for client requests. The labels match etcd's, including the four `grpc_*` labels of go-grpc-middleware.

use super::{
    ClientBytes,
    exposition::{Family, Page},
};
use crate::status::{FineHistogram, SlowHistogram};

/// Statistics for one gRPC method.
#[derive(Clone, Debug, Default)]
pub struct RpcMetrics {
    /// `unary`, `server_stream`, `client_stream` or `bidi_stream`.
    pub kind: &'static str,
    /// The fully qualified service name, such as `etcdserverpb.KV`.
    pub service: &'static str,
    /// The method name, such as `Put`.
    pub method: &'static str,
    /// Number of calls started.
    pub started: u64,
    /// Number of completed calls per status code, named as in Go (`OK`, `InvalidArgument`). Codes with a count of 0 are
    /// included, because Prometheus's `rate()` would otherwise miss the first error of each kind.
    pub handled: Vec<(&'static str, u64)>,
    /// Number of messages received and sent.
    pub received: u64,
    pub sent: u64,
    /// Call latency, indexed by outcome: 0 for failure, 1 for success.
    pub took: [SlowHistogram; 2],
    /// The histogram behind `grpc_server_handling_seconds`. Set only with `--metrics=extensive`.
    pub handling: Option<Handling>,
}

/// A latency histogram with the default buckets of the Prometheus Go client.
#[derive(Clone, Debug, Default)]
pub struct Handling {
    /// Non-cumulative bucket counts. Durations above the last bound appear only in `count`.
    pub counts: [u64; Handling::BOUNDS_MS.len()],
    pub sum_seconds: f64,
    pub count: u64,
}

impl Handling {
    pub const BOUNDS_MS: [u128; 11] = [5, 10, 25, 50, 100, 250, 500, 1000, 2500, 5000, 10_000];
}

/// Statistics aggregated over all RPCs.
#[derive(Clone, Debug, Default)]
pub struct RequestMetrics {
    /// Latency of range reads, indexed by outcome: 0 for failure, 1 for success.
    pub ranges: [FineHistogram; 2],
    /// Latency of read-only transactions, indexed like `ranges`. etcd reports these separately from other transactions.
    pub read_only_txns: [SlowHistogram; 2],
    /// Number of range reads made by RPCs other than Range.
    pub other_ranges: u64,
    /// Number of events sent to watchers.
    pub events: u64,
    /// Number of calls by RPC type and client API version.
    pub versions: Vec<(&'static str, String, u64)>,
}

const SUCCESS: [&str; 2] = ["false", "true"];

/// Writes the request metrics, by method and outcome.
pub(super) fn render(page: &mut Page, rpcs: &[RpcMetrics], requests: &RequestMetrics, bytes: Option<&ClientBytes>) {
    if let Some(bytes) = bytes {
        page.counter(
            "etcd_network_client_grpc_received_bytes_total",
            "The total number of bytes received from grpc clients.",
            bytes.received,
        );
        page.counter(
            "etcd_network_client_grpc_sent_bytes_total",
            "The total number of bytes sent to grpc clients.",
            bytes.sent,
        );
    }
    if rpcs.is_empty() {
        return;
    }
    by_method(
        page,
        rpcs,
        "grpc_server_started_total",
        "RPCs started on the server.",
        |rpc| rpc.started,
    );
    let (received, sent) = (
        "RPC messages received on the server.",
        "gRPC messages sent by the server.",
    );
    by_method(page, rpcs, "grpc_server_msg_received_total", received, |rpc| {
        rpc.received
    });
    by_method(page, rpcs, "grpc_server_msg_sent_total", sent, |rpc| rpc.sent);
    let mut handled = page.family(
        "grpc_server_handled_total",
        "counter",
        "Total number of RPCs completed on the server, regardless of success or failure.",
    );
    for rpc in rpcs {
        let [method, service, kind] = method_labels(rpc);
        for (code, count) in &rpc.handled {
            handled.series(&[("grpc_code", code), method, service, kind], count);
        }
    }
    handling(page, rpcs);
    durations(page, rpcs, requests);
    if !requests.versions.is_empty() {
        clients(page, requests);
    }
    page.counter(
        "etcd_debugging_mvcc_events_total",
        "Total number of events sent by this member.",
        requests.events,
    );
}

fn clients(page: &mut Page, requests: &RequestMetrics) {
    let mut clients = page.family(
        "etcd_server_client_requests_total",
        "counter",
        "The total number of client requests per client version.",
    );
    for (kind, version, count) in &requests.versions {
        clients.series(&[("type", kind), ("client_api_version", version)], count);
    }
}

fn handling(page: &mut Page, rpcs: &[RpcMetrics]) {
    if rpcs.iter().all(|rpc| rpc.handling.is_none()) {
        return;
    }
    let help = "Histogram of response latency (seconds) of gRPC that had been application-level handled by the server.";
    let mut family = page.family("grpc_server_handling_seconds", "histogram", help);
    for rpc in rpcs {
        if let Some(handling) = &rpc.handling {
            let mut up_to = 0;
            let buckets = Handling::BOUNDS_MS.iter().zip(handling.counts).map(|(bound, count)| {
                up_to += count;
                (*bound as f64 / 1e3, up_to)
            });
            family.buckets(&method_labels(rpc), buckets, (handling.sum_seconds, handling.count));
        }
    }
}

fn durations(page: &mut Page, rpcs: &[RpcMetrics], requests: &RequestMetrics) {
    let mut ranges = page.family(
        "etcd_server_range_duration_seconds",
        "histogram",
        "The latency distributions of reads.",
    );
    for (success, took) in SUCCESS.into_iter().zip(&requests.ranges) {
        ranges.histogram(&[("success", success)], took);
    }
    let mut called = rpcs
        .iter()
        .filter(|rpc| rpc.kind == "unary" && rpc.started > 0)
        .peekable();
    if called.peek().is_none() {
        return;
    }
    let mut family = page.family(
        "etcd_server_request_duration_seconds",
        "histogram",
        "Response latency distribution in seconds for each type.",
    );
    for rpc in called {
        durations_of(&mut family, &etcd_request_type(rpc), &rpc.took);
    }
    if requests.read_only_txns.iter().any(|took| took.count() > 0) {
        durations_of(&mut family, "ReadonlyTxn", &requests.read_only_txns);
    }
}

fn durations_of(family: &mut Family<'_>, kind: &str, took: &[SlowHistogram; 2]) {
    for (success, took) in SUCCESS.into_iter().zip(took) {
        family.histogram(&[("type", kind), ("success", success)], took);
    }
}

/// Returns etcd's name for the method's request type, as used in its log and in the `type` label.
fn etcd_request_type(rpc: &RpcMetrics) -> String {
    match rpc.method {
        "Compact" => "Compaction".to_owned(),
        method if method.starts_with("User") || method.starts_with("Role") => format!("Auth{method}"),
        method => method.to_owned(),
    }
}

fn by_method(page: &mut Page, rpcs: &[RpcMetrics], name: &str, what: &str, number: impl Fn(&RpcMetrics) -> u64) {
    let mut family = page.family(name, "counter", &format!("Total number of {what}"));
    for rpc in rpcs {
        family.series(&method_labels(rpc), number(rpc));
    }
}

/// Returns the method's labels sorted by name, as the Go client writes them, because scripts match the exact text.
fn method_labels(rpc: &RpcMetrics) -> [(&'static str, &'static str); 3] {
    [
        ("grpc_method", rpc.method),
        ("grpc_service", rpc.service),
        ("grpc_type", rpc.kind),
    ]
}
