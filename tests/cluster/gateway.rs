//! The JSON gateway. Dipper and etcd 3.7 get the same requests and must return the same responses, except for IDs.

use std::{
    io::{BufRead, BufReader, Write},
    net::TcpStream,
    thread,
    time::{Duration, Instant},
};

use api::rpc::Rpc;
use serde_json::{Value, json};
use testkit::{
    Cluster, Kind,
    http::{Answer, ask},
};
use tokio_tungstenite::tungstenite::{
    Error, HandshakeError, Message, WebSocket,
    client::{ClientRequestBuilder, client},
};

const PATIENCE: Duration = Duration::from_secs(20);

/// Fields that differ between any two clusters.
const CLUSTER_SPECIFIC: [&str; 14] = [
    "cluster_id",
    "member_id",
    "memberID",
    "raft_term",
    "raftTerm",
    "raftIndex",
    "raftAppliedIndex",
    "leader",
    "dbSize",
    "dbSizeInUse",
    "ID",
    "token",
    "peerURLs",
    "clientURLs",
];

fn json(answer: &Answer) -> Vec<Value> {
    answer
        .lines
        .iter()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

fn post(url: &str, path: &str, body: &str) -> Answer {
    ask(url, "POST", path, "", body, 1)
}

/// Masks the cluster-specific fields in `value`.
fn masked(mut value: Value) -> Value {
    match &mut value {
        Value::Object(fields) => {
            // Remove `hash` instead of masking it. Dipper's hash of an empty state is 0, and the JSON encoding omits
            // zero values.
            fields.remove("hash");
            for (name, field) in fields.iter_mut() {
                *field = if CLUSTER_SPECIFIC.contains(&name.as_str()) {
                    json!("own")
                } else {
                    masked(field.take())
                };
            }
        }
        Value::Array(items) => items.iter_mut().for_each(|item| *item = masked(item.take())),
        _ => {}
    }
    value
}

/// The program under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Server {
    Dipper,
    Etcd,
}

impl Server {
    /// Starts a single member.
    fn start(self, flags: &[&str]) -> Cluster {
        let kind = match self {
            Self::Dipper => Kind::Dipper,
            Self::Etcd => Kind::etcd_37(),
        };
        Cluster::start(kind, 1, flags)
    }
}

/// Requests to send, in order. Each has a path, a body, the expected status and the expected number of response lines.
const STEPS: &[(&str, &str, u16, usize)] = &[
    ("kv/put", r#"{"key":"Zm9v","value":"YmFy"}"#, 200, 1),
    ("kv/range", r#"{"key":"Zm9v","unknown":3}"#, 200, 1),
    (
        "kv/range",
        r#"{"key":"Zm9v","rangeEnd":"AA==","sort_order":"ASCEND","sort_target":1,"limit":"5"}"#,
        200,
        1,
    ),
    ("kv/range", r#"{"key":"_-8"}"#, 200, 1),
    ("kv/range", r#"{"key":"Zm9v\n"}"#, 200, 1),
    ("kv/range", "", 400, 1),
    (
        "kv/txn",
        r#"{"compare":[{"target":"CREATE","result":"EQUAL","key":"Zm9v","create_revision":"2"}],
        "success":[{"requestPut":{"key":"Zm9v","value":"YQ=="}},{"request_range":{"key":"Zm9v"}}]}"#,
        200,
        1,
    ),
    (
        "kv/txn",
        r#"{"compare":[{"target":"VERSION","result":"GREATER","key":"Zm9v","version":"9"}],
        "failure":[{"request_delete_range":{"key":"Zm9v","prev_kv":true}},{"request_txn":{}}]}"#,
        200,
        1,
    ),
    (
        "watch",
        r#"{"create_request":{"key":"Zm9v","start_revision":"1","prev_kv":true}}"#,
        200,
        2,
    ),
    (
        "watch",
        r#"{"create_request":{"key":"Zm9v","start_revision":"-5"}}"#,
        200,
        1,
    ),
    ("kv/compaction", r#"{"revision":"3","physical":true}"#, 200, 1),
    ("kv/range", r#"{"key":"Zm9v","revision":"2"}"#, 400, 1),
    (
        "watch",
        r#"{"create_request":{"key":"Zm9v","start_revision":"1"}}"#,
        200,
        2,
    ),
    ("kv/deleterange", r#"{"key":"AA==","range_end":"AA=="}"#, 200, 1),
    ("lease/grant", r#"{"TTL":100,"ID":"77"}"#, 200, 1),
    ("kv/put", r#"{"key":"YQ==","lease":"77"}"#, 200, 1),
    ("lease/timetolive", r#"{"ID":"77","keys":true}"#, 200, 1),
    ("kv/lease/timetolive", r#"{"ID":"78"}"#, 200, 1),
    ("lease/leases", "{}", 200, 1),
    ("kv/lease/leases", "{}", 200, 1),
    ("lease/keepalive", r#"{"ID":"77"} {"ID":"5"}"#, 200, 2),
    ("kv/lease/revoke", r#"{"ID":"77"}"#, 200, 1),
    ("lease/revoke", r#"{"ID":"77"}"#, 404, 1),
    ("cluster/member/list", "{}", 200, 1),
    ("cluster/member/add", r#"{"peerURLs":["nonsense"]}"#, 400, 1),
    ("cluster/member/remove", r#"{"ID":"5"}"#, 404, 1),
    (
        "cluster/member/update",
        r#"{"ID":"5","peerURLs":["http://127.0.0.1:1"]}"#,
        404,
        1,
    ),
    ("cluster/member/promote", r#"{"ID":"5"}"#, 404, 1),
    ("maintenance/status", "{}", 200, 1),
    ("maintenance/hash", "{}", 200, 1),
    ("maintenance/hashkv", "{}", 200, 1),
    ("maintenance/defragment", "{}", 200, 1),
    (
        "maintenance/alarm",
        r#"{"action":"ACTIVATE","memberID":"5","alarm":"NOSPACE"}"#,
        200,
        1,
    ),
    ("maintenance/alarm", r#"{"action":2,"memberID":"5","alarm":1}"#, 200, 1),
    ("maintenance/transfer-leadership", r#"{"targetID":"5"}"#, 400, 1),
    ("election/leader", r#"{"name":"Zm9v"}"#, 500, 1),
    ("election/proclaim", "{}", 500, 1),
    ("election/resign", "{}", 500, 1),
    ("lease/grant", r#"{"TTL":100,"ID":"78"}"#, 200, 1),
    (
        "election/campaign",
        r#"{"name":"Zm9v","lease":"78","value":"dg=="}"#,
        200,
        1,
    ),
    ("election/observe", r#"{"name":"Zm9v"}"#, 200, 1),
    ("lock/lock", r#"{"name":"bA==","lease":"78"}"#, 200, 1),
    ("lock/unlock", r#"{"key":"bC80ZQ=="}"#, 200, 1),
    ("auth/user/add", r#"{"name":"root","password":"p"}"#, 200, 1),
    (
        "auth/user/add",
        r#"{"name":"u","options":{"no_password":true}}"#,
        200,
        1,
    ),
    ("auth/user/changepw", r#"{"name":"nobody","password":"p"}"#, 400, 1),
    ("auth/role/add", r#"{"name":"root"}"#, 200, 1),
    ("auth/role/add", r#"{"name":"r"}"#, 200, 1),
    (
        "auth/role/grant",
        r#"{"name":"r","perm":{"permType":"READWRITE","key":"YQ==","range_end":"Yg=="}}"#,
        200,
        1,
    ),
    ("auth/role/get", r#"{"role":"r"}"#, 200, 1),
    (
        "auth/role/revoke",
        r#"{"role":"r","key":"YQ==","range_end":"Yg=="}"#,
        200,
        1,
    ),
    ("auth/role/list", "{}", 200, 1),
    ("auth/user/grant", r#"{"user":"root","role":"root"}"#, 200, 1),
    ("auth/user/grant", r#"{"user":"u","role":"r"}"#, 200, 1),
    ("auth/user/revoke", r#"{"name":"u","role":"r"}"#, 200, 1),
    ("auth/user/get", r#"{"name":"root"}"#, 200, 1),
    ("auth/user/list", "{}", 200, 1),
    ("auth/user/delete", r#"{"name":"u"}"#, 200, 1),
    ("auth/role/delete", r#"{"role":"r"}"#, 200, 1),
    ("auth/status", "{}", 200, 1),
    ("auth/authenticate", r#"{"name":"root","password":"p"}"#, 400, 1),
    ("auth/enable", "{}", 200, 1),
    ("kv/range", r#"{"key":"YQ=="}"#, 400, 1),
    ("maintenance/snapshot", "{}", 400, 1),
    ("auth/authenticate", r#"{"name":"root","password":"wrong"}"#, 400, 1),
    ("auth/authenticate", r#"{"name":"root","password":"p"}"#, 200, 1),
];

#[test]
fn every_gateway_route_responds_with_the_expected_status() {
    run_steps(Server::Dipper);
    // Check that the steps cover every route in Dipper's table, except these two.
    let untried = |path: &&&str| !STEPS.iter().any(|(tried, ..)| tried == *path);
    let paths = Rpc::ALL.iter().flat_map(|rpc| rpc.paths());
    let untried: Vec<_> = paths.filter(untried).collect();
    assert_eq!(untried, [&"maintenance/downgrade", &"auth/disable"]);
}

#[test]
#[ignore = "make test-compat: needs etcd 3.7"]
fn every_gateway_route_returns_the_same_response_as_etcd() {
    let (ours, theirs) = (run_steps(Server::Dipper), run_steps(Server::Etcd));
    for ((path, body, ..), (own, of_etcd)) in STEPS.iter().zip(ours.iter().zip(&theirs)) {
        assert_eq!(own, of_etcd, "{path} {body}");
    }
}

/// Runs `STEPS` on a new member. Returns each masked response, and whether it has the gRPC content type header.
fn run_steps(server: Server) -> Vec<(Vec<Value>, bool)> {
    // The steps request membership changes right after startup, which the strict check would reject.
    let cluster = server.start(&["--strict-reconfig-check=false"]);
    let mut responses = Vec::new();
    for &(path, body, status, lines) in STEPS {
        let answer = ask(cluster.client_url(0), "POST", &format!("/v3/{path}"), "", body, lines);
        assert_eq!(answer.status, status, "{server:?} {path} {body}: {:?}", answer.lines);
        assert_eq!(
            answer.lines.len(),
            lines,
            "{server:?} {path} {body}: {:?}",
            answer.lines
        );
        assert_eq!(
            answer.header("content-type"),
            Some("application/json"),
            "{server:?} {path}"
        );
        let is_marked = answer.header("grpc-metadata-content-type").is_some();
        responses.push((json(&answer).into_iter().map(masked).collect(), is_marked));
    }
    responses
}

/// Checks that the expectations of the tests below also hold for etcd.
#[test]
#[ignore = "make test-compat: needs etcd 3.7"]
fn real_etcd_passes_the_gateway_tests_written_for_dipper() {
    check_token_headers(Server::Etcd);
    check_bad_requests(Server::Etcd);
    check_large_values(Server::Etcd);
    check_websocket_streams(Server::Etcd);
    check_websocket_limits(Server::Etcd);
    check_cors_and_host_whitelist(Server::Etcd);
    check_disabled_gateway(Server::Etcd);
}

/// Creates the root user, enables authentication and returns root's token.
fn root(url: &str) -> String {
    for (path, body) in [
        ("user/add", r#"{"name":"root","password":"p"}"#),
        ("role/add", r#"{"name":"root"}"#),
        ("user/grant", r#"{"user":"root","role":"root"}"#),
        ("enable", "{}"),
    ] {
        let done = post(url, &format!("/v3/auth/{path}"), body);
        assert_eq!(done.status, 200, "{path}: {:?}", done.lines);
    }
    let login = post(url, "/v3/auth/authenticate", r#"{"name":"root","password":"p"}"#);
    json(&login)[0]["token"].as_str().unwrap().to_owned()
}

#[test]
fn gateway_authenticates_with_token_headers() {
    check_token_headers(Server::Dipper);
}

fn check_token_headers(server: Server) {
    let cluster = server.start(&[]);
    let url = cluster.client_url(0);
    let token = root(url);
    for (header, status) in [
        (format!("Authorization: {token}\r\n"), 200),
        (format!("Authorization: Bearer {token}\r\n"), 200),
        (format!("Grpc-Metadata-Token: {token}\r\n"), 200),
        ("Authorization: nonsense\r\n".to_owned(), 401),
        (String::new(), 400),
    ] {
        let answer = ask(url, "POST", "/v3/kv/range", &header, r#"{"key":"YQ=="}"#, 1);
        assert_eq!(answer.status, status, "{server:?} {header}: {:?}", answer.lines);
    }
    let header = format!("Authorization: {token}\r\n");
    assert_eq!(
        ask(url, "POST", "/v3/auth/disable", &header, "{}", 1).status,
        200,
        "{server:?}"
    );
}

#[test]
fn bad_requests_get_the_same_status_as_from_etcd() {
    check_bad_requests(Server::Dipper);
}

fn check_bad_requests(server: Server) {
    let cluster = server.start(&[]);
    for (method, path, body, status) in [
        ("GET", "/v3/kv/range", "", 501),
        ("PUT", "/v3/kv/put", "{}", 501),
        ("POST", "/v3/kv/nothing", "{}", 404),
        ("POST", "/v3/kv/range/", "{}", 404),
        ("POST", "/v3beta/kv/range", r#"{"key":"YQ=="}"#, 200),
        ("POST", "/v3/kv/range", r#"{"key":"#, 400),
        ("POST", "/v3/kv/range", r#"{"key":5}"#, 400),
        ("POST", "/v3/kv/range", r#"{"key":"!!"}"#, 400),
        ("POST", "/v3/kv/range", r#"{"key":"YQ==","limit":"x"}"#, 400),
        ("POST", "/v3/kv/range", "[]", 400),
        ("POST", "/v3/kv/range", "nonsense", 400),
    ] {
        let answer = ask(cluster.client_url(0), method, path, "", body, 1);
        assert_eq!(
            answer.status, status,
            "{server:?} {method} {path} {body}: {:?}",
            answer.lines
        );
        let code = &json(&answer)[0]["code"];
        assert_eq!(code.is_null(), status == 200, "{server:?} {path} {body}: {code}");
    }
    if server == Server::Etcd {
        return;
    }
    let text = post(cluster.client_url(0), "/v3/watch", r#"{"create_request":"#);
    assert_eq!(
        (text.status, json(&text)[0]["error"]["message"].clone()),
        (400, json!("unexpected EOF"))
    );
}

#[test]
fn gateway_accepts_large_values_and_rejects_oversized_requests() {
    check_large_values(Server::Dipper);
}

fn check_large_values(server: Server) {
    let cluster = server.start(&[]);
    let url = cluster.client_url(0);
    // 1.2 MB is accepted, and 3 MB is rejected.
    let value = "QUJD".repeat(400_000);
    let put = post(url, "/v3/kv/put", &format!(r#"{{"value":"{value}","key":"YQ=="}}"#));
    assert_eq!(put.status, 200, "{server:?} {:?}", put.lines);
    let got = json(&post(url, "/v3/kv/range", r#"{"key":"YQ=="}"#));
    assert!(got[0]["kvs"][0]["value"] == json!(value), "{server:?}");
    let too_long = post(
        url,
        "/v3/kv/put",
        &format!(r#"{{"key":"YQ==","value":"{}"}}"#, "QUJD".repeat(1_000_000)),
    );
    assert_eq!(too_long.status, 429, "{server:?}");
    let text = json(&too_long)[0]["message"].as_str().unwrap().to_owned();
    assert!(text.contains("larger than max"), "{server:?} {text}");
}

#[test]
fn http_watch_stream_accepts_multiple_create_requests() {
    let cluster = Cluster::start(Kind::Dipper, 1, &[]);
    let url = cluster.client_url(0);
    let mut stream = TcpStream::connect(url.trim_start_matches("http://")).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    // With chunked encoding, a length line precedes each line of JSON.
    let mut answer = BufReader::new(stream.try_clone().unwrap()).lines().map(Result::unwrap);
    let mut next = || answer.find(|line| line.starts_with('{')).unwrap();
    let head = "POST /v3/watch HTTP/1.1\r\nHost: m\r\nTransfer-Encoding: chunked\r\n\r\n";
    stream.write_all(head.as_bytes()).unwrap();
    for (key, id) in [("YQ==", None), ("Yg==", Some("1"))] {
        let request = format!(r#"{{"create_request":{{"key":"{key}"}}}}"#);
        let chunk = format!("{:x}\r\n{request}\r\n", request.len());
        stream.write_all(chunk.as_bytes()).unwrap();
        let created: Value = serde_json::from_str(&next()).unwrap();
        assert_eq!(created["result"]["created"], true, "{created}");
        assert_eq!(created["result"]["watch_id"].as_str(), id, "{created}");
        post(url, "/v3/kv/put", &format!(r#"{{"key":"{key}"}}"#));
        let event: Value = serde_json::from_str(&next()).unwrap();
        assert_eq!(event["result"]["events"][0]["kv"]["key"], key, "{event}");
    }
}

const WATCHERS: &str = "etcd_debugging_mvcc_watcher_total ";

/// A WebSocket client of one gateway route.
struct WebSocketClient(WebSocket<TcpStream>);

impl WebSocketClient {
    /// Opens a WebSocket as a browser does. Returns the HTTP status if the upgrade is rejected.
    fn open(
        url: &str,
        path: &str,
        with: impl FnOnce(ClientRequestBuilder) -> ClientRequestBuilder,
    ) -> Result<Self, u16> {
        let address = url.trim_start_matches("http://");
        let stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        let asked = ClientRequestBuilder::new(format!("ws://{address}/v3/{path}").parse().unwrap());
        match client(with(asked), stream) {
            Ok((socket, _)) => Ok(Self(socket)),
            Err(HandshakeError::Failure(Error::Http(answer))) => Err(answer.status().as_u16()),
            Err(error) => panic!("{error}"),
        }
    }

    fn send_json(&mut self, object: &str) {
        self.0.send(Message::text(object)).unwrap();
    }

    fn receive_json(&mut self) -> Value {
        match self.0.read().unwrap() {
            Message::Text(line) => serde_json::from_str(&line).unwrap(),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn watches_and_keep_alives_work_over_a_websocket() {
    check_websocket_streams(Server::Dipper);
}

fn check_websocket_streams(server: Server) {
    let cluster = server.start(&[]);
    let url = cluster.client_url(0);
    let mut watch = WebSocketClient::open(url, "watch", |asked| asked).unwrap();
    for (key, id) in [("YQ==", None), ("Yg==", Some("1"))] {
        watch.send_json(&format!(r#"{{"create_request":{{"key":"{key}"}}}}"#));
        let created = watch.receive_json();
        assert_eq!(created["result"]["created"], true, "{server:?} {created}");
        assert_eq!(created["result"]["watch_id"].as_str(), id, "{server:?} {created}");
        post(url, "/v3/kv/put", &format!(r#"{{"key":"{key}"}}"#));
        let event = watch.receive_json();
        assert_eq!(event["result"]["events"][0]["kv"]["key"], key, "{server:?} {event}");
    }
    post(url, "/v3/lease/grant", r#"{"ID":"7","TTL":"60"}"#);
    let mut renewals = WebSocketClient::open(url, "lease/keepalive", |asked| asked).unwrap();
    for _ in 0..3 {
        renewals.send_json(r#"{"ID":"7"}"#);
        assert_eq!(renewals.receive_json()["result"]["TTL"], "60", "{server:?}");
    }
    // Closing the socket cancels its watches.
    let watchers = || {
        let page = ask(url, "GET", "/metrics", "", "", usize::MAX);
        let count = page.lines.iter().find_map(|line| line.strip_prefix(WATCHERS));
        count.unwrap().trim().parse::<f64>().unwrap()
    };
    assert!(watchers() >= 2.0, "{server:?}");
    watch.0.close(None).unwrap();
    let end = std::iter::repeat_with(|| watch.0.read()).find_map(Result::err).unwrap();
    assert!(
        server == Server::Etcd || matches!(end, Error::ConnectionClosed),
        "{server:?} {end}"
    );
    let deadline = Instant::now() + PATIENCE;
    while watchers() > 0.0 {
        assert!(Instant::now() < deadline, "{server:?}");
        thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn large_response_is_one_websocket_message() {
    let cluster = Cluster::start(Kind::Dipper, 1, &[]);
    let value = "QUJD".repeat(50_000);
    let call = |path, request: &str| {
        let mut client = WebSocketClient::open(cluster.client_url(0), path, |asked| asked).unwrap();
        client.send_json(request);
        client
    };
    let put = call("kv/put", &format!(r#"{{"key":"YQ==","value":"{value}"}}"#)).receive_json();
    assert_eq!(put["header"]["revision"], "2", "{put}");
    assert!(call("kv/range", r#"{"key":"YQ=="}"#).receive_json()["kvs"][0]["value"] == value);
    let mut watch = call("watch", r#"{"create_request":{"key":"YQ==","start_revision":2}}"#);
    assert_eq!(watch.receive_json()["result"]["created"], true);
    assert!(watch.receive_json()["result"]["events"][0]["kv"]["value"] == value);
}

#[test]
fn websockets_are_closed_when_the_member_stops() {
    let mut cluster = Cluster::start(Kind::Dipper, 1, &[]);
    let url = cluster.client_url(0);
    let mut watch = WebSocketClient::open(url, "watch", |asked| asked).unwrap();
    watch.send_json(r#"{"create_request":{"key":"YQ=="}}"#);
    assert_eq!(watch.receive_json()["result"]["created"], true);
    let silent = WebSocketClient::open(url, "kv/put", |asked| asked).unwrap();
    assert!(cluster.stop(0, PATIENCE).success());
    assert_eq!(watch.receive_json()["error"]["message"], "etcdserver: server stopped");
    for mut script in [watch, silent] {
        let last = script.0.read().unwrap();
        assert!(last.is_close(), "{last:?}");
    }
}

#[test]
fn websocket_enforces_authentication_origin_and_size_limit() {
    check_websocket_limits(Server::Dipper);
}

fn check_websocket_limits(server: Server) {
    let cluster = server.start(&["--cors=http://a.example:80"]);
    let url = cluster.client_url(0);
    let token = root(url);
    let first_response = |with: &dyn Fn(ClientRequestBuilder) -> ClientRequestBuilder| {
        let mut watch = WebSocketClient::open(url, "watch", with).unwrap();
        watch.send_json(r#"{"create_request":{"key":"YQ=="}}"#);
        watch.receive_json()
    };
    let of_protocol = first_response(&|asked| asked.with_sub_protocol("Bearer").with_sub_protocol(token.clone()));
    assert_eq!(of_protocol["result"]["created"], true, "{server:?} {of_protocol}");
    assert!(of_protocol["result"]["canceled"].is_null(), "{server:?} {of_protocol}");
    let of_cookie = first_response(&|asked| asked.with_header("Cookie", format!("a=b; token={token}")));
    assert!(of_cookie["result"]["canceled"].is_null(), "{server:?} {of_cookie}");
    let of_nobody = first_response(&|asked| asked);
    assert_eq!(of_nobody["result"]["canceled"], true, "{server:?} {of_nobody}");
    // A browser would send the token cookie from any site, so Dipper rejects foreign origins. etcd accepts them.
    let foreign = WebSocketClient::open(url, "watch", |asked| asked.with_header("Origin", "http://b.example"));
    assert_eq!(foreign.err(), (server == Server::Dipper).then_some(403));
    if server == Server::Etcd {
        return;
    }
    assert_eq!(WebSocketClient::open(url, "nothing", |asked| asked).err(), Some(404));
    let mut long = WebSocketClient::open(url, "kv/put", |asked| asked).unwrap();
    // Send only the header of a 1 GiB text frame. It must be rejected before any payload arrives.
    let head = [&[0x81, 0xff][..], &(1_u64 << 30).to_be_bytes(), &[0; 4]].concat();
    long.0.get_mut().write_all(&head).unwrap();
    match long.0.read().unwrap() {
        Message::Close(Some(why)) => assert_eq!(u16::from(why.code), 1009, "{}", why.reason),
        other => panic!("{other:?}"),
    }
}

#[test]
fn gateway_enforces_cors_and_host_whitelist() {
    check_cors_and_host_whitelist(Server::Dipper);
}

#[test]
fn refused_origins_and_hosts_are_logged_and_counted() {
    let mut cluster = Server::Dipper.start(&[]);
    for (limit, host, refused) in [
        ("origins", "localhost", "http://app.example"),
        ("hosts", "app.example", "app.example"),
    ] {
        let headers = format!("Host: {host}\r\nOrigin: http://app.example\r\n");
        ask(
            cluster.client_url(0),
            "POST",
            "/v3/kv/range",
            &headers,
            r#"{"key":"YQ=="}"#,
            1,
        );
        let series = format!("dipper_limit_refusals_total{{limit=\"{limit}\"}}");
        assert_eq!(cluster.metric(0, &series) as u64, 1);
        cluster
            .member_mut(0)
            .await_log(&format!("\"refused\":\"{refused}\""), 3 * PATIENCE);
    }
}

#[test]
fn web_page_cannot_write_by_default() {
    let requests = [
        // The host, the origin, and the status by default.
        ("127.0.0.1:2379", "https://site.example", 403),
        ("localhost:2379", "http://localhost:8080", 403),
        ("localhost:2379", "null", 403),
        // DNS rebinding.
        ("site.example:2379", "http://site.example:2379", 421),
        (
            "site.example",
            "http://site.example\r\nSec-Fetch-Site: same-origin",
            421,
        ),
        // WebSocket libraries name their target.
        ("127.0.0.1:2379", "http://127.0.0.1:2379", 200),
        ("localhost:2379", "http://localhost:2379", 200),
        // Proxies with TLS that keep or rewrite the host.
        (
            "proxy.example",
            "https://proxy.example\r\nSec-Fetch-Site: same-origin",
            200,
        ),
        ("upstream", "https://proxy.example\r\nSec-Fetch-Site: same-origin", 200),
        // Proxies without TLS, to which browsers send no `Sec-Fetch-Site`.
        ("10.0.0.1:80", "http://10.0.0.1", 200),
        (
            "upstream",
            "http://10.0.0.1:8080\r\nX-Forwarded-Host: 10.0.0.1:8080, inner",
            200,
        ),
        ("10.0.0.1", "http://10.0.0.1:8080\r\nX-Forwarded-Port: 8080", 200),
        ("upstream", "http://site.example\r\nX-Forwarded-Host: 10.0.0.1", 403),
        // These pages may belong to another program on the proxy's host.
        ("10.0.0.1", "http://10.0.0.1:8080", 403),
        (
            "upstream",
            "http://10.0.0.1\r\nX-Forwarded-Host: 10.0.0.1\r\nX-Forwarded-Port: 8080",
            403,
        ),
        // DNS rebinding, to the proxy or with its header.
        (
            "127.0.0.1:2379",
            "http://site.example\r\nX-Forwarded-Host: site.example",
            421,
        ),
        (
            "site.example",
            "http://site.example\r\nX-Forwarded-Host: localhost",
            421,
        ),
    ];
    for flags in [&[][..], &["--cors=*"]] {
        let cluster = Server::Dipper.start(flags);
        let url = cluster.client_url(0);
        for (host, origin, status) in requests {
            let status = if flags.is_empty() { status } else { 200 };
            let headers = format!("Host: {host}\r\nContent-Type: text/plain\r\nOrigin: {origin}\r\n");
            let put = ask(url, "POST", "/v3/kv/put", &headers, r#"{"key":"YQ=="}"#, 1);
            assert_eq!(put.status, status, "{flags:?} {headers}");
            assert_eq!(ask(url, "GET", "/version", &headers, "", 1).status, status, "{headers}");
            // A request without an origin may use any name.
            let delete = ask(
                url,
                "POST",
                "/v3/kv/deleterange",
                "Host: any\r\n",
                r#"{"key":"YQ=="}"#,
                1,
            );
            assert_eq!(delete.status, 200);
            assert_eq!(json(&delete)[0]["deleted"] == "1", status == 200, "{flags:?} {headers}");
        }
        for (origin, status) in [("https://site.example", Some(403)), (url, None)] {
            let socket = WebSocketClient::open(url, "watch", |asked| asked.with_header("Origin", origin));
            assert_eq!(socket.err(), status.filter(|_| flags.is_empty()), "{flags:?} {origin}");
        }
    }
}

#[test]
fn denied_web_page_can_neither_write_nor_read() {
    let cluster = Server::Dipper.start(&["--cors=http://a.example:80", "--host-whitelist=good.example,127.0.0.1"]);
    let url = cluster.client_url(0);
    for (key, origin, is_written) in [
        ("YQ==", "http://b.example\r\nSec-Fetch-Site: cross-site", false),
        ("Yg==", "null", false),
        ("Yw==", "http://good.example:1\r\nSec-Fetch-Site: same-site", false),
        ("ZA==", "http://a.example", true),
        ("ZQ==", "http://good.example", true),
        ("Zg==", "https://proxy.example\r\nSec-Fetch-Site: same-origin", true),
    ] {
        let headers = format!("Host: good.example\r\nContent-Type: text/plain\r\nOrigin: {origin}\r\n");
        let body = format!(r#"{{"key":"{key}"}}"#);
        ask(url, "POST", "/v3/kv/put", &headers, &body, 1);
        let found = ask(url, "POST", "/v3/kv/range", "Host: good.example\r\n", &body, 1);
        assert_eq!(found.lines[0].contains(key), is_written, "{origin}");
    }
    // After DNS rebinding, a page can choose any content type.
    let headers = "Host: bad.example\r\nContent-Type: application/grpc\r\n";
    assert_eq!(ask(url, "GET", "/debug/vars", headers, "", 1).status, 421);
}

fn check_cors_and_host_whitelist(server: Server) {
    let flags = ["--cors=http://a.example:80", "--host-whitelist=good.example,127.0.0.1"];
    let cluster = server.start(&flags);
    let url = cluster.client_url(0);
    for (headers, status, shared) in [
        ("Host: good.example:2379\r\n", 200, None),
        ("Host: bad.example\r\n", 421, None),
        (
            "Host: good.example\r\nOrigin: http://a.example:80\r\n",
            200,
            Some("http://a.example:80"),
        ),
        ("Host: good.example\r\nOrigin: http://b.example\r\n", 200, None),
    ] {
        for (method, path) in [
            ("POST", "/v3/maintenance/status"),
            ("OPTIONS", "/v3/kv/put"),
            ("GET", "/health"),
        ] {
            let answer = ask(url, method, path, headers, "", 1);
            // etcd executes such a request, and only the browser withholds the response.
            let is_denied = matches!(server, Server::Dipper) && method == "POST" && headers.contains("b.example");
            let status = if is_denied { 403 } else { status };
            assert_eq!(answer.status, status, "{server:?} {method} {headers}");
            assert_eq!(
                answer.header("access-control-allow-origin"),
                shared,
                "{server:?} {method} {headers}"
            );
        }
    }
}

#[test]
fn disabled_gateway_returns_404_but_health_endpoint_works() {
    check_disabled_gateway(Server::Dipper);
}

fn check_disabled_gateway(server: Server) {
    let cluster = server.start(&["--enable-grpc-gateway=false"]);
    let url = cluster.client_url(0);
    assert_eq!(post(url, "/v3/kv/range", r#"{"key":"YQ=="}"#).status, 404, "{server:?}");
    assert_eq!(
        ask(url, "GET", "/console/", "Host: localhost\r\n", "", 1).status,
        404,
        "{server:?}"
    );
    assert_eq!(ask(url, "GET", "/health", "", "", 1).status, 200, "{server:?}");
}
