//! Helpers for tests: start this build's `dipper` server and wait for conditions.

use std::time::Duration;

use dipper_client::{Client, ConnectOptions, TestServer};
use testkit::{Cluster, wait::Wait};
use tokio::time::{sleep, timeout};

/// Timeout for operations that should finish promptly. It is long because its only purpose is to detect hangs.
const HANG_TIMEOUT: Duration = Duration::from_mins(1);
pub const WAIT: Wait = Wait::up_to(HANG_TIMEOUT);

/// A lease TTL long enough that no lease expires during a test, so any release must have been explicit.
pub const LONG_TTL_SECONDS: i64 = 3600;

/// Starts a single member and connects to it.
pub async fn start() -> (TestServer, Client) {
    let server = TestServer::of(&testkit::programs::dipper()).await.unwrap();
    let client = connect(server.endpoint()).await;
    (server, client)
}

/// Connects to comma-separated endpoints, with timeouts that suit a loaded machine.
pub async fn connect(endpoints: &str) -> Client {
    let options = ConnectOptions {
        call_deadline: Duration::from_secs(30),
        connect_timeout: Duration::from_secs(5),
        keepalive_timeout: Duration::from_secs(20),
        ..ConnectOptions::default()
    };
    Client::connect(endpoints.split(','), options).await.unwrap()
}

/// Returns the number of calls of the gRPC `method` that a member has started.
pub fn calls(cluster: &Cluster, member: usize, method: &str) -> u64 {
    let (metrics, label) = (cluster.metrics(member), format!("grpc_method=\"{method}\""));
    let mut lines = metrics.lines();
    let line = lines.find(|line| line.starts_with("grpc_server_started_total") && line.contains(&label));
    line.expect(method).rsplit(' ').next().unwrap().parse().unwrap()
}

/// Awaits `future`, and panics if it hangs.
pub async fn finish<T>(future: impl IntoFuture<Output = T>) -> T {
    timeout(HANG_TIMEOUT, future).await.expect("timed out")
}

/// Waits until exactly `count` keys start with `prefix`.
pub async fn await_key_count(client: &Client, prefix: &'static str, count: usize) {
    let poll = async {
        while client.get(prefix).prefix().await.unwrap().kvs.len() != count {
            sleep(Duration::from_millis(10)).await;
        }
    };
    let reached = timeout(HANG_TIMEOUT, poll).await;
    assert!(reached.is_ok(), "{prefix} never had {count} keys");
}
