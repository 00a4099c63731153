//! Authentication over gRPC: every RPC with every kind of caller, and the effect of revoked permissions.

use crate::{
    fake::{Served, refusal, row},
    over_tls::OverTls,
};
use api::{
    auth::{Scope, Signing, TOO_MANY, Tokens},
    member::Member,
    rpc::Rpc,
};
use bytes::{Buf, BufMut, Bytes};
use dipper_client::{Client, ConnectOptions, Writes};
use kv::Principal;
use prost::Message;
use proto::{
    Error,
    authpb::UserAddOptions,
    cluster::MemberReplaceRequest,
    etcdserverpb::{
        AlarmRequest, AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleGetRequest,
        AuthRoleGrantPermissionRequest, AuthUserAddRequest, AuthUserDeleteRequest, AuthUserGetRequest,
        AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest, AuthenticateRequest, LeaseGrantRequest,
        LeaseKeepAliveRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, MemberListRequest, WatchRequest,
        WatchResponse, auth_client::AuthClient,
    },
    history::KeyHistoryRequest,
    node::{ChangeAuth, Command, EnableAuth, change_auth::Change, command::Op},
    operations::{Operation, OperationsRequest, OperationsResponse, operation, outcome},
    usage::TopRequest,
    v3electionpb::{CampaignRequest, LeaderKey, LeaderRequest, ResignRequest},
    v3lockpb::{LockRequest, UnlockRequest},
};
use std::{sync::atomic::Ordering, time::Duration};
use testkit::request::{self, PutExt, WatchExt, get, put};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{
    Code, Request, Status, Streaming,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    codegen::http::uri::PathAndQuery,
};

/// A codec for raw bytes, so that the permission matrix can send any message type.
#[derive(Clone, Default)]
struct Raw;

impl Codec for Raw {
    type Encode = Vec<u8>;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Raw {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, message: Vec<u8>, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        to.put_slice(&message);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(from.copy_to_bytes(from.remaining())))
    }
}

/// The kind of caller that is permitted to send a request in the permission matrix.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Allowed {
    Anyone,
    /// Any authenticated user.
    Users,
    /// A user with the role `app`, which may read and write the key `k`.
    App,
    Root,
}

/// A lease to which the key k is attached.
const LEASE: i64 = 7;

/// Returns the permitted callers and a request for an RPC. The match is exhaustive, so every RPC is covered.
#[allow(clippy::match_same_arms)] // In the order of the table.
fn matrix_row(rpc: Rpc) -> (Allowed, Vec<u8>) {
    let none = Vec::new;
    match rpc {
        Rpc::Range | Rpc::RangeStream => (Allowed::App, get("k").encode_to_vec()),
        Rpc::Put => (Allowed::App, put("k", "1").encode_to_vec()),
        Rpc::DeleteRange => (Allowed::App, request::delete("k").encode_to_vec()),
        // A put of a key other than `k`, nested in three transactions.
        Rpc::Txn => (Allowed::Root, crate::fake::nested(3).encode_to_vec()),
        Rpc::Watch => (Allowed::App, request::create_watch(request::watch("k")).encode_to_vec()),
        Rpc::Stream => {
            let operation = Operation {
                id: 1,
                op: Some(operation::Op::Put(put("k", "1"))),
                ..Operation::default()
            };
            let operations = vec![operation];
            let request = OperationsRequest {
                operations,
                cancels: Vec::new(),
            };
            (Allowed::App, request.encode_to_vec())
        }
        Rpc::LeaseGrant => (Allowed::Users, LeaseGrantRequest { ttl: 60, id: 0 }.encode_to_vec()),
        Rpc::LeaseRevoke => (Allowed::App, LeaseRevokeRequest { id: LEASE }.encode_to_vec()),
        Rpc::LeaseKeepAlive => (Allowed::App, LeaseKeepAliveRequest { id: LEASE }.encode_to_vec()),
        Rpc::LeaseTimeToLive => (
            Allowed::App,
            LeaseTimeToLiveRequest { id: LEASE, keys: true }.encode_to_vec(),
        ),
        Rpc::LeaseLeases => (Allowed::App, none()),
        Rpc::MemberList => (Allowed::Users, MemberListRequest { linearizable: true }.encode_to_vec()),
        Rpc::Status | Rpc::Look | Rpc::RevisionAt | Rpc::ListMoved | Rpc::ListRestores => (Allowed::Users, none()),
        Rpc::KeyHistory | Rpc::RangeHistory => {
            // One encoding serves both RPCs, because their requests use the same field number.
            let key = "k".into();
            let history = KeyHistoryRequest {
                key,
                ..KeyHistoryRequest::default()
            };
            (Allowed::App, history.encode_to_vec())
        }
        Rpc::Follow | Rpc::MoveStatus | Rpc::MoveChanges | Rpc::MoveStep | Rpc::RaiseRevision => {
            (Allowed::Root, none())
        }
        Rpc::RestoreStatus | Rpc::RestoreStep => (Allowed::Root, none()),
        // This lease already has a key in the queue, so the call does not wait.
        Rpc::Lock => {
            let (name, lease) = ("queue".into(), LEASE);
            (Allowed::Root, LockRequest { name, lease }.encode_to_vec())
        }
        Rpc::Unlock => (Allowed::App, UnlockRequest { key: "k".into() }.encode_to_vec()),
        Rpc::Campaign => {
            let campaign = CampaignRequest {
                name: "queue".into(),
                lease: LEASE,
                value: Bytes::new(),
            };
            (Allowed::Root, campaign.encode_to_vec())
        }
        Rpc::Leader | Rpc::Observe => (Allowed::Root, LeaderRequest { name: "queue".into() }.encode_to_vec()),
        Rpc::Proclaim | Rpc::Resign => {
            // One encoding serves both RPCs, because their requests use the same field number.
            let key = "k".into();
            let leader = Some(LeaderKey {
                key,
                ..LeaderKey::default()
            });
            (Allowed::App, ResignRequest { leader }.encode_to_vec())
        }
        Rpc::Alarm => (Allowed::Users, AlarmRequest::default().encode_to_vec()),
        Rpc::AuthStatus => (Allowed::Anyone, none()),
        Rpc::Authenticate => {
            let (name, password) = ("app".to_owned(), "app".to_owned());
            (Allowed::Anyone, AuthenticateRequest { name, password }.encode_to_vec())
        }
        Rpc::UserGet => (Allowed::App, AuthUserGetRequest { name: "app".into() }.encode_to_vec()),
        Rpc::RoleGet => (Allowed::App, AuthRoleGetRequest { role: "app".into() }.encode_to_vec()),
        Rpc::MemberReplace => (Allowed::Root, MemberReplaceRequest::default().encode_to_vec()),
        Rpc::ZoneList => (Allowed::Users, none()),
        Rpc::ZonePrefer | Rpc::ZoneDrain | Rpc::ZoneUndrain | Rpc::Recover => (Allowed::Root, none()),
        Rpc::Top => {
            let top = TopRequest {
                interval_ms: 100,
                ..TopRequest::default()
            };
            (Allowed::Root, top.encode_to_vec())
        }
        Rpc::Compact | Rpc::MemberAdd | Rpc::MemberRemove | Rpc::MemberUpdate | Rpc::MemberPromote => {
            (Allowed::Root, none())
        }
        Rpc::Defragment | Rpc::Hash | Rpc::HashKV | Rpc::Snapshot | Rpc::MoveLeader | Rpc::Downgrade => {
            (Allowed::Root, none())
        }
        Rpc::UserAdd => {
            let name = "newcomer".to_owned();
            let add = AuthUserAddRequest {
                name,
                options: Some(UserAddOptions { no_password: true }),
                ..AuthUserAddRequest::default()
            };
            (Allowed::Root, add.encode_to_vec())
        }
        Rpc::AuthEnable | Rpc::AuthDisable | Rpc::UserList | Rpc::UserDelete => (Allowed::Root, none()),
        Rpc::UserChangePassword | Rpc::UserGrantRole | Rpc::UserRevokeRole => (Allowed::Root, none()),
        Rpc::RoleAdd | Rpc::RoleList | Rpc::RoleDelete => (Allowed::Root, none()),
        Rpc::RoleGrantPermission | Rpc::RoleRevokePermission => (Allowed::Root, none()),
    }
}

fn with_token<T>(message: T, token: Option<&str>) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(token) = token {
        request.metadata_mut().insert("token", token.parse().unwrap());
    }
    request
}

/// Returns the first response message or the error. On the wire, a unary call is a stream of one message.
async fn first_response(
    served: &Served,
    rpc: Rpc,
    request: Vec<u8>,
    token: Option<&str>,
) -> Result<Option<Bytes>, Status> {
    let mut client = tonic::client::Grpc::new(served.channel.clone());
    client.ready().await.unwrap();
    let path = PathAndQuery::try_from(format!("/{}/{}", rpc.service(), rpc.method())).unwrap();
    let request = with_token(tokio_stream::once(request), token);
    let mut answers: Streaming<Bytes> = client.streaming(request, path, Raw).await?.into_inner();
    answers.message().await
}

/// Returns the text of an authentication or permission error, from either the status or the response body.
async fn refused(served: &Served, rpc: Rpc, token: Option<&str>) -> Option<String> {
    let text = match first_response(served, rpc, matrix_row(rpc).1, token).await {
        Err(status) => status.message().to_owned(),
        Ok(Some(message)) if rpc == Rpc::Watch => {
            let response = WatchResponse::decode(message).unwrap();
            assert_eq!(response.canceled, !response.cancel_reason.is_empty());
            response.cancel_reason
        }
        Ok(Some(message)) if rpc == Rpc::Stream => {
            match OperationsResponse::decode(message).unwrap().outcomes.remove(0).result {
                Some(outcome::Result::Failure(failure)) => failure.message,
                _ => String::new(),
            }
        }
        Ok(_) => String::new(),
    };
    let auth_errors = [
        Error::UserEmpty,
        Error::InvalidAuthToken,
        Error::PermissionDenied,
        Error::AuthOldRevision,
    ];
    let found = auth_errors.iter().find(|error| text.ends_with(error.text()));
    found.map(|error| error.text().to_owned())
}

fn apply_as_member(served: &Served, op: Op) {
    let command = Command {
        op: Some(op),
        user: Principal::MEMBER.name,
        auth_revision: Principal::MEMBER.revision,
        ..Command::default()
    };
    // Ignore errors for objects that already exist.
    let _ = served.fake.apply(command);
}

fn enable(served: &Served) {
    enable_with(served, &[7; 32]);
}

fn enable_with(served: &Served, token_key: &'static [u8]) {
    let token_key = Bytes::from_static(token_key);
    change(served, Change::Enable(EnableAuth { token_key }));
}

fn change(served: &Served, change: Change) {
    apply_as_member(served, Op::ChangeAuth(ChangeAuth { change: Some(change) }));
}

fn prepare(served: &Served) {
    enable(served);
    apply_as_member(served, Op::LeaseGrant(LeaseGrantRequest { ttl: 60, id: LEASE }));
    apply_as_member(served, Op::Put(put("k", "0").lease(LEASE)));
}

fn client(served: &Served) -> AuthClient<tonic::transport::Channel> {
    AuthClient::new(served.channel.clone())
}

async fn add_user(served: &Served, name: &str) {
    let request = request::user_add(name, name);
    client(served).user_add(request).await.unwrap();
}

async fn token(served: &Served, name: &str, password: &str) -> Result<String, Status> {
    let (name, password) = (name.to_owned(), password.to_owned());
    let request = AuthenticateRequest { name, password };
    Ok(client(served).authenticate(request).await?.into_inner().token)
}

/// Starts a server with the users `root`, `app` and `nobody`. Each user's password equals the user name. `app` may read
/// and write the key `k`.
async fn with_users() -> Served {
    let served = Served::start();
    add_users(&served).await;
    served
}

async fn add_users(served: &Served) {
    let mut auth = client(served);
    for name in ["root", "app", "nobody"] {
        add_user(served, name).await;
    }
    auth.role_add(AuthRoleAddRequest { name: "app".into() }).await.unwrap();
    let perm = Some(request::read_write("k", ""));
    let name = "app".to_owned();
    auth.role_grant_permission(AuthRoleGrantPermissionRequest { name, perm })
        .await
        .unwrap();
    for name in ["root", "app"] {
        let (user, role) = (name.to_owned(), name.to_owned());
        auth.user_grant_role(AuthUserGrantRoleRequest { user, role })
            .await
            .unwrap();
    }
    assert_eq!(refusal(token(served, "app", "app").await), row(&Error::AuthNotEnabled));
    auth.auth_enable(AuthEnableRequest {}).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn every_rpc_enforces_its_permissions() {
    let served = Served::start();
    check_matrix(&served, []).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_rpc_enforces_its_permissions_over_tls() {
    check_matrix(&OverTls::start(false).served, []).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_rpc_enforces_its_permissions_with_client_certificates() {
    let tls = OverTls::start(true);
    let certified = ["nobody", "app", "root"].map(|name| tls.of_user(name));
    check_matrix(&tls.served, certified).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn json_gateway_ignores_client_certificates() {
    let tls = OverTls::start(true);
    add_users(&tls.served).await;
    enable_with(&tls.served, &[7; 32]);
    let range = r#"{"key":"YQ=="}"#;
    let answer = tls.post("root", "/v3/kv/range", "", range).await;
    assert!(answer.contains(Error::UserEmpty.text()), "{answer}");
    let token = token(&tls.served, "root", "root").await.unwrap();
    let header = format!("Authorization: {token}\r\n");
    let answer = tls.post("root", "/v3/kv/range", &header, range).await;
    assert!(answer.contains(" 200 OK") && answer.contains("header"), "{answer}");
}

/// Checks every RPC with every kind of caller. `certified` holds certificate-authenticated connections for the users
/// nobody (no permissions), app and root, in that order.
async fn check_matrix(served: &Served, certified: impl IntoIterator<Item = Served>) {
    add_users(served).await;
    let with_key = |key, ttl| {
        change(served, Change::Disable(AuthDisableRequest {}));
        enable_with(served, key);
        let tokens = Tokens::new(&Signing::Simple, ttl).unwrap();
        tokens.issue(served.fake.view().auth(), "root", Scope::All).unwrap()
    };
    let forged = with_key(&[8; 32], Duration::from_mins(5));
    // The remaining tokens are signed with the key that `enable` installs.
    let ended = with_key(&[7; 32], Duration::ZERO);
    let mut known = Vec::new();
    for name in ["nobody", "app", "root"] {
        known.push((served.share(), Some(token(served, name, name).await.unwrap())));
    }
    known.extend(certified.into_iter().map(|served| (served, None)));
    let (unnamed, invalid) = (Error::UserEmpty.text(), Error::InvalidAuthToken.text());
    for &rpc in Rpc::ALL {
        let whom = matrix_row(rpc).0;
        for (who, token, refusal) in [
            ("nobody", None, unnamed),
            ("a bad token", Some("bad"), invalid),
            ("a forged token", Some(&*forged), invalid),
            ("an expired token", Some(&*ended), invalid),
        ] {
            prepare(served);
            let found = refused(served, rpc, token).await;
            let expected = (whom != Allowed::Anyone).then_some(refusal);
            assert_eq!(found.as_deref(), expected, "{rpc:?} for {who}");
        }
        for (number, (served, token)) in known.iter().enumerate() {
            prepare(served);
            let found = refused(served, rpc, token.as_deref()).await;
            let may = match number % 3 {
                0 => [Allowed::Anyone, Allowed::Users].contains(&whom),
                1 => whom != Allowed::Root,
                _ => true,
            };
            let expected = (!may).then(|| Error::PermissionDenied.text());
            assert_eq!(found.as_deref(), expected, "{rpc:?} for user {number}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn auth_change_is_retried_until_the_leader_knows_the_cluster_version() {
    let served = Served::start();
    served.fake.early_writes.store(3, Ordering::SeqCst);
    let role = AuthRoleAddRequest { name: "app".into() };
    client(&served).role_add(role).await.unwrap();
    assert_eq!(served.fake.early_writes.load(Ordering::SeqCst), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn login_without_a_quorum_is_opt_in_and_gives_only_status() {
    let served = with_users().await;
    let log_in = async |name: &str, password: &str| {
        let (name, password) = (name.to_owned(), password.to_owned());
        let mut request = tonic::Request::new(AuthenticateRequest { name, password });
        let value = "true".parse().unwrap();
        request.metadata_mut().insert(proto::STATUS_LOGIN_KEY, value);
        let response = client(&served).authenticate(request).await;
        response.map(|response| response.into_inner().token)
    };
    let full = log_in("root", "root").await.unwrap();
    assert_eq!(refused(&served, Rpc::Put, Some(&full)).await, None);

    served.fake.read_index_times_out.store(true, Ordering::SeqCst);
    for failed in [token(&served, "root", "root").await, log_in("root", "newer").await] {
        assert_eq!(failed.unwrap_err().code(), tonic::Code::Unavailable);
    }
    let limited = log_in("root", "root").await.unwrap();
    let of_app = log_in("app", "app").await.unwrap();
    served.fake.read_index_times_out.store(false, Ordering::SeqCst);
    let invalid = Some(Error::InvalidAuthToken.text().to_owned());
    for &rpc in Rpc::ALL.iter().filter(|rpc| matrix_row(**rpc).0 != Allowed::Anyone) {
        let is_valid = [
            Rpc::Status,
            Rpc::MemberList,
            Rpc::ZoneList,
            Rpc::Look,
            Rpc::Recover,
            Rpc::Snapshot,
        ]
        .contains(&rpc);
        let expected = invalid.clone().filter(|_| !is_valid);
        assert_eq!(refused(&served, rpc, Some(&limited)).await, expected, "{rpc:?}");
    }
    let denied = Some(Error::PermissionDenied.text().to_owned());
    assert_eq!(refused(&served, Rpc::Snapshot, Some(&of_app)).await, denied);
    let snapshot = first_response(&served, Rpc::Snapshot, Vec::new(), Some(&limited)).await;
    assert_eq!(snapshot.unwrap_err().code(), Code::FailedPrecondition);
    let change = request::change_password("root", "newer");
    let changed = client(&served)
        .user_change_password(with_token(change, Some(&full)))
        .await;
    changed.unwrap();
    assert_eq!(refused(&served, Rpc::Recover, Some(&limited)).await, invalid);
}

#[tokio::test(flavor = "multi_thread")]
async fn password_change_invalidates_tokens() {
    let served = with_users().await;
    assert_eq!(refusal(token(&served, "app", "App").await), row(&Error::AuthFailed));
    assert_eq!(refusal(token(&served, "stranger", "").await), row(&Error::AuthFailed));
    let (root, app) = (
        token(&served, "root", "root").await.unwrap(),
        token(&served, "app", "app").await.unwrap(),
    );
    let bearer = format!("Bearer {app}");
    for token in [&app, &bearer] {
        assert_eq!(refused(&served, Rpc::Put, Some(token)).await, None);
    }
    let change = request::change_password("app", "new");
    client(&served)
        .user_change_password(with_token(change, Some(&root)))
        .await
        .unwrap();
    let invalid = Some(Error::InvalidAuthToken.text().to_owned());
    assert_eq!(refused(&served, Rpc::Put, Some(&app)).await, invalid);
    assert_eq!(refusal(token(&served, "app", "app").await), row(&Error::AuthFailed));
    assert_eq!(
        refused(&served, Rpc::Put, Some(&token(&served, "app", "new").await.unwrap())).await,
        None
    );

    let options = Some(UserAddOptions { no_password: true });
    let name = "certified".to_owned();
    let add = AuthUserAddRequest {
        name,
        options,
        ..AuthUserAddRequest::default()
    };
    client(&served).user_add(with_token(add, Some(&root))).await.unwrap();
    assert_eq!(refusal(token(&served, "certified", "").await), row(&Error::AuthFailed));

    client(&served)
        .auth_disable(with_token(AuthDisableRequest {}, Some(&root)))
        .await
        .unwrap();
    assert_eq!(refused(&served, Rpc::Put, None).await, None);
    assert_eq!(
        refused(&served, Rpc::Put, Some(&app)).await,
        None,
        "the token is ignored"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_is_cancelled_when_its_permission_is_revoked() {
    let served = with_users().await;
    let (root, app) = (
        token(&served, "root", "root").await.unwrap(),
        token(&served, "app", "app").await.unwrap(),
    );
    let (requests, receive) = mpsc::channel(4);
    let request = with_token(ReceiverStream::new(receive), Some(&app));
    let mut watch = proto::etcdserverpb::watch_client::WatchClient::new(served.channel.clone());
    let mut responses = watch.watch(request).await.unwrap().into_inner();
    let on = |key: &str, range_end: &str| request::create_watch(request::watch_range(key, range_end));
    requests.send(on("k", "")).await.unwrap();
    assert!(!responses.message().await.unwrap().unwrap().canceled);
    // Watch all keys at or after `k`. This is a regression test: permission for `k` alone used to allow this watch.
    requests.send(on("k", "\0")).await.unwrap();
    let denied = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
    let response = responses.message().await.unwrap().unwrap();
    assert_eq!(
        (response.canceled, response.created, &*response.cancel_reason),
        (true, true, denied)
    );

    let (name, role) = ("app".to_owned(), "app".to_owned());
    let revoke = AuthUserRevokeRoleRequest { name, role };
    client(&served)
        .user_revoke_role(with_token(revoke, Some(&root)))
        .await
        .unwrap();
    let response = responses.message().await.unwrap().unwrap();
    assert_eq!(
        (response.watch_id, response.canceled, &*response.cancel_reason),
        (0, true, denied)
    );
    assert!(!response.created);
}

#[tokio::test(flavor = "multi_thread")]
async fn every_stream_ends_when_its_user_is_deleted() {
    let delete = Change::DeleteUser(AuthUserDeleteRequest { name: "admin".into() });
    assert_every_stream_ends(&delete, |_| Error::PermissionDenied.text()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_stream_ends_when_its_password_changes() {
    let text = |rpc| match rpc {
        Rpc::Watch => PASSWORD_CHANGED,
        _ => Error::AuthOldRevision.text(),
    };
    assert_every_stream_ends(&new_password("admin"), text).await;
}

const PASSWORD_CHANGED: &str = "auth: the password was changed, log in and resume";

fn new_password(name: &str) -> Change {
    Change::ChangePassword(request::change_password(name, ""))
}

/// Checks that each kind of stream of the user `admin` reports the error `text_of` its RPC after `revocation`.
async fn assert_every_stream_ends(revocation: &Change, text_of: impl Fn(Rpc) -> &'static str) {
    let served = with_users().await;
    prepare(&served);
    // A snapshot and a range of these keys exceed the HTTP/2 windows, so they are still in progress after the change.
    for number in 0..40 {
        apply_as_member(&served, Op::Put(put(format!("queue/{number}"), "v".repeat(200_000))));
    }
    for &rpc in Rpc::ALL.iter().filter(|rpc| rpc.has_response_stream()) {
        let mut message = matrix_row(rpc).1;
        if rpc == Rpc::RangeStream {
            let mut all = get("k");
            all.range_end = "z".into();
            message = all.encode_to_vec();
        }
        let (name, role) = ("admin".to_owned(), "root".to_owned());
        change(
            &served,
            Change::AddUser(AuthUserAddRequest {
                name: name.clone(),
                ..AuthUserAddRequest::default()
            }),
        );
        change(
            &served,
            Change::GrantRole(AuthUserGrantRoleRequest {
                user: name.clone(),
                role,
            }),
        );
        let token = served
            .fake
            .tokens()
            .issue(served.fake.view().auth(), &name, Scope::All)
            .unwrap();
        let (requests, receiver) = mpsc::channel(2);
        requests.send(message.clone()).await.unwrap();
        let requests = rpc.has_request_stream().then_some(requests);
        let mut client = tonic::client::Grpc::new(served.another_channel());
        client.ready().await.unwrap();
        let path = PathAndQuery::try_from(format!("/{}/{}", rpc.service(), rpc.method())).unwrap();
        let request = with_token(ReceiverStream::new(receiver), Some(&token));
        let mut responses: Streaming<Bytes> = client.streaming(request, path, Raw).await.unwrap().into_inner();
        responses.message().await.unwrap().unwrap();

        change(&served, revocation.clone());
        if let Some(requests) = requests.as_ref().filter(|_| rpc != Rpc::Watch) {
            requests.send(message).await.unwrap();
        }
        let text = text_of(rpc);
        let is_denied = async {
            loop {
                match responses.message().await {
                    // A watch and an operation report the denial in a message.
                    Ok(Some(message)) if message.len() < 200 && String::from_utf8_lossy(&message).contains(text) => {
                        break true;
                    }
                    Ok(Some(_)) => {}
                    end => break end.is_err_and(|status| status.message() == text),
                }
            }
        };
        assert_eq!(
            tokio::time::timeout(Duration::from_secs(30), is_denied).await,
            Ok(true),
            "{rpc:?}"
        );
    }
}

type Watch = (mpsc::Sender<WatchRequest>, Streaming<WatchResponse>);

/// Opens a watch on the key `k` with the given token.
async fn watch_of_k(served: &Served, token: Option<&str>) -> Watch {
    let (requests, receive) = mpsc::channel(4);
    requests.send(request::create_watch(request::watch("k"))).await.unwrap();
    let request = with_token(ReceiverStream::new(receive), token);
    let mut watch = proto::etcdserverpb::watch_client::WatchClient::new(served.channel.clone());
    let mut responses = watch.watch(request).await.unwrap().into_inner();
    let created = responses.message().await.unwrap().unwrap();
    assert!(created.created && !created.canceled);
    (requests, responses)
}

async fn value_seen(watch: &mut Watch) -> Bytes {
    let soon = tokio::time::timeout(Duration::from_secs(10), watch.1.message()).await;
    let mut response = soon.expect("an event").unwrap().unwrap();
    assert!(!response.canceled, "{response:?}");
    response.events.remove(0).kv.unwrap().value
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_continues_while_its_user_has_permission() {
    let served = with_users().await;
    let off = || change(&served, Change::Disable(AuthDisableRequest {}));
    off();
    enable(&served);
    let app = token(&served, "app", "app").await.unwrap();
    off();
    // One watch sends a token although authentication is still disabled.
    apply_as_member(&served, Op::Put(put("k", "before")));
    let (mut known, mut unknown) = (watch_of_k(&served, Some(&app)).await, watch_of_k(&served, None).await);
    enable(&served);
    apply_as_member(&served, Op::Put(put("k", "enabled")));
    assert_eq!(value_seen(&mut known).await, "enabled");

    // The anonymous watch gets neither that event nor an empty response.
    let cut_off = refusal(unknown.1.message().await);
    assert_eq!(cut_off.0, Code::Unavailable, "{cut_off:?}");
    assert!(cut_off.1.contains("log in"), "{cut_off:?}");

    change(&served, new_password("nobody"));
    apply_as_member(&served, Op::Put(put("k", "another user's password")));
    assert_eq!(value_seen(&mut known).await, "another user's password");

    change(&served, new_password("app"));
    apply_as_member(&served, Op::Put(put("k", "secret")));
    let cut_off = refusal(known.1.message().await);
    assert_eq!(cut_off, (Code::Unavailable, PASSWORD_CHANGED.to_owned()));
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_of_a_certificate_outlives_its_users_password() {
    let tls = OverTls::start(true);
    add_users(&tls.served).await;
    let mut watch = watch_of_k(&tls.of_user("app"), None).await;
    change(&tls.served, new_password("app"));
    apply_as_member(&tls.served, Op::Put(put("k", "later")));
    assert_eq!(value_seen(&mut watch).await, "later");
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_lock_fails_when_its_password_changes() {
    let served = with_users().await;
    prepare(&served);
    apply_as_member(&served, Op::Put(put("queue/holder", "")));
    let root = token(&served, "root", "root").await.unwrap();
    let change_password = async {
        while served.fake.watchers().watches() == 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        change(&served, new_password("root"));
    };
    let both = async { tokio::join!(refused(&served, Rpc::Lock, Some(&root)), change_password) };
    let (refusal, ()) = tokio::time::timeout(Duration::from_secs(30), both).await.unwrap();
    assert_eq!(refusal.as_deref(), Some(Error::AuthOldRevision.text()));
}

#[tokio::test(flavor = "multi_thread")]
async fn unauthenticated_streams_are_closed_gradually_after_auth_is_enabled() {
    let (_, last) = close_anonymous_streams().await;
    let whole = api::limits::LOGIN_SPACING * ANONYMOUS_STREAMS;
    assert!(last > whole * 8 / 10, "all ended within {last:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-faults, alone: asserts that the first stream closes promptly"]
async fn unauthenticated_streams_are_closed_one_login_interval_apart_on_average() {
    let (first, last) = close_anonymous_streams().await;
    let between = last.saturating_sub(first);
    let whole = api::limits::LOGIN_SPACING * ANONYMOUS_STREAMS;
    assert!(between > whole * 8 / 10, "all ended within {between:?}");
}

const ANONYMOUS_STREAMS: u32 = 100;

/// Enables authentication while anonymous watches are open. Returns the time until the first and the last one closed.
async fn close_anonymous_streams() -> (Duration, Duration) {
    let served = with_users().await;
    change(&served, Change::Disable(AuthDisableRequest {}));
    let mut watches = Vec::new();
    for _ in 0..ANONYMOUS_STREAMS {
        watches.push(watch_of_k(&served, None).await);
    }
    let began = tokio::time::Instant::now();
    enable(&served);
    let ended = watches.into_iter().map(|mut watch| {
        tokio::spawn(async move {
            assert_eq!(refusal(watch.1.message().await).0, Code::Unavailable);
            began.elapsed()
        })
    });
    let mut ended = futures_util::future::try_join_all(ended).await.unwrap();
    ended.sort();
    (ended[0], ended[ended.len() - 1])
}

/// etcd's Go client permanently closes a watch if its login fails with an error text that the client recognizes.
#[tokio::test(flavor = "multi_thread")]
async fn retryable_login_errors_use_messages_that_etcd_clients_do_not_treat_as_fatal() {
    let served = with_users().await;
    served.fake.leader.send_replace(0);
    let (code, text) = refusal(token(&served, "app", "app").await);
    for (code, text) in [(code, &*text), (code_of(&TOO_MANY), TOO_MANY.text())] {
        assert_eq!(code, Code::Unavailable);
        assert!(Error::TABLE.iter().all(|row| row.text() != text), "{text}");
    }
}

fn code_of(error: &Error) -> Code {
    Code::from_i32(error.code() as i32)
}

/// Covers every kind of watch range: a single key, an unbounded range, and a `range_end` at or before the key.
#[tokio::test(flavor = "multi_thread")]
async fn watch_delivers_only_keys_that_its_user_may_read() {
    let served = with_users().await;
    let app = token(&served, "app", "app").await.unwrap();
    let (requests, stream) = mpsc::channel(100);
    let request = with_token(ReceiverStream::new(stream), Some(&app));
    let mut watch = proto::etcdserverpb::watch_client::WatchClient::new(served.channel.clone());
    let mut answers = watch.watch(request).await.unwrap().into_inner();
    let (keys, mut opened) = (["", "\0", "a", "k", "k\0", "l"], 0);
    for key in keys {
        for range_end in keys {
            let create = request::watch_range(key, range_end).start_revision(1);
            requests.send(request::create_watch(create)).await.unwrap();
            opened += 1;
        }
    }
    for key in &keys[1..] {
        apply_as_member(&served, Op::Put(put(key, "secret")));
    }
    apply_as_member(&served, Op::Put(put("k", "last")));
    let (mut answered, mut seen) = (0, 0);
    let deadline = tokio::time::Instant::now() + Duration::from_secs(10);
    while answered < opened || seen < 2 {
        let answer = tokio::time::timeout_at(deadline, answers.message()).await;
        let answer = answer.expect("the watch of k sees both puts").unwrap().unwrap();
        answered += usize::from(answer.created);
        for event in answer.events {
            assert_eq!(event.kv.unwrap().key, "k");
            seen += 1;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn client_logs_in_automatically_and_renews_invalid_tokens() {
    let served = with_users().await;
    for streams in [false, true] {
        let options = ConnectOptions {
            writes: Writes::ToEndpoints,
            streams,
            ..ConnectOptions::default()
        };
        let builder = || {
            Client::builder()
                .endpoints([served.address.to_string()])
                .options(options.clone())
        };
        let client = builder().user("app", "app").connect().await.unwrap();
        client.put("k", "1").await.unwrap();
        let mut watcher = client.watch("k").await.unwrap();

        // Change the token key, then disable authentication, then enable it again.
        change(&served, Change::Disable(AuthDisableRequest {}));
        enable_with(&served, &[8; 32]);
        client.put("k", "2").await.unwrap();
        change(&served, Change::Disable(AuthDisableRequest {}));
        let early = builder().user("app", "app").connect().await.unwrap();
        early.put("k", "3").await.unwrap();
        enable(&served);
        early.put("k", "4").await.unwrap();
        client.watch("k").await.unwrap();
        for value in ["2", "3", "4"] {
            let batch = watcher.next().await.unwrap().unwrap();
            assert_eq!(batch.events[0].kv.as_ref().unwrap().value, value);
        }

        let refused = |error: dipper_client::Error| error.row().cloned().unwrap();
        let wrong = builder().user("app", "App").lazy().unwrap();
        // The member's own status ends the call. A retried one would lose its code.
        let error = wrong.put("k", "5").await.unwrap_err();
        let dipper_client::Error::Server { code, .. } = error else {
            panic!("{error:?}");
        };
        assert_eq!(code, dipper_client::Code::InvalidArgument);
        assert_eq!(refused(wrong.put("k", "5").await.unwrap_err()), Error::AuthFailed);
        assert_eq!(refused(wrong.get("k").await.unwrap_err()), Error::AuthFailed);
        assert_eq!(refused(wrong.watch("k").await.unwrap_err()), Error::AuthFailed);
        let unnamed = builder().lazy().unwrap();
        assert_eq!(refused(unnamed.put("k", "5").await.unwrap_err()), Error::UserEmpty);
        assert_eq!(
            refused(client.put("l", "5").await.unwrap_err()),
            Error::PermissionDenied
        );
        assert_eq!(refused(client.watch("l").await.unwrap_err()), Error::PermissionDenied);
        let given = token(&served, "app", "app").await.unwrap();
        builder().token(given).lazy().unwrap().put("k", "5").await.unwrap();
        let invalid = builder().token("void").lazy().unwrap();
        assert_eq!(
            refused(invalid.put("k", "5").await.unwrap_err()),
            Error::InvalidAuthToken
        );
    }
}
