//! The costliest request of each RPC, in the JSON gateway's format.

use api::rpc::Rpc;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};

/// A lease that has many keys.
pub const LEASE: i64 = 7;
/// The size of a value that just fits into a request.
const LARGE_BYTES: usize = 1_400_000;

#[derive(Clone, Copy, PartialEq)]
pub enum Sender {
    User,
    Admin,
    /// A user without the root role, because the RPC would end the test.
    DeniedUser,
}

pub struct Row {
    pub sender: Sender,
    pub message: Value,
    /// The number of messages on a request stream.
    pub repeats: usize,
    /// Bytes after which an endless response counts as read.
    pub stream_bytes: usize,
}

impl Row {
    pub fn of_user(message: Value) -> Self {
        Self {
            sender: Sender::User,
            message,
            repeats: 1,
            stream_bytes: 1 << 20,
        }
    }
}

/// Returns the row of `rpc`. The match has no wildcard, so a new RPC needs a row.
#[allow(clippy::match_same_arms)] // In the order of the table.
pub fn row(rpc: Rpc) -> Row {
    let user = Row::of_user;
    let by = |sender, message| Row {
        sender,
        ..user(message)
    };
    let admin = |message| by(Sender::Admin, message);
    let stream = |repeats, message| Row {
        repeats,
        ..user(message)
    };
    let (from, to, large) = (key("a/data/"), key("a/data0"), value(LARGE_BYTES));
    let sorted = json!({"key": from, "range_end": to, "sort_target": "VALUE", "sort_order": "DESCEND"});
    // About 10 MB, which is too little to be refused.
    let part = json!({"key": key("a/data/1"), "range_end": key("a/data/2"), "sort_target": "MOD"});
    let (name, unknown) = ("n".repeat(100_000), 1);
    let leader = json!({"name": key("a/vote"), "key": key("a/vote/x"), "rev": 1});
    match rpc {
        Rpc::Range => user(sorted),
        Rpc::RangeStream => user(json!({"key": from, "range_end": to})),
        Rpc::Put => user(json!({"key": key("a/put"), "value": large, "prev_kv": true})),
        Rpc::DeleteRange => user(json!({"key": from, "range_end": to, "prev_kv": true})),
        Rpc::Txn => user(json!({"success": [{"request_range": part}, {"request_put": {"key": key("a/txn")}}]})),
        Rpc::Compact => admin(json!({"revision": 1, "physical": true})),
        Rpc::Watch => {
            let create = json!({"key": from, "range_end": to, "start_revision": 2, "prev_kv": true});
            stream(1_000, json!({"create_request": create}))
        }
        Rpc::LeaseGrant => user(json!({"TTL": 3600})),
        Rpc::LeaseRevoke | Rpc::MemberRemove | Rpc::MemberPromote | Rpc::MemberReplace => admin(json!({"ID": unknown})),
        Rpc::LeaseKeepAlive => stream(5_000, json!({"ID": LEASE})),
        Rpc::LeaseTimeToLive => user(json!({"ID": LEASE, "keys": true})),
        Rpc::MemberAdd => admin(json!({"peerURLs": [name]})),
        Rpc::MemberUpdate => admin(json!({"ID": unknown, "peerURLs": [name]})),
        Rpc::MemberList | Rpc::ZoneList => user(json!({"linearizable": true})),
        Rpc::LeaseLeases | Rpc::Alarm | Rpc::Status | Rpc::AuthStatus | Rpc::Look | Rpc::RevisionAt => user(json!({})),
        Rpc::Defragment | Rpc::Hash | Rpc::HashKV | Rpc::Snapshot | Rpc::Downgrade | Rpc::Follow => admin(json!({})),
        Rpc::AuthEnable | Rpc::UserList | Rpc::RoleList | Rpc::Recover => admin(json!({})),
        Rpc::MoveStatus | Rpc::MoveChanges => admin(json!({"prefixes": [key("a/")]})),
        Rpc::ListMoved | Rpc::ListRestores => user(json!({})),
        Rpc::MoveStep => admin(json!({"confirm": {"prefixes": [value(100_000)]}})),
        Rpc::RaiseRevision => admin(json!({"amount": 1, "abandons": {"prefixes": [value(100_000)]}})),
        Rpc::RestoreStatus => admin(json!({"lists_leases": true})),
        Rpc::RestoreStep => admin(json!({"id": 1, "load": {"keys": [{"key": key("a"), "value": value(100_000)}]}})),
        Rpc::MoveLeader => admin(json!({"targetID": unknown})),
        Rpc::AuthDisable => by(Sender::DeniedUser, json!({})),
        Rpc::Authenticate => user(json!({"name": "user", "password": "p".repeat(LARGE_BYTES)})),
        Rpc::UserAdd | Rpc::UserChangePassword => admin(json!({"name": name, "password": "p"})),
        Rpc::UserGet | Rpc::UserDelete | Rpc::RoleAdd => admin(json!({"name": name})),
        Rpc::UserGrantRole => admin(json!({"user": "user", "role": name})),
        Rpc::UserRevokeRole => admin(json!({"name": "user", "role": name})),
        Rpc::RoleGet | Rpc::RoleDelete => admin(json!({"role": name})),
        Rpc::RoleGrantPermission => admin(json!({"name": "root", "perm": {"key": value(100_000)}})),
        Rpc::RoleRevokePermission => admin(json!({"role": "root", "key": value(100_000)})),
        Rpc::Lock => user(json!({"name": key(&format!("a/lock{name}")), "lease": LEASE})),
        Rpc::Unlock => user(json!({"key": key(&format!("a/lock{name}"))})),
        Rpc::Campaign => user(json!({"name": key("a/campaign"), "lease": LEASE, "value": large})),
        Rpc::Proclaim => user(json!({"leader": leader, "value": large})),
        Rpc::Leader | Rpc::Observe => user(json!({"name": key("a/vote")})),
        Rpc::Resign => user(json!({"leader": leader})),
        Rpc::ZonePrefer => admin(json!({"zones": [name]})),
        Rpc::ZoneDrain | Rpc::ZoneUndrain => admin(json!({"zone": name})),
        Rpc::KeyHistory => user(json!({"key": key("a/put"), "count": 1_000_000})),
        Rpc::RangeHistory => user(json!({"key": from, "range_end": to})),
        Rpc::Stream => {
            let operations = (1..=20).map(|id| json!({"id": id, "range": part}));
            user(json!({"operations": operations.collect::<Vec<_>>()}))
        }
        Rpc::Top => admin(json!({"interval_ms": 1, "rows": 1_000_000, "everyone": true})),
    }
}

/// Returns further requests that are costly in another way. `deleted_at` is a revision that deleted all large values.
pub fn variants(deleted_at: usize) -> [(Rpc, Row); 4] {
    let (from, to) = (key("a/data/"), key("a/data0"));
    let create = json!({"key": from, "range_end": to, "start_revision": deleted_at, "prev_kv": true});
    let watch = Row {
        stream_bytes: 100,
        ..Row::of_user(json!({"create_request": create}))
    };
    let history = json!({"key": from, "range_end": to, "from_revision": deleted_at});
    // The first write is too small to be charged, and the second copies a large value.
    let small = json!({"key": key("a/small"), "value": value(16_000)});
    let copy = json!({"key": key("a/put"), "ignore_value": true, "prev_kv": true});
    [
        (Rpc::Watch, watch),
        (Rpc::RangeHistory, Row::of_user(history)),
        (Rpc::Put, Row::of_user(small)),
        (Rpc::Put, Row::of_user(copy)),
    ]
}

/// Returns the requests that give the rows something to read: a leader and a key with large values, and the keys of [`LEASE`].
pub fn preparations() -> Vec<(Rpc, Value)> {
    let put = |at| json!({"request_put": {"key": key(&format!("a/leased/{at:010000}")), "lease": LEASE}});
    vec![
        (
            Rpc::Put,
            json!({"key": key("a/vote/leader"), "value": value(LARGE_BYTES)}),
        ),
        (Rpc::Put, json!({"key": key("a/put"), "value": value(LARGE_BYTES)})),
        (Rpc::Txn, json!({"success": (0..128).map(put).collect::<Vec<_>>()})),
    ]
}

pub fn key(text: &str) -> String {
    STANDARD.encode(text)
}

pub fn value(bytes: usize) -> String {
    "dnZ2".repeat(bytes / 3)
}
