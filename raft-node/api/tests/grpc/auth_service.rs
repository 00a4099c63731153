//! Users and roles over gRPC: every RPC for everybody who may come, and what happens to those who lose a right.

use crate::{
    fake::{Served, get, put, refusal, row},
    over_tls::OverTls,
};
use api::{
    auth::{Signing, TOO_MANY, Tokens},
    grpc::{Member, Rpc},
};
use bytes::{Buf, BufMut, Bytes};
use dipper_client::{Client, ConnectOptions, Writes};
use kv::Principal;
use prost::Message;
use proto::{
    Error,
    authpb::{Permission, UserAddOptions, permission::Type},
    cluster::MemberReplaceRequest,
    etcdserverpb::{
        AlarmRequest, AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleGetRequest,
        AuthRoleGrantPermissionRequest, AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserGetRequest,
        AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest, AuthenticateRequest, DeleteRangeRequest,
        LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, MemberListRequest,
        PutRequest, WatchCreateRequest, WatchRequest, WatchResponse, auth_client::AuthClient,
        watch_request::RequestUnion,
    },
    history::KeyHistoryRequest,
    node::{ChangeAuth, Command, EnableAuth, change_auth::Change, command::Op},
    operations::{Operation, OperationsRequest, OperationsResponse, operation, outcome},
    usage::TopRequest,
    v3electionpb::{CampaignRequest, LeaderKey, LeaderRequest, ResignRequest},
    v3lockpb::{LockRequest, UnlockRequest},
};
use std::{sync::atomic::Ordering, time::Duration};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{
    Code, Request, Status, Streaming,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    codegen::http::uri::PathAndQuery,
};

/// Messages as their bytes: the matrix has all of them.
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

/// Whom an RPC with the request of the matrix is for.
#[derive(Clone, Copy, Debug, PartialEq)]
enum For {
    Anyone,
    /// Whoever has a name.
    Users,
    /// Who may read and write the key k, and has the role app.
    App,
    Root,
}

/// A lease to which the key k is attached.
const LEASE: i64 = 7;

/// The row of an RPC. One without a row does not compile.
#[allow(clippy::match_same_arms)] // In the order of the table.
fn row_of(rpc: Rpc) -> (For, Vec<u8>) {
    let none = Vec::new;
    match rpc {
        Rpc::Range | Rpc::RangeStream => (For::App, get("k").encode_to_vec()),
        Rpc::Put => (For::App, put("k", "1").encode_to_vec()),
        Rpc::DeleteRange => {
            let key = "k".into();
            let delete = DeleteRangeRequest {
                key,
                ..DeleteRangeRequest::default()
            };
            (For::App, delete.encode_to_vec())
        }
        // A put of another key, three transactions deep.
        Rpc::Txn => (For::Root, crate::fake::nested(3).encode_to_vec()),
        Rpc::Watch => {
            let key = "k".into();
            let create = WatchCreateRequest {
                key,
                ..WatchCreateRequest::default()
            };
            let request_union = Some(RequestUnion::CreateRequest(create));
            (For::App, WatchRequest { request_union }.encode_to_vec())
        }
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
            (For::App, request.encode_to_vec())
        }
        Rpc::LeaseGrant => (For::Users, LeaseGrantRequest { ttl: 60, id: 0 }.encode_to_vec()),
        Rpc::LeaseRevoke => (For::App, LeaseRevokeRequest { id: LEASE }.encode_to_vec()),
        Rpc::LeaseKeepAlive => (For::App, LeaseKeepAliveRequest { id: LEASE }.encode_to_vec()),
        Rpc::LeaseTimeToLive => (
            For::App,
            LeaseTimeToLiveRequest { id: LEASE, keys: true }.encode_to_vec(),
        ),
        Rpc::LeaseLeases => (For::App, none()),
        Rpc::MemberList => (For::Users, MemberListRequest { linearizable: true }.encode_to_vec()),
        Rpc::Status | Rpc::Look | Rpc::RevisionAt => (For::Users, none()),
        Rpc::KeyHistory | Rpc::RangeHistory => {
            // The field has the same number in both.
            let key = "k".into();
            let history = KeyHistoryRequest {
                key,
                ..KeyHistoryRequest::default()
            };
            (For::App, history.encode_to_vec())
        }
        Rpc::Follow => (For::Root, none()),
        // A lease that is in the queue already need not wait.
        Rpc::Lock => {
            let (name, lease) = ("queue".into(), LEASE);
            (For::Root, LockRequest { name, lease }.encode_to_vec())
        }
        Rpc::Unlock => (For::App, UnlockRequest { key: "k".into() }.encode_to_vec()),
        Rpc::Campaign => {
            let campaign = CampaignRequest {
                name: "queue".into(),
                lease: LEASE,
                value: Bytes::new(),
            };
            (For::Root, campaign.encode_to_vec())
        }
        Rpc::Leader | Rpc::Observe => (For::Root, LeaderRequest { name: "queue".into() }.encode_to_vec()),
        Rpc::Proclaim | Rpc::Resign => {
            // The field has the same number in both.
            let key = "k".into();
            let leader = Some(LeaderKey {
                key,
                ..LeaderKey::default()
            });
            (For::App, ResignRequest { leader }.encode_to_vec())
        }
        Rpc::Alarm => (For::Users, AlarmRequest::default().encode_to_vec()),
        Rpc::AuthStatus => (For::Anyone, none()),
        Rpc::Authenticate => {
            let (name, password) = ("app".to_owned(), "app".to_owned());
            (For::Anyone, AuthenticateRequest { name, password }.encode_to_vec())
        }
        Rpc::UserGet => (For::App, AuthUserGetRequest { name: "app".into() }.encode_to_vec()),
        Rpc::RoleGet => (For::App, AuthRoleGetRequest { role: "app".into() }.encode_to_vec()),
        Rpc::MemberReplace => (For::Root, MemberReplaceRequest::default().encode_to_vec()),
        Rpc::Top => {
            let top = TopRequest {
                interval_ms: 100,
                ..TopRequest::default()
            };
            (For::Root, top.encode_to_vec())
        }
        Rpc::Compact | Rpc::MemberAdd | Rpc::MemberRemove | Rpc::MemberUpdate | Rpc::MemberPromote => {
            (For::Root, none())
        }
        Rpc::Defragment | Rpc::Hash | Rpc::HashKV | Rpc::Snapshot | Rpc::MoveLeader | Rpc::Downgrade => {
            (For::Root, none())
        }
        Rpc::UserAdd => {
            let name = "newcomer".to_owned();
            let add = AuthUserAddRequest {
                name,
                options: Some(UserAddOptions { no_password: true }),
                ..AuthUserAddRequest::default()
            };
            (For::Root, add.encode_to_vec())
        }
        Rpc::AuthEnable | Rpc::AuthDisable | Rpc::UserList | Rpc::UserDelete => (For::Root, none()),
        Rpc::UserChangePassword | Rpc::UserGrantRole | Rpc::UserRevokeRole => (For::Root, none()),
        Rpc::RoleAdd | Rpc::RoleList | Rpc::RoleDelete => (For::Root, none()),
        Rpc::RoleGrantPermission | Rpc::RoleRevokePermission => (For::Root, none()),
    }
}

fn with_token<T>(message: T, token: Option<&str>) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(token) = token {
        request.metadata_mut().insert("token", token.parse().unwrap());
    }
    request
}

/// The first answer: a message or a status. On the wire a unary call is a stream of one message, too.
async fn ask(served: &Served, rpc: Rpc, request: Vec<u8>, token: Option<&str>) -> Result<Option<Bytes>, Status> {
    let mut client = tonic::client::Grpc::new(served.channel.clone());
    client.ready().await.unwrap();
    let path = PathAndQuery::try_from(format!("/{}/{}", rpc.service(), rpc.method())).unwrap();
    let request = with_token(tokio_stream::once(request), token);
    let mut answers: Streaming<Bytes> = client.streaming(request, path, Raw).await?.into_inner();
    answers.message().await
}

/// The text of a refusal that is about who asks, wherever the answer has it.
async fn refused(served: &Served, rpc: Rpc, token: Option<&str>) -> Option<String> {
    let text = match ask(served, rpc, row_of(rpc).1, token).await {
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
    let about_who = [
        Error::UserEmpty,
        Error::InvalidAuthToken,
        Error::PermissionDenied,
        Error::AuthOldRevision,
    ];
    let found = about_who.iter().find(|error| text.ends_with(error.text()));
    found.map(|error| error.text().to_owned())
}

fn by_member(served: &Served, op: Op) {
    let command = Command {
        op: Some(op),
        user: Principal::MEMBER.name,
        auth_revision: Principal::MEMBER.revision,
        ..Command::default()
    };
    // What is there already stays.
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
    by_member(served, Op::ChangeAuth(ChangeAuth { change: Some(change) }));
}

fn prepare(served: &Served) {
    enable(served);
    by_member(served, Op::LeaseGrant(LeaseGrantRequest { ttl: 60, id: LEASE }));
    by_member(
        served,
        Op::Put(PutRequest {
            lease: LEASE,
            ..put("k", "0")
        }),
    );
}

fn client(served: &Served) -> AuthClient<tonic::transport::Channel> {
    AuthClient::new(served.channel.clone())
}

async fn add_user(served: &Served, name: &str) {
    let request = AuthUserAddRequest {
        name: name.into(),
        password: name.into(),
        ..AuthUserAddRequest::default()
    };
    client(served).user_add(request).await.unwrap();
}

async fn token(served: &Served, name: &str, password: &str) -> Result<String, Status> {
    let (name, password) = (name.to_owned(), password.to_owned());
    let request = AuthenticateRequest { name, password };
    Ok(client(served).authenticate(request).await?.into_inner().token)
}

/// Users root, app and nobody, each with its name as the password; app reads and writes the key k.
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
    let perm = Some(Permission {
        perm_type: Type::Readwrite as i32,
        key: "k".into(),
        range_end: Bytes::new(),
    });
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
async fn every_rpc_is_for_those_whom_its_row_names() {
    let served = Served::start();
    check_matrix(&served, []).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_rpc_is_for_the_same_over_tls() {
    check_matrix(&OverTls::start(false).served, []).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_rpc_is_for_those_whom_their_certificates_name() {
    let tls = OverTls::start(true);
    let certified = ["nobody", "app", "root"].map(|name| tls.of_user(name));
    check_matrix(&tls.served, certified).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_name_nobody_in_the_json_gateway() {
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

/// Every RPC for everybody. `certified` are those who are known by their certificates: like those with a token nobody, who has
/// no rights, app and root.
async fn check_matrix(served: &Served, certified: impl IntoIterator<Item = Served>) {
    add_users(served).await;
    let with_key = |key, ttl| {
        change(served, Change::Disable(AuthDisableRequest {}));
        enable_with(served, key);
        let tokens = Tokens::new(&Signing::Simple, ttl).unwrap();
        tokens.make(served.fake.view().auth(), "root").unwrap()
    };
    let forged = with_key(&[8; 32], Duration::from_mins(5));
    // From now on with the key that `enable` gives.
    let ended = with_key(&[7; 32], Duration::ZERO);
    let mut known = Vec::new();
    for name in ["nobody", "app", "root"] {
        known.push((served.share(), Some(token(served, name, name).await.unwrap())));
    }
    known.extend(certified.into_iter().map(|served| (served, None)));
    let (unnamed, void) = (Error::UserEmpty.text(), Error::InvalidAuthToken.text());
    for &rpc in Rpc::ALL {
        let whom = row_of(rpc).0;
        for (who, token, refusal) in [
            ("nobody", None, unnamed),
            ("a bad token", Some("bad"), void),
            ("a forged token", Some(&*forged), void),
            ("a token that has ended", Some(&*ended), void),
        ] {
            prepare(served);
            let found = refused(served, rpc, token).await;
            let expected = (whom != For::Anyone).then_some(refusal);
            assert_eq!(found.as_deref(), expected, "{rpc:?} for {who}");
        }
        for (number, (served, token)) in known.iter().enumerate() {
            prepare(served);
            let found = refused(served, rpc, token.as_deref()).await;
            let may = match number % 3 {
                0 => [For::Anyone, For::Users].contains(&whom),
                1 => whom != For::Root,
                _ => true,
            };
            let expected = (!may).then(|| Error::PermissionDenied.text());
            assert_eq!(found.as_deref(), expected, "{rpc:?} for user {number}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_takes_users_though_its_leader_hears_of_the_version_later() {
    let served = Served::start();
    served.fake.early_writes.store(3, Ordering::SeqCst);
    let role = AuthRoleAddRequest { name: "app".into() };
    client(&served).role_add(role).await.unwrap();
    assert_eq!(served.fake.early_writes.load(Ordering::SeqCst), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_is_void_once_its_user_has_another_password_or_is_gone() {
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
    let change = AuthUserChangePasswordRequest {
        name: "app".into(),
        password: "new".into(),
        ..AuthUserChangePasswordRequest::default()
    };
    client(&served)
        .user_change_password(with_token(change, Some(&root)))
        .await
        .unwrap();
    let void = Some(Error::InvalidAuthToken.text().to_owned());
    assert_eq!(refused(&served, Rpc::Put, Some(&app)).await, void);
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
    assert_eq!(refused(&served, Rpc::Put, Some(&app)).await, None, "nobody looks at it");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_ends_when_its_user_loses_the_right() {
    let served = with_users().await;
    let (root, app) = (
        token(&served, "root", "root").await.unwrap(),
        token(&served, "app", "app").await.unwrap(),
    );
    let (requests, receive) = mpsc::channel(4);
    let request = with_token(ReceiverStream::new(receive), Some(&app));
    let mut watch = proto::etcdserverpb::watch_client::WatchClient::new(served.channel.clone());
    let mut responses = watch.watch(request).await.unwrap().into_inner();
    let on = |key: &str, range_end: &str| {
        let create = WatchCreateRequest {
            key: key.to_owned().into(),
            range_end: range_end.to_owned().into(),
            ..WatchCreateRequest::default()
        };
        let request_union = Some(RequestUnion::CreateRequest(create));
        WatchRequest { request_union }
    };
    requests.send(on("k", "")).await.unwrap();
    assert!(!responses.message().await.unwrap().unwrap().canceled);
    // All keys from k on: a right to k alone was once taken for it.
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

type Watch = (mpsc::Sender<WatchRequest>, Streaming<WatchResponse>);

/// A watch of the key k from now on, by whoever has the token.
async fn watch_of_k(served: &Served, token: Option<&str>) -> Watch {
    let (requests, receive) = mpsc::channel(4);
    let create = WatchCreateRequest {
        key: "k".into(),
        ..WatchCreateRequest::default()
    };
    let request_union = Some(RequestUnion::CreateRequest(create));
    requests.send(WatchRequest { request_union }).await.unwrap();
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
async fn a_watch_goes_on_as_long_as_its_user_has_the_right() {
    let served = with_users().await;
    let off = || change(&served, Change::Disable(AuthDisableRequest {}));
    off();
    enable(&served);
    let app = token(&served, "app", "app").await.unwrap();
    off();
    // One shows who it is although nobody asks yet.
    by_member(&served, Op::Put(put("k", "before")));
    let (mut known, mut unknown) = (watch_of_k(&served, Some(&app)).await, watch_of_k(&served, None).await);
    enable(&served);
    by_member(&served, Op::Put(put("k", "enabled")));
    assert_eq!(value_seen(&mut known).await, "enabled");

    // Clients resume behind what they were told, so the other one is told to go on behind the put from before.
    let told = unknown.1.message().await.unwrap().unwrap();
    let revision = served.fake.view().revision();
    assert_eq!((told.events.len(), told.canceled), (0, false));
    assert_eq!(told.header.unwrap().revision, revision - 1);
    let cut_off = refusal(unknown.1.message().await);
    assert_eq!(cut_off.0, Code::Unavailable, "{cut_off:?}");
    assert!(cut_off.1.contains("log in"), "{cut_off:?}");

    let change = AuthUserChangePasswordRequest {
        name: "app".into(),
        password: "new".into(),
        ..AuthUserChangePasswordRequest::default()
    };
    let root = token(&served, "root", "root").await.unwrap();
    let change = with_token(change, Some(&root));
    client(&served).user_change_password(change).await.unwrap();
    by_member(&served, Op::Put(put("k", "new password")));
    assert_eq!(value_seen(&mut known).await, "new password");
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_are_sent_to_log_in_one_after_the_other() {
    const STREAMS: u32 = 100;
    let served = with_users().await;
    change(&served, Change::Disable(AuthDisableRequest {}));
    let mut watches = Vec::new();
    for _ in 0..STREAMS {
        watches.push(watch_of_k(&served, None).await);
    }
    enable(&served);
    let began = tokio::time::Instant::now();
    let ended = watches.into_iter().map(|mut watch| {
        tokio::spawn(async move {
            // First it may be told behind which revision it has to resume.
            while let Ok(told) = watch.1.message().await {
                assert!(told.is_some_and(|told| told.events.is_empty() && !told.canceled));
            }
            began.elapsed()
        })
    });
    let mut ended = futures_util::future::try_join_all(ended).await.unwrap();
    ended.sort();
    let between = ended[ended.len() - 1].saturating_sub(ended[0]);
    let whole = api::limits::LOGIN_SPACING * STREAMS;
    assert!(between > whole * 8 / 10, "all ended within {between:?}");
}

/// etcd's Go client ends a watch for good whose login fails in words that it knows.
#[tokio::test(flavor = "multi_thread")]
async fn a_login_that_may_succeed_later_fails_in_words_of_its_own() {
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

/// Whatever range somebody asks for: a single key, everything behind it, ends at or before it.
#[tokio::test(flavor = "multi_thread")]
async fn a_watch_shows_only_what_its_user_may_read() {
    let served = with_users().await;
    let app = token(&served, "app", "app").await.unwrap();
    let (requests, stream) = mpsc::channel(100);
    let request = with_token(ReceiverStream::new(stream), Some(&app));
    let mut watch = proto::etcdserverpb::watch_client::WatchClient::new(served.channel.clone());
    let mut answers = watch.watch(request).await.unwrap().into_inner();
    let (keys, mut opened) = (["", "\0", "a", "k", "k\0", "l"], 0);
    for key in keys {
        for range_end in keys {
            let create = WatchCreateRequest {
                key: key.into(),
                range_end: range_end.into(),
                start_revision: 1,
                ..WatchCreateRequest::default()
            };
            let request_union = Some(RequestUnion::CreateRequest(create));
            requests.send(WatchRequest { request_union }).await.unwrap();
            opened += 1;
        }
    }
    for key in &keys[1..] {
        by_member(&served, Op::Put(put(key, "secret")));
    }
    by_member(&served, Op::Put(put("k", "last")));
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
async fn a_client_logs_in_by_itself_and_again_when_its_token_is_void() {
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

        // Other tokens from now on; then none; then some again.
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
        let void = builder().token("void").lazy().unwrap();
        assert_eq!(refused(void.put("k", "5").await.unwrap_err()), Error::InvalidAuthToken);
    }
}
