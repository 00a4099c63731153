//! Differential test of users, roles and permissions. Both systems run the same random steps. Each step first logs in
//! as a random user.

use bytes::Bytes;
use proto::{
    authpb::Permission,
    etcdserverpb::{
        AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGetRequest,
        AuthRoleGrantPermissionRequest, AuthRoleListRequest, AuthRoleRevokePermissionRequest, AuthStatusRequest,
        AuthUserAddRequest, AuthUserDeleteRequest, AuthUserGetRequest, AuthUserGrantRoleRequest, AuthUserListRequest,
        AuthUserRevokeRoleRequest, AuthenticateRequest, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp,
        TxnRequest, auth_client::AuthClient, kv_client::KvClient, request_op::Request as Op,
    },
};
use tonic::{
    Request, Status,
    transport::{Channel, Endpoint},
};

use super::generate::Random;
use testkit::{request, rpc::within};

const USERS: [&str; 4] = ["root", "ann", "bob", ""];
const ROLES: [&str; 4] = ["root", "a", "b", ""];
const KEYS: [&str; 5] = ["a", "b", "b1", "c", "d"];
/// Key ranges that roles can be granted. Each has a different start key, because etcd may keep a replaced permission
/// when two ranges share a start key.
const RANGES: [(&str, &str); 5] = [("a", ""), ("b", "c"), ("b1", ""), ("c", "\0"), ("d", "")];

/// One of the two systems.
struct Side {
    auth: AuthClient<Channel>,
    kv: KvClient<Channel>,
}

/// Credentials for a step. The password may be wrong.
#[derive(Clone, Copy, Debug)]
struct Asker {
    name: &'static str,
    password: &'static str,
}

#[derive(Clone, Debug)]
enum Step {
    Enable,
    Disable,
    Status,
    AddUser(AuthUserAddRequest),
    DeleteUser(&'static str),
    GetUser(&'static str),
    Users,
    Password(&'static str, &'static str),
    GrantRole(&'static str, &'static str),
    RevokeRole(&'static str, &'static str),
    AddRole(&'static str),
    DeleteRole(&'static str),
    GetRole(&'static str),
    Roles,
    Grant(&'static str, Permission),
    Revoke(&'static str, Bytes, Bytes),
    Range(RangeRequest),
    Put(PutRequest),
    Delete(DeleteRangeRequest),
    Txn(TxnRequest),
}

fn key(random: &mut Random) -> Bytes {
    Bytes::from_static(random.pick(&KEYS).as_bytes())
}

fn end(random: &mut Random) -> Bytes {
    match random.below(4) {
        0 | 1 => Bytes::new(),
        2 => Bytes::from_static(b"\0"),
        _ => key(random),
    }
}

fn range(random: &mut Random) -> RangeRequest {
    RangeRequest {
        key: key(random),
        range_end: end(random),
        ..RangeRequest::default()
    }
}

fn put(random: &mut Random) -> PutRequest {
    PutRequest {
        key: key(random),
        value: "v".into(),
        prev_kv: random.percent(30),
        ..PutRequest::default()
    }
}

fn delete(random: &mut Random) -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: key(random),
        range_end: end(random),
        prev_kv: random.percent(30),
    }
}

fn txn(random: &mut Random, depth: u64) -> TxnRequest {
    let mut ops = |count| -> Vec<RequestOp> {
        let op = |_| {
            let op = match random.below(if depth == 0 { 3 } else { 4 }) {
                0 => Op::RequestRange(range(random)),
                1 => Op::RequestPut(PutRequest {
                    // Use unique keys: duplicate puts are rejected before the authorization check.
                    key: format!("{}{}", random.pick(&KEYS), random.next()).into(),
                    ..put(random)
                }),
                2 => Op::RequestDeleteRange(DeleteRangeRequest {
                    range_end: Bytes::new(),
                    ..delete(random)
                }),
                _ => Op::RequestTxn(txn(random, depth - 1)),
            };
            request::op(op)
        };
        (0..count).map(op).collect()
    };
    TxnRequest {
        compare: Vec::new(),
        success: ops(2),
        failure: ops(1),
    }
}

fn step(random: &mut Random) -> Step {
    let (user, role) = (random.pick(&USERS), random.pick(&ROLES));
    match random.below(40) {
        0 => Step::Enable,
        1 if random.percent(20) => Step::Disable,
        2 => Step::Status,
        3 | 4 => Step::AddUser(AuthUserAddRequest {
            name: user.to_owned(),
            password: random.pick(&["x", "y"]).to_owned(),
            ..AuthUserAddRequest::default()
        }),
        5 => Step::DeleteUser(user),
        6 => Step::GetUser(user),
        7 => Step::Users,
        8 => Step::Password(user, random.pick(&["x", "y"])),
        9..=11 => Step::GrantRole(user, role),
        12 => Step::RevokeRole(user, role),
        13 | 14 => Step::AddRole(role),
        15 => Step::DeleteRole(role),
        16 => Step::GetRole(role),
        17 => Step::Roles,
        18..=21 => {
            let (key, range_end) = random.pick(&RANGES);
            let permission = Permission {
                perm_type: random.below(3) as i32,
                key: key.into(),
                range_end: range_end.into(),
            };
            Step::Grant(role, permission)
        }
        22 => {
            let (key, range_end) = random.pick(&RANGES);
            Step::Revoke(role, key.into(), range_end.into())
        }
        23..=27 => Step::Range(range(random)),
        28..=31 => Step::Put(put(random)),
        32..=34 => Step::Delete(delete(random)),
        _ => Step::Txn(txn(random, 2)),
    }
}

/// Awaits a call and formats its response without the header. Errors pass through.
macro_rules! response_text {
    ($call:expr) => {
        within($call).await.map(|mut answer| {
            answer.header = None;
            format!("{answer:?}")
        })
    };
}

impl Side {
    async fn connect(url: &str) -> Self {
        let channel = Endpoint::from_shared(url.to_owned()).unwrap().connect().await.unwrap();
        Self {
            auth: AuthClient::new(channel.clone()),
            kv: KvClient::new(channel),
        }
    }

    async fn answer(&mut self, asker: Asker, step: &Step) -> String {
        match self.ask(asker, step).await {
            Ok(answer) => answer,
            Err(status) => format!("{:?} {}", status.code(), status.message()),
        }
    }

    async fn ask(&mut self, asker: Asker, step: &Step) -> Result<String, Status> {
        let mut token = None;
        if !asker.name.is_empty() {
            let (name, password) = (asker.name.to_owned(), asker.password.to_owned());
            match within(self.auth.authenticate(AuthenticateRequest { name, password })).await {
                Ok(answer) => token = Some(answer.token),
                Err(status) if status.message().contains("authentication is not enabled") => {}
                Err(status) => return Err(status),
            }
        }
        let (auth, kv) = (&mut self.auth, &mut self.kv);
        macro_rules! by {
            ($message:expr) => {{
                let mut request = Request::new($message);
                if let Some(token) = &token {
                    request.metadata_mut().insert("token", token.parse().unwrap());
                }
                request
            }};
        }
        let text = |text: &str| text.to_owned();
        match step.clone() {
            Step::Enable => response_text!(auth.auth_enable(by!(AuthEnableRequest {}))),
            Step::Disable => response_text!(auth.auth_disable(by!(AuthDisableRequest {}))),
            Step::Status => response_text!(auth.auth_status(by!(AuthStatusRequest {}))),
            Step::AddUser(add) => response_text!(auth.user_add(by!(add))),
            Step::DeleteUser(name) => response_text!(auth.user_delete(by!(AuthUserDeleteRequest { name: text(name) }))),
            Step::GetUser(name) => response_text!(auth.user_get(by!(AuthUserGetRequest { name: text(name) }))),
            Step::Users => response_text!(auth.user_list(by!(AuthUserListRequest {}))),
            Step::Password(name, password) => {
                let change = request::change_password(name, password);
                response_text!(auth.user_change_password(by!(change)))
            }
            Step::GrantRole(user, role) => {
                let (user, role) = (text(user), text(role));
                response_text!(auth.user_grant_role(by!(AuthUserGrantRoleRequest { user, role })))
            }
            Step::RevokeRole(user, role) => {
                let (name, role) = (text(user), text(role));
                response_text!(auth.user_revoke_role(by!(AuthUserRevokeRoleRequest { name, role })))
            }
            Step::AddRole(name) => response_text!(auth.role_add(by!(AuthRoleAddRequest { name: text(name) }))),
            Step::DeleteRole(role) => response_text!(auth.role_delete(by!(AuthRoleDeleteRequest { role: text(role) }))),
            Step::GetRole(role) => response_text!(auth.role_get(by!(AuthRoleGetRequest { role: text(role) }))),
            Step::Roles => response_text!(auth.role_list(by!(AuthRoleListRequest {}))),
            Step::Grant(role, permission) => {
                let (name, perm) = (text(role), Some(permission));
                response_text!(auth.role_grant_permission(by!(AuthRoleGrantPermissionRequest { name, perm })))
            }
            Step::Revoke(role, key, range_end) => {
                let role = text(role);
                let revoke = AuthRoleRevokePermissionRequest { role, key, range_end };
                response_text!(auth.role_revoke_permission(by!(revoke)))
            }
            Step::Range(range) => response_text!(kv.range(by!(range))),
            Step::Put(put) => response_text!(kv.put(by!(put))),
            Step::Delete(delete) => response_text!(kv.delete_range(by!(delete))),
            Step::Txn(txn) => within(kv.txn(by!(txn)))
                .await
                .map(|answer| format!("{}", answer.succeeded)),
        }
    }
}

/// Runs random steps on two fresh systems and returns at most `max` differences.
pub async fn differences(oracle: &str, subject: &str, seed: u64, steps: usize, max: usize) -> Vec<String> {
    let (mut oracle, mut subject) = (Side::connect(oracle).await, Side::connect(subject).await);
    let mut random = Random::new(seed);
    let (mut found, mut refused) = (Vec::new(), 0);
    for number in 0..steps {
        // Mostly log in as root with the same password. Otherwise most steps would be denied and the state would rarely
        // change.
        let name = random.pick(&["root", "root", "root", "ann", "ann", "bob", ""]);
        let password = random.pick(&["x", "x", "x", "y"]);
        let (asker, step) = (Asker { name, password }, step(&mut random));
        if matches!(step, Step::GetUser("")) {
            // Skip a known difference: etcd treats an anonymous client as the user with an empty name, and lets it look
            // up that user.
            continue;
        }
        let (expected, answer) = tokio::join!(oracle.answer(asker, &step), subject.answer(asker, &step));
        refused += usize::from(expected.contains("permission denied"));
        if expected != answer {
            found.push(format!(
                "step {number}: {asker:?} {step:?}\n  oracle:  {expected}\n  subject: {answer}"
            ));
            if found.len() >= max {
                break;
            }
        }
    }
    println!("{steps} steps on users and roles (seed {seed}); {refused} were denied");
    assert!(
        refused > steps / 100 || !found.is_empty(),
        "too few requests were denied to prove anything"
    );
    found
}
