//! Tests the exact response of every route over a real socket, against a fake member.

use replica::{MemberId, RaftStatus};

use super::*;
use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::Mutex,
};

use crate::lifecycle::{Drain, DrainDelay};

#[derive(Clone)]
struct Fake(Arc<Mutex<Fields>>, Arc<Lifecycle>);

struct Fields {
    status: Status,
    alarms: Vec<&'static str>,
    local: Result<(), proto::Error>,
    linearizable: ReadResult,
}

#[derive(Clone)]
enum ReadResult {
    Now(Result<(), proto::Error>),
    Never,
}

impl HealthSource for Fake {
    fn status(&self) -> Arc<Status> {
        Arc::new(self.0.lock().unwrap().status.clone())
    }
    fn alarms(&self) -> Vec<&'static str> {
        self.0.lock().unwrap().alarms.clone()
    }
    fn lifecycle(&self) -> Option<&Lifecycle> {
        Some(&self.1)
    }
    async fn read_local(&self) -> Result<(), proto::Error> {
        self.0.lock().unwrap().local.clone()
    }
    async fn read_linearizable(&self) -> Result<(), proto::Error> {
        let response = self.0.lock().unwrap().linearizable.clone();
        match response {
            ReadResult::Now(result) => result,
            ReadResult::Never => std::future::pending().await,
        }
    }
    fn check_time_max(&self) -> Duration {
        Duration::from_millis(20)
    }
    fn metrics(&self) -> MetricsSnapshot {
        MetricsSnapshot {
            status: self.status(),
            ..MetricsSnapshot::default()
        }
    }
    fn flags(&self) -> BTreeMap<&'static str, String> {
        BTreeMap::from([("name", "m1".to_owned())])
    }
}

/// An HTTP server for a fake member, stopped on drop.
struct Server {
    fake: Fake,
    address: SocketAddr,
    stop: Option<tokio::sync::oneshot::Sender<()>>,
    thread: Option<std::thread::JoinHandle<std::io::Result<()>>>,
}

impl Server {
    fn start() -> Server {
        let status = Status {
            raft: RaftStatus {
                leader: Some(MemberId(1)),
                serving: true,
                ..RaftStatus::default()
            },
            ..Status::default()
        };
        let fields = Fields {
            status,
            alarms: vec![],
            local: Ok(()),
            linearizable: ReadResult::Now(Ok(())),
        };
        let delay = DrainDelay::Auto(Duration::from_secs(10));
        let lifecycle = Lifecycle::new(delay, slog::Logger::root(slog::Discard, slog::o!()));
        let fake = Fake(Arc::new(Mutex::new(fields)), lifecycle);
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let routes = router(fake.clone());
        let (stop, stopped) = tokio::sync::oneshot::channel();
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            runtime.block_on(serve_metrics(listener.into(), routes, async {
                let _ = stopped.await;
            }))
        });
        Server {
            fake,
            address,
            stop: Some(stop),
            thread: Some(thread),
        }
    }

    fn set(&self, change: impl FnOnce(&mut Fields)) {
        change(&mut self.fake.0.lock().unwrap());
    }

    /// Sends one request and returns the raw response.
    fn request(&self, method: &str, path: &str) -> String {
        self.request_as("test", method, path)
    }

    fn request_as(&self, agent: &str, method: &str, path: &str) -> String {
        let mut stream = TcpStream::connect(self.address).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        write!(
            stream,
            "{method} {path} HTTP/1.1\r\nHost: member\r\nUser-Agent: {agent}\r\nConnection: close\r\n\r\n"
        )
        .unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response
    }

    /// Sends a GET request and returns the status code and body.
    fn get(&self, path: &str) -> (u16, String) {
        let response = self.request("GET", path);
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        (head[9..12].parse().unwrap(), body.to_owned())
    }

    fn assert(&self, path: &str, code: u16, body: &str) {
        assert_eq!(self.get(path), (code, body.to_owned()), "GET {path}");
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.stop.take().map(|stop| stop.send(()));
        let served = self.thread.take().unwrap().join().unwrap();
        served.unwrap();
    }
}

const HEALTHY: &str = r#"{"health":"true","reason":""}"#;

fn unhealthy(reason: &str) -> String {
    format!("{{\"health\":\"false\",\"reason\":\"{reason}\"}}\n")
}

#[test]
fn health_endpoint_reports_alarms_before_missing_leader_before_failed_read() {
    let server = Server::start();
    server.assert("/health", 200, HEALTHY);
    server.set(|fields| fields.linearizable = ReadResult::Now(Err(proto::Error::LeaderChanged)));
    server.assert("/health", 503, &unhealthy("RANGE ERROR:etcdserver: leader changed"));
    server.assert("/health?serializable=true", 200, HEALTHY);
    server.set(|fields| fields.status.raft.leader = None);
    server.assert("/health", 503, &unhealthy("RAFT NO LEADER"));
    server.assert("/health?serializable=true", 200, HEALTHY);
    server.set(|fields| fields.local = Err(proto::Error::Stopped));
    server.assert(
        "/health?serializable=true",
        503,
        &unhealthy("RANGE ERROR:etcdserver: server stopped"),
    );
    server.set(|fields| fields.alarms = vec!["NOSPACE", "CORRUPT"]);
    server.assert("/health", 503, &unhealthy("ALARM NOSPACE"));
    server.assert("/health?exclude=NOSPACE", 503, &unhealthy("ALARM CORRUPT"));
    server.assert(
        "/health?exclude=NOSPACE&exclude=CORRUPT",
        503,
        &unhealthy("RAFT NO LEADER"),
    );
}

#[test]
fn health_check_fails_when_read_times_out() {
    let server = Server::start();
    server.set(|fields| fields.linearizable = ReadResult::Never);
    server.assert("/health", 503, &unhealthy("RANGE ERROR:etcdserver: request timed out"));
    server.assert("/livez", 200, "ok\n");
    let details = "[-]linearizable_read failed: etcdserver: request timed out\n\n";
    server.assert("/readyz/linearizable_read", 503, details);
}

#[test]
fn livez_and_readyz_list_their_checks() {
    let server = Server::start();
    server.assert("/livez", 200, "ok\n");
    server.assert("/livez?verbose", 200, "[+]serializable_read ok\nok\n");
    let all = "[+]data_corruption ok\n[+]serializable_read ok\n[+]linearizable_read ok\n[+]non_learner ok\nok\n";
    server.assert("/readyz?verbose", 200, all);
    server.assert("/readyz/non_learner", 200, "ok\n");
    server.assert("/readyz/non_learner?verbose=", 200, "[+]non_learner ok\nok\n");
    server.assert("/livez/non_learner", 404, "404 page not found\n");
}

#[test]
fn failed_health_checks_report_reasons_and_can_be_excluded() {
    let server = Server::start();
    server.set(|fields| {
        fields.alarms = vec!["CORRUPT"];
        fields.status.is_learner = true;
    });
    let details = "[-]data_corruption failed: alarm activated: CORRUPT\n[+]serializable_read ok\n\
                   [+]linearizable_read ok\n[-]non_learner failed: not supported for learner\n\n";
    server.assert("/readyz", 503, details);
    server.assert("/readyz?exclude=data_corruption&exclude=non_learner", 200, "ok\n");
    server.assert(
        "/readyz?exclude=data_corruption&exclude=non_learner&exclude=unheard_of",
        200,
        "ok\n",
    );
    server.assert(
        "/readyz/data_corruption",
        503,
        "[-]data_corruption failed: alarm activated: CORRUPT\n\n",
    );
    server.assert("/livez", 200, "ok\n");
    // NOSPACE does not fail the corruption check.
    server.set(|fields| fields.alarms = vec!["NOSPACE"]);
    server.assert("/readyz/data_corruption", 200, "ok\n");
}

#[test]
fn drained_member_fails_only_readiness() {
    let server = Server::start();
    server.fake.1.set_drain(Drain::Evicted);
    let (code, details) = server.get("/readyz");
    assert_eq!(code, 503);
    assert!(
        details.contains("[-]not_drained failed: the member's zone is drained"),
        "{details}"
    );
    for path in ["/readyz?exclude=not_drained", "/livez", "/health"] {
        assert_eq!(server.get(path).0, 200, "{path}");
    }
}

#[test]
fn drain_does_not_fail_a_startup_probe() {
    for startup in ["/readyz", "/livez"] {
        let server = Server::start();
        server.fake.1.set_drain(Drain::Evicted);
        assert_eq!(server.get("/readyz").0, 503);
        let probe = |path| server.request_as("kube-probe/1.37", "GET", path)[9..12].to_owned();
        assert_eq!([startup, "/readyz"].map(probe), ["200", "503"], "{startup}");
    }
}

#[test]
fn stopping_member_fails_only_readiness() {
    let server = Server::start();
    server.fake.1.begin_stop();
    let (code, details) = server.get("/readyz?exclude=not_drained");
    assert_eq!(code, 503);
    assert!(details.contains("[-]not_stopping failed"), "{details}");
    assert_eq!(["/livez", "/health"].map(|path| server.get(path).0), [200, 200]);
}

#[test]
fn only_repeated_readiness_checks_indicate_a_load_balancer() {
    let server = Server::start();
    for _ in 0..3 {
        server.request_as("kube-probe/1.37", "GET", "/readyz");
        server.get("/livez");
        server.get("/readyz?exclude=not_drained");
    }
    for is_indicated in [false, true] {
        server.get("/readyz");
        assert_eq!(server.fake.1.has_load_balancer(), is_indicated);
    }
}

#[test]
fn version_endpoint_reports_not_decided_until_member_is_serving() {
    let server = Server::start();
    server.assert(
        "/version",
        200,
        r#"{"etcdserver":"3.7.1","etcdcluster":"3.7.0","storage":"3.7.0"}"#,
    );
    assert!(
        server
            .request("GET", "/version")
            .contains("content-type: application/json\r\n")
    );
    server.set(|fields| fields.status.raft.serving = false);
    server.assert(
        "/version",
        200,
        r#"{"etcdserver":"3.7.1","etcdcluster":"not_decided","storage":"unknown"}"#,
    );
}

#[test]
fn unsupported_methods_and_paths_are_rejected() {
    let server = Server::start();
    for path in ["/health", "/livez", "/readyz/non_learner", "/version"] {
        for method in ["POST", "PUT", "DELETE", "HEAD", "OPTIONS"] {
            let response = server.request(method, path);
            assert!(response.starts_with("HTTP/1.1 405 "), "{method} {path}: {response}");
            assert!(response.contains("allow: GET\r\n"), "{response}");
        }
    }
    for path in ["/metrics", "/debug/vars"] {
        for method in ["POST", "HEAD"] {
            let response = server.request(method, path);
            assert!(response.starts_with("HTTP/1.1 200 "), "{method} {path}: {response}");
            let body = response.split_once("\r\n\r\n").unwrap().1;
            assert_eq!(body.is_empty(), method == "HEAD", "{method} {path}: {response}");
        }
    }
    assert_eq!(server.get("/nothing").0, 404);
}

#[test]
fn health_check_results_are_counted_in_metrics() {
    let server = Server::start();
    let before = server.get("/metrics").1;
    assert!(!before.contains("etcd_server_healthcheck{"), "there is no result yet");
    let never = "etcd_server_healthchecks_total{type=\"readyz\",name=\"linearizable_read\",status=\"error\"} 0";
    assert!(before.lines().any(|line| line == never), "{never} in\n{before}");
    server.get("/health");
    server.set(|fields| fields.status.raft.leader = None);
    server.get("/health");
    server.get("/livez");
    server.set(|fields| fields.local = Err(proto::Error::Stopped));
    server.get("/livez");
    let response = server.request("GET", "/metrics");
    assert!(
        response.contains("content-type: text/plain; version=0.0.4; charset=utf-8\r\n"),
        "{response}"
    );
    for line in [
        "etcd_server_health_success 1",
        "etcd_server_health_failures 1",
        "etcd_server_has_leader 0",
        "etcd_server_healthcheck{type=\"livez\",name=\"serializable_read\"} 0",
        "etcd_server_healthchecks_total{type=\"livez\",name=\"serializable_read\",status=\"success\"} 1",
        "etcd_server_healthchecks_total{type=\"livez\",name=\"serializable_read\",status=\"error\"} 1",
    ] {
        assert!(response.lines().any(|served| served == line), "{line} in\n{response}");
    }
}

#[test]
fn idle_connections_do_not_block_probes() {
    let server = Server::start();
    for sent in [
        "",
        "GET /livez HTTP/1.1\r\nHo",
        "GET /livez HTTP/1.1\r\nHost: member\r\n\r\n",
    ] {
        let connect = |_| {
            let mut stream = TcpStream::connect(server.address).unwrap();
            stream.write_all(sent.as_bytes()).unwrap();
            stream
        };
        let mut idle: Vec<_> = (0..crate::limits::METRICS_CONNECTIONS_MAX).map(connect).collect();
        assert_eq!(server.get("/livez").0, 200, "{sent}");
        idle[0].set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        let end = idle[0].read_to_end(&mut Vec::new()).map_err(|error| error.kind());
        assert_ne!(
            end,
            Err(std::io::ErrorKind::WouldBlock),
            "the oldest connection is still open"
        );
    }
}

/// Stops a server while a client's request is incomplete, and returns how long that took.
fn shut_down_with_stalled_client() -> Duration {
    let server = Server::start();
    let mut idle = TcpStream::connect(server.address).unwrap();
    // Send an incomplete request, for which graceful shutdown alone would keep waiting.
    write!(idle, "GET /metrics HTTP/1.1\r\nHost: ").unwrap();
    server.get("/livez");
    let (sender, stopped) = std::sync::mpsc::sync_channel(1);
    std::thread::spawn(move || {
        let before = std::time::Instant::now();
        drop(server);
        sender.send(before.elapsed())
    });
    // This timeout only detects a hang.
    stopped
        .recv_timeout(Duration::from_secs(25))
        .expect("the server stops while the client is still connected")
}

#[test]
fn stalled_client_does_not_block_shutdown() {
    shut_down_with_stalled_client();
}

#[test]
#[ignore = "make test-faults, alone: asserts latency"]
fn stalled_client_delays_shutdown_only_by_the_grace_period() {
    assert!(shut_down_with_stalled_client() < listener::SHUTDOWN_GRACE_PERIOD + Duration::from_secs(4));
}
