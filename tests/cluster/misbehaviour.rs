//! Takes every RPC and HTTP route through four misbehaviours, on a member with a memory limit of 256 MiB:
//!
//! ```text
//!   expensive   the costliest request that is allowed, whose response is read
//!   slow        large uploads that stop before their end
//!   unread      requests whose responses are never read
//!   many        many copies of the costliest request at once
//! ```
//! The last three run together, first with and then without credentials. Meanwhile another user's small and large
//! requests must succeed without a retry, and a new connection's probe must pass.

mod client;
mod rows;

use std::{
    net::TcpStream,
    time::{Duration, Instant},
};

use api::rpc::{Access, Rpc};
use bytes::Bytes;
use futures_util::future::join_all;
use serde_json::{Value, json};
use testkit::{Cluster, files::require_open_files, rpc::block_on};
use tokio::{task::JoinSet, time::timeout};

use self::{
    client::{Connection, Request, Route},
    rows::{Row, Sender, key, row, value},
};
use crate::memory_limit::Cgroup;

const LIMIT_BYTES: u64 = 256 << 20;
/// The misbehaving user's data, which is more than the memory budget.
const KEYS: usize = 1_000;
const VALUE_BYTES: usize = 100_000;
/// The revision that deleted the first copy of that data.
const DELETED_AT: usize = 2 + KEYS / 10;
/// Uploads that together exceed the budget for requests.
const SLOW_UPLOADS: usize = 24;
/// The sum of the sizes of the copies of a request is at most this, which is more than the member's memory.
const COPIES_BYTES: usize = 300 << 20;
const COPIES_MAX: usize = 1_000;
const CONNECTIONS: usize = 4;
/// Time for which the copies run before the other user's requests start, unless they finish sooner.
const HEAD_START: Duration = Duration::from_millis(150);
const WITHIN: Duration = Duration::from_mins(1);
const PAGES: [&str; 11] = [
    "/health",
    "/livez",
    "/livez/serializable_read",
    "/readyz",
    "/readyz/linearizable_read",
    "/version",
    "/metrics",
    "/debug/vars",
    "/console/",
    "/console/vendor/codemirror.min.js",
    doctor::MEMBERS_PAGE,
];

#[test]
#[ignore = "make test-faults, alone: needs root for cgroups, and saturates the machine"]
fn misbehaving_client_neither_kills_a_member_nor_starves_another_user() {
    require_open_files(4_096);
    let group = Cgroup::new(0, LIMIT_BYTES);
    let flags = ["--bcrypt-cost=4", "--auth-token-ttl=3600"];
    let mut cluster = Cluster::prepare_dipper(1, &flags);
    group.enclose(cluster.member_mut(0));
    cluster.start_all();
    let site = block_on(Site::prepare(cluster.address(0)));
    let mut failures = Vec::new();
    let only = std::env::var("DIPPER_TEST_ROUTES").unwrap_or_default();
    for (route, row) in routes().into_iter().filter(|(route, _)| route.path().contains(&only)) {
        let result = block_on(async {
            let waited = site.misbehave(&route, &row, site.token(row.sender)).await?;
            Ok::<_, String>(waited.max(site.misbehave(&route, &row, "").await?))
        });
        println!("{}: the other user was served in {result:.1?}", route.path());
        assert_eq!(cluster.member_mut(0).exited(), None, "{}", route.path());
        failures.extend(result.err().map(|error| (route.path(), error)));
    }
    assert_eq!(failures, []);
    assert_eq!(block_on(site.flood_with_connections()), Ok(()));
    assert_eq!(cluster.member_mut(0).exited(), None);
}

/// Returns every route with its row. The deletions come last, because they remove the data.
fn routes() -> Vec<(Route, Row)> {
    let mut routes: Vec<_> = PAGES.map(|path| (Route::Page(path), Row::of_user(json!({})))).into();
    routes.push((Route::Console(Rpc::Range), row(Rpc::Range)));
    routes.extend(rows::variants(DELETED_AT).map(|(rpc, row)| (Route::Grpc(rpc), row)));
    let mut rpcs = Rpc::ALL.to_vec();
    rpcs.sort_by_key(|rpc| *rpc == Rpc::DeleteRange);
    for rpc in rpcs {
        routes.push((Route::Grpc(rpc), row(rpc)));
        routes.extend(rpc.paths().iter().map(|path| (Route::Gateway(rpc, path), row(rpc))));
    }
    routes
}

/// The member, and the tokens of its users.
struct Site {
    address: String,
    user: String,
    admin: String,
    other: String,
}

impl Site {
    /// Stores the data, and creates `user` with access to `a/`, `other` with access to `b/`, and `root`.
    async fn prepare(address: &str) -> Self {
        let connection = Connection::open(address).await.unwrap();
        let call = async |rpc, message: Value| connection.call(rpc, &message, "").await.unwrap();
        call(Rpc::LeaseGrant, json!({"ID": rows::LEASE, "TTL": 3600})).await;
        for (prefix, keys) in [("a", KEYS), ("a", KEYS), ("b", 40)] {
            let (from, to) = (key(&format!("{prefix}/")), key(&format!("{prefix}0")));
            call(Rpc::DeleteRange, json!({"key": from, "range_end": to})).await;
            for first in (0..keys).step_by(10) {
                let put = |at| json!({"request_put": {"key": key(&format!("{prefix}/data/{at}")), "value": value(VALUE_BYTES)}});
                call(
                    Rpc::Txn,
                    json!({"success": (first..first + 10).map(put).collect::<Vec<_>>()}),
                )
                .await;
            }
        }
        for (rpc, message) in rows::preparations() {
            call(rpc, message).await;
        }
        let names = ["user", "root", "other"];
        for (name, prefix) in names.into_iter().zip(["a", "r", "b"]) {
            let (from, to) = (key(&format!("{prefix}/")), key(&format!("{prefix}0")));
            let perm = json!({"permType": "READWRITE", "key": from, "range_end": to});
            call(Rpc::UserAdd, json!({"name": name, "password": name})).await;
            call(Rpc::RoleAdd, json!({"name": name})).await;
            call(Rpc::RoleGrantPermission, json!({"name": name, "perm": perm})).await;
            call(Rpc::UserGrantRole, json!({"user": name, "role": name})).await;
        }
        call(Rpc::AuthEnable, json!({})).await;
        let [user, admin, other] = names.map(|name| {
            let login = json!({"name": name, "password": name}).to_string();
            let response = testkit::http::ask(address, "POST", "/v3/auth/authenticate", "", &login, 1);
            let response: Value = serde_json::from_str(&response.lines[0]).unwrap();
            response["token"].as_str().unwrap().to_owned()
        });
        let address = address.to_owned();
        Self {
            address,
            user,
            admin,
            other,
        }
    }

    fn token(&self, sender: Sender) -> &str {
        match sender {
            Sender::User | Sender::DeniedUser => &self.user,
            Sender::Admin => &self.admin,
        }
    }

    /// Returns the time that the other user's requests took.
    async fn misbehave(&self, route: &Route, row: &Row, token: &str) -> Result<Duration, String> {
        let context = |what: &str, error| format!("{what}, with credentials: {}: {error}", !token.is_empty());
        let mut request = Request::new(route, route.encode(&row.message, row.repeats), token);
        request.stream_bytes = row.stream_bytes;
        let outcome = async { Connection::open(&self.address).await?.outcome(&request).await };
        let outcome = outcome.await.map_err(|error| context("the expensive request", error))?;
        // A row that is denied or malformed by mistake would test nothing.
        if let Some(rpc) = route.rpc().filter(|rpc| rpc.access() != Access::Anyone) {
            let is_denied = ["permission denied", "user name is empty"]
                .iter()
                .any(|text| outcome.contains(text));
            if is_denied != (token.is_empty() || row.sender == Sender::DeniedUser) || outcome.contains("decode") {
                return Err(context(rpc.method(), outcome));
            }
        }

        let copies = (COPIES_BYTES / request.body.len().max(1)).min(COPIES_MAX);
        let upload = Request::new(route, route.unfinished_upload(), token);
        let (mut held, mut flood) = (Vec::new(), JoinSet::new());
        let stalled = Connection::open(&self.address).await?;
        held.extend((0..SLOW_UPLOADS).map(|_| stalled.start(&upload, false)));
        let deaf = Connection::with_window(&self.address, 1).await?;
        held.extend((0..copies / 2).map(|_| deaf.start(&request, true)));
        let mut connections = Vec::new();
        for _ in 0..CONNECTIONS {
            connections.push(Connection::open(&self.address).await?);
        }
        for connection in connections.iter().cycle().take(copies) {
            let outcome = connection.outcome(&request);
            flood.spawn(async move { drop(outcome.await) });
        }
        let _ = timeout(HEAD_START, async { while flood.join_next().await.is_some() {} }).await;
        let began = Instant::now();
        let served = self.serve_other_user().await;
        served
            .map(|()| began.elapsed())
            .map_err(|error| context("the other user", error))
    }

    /// Opens more connections than the member accepts: silent ones, and ones with a stream, with and without credentials.
    async fn flood_with_connections(&self) -> Result<(), String> {
        let _silent: Vec<_> = (0..1_000).map(|_| TcpStream::connect(&self.address).unwrap()).collect();
        self.serve_other_user().await?;
        let route = Route::Grpc(Rpc::Watch);
        for token in ["", &self.user] {
            let request = Request::new(&route, Bytes::new(), token);
            let mut held = Vec::new();
            for _ in 0..1_000 {
                let connection = Connection::open(&self.address).await?;
                let mut stream = connection.start(&request, false);
                drop(timeout(WITHIN, &mut stream.as_mut().unwrap().0).await.unwrap());
                held.push((connection, stream));
            }
            self.serve_other_user().await?;
        }
        Ok(())
    }

    /// Sends the other user's requests, and a probe, on new connections.
    async fn serve_other_user(&self) -> Result<(), String> {
        let connection = Connection::open(&self.address).await?;
        let (from, to) = (key("b/data/"), key("b/data0"));
        let requests = [
            (Rpc::Put, json!({"key": key("b/small"), "value": value(10)})),
            (Rpc::Range, json!({"key": key("b/small")})),
            (Rpc::Put, json!({"key": key("b/large"), "value": value(1 << 20)})),
            (
                Rpc::Range,
                json!({"key": from, "range_end": to, "sort_target": "MOD", "sort_order": "DESCEND"}),
            ),
        ];
        let calls = requests.iter().map(async |(rpc, message)| {
            let result = connection.call(*rpc, message, &self.other).await;
            result.map_err(|error| format!("{rpc:?} of {}: {error}", message["key"]))
        });
        join_all(calls).await.into_iter().collect::<Result<(), _>>()?;
        match testkit::http_get(&self.address, "/livez") {
            Ok((200, _)) => Ok(()),
            failed => Err(format!("/livez: {failed:?}")),
        }
    }
}
