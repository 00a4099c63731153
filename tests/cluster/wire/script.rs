//! The requests for every RPC, in an order in which they succeed or fail as marked.

use std::collections::HashMap;

use api::rpc::Rpc;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};

/// Sizes of values around the thresholds of both servers: Go's HTTP buffer of 2 KiB, a frame of 16 KiB, and the pieces
/// of 64 KiB and more in which Dipper encodes and translates.
const MEDIUM_BYTES: usize = 5_000;
const LARGE_BYTES: usize = 300_000;

/// One call. A string `$Method/pointer` in it stands for that part of the method's last successful response.
pub struct Step {
    pub rpc: Rpc,
    pub label: &'static str,
    /// Whether the response has a message.
    pub succeeds: bool,
    request: Request,
}

#[derive(Clone, Default)]
pub struct Request {
    pub messages: Vec<Value>,
    pub token: Option<String>,
    /// The number of messages to read from an endless response.
    pub responses_max: Option<usize>,
}

impl Step {
    /// Returns the request, with its references to `responses` resolved.
    pub fn request(&self, responses: &HashMap<&str, Value>) -> Request {
        let mut request = self.request.clone();
        request
            .messages
            .iter_mut()
            .for_each(|message| resolve(message, responses));
        if let Some(token) = &mut request.token {
            let mut value = json!(token);
            resolve(&mut value, responses);
            value.as_str().unwrap().clone_into(token);
        }
        request
    }

    fn then(mut self, message: Value) -> Self {
        self.request.messages.push(message);
        self
    }

    fn reading(mut self, responses: usize) -> Self {
        self.request.responses_max = Some(responses);
        self
    }

    fn token(mut self, token: &str) -> Self {
        self.request.token = Some(token.to_owned());
        self
    }
}

fn resolve(value: &mut Value, responses: &HashMap<&str, Value>) {
    match value {
        Value::Object(fields) => fields.values_mut().for_each(|field| resolve(field, responses)),
        Value::String(text) if text.starts_with('$') => {
            let (method, pointer) = text[1..].split_at(text.find('/').unwrap() - 1);
            *value = responses[method].pointer(pointer).expect(text).clone();
        }
        _ => {}
    }
}

fn ok(rpc: Rpc, label: &'static str, message: Value) -> Step {
    Step {
        rpc,
        label,
        succeeds: true,
        request: Request {
            messages: vec![message],
            ..Request::default()
        },
    }
}

fn error(rpc: Rpc, label: &'static str, message: Value) -> Step {
    Step {
        succeeds: false,
        ..ok(rpc, label, message)
    }
}

fn key(text: &str) -> String {
    STANDARD.encode(text)
}

fn value(bytes: usize) -> String {
    key(&"v".repeat(bytes))
}

/// Returns a request for the keys under `folder`, with the fields of `more`.
fn under(folder: &str, mut more: Value) -> Value {
    more["key"] = key(&format!("{folder}/")).into();
    more["range_end"] = key(&format!("{folder}0")).into();
    more
}

/// Returns all steps. `peer_url` is for a learner that never starts.
pub fn steps(peer_url: &str) -> Vec<Step> {
    let parts = [
        keys(),
        watches(),
        leases(),
        locks(),
        members(peer_url),
        dipper_only(),
        removals(),
        users(),
        without_a_valid_token(),
        vec![ok(Rpc::AuthDisable, "ok", json!({})).token("$Authenticate/token")],
    ];
    parts.into_iter().flatten().collect()
}

fn keys() -> Vec<Step> {
    let put = |name: &str, bytes| json!({"key": key(name), "value": value(bytes), "prev_kv": true});
    let puts = |folder: &str, count: usize, bytes| {
        let op = |number| json!({"request_put": put(&format!("{folder}/{number}"), bytes)});
        json!({"success": (0..count).map(op).collect::<Vec<_>>()})
    };
    let read = |range| json!({"success": [{"request_range": range}]});
    vec![
        ok(Rpc::Put, "small", put("small", 1)),
        ok(Rpc::Put, "medium value", put("medium", MEDIUM_BYTES)),
        ok(Rpc::Put, "large value", put("large", LARGE_BYTES)),
        ok(Rpc::Put, "large", put("large", LARGE_BYTES)),
        error(Rpc::Put, "without a key", json!({})),
        ok(Rpc::Txn, "small", puts("few", 3, 1)),
        ok(Rpc::Txn, "many writes", puts("many", 128, 10_000)),
        ok(Rpc::Txn, "more writes", puts("many/more", 128, 10_000)),
        ok(Rpc::Txn, "large", read(under("many", json!({})))),
        error(Rpc::Txn, "without a key", read(json!({}))),
        ok(Rpc::Range, "empty", json!({"key": key("none")})),
        ok(Rpc::Range, "small", json!({"key": key("small")})),
        ok(Rpc::Range, "few keys", under("few", json!({}))),
        ok(Rpc::Range, "medium", json!({"key": key("medium")})),
        ok(Rpc::Range, "large key", json!({"key": key("large")})),
        ok(Rpc::Range, "large in key order", under("many", json!({}))),
        ok(
            Rpc::Range,
            "large sorted",
            under("many", json!({"sort_target": "MOD", "sort_order": "DESCEND"})),
        ),
        error(
            Rpc::Range,
            "future revision",
            json!({"key": key("small"), "revision": 1000}),
        ),
        ok(Rpc::RangeStream, "small", under("few", json!({}))),
        ok(Rpc::RangeStream, "large", under("many", json!({}))),
        error(Rpc::RangeStream, "without a key", json!({})),
    ]
}

fn watches() -> Vec<Step> {
    let create = |request| json!({"create_request": request});
    let history = |name| create(json!({"key": key(name), "start_revision": 1}));
    let progress = json!({"progress_request": {}});
    vec![
        ok(Rpc::Watch, "small", history("small")).reading(2),
        ok(Rpc::Watch, "two watches", history("small"))
            .then(history("small"))
            .reading(4),
        ok(Rpc::Watch, "medium", history("medium")).reading(2),
        ok(Rpc::Watch, "large event", history("large")).reading(2),
        ok(
            Rpc::Watch,
            "large revision",
            create(under("many/more", json!({"start_revision": 1}))),
        )
        .reading(2),
        ok(
            Rpc::Watch,
            "refused",
            create(json!({"key": key("b"), "range_end": key("a")})),
        )
        .reading(1),
        ok(Rpc::Watch, "progress", create(json!({"key": key("none")})))
            .then(progress)
            .reading(2),
    ]
}

fn leases() -> Vec<Step> {
    let id = |id: u32| json!({"ID": id});
    vec![
        ok(Rpc::LeaseGrant, "ok", json!({"ID": 7, "TTL": 600})),
        ok(Rpc::LeaseGrant, "another", json!({"ID": 8, "TTL": 600})),
        error(Rpc::LeaseGrant, "exists", json!({"ID": 7, "TTL": 600})),
        ok(Rpc::LeaseKeepAlive, "several", id(7)).then(id(8)).then(id(9)),
        ok(Rpc::LeaseTimeToLive, "ok", id(7)),
        ok(Rpc::LeaseTimeToLive, "unknown", id(9)),
        ok(Rpc::LeaseLeases, "two", json!({})),
        ok(Rpc::LeaseRevoke, "ok", id(8)),
        error(Rpc::LeaseRevoke, "unknown", id(9)),
        ok(Rpc::LeaseLeases, "one", json!({})),
    ]
}

fn locks() -> Vec<Step> {
    let vote = json!({"name": key("vote")});
    let proclaim = |bytes| json!({"leader": "$Campaign/leader", "value": value(bytes)});
    vec![
        ok(Rpc::Lock, "ok", json!({"name": key("lock"), "lease": 7})),
        error(Rpc::Lock, "unknown lease", json!({"name": key("lock"), "lease": 9})),
        ok(Rpc::Unlock, "ok", json!({"key": "$Lock/key"})),
        error(Rpc::Leader, "none", vote.clone()),
        ok(Rpc::Campaign, "ok", json!({"name": key("vote"), "lease": 7})),
        ok(Rpc::Leader, "small", vote.clone()),
        ok(Rpc::Observe, "small", vote.clone()).reading(1),
        ok(Rpc::Proclaim, "ok", proclaim(LARGE_BYTES)),
        error(Rpc::Proclaim, "without a leader", json!({})),
        ok(Rpc::Leader, "large", vote.clone()),
        ok(Rpc::Observe, "large", vote).reading(1),
        ok(Rpc::Resign, "ok", json!({"leader": "$Campaign/leader"})),
        error(Rpc::Resign, "without a leader", json!({})),
    ]
}

fn members(peer_url: &str) -> Vec<Step> {
    let unknown = json!({"ID": 5});
    vec![
        ok(Rpc::Status, "ok", json!({})),
        ok(Rpc::Alarm, "ok", json!({})),
        ok(Rpc::Defragment, "ok", json!({})),
        ok(Rpc::Hash, "ok", json!({})),
        ok(Rpc::HashKV, "ok", json!({})),
        error(Rpc::HashKV, "future revision", json!({"revision": 1000})),
        ok(Rpc::Snapshot, "large", json!({})),
        ok(Rpc::MoveLeader, "ok", json!({"targetID": "$Status/leader"})),
        error(Rpc::MoveLeader, "unknown", json!({"targetID": 5})),
        error(Rpc::Downgrade, "bad version", json!({"version": "1.0"})),
        ok(Rpc::MemberList, "ok", json!({})),
        ok(Rpc::MemberAdd, "ok", json!({"peerURLs": [peer_url], "isLearner": true})),
        error(Rpc::MemberAdd, "bad URL", json!({"peerURLs": ["nonsense"]})),
        ok(
            Rpc::MemberUpdate,
            "ok",
            json!({"ID": "$MemberAdd/member/ID", "peerURLs": [peer_url]}),
        ),
        error(Rpc::MemberPromote, "unknown", unknown.clone()),
        ok(Rpc::MemberRemove, "ok", json!({"ID": "$MemberAdd/member/ID"})),
        error(Rpc::MemberRemove, "unknown", unknown),
    ]
}

/// Returns the steps that etcd refuses as unknown. That response still shows which fields a gRPC response has.
fn dipper_only() -> Vec<Step> {
    let range = json!({"id": 1, "range": under("few", json!({}))});
    vec![
        error(Rpc::MemberReplace, "unknown", json!({"ID": 5})),
        ok(Rpc::ZoneList, "ok", json!({})),
        ok(Rpc::ZonePrefer, "none", json!({})),
        error(Rpc::ZoneDrain, "without a zone", json!({})),
        error(Rpc::ZoneUndrain, "without a zone", json!({})),
        error(Rpc::Follow, "not following", json!({})),
        ok(Rpc::MoveStatus, "ok", json!({"prefixes": [key("few/")]})),
        ok(
            Rpc::MoveChanges,
            "ok",
            json!({"prefixes": [key("few/")], "from_revision": 2}),
        ),
        ok(Rpc::ListMoved, "ok", json!({})),
        ok(Rpc::ListRestores, "ok", json!({})),
        error(Rpc::MoveStep, "without a step", json!({})),
        error(Rpc::RaiseRevision, "without an amount", json!({})),
        ok(Rpc::RestoreStatus, "ok", json!({"lists_leases": true})),
        error(Rpc::RestoreStep, "without a step", json!({})),
        ok(Rpc::RevisionAt, "any", json!({})),
        ok(Rpc::KeyHistory, "large", json!({"key": key("large")})),
        ok(Rpc::RangeHistory, "ok", under("few", json!({"from_revision": 2}))),
        ok(Rpc::Stream, "ok", json!({"operations": [range]})).reading(1),
        ok(Rpc::Look, "ok", json!({})),
        error(Rpc::Recover, "without a step", json!({})),
        ok(Rpc::Top, "ok", json!({"interval_ms": 1})).reading(1),
    ]
}

fn removals() -> Vec<Step> {
    let compacted = json!({"create_request": {"key": key("small"), "start_revision": 1}});
    vec![
        ok(Rpc::DeleteRange, "small", under("few", json!({"prev_kv": true}))),
        ok(Rpc::DeleteRange, "large", under("many", json!({"prev_kv": true}))),
        error(Rpc::DeleteRange, "without a key", json!({})),
        ok(Rpc::Compact, "ok", json!({"revision": 3})),
        error(Rpc::Compact, "compacted", json!({"revision": 2})),
        ok(Rpc::Watch, "compacted", compacted).reading(2),
    ]
}

fn users() -> Vec<Step> {
    let login = |password| json!({"name": "root", "password": password});
    let name = |name| json!({"name": name});
    vec![
        ok(Rpc::UserAdd, "root", login("old")),
        ok(Rpc::UserAdd, "another", json!({"name": "ann", "password": "p"})),
        ok(Rpc::UserChangePassword, "ok", login("new")),
        ok(Rpc::RoleAdd, "root", name("root")),
        ok(Rpc::RoleAdd, "another", name("reader")),
        ok(
            Rpc::RoleGrantPermission,
            "ok",
            json!({"name": "reader", "perm": {"key": key("a")}}),
        ),
        ok(Rpc::RoleGet, "ok", json!({"role": "reader"})),
        ok(Rpc::RoleList, "ok", json!({})),
        ok(
            Rpc::RoleRevokePermission,
            "ok",
            json!({"role": "reader", "key": key("a")}),
        ),
        ok(Rpc::UserGrantRole, "root", json!({"user": "root", "role": "root"})),
        ok(Rpc::UserGrantRole, "another", json!({"user": "ann", "role": "reader"})),
        ok(Rpc::UserGet, "ok", name("ann")),
        ok(Rpc::UserList, "ok", json!({})),
        ok(Rpc::UserRevokeRole, "ok", json!({"name": "ann", "role": "reader"})),
        ok(Rpc::UserDelete, "ok", name("ann")),
        ok(Rpc::RoleDelete, "ok", json!({"role": "reader"})),
        ok(Rpc::AuthStatus, "ok", json!({})),
        ok(Rpc::AuthEnable, "ok", json!({})),
        error(Rpc::Authenticate, "wrong password", login("old")),
        ok(Rpc::Authenticate, "ok", login("new")),
    ]
}

/// Returns failing steps for the Auth service, and for other RPCs that have none above.
fn without_a_valid_token() -> Vec<Step> {
    let is_public = |rpc: &Rpc| matches!(rpc, Rpc::Authenticate | Rpc::AuthStatus);
    let of_users = Rpc::ALL
        .iter()
        .copied()
        .filter(|rpc| rpc.service() == "etcdserverpb.Auth");
    let others = [
        Rpc::Alarm,
        Rpc::Defragment,
        Rpc::Hash,
        Rpc::LeaseKeepAlive,
        Rpc::LeaseLeases,
        Rpc::LeaseTimeToLive,
        Rpc::MemberList,
        Rpc::Snapshot,
        Rpc::Status,
    ];
    let rpcs = of_users.filter(|rpc| !is_public(rpc)).chain(others);
    let message =
        json!({"name": "ann", "user": "ann", "role": "r", "password": "p", "ID": 7, "perm": {"key": key("a")}});
    rpcs.map(|rpc| error(rpc, "invalid token", message.clone()).token("nonsense.1"))
        .collect()
}
