//! The data on which the operations work. Each write has keys, leases, users and roles of its own.

use futures_util::future::join_all;
use proto::etcdserverpb::{
    AuthRoleGetRequest, AuthRoleListRequest, AuthUserGetRequest, AuthUserListRequest, LeaseGrantRequest,
};
use testkit::{
    ctl::dipperctl,
    request::{self, IntoOp, PutExt as _},
    rpc::{Rpc, block_on, call},
};

/// Number of revisions that automatic compaction keeps. The cells write fewer.
pub const RETAINED_REVISIONS: i64 = 500;
/// The key that changes after a member has fallen behind, and its values before and after.
pub const KEY: &str = "app/key";
pub const OLD_VALUE: &str = "old-value";
pub const NEW_VALUE: &str = "new-value";
/// A key in the prefix that one state moves. A range of `app/` spans it.
pub const MOVED_KEY: &str = "app/moved/key";
pub const MOVED_VALUE: &str = "moved-value";
pub const LONG_TTL: i64 = 3600;
/// The lease that holds the seeded locks and elections.
pub const LEASE: i64 = 0x100;
/// The leases that an RPC and a command revoke.
pub const RPC_LEASE: i64 = 0x101;
pub const COMMAND_LEASE: i64 = 0x102;
/// The lease that is granted together with the new value.
pub const NEW_LEASE: i64 = 0x103;
/// The lease that is no longer renewed once the state has begun.
pub const SHORT_LEASE: i64 = 0x104;
pub const SHORT_TTL: i64 = 5;

/// Writes the data that every member holds. Returns the revision of its keys.
pub fn write_old(url: &str) -> i64 {
    let rpc = Rpc::connect(url);
    let pad = async |_| rpc.kv.clone().put(request::put("padding", "")).await.unwrap();
    block_on(join_all((0..RETAINED_REVISIONS + 10).map(pad)));
    for owner in ["rpc", "command"] {
        for line in [
            "user add OWNER-user:password",
            "user add OWNER-doomed:password",
            "role add OWNER-role",
            "role add OWNER-doomed",
            "role add OWNER-revoked",
            "user grant-role OWNER-user OWNER-revoked",
            "role grant-permission OWNER-role read revoked",
        ] {
            run(url, &line.replace("OWNER", owner));
        }
    }
    for id in [LEASE, RPC_LEASE, COMMAND_LEASE] {
        rpc.lease_grant(LeaseGrantRequest { ttl: LONG_TTL, id }).unwrap();
    }
    rpc.put(b"undone", OLD_VALUE.as_bytes()).unwrap();
    let plain = [KEY, "doomed/rpc", "doomed/command", "departing/key", "listed/key"];
    let plain = plain.map(|key| request::put(key, OLD_VALUE));
    let leased = ["vote/100", "proclaimed/100", "resigned/100", "unlocked/100"];
    let leased = leased.map(|key| request::put(key, OLD_VALUE).lease(LEASE));
    let puts = plain
        .into_iter()
        .chain(leased)
        .chain([request::put(MOVED_KEY, MOVED_VALUE)]);
    let written = rpc.txn(request::txn(puts.map(IntoOp::into_op).collect()));
    let ttl = SHORT_TTL;
    rpc.lease_grant(LeaseGrantRequest { ttl, id: SHORT_LEASE }).unwrap();
    written.unwrap().header.unwrap().revision
}

/// Writes the data that a member lacks if it has fallen behind. Returns the revision of its keys.
pub fn write_new(url: &str) -> i64 {
    for line in [
        "role add new-role",
        "user add new-user:password",
        "user grant-role new-user new-role",
    ] {
        run(url, line);
    }
    let rpc = Rpc::connect(url);
    let ttl = LONG_TTL;
    rpc.lease_grant(LeaseGrantRequest { ttl, id: NEW_LEASE }).unwrap();
    let puts = [
        request::put(KEY, NEW_VALUE),
        request::put("undone", NEW_VALUE),
        request::put("vote/100", NEW_VALUE).lease(LEASE),
        request::put("new-leased", "").lease(NEW_LEASE),
    ];
    let written = rpc.txn(request::txn(puts.map(IntoOp::into_op).into()));
    written.unwrap().header.unwrap().revision
}

/// Runs `dipperctl` against `url`, and asserts that it succeeds.
pub fn run(url: &str, line: &str) -> String {
    let flags = ["--endpoints", url, "--command-timeout=60s"];
    dipperctl(&flags.into_iter().chain(line.split(' ')).collect::<Vec<_>>())
}

/// Returns a line for each key, lease, user, role and grant.
pub fn contents(rpc: &Rpc) -> Vec<String> {
    let mut lines = Vec::new();
    for kv in rpc.range(request::get_all()).unwrap().kvs {
        lines.push(format!("key {}={}", kv.key.escape_ascii(), kv.value.escape_ascii()));
    }
    for lease in rpc.lease_leases().unwrap().leases {
        lines.push(format!("lease {:x};", lease.id));
    }
    let mut auth = rpc.auth.clone();
    for name in call(auth.user_list(AuthUserListRequest {})).unwrap().users {
        lines.push(format!("user {name}"));
        let user = call(auth.user_get(AuthUserGetRequest { name: name.clone() })).unwrap();
        lines.extend(user.roles.iter().map(|role| format!("user {name} has {role}")));
    }
    for role in call(auth.role_list(AuthRoleListRequest {})).unwrap().roles {
        lines.push(format!("role {role}"));
        let found = call(auth.role_get(AuthRoleGetRequest { role: role.clone() })).unwrap();
        let keys = found.perm.iter().map(|permission| permission.key.escape_ascii());
        lines.extend(keys.map(|key| format!("role {role} permits {key}")));
    }
    lines
}
