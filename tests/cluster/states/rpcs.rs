//! A row for each RPC, and a gRPC client that never retries.

use api::rpc::{Rpc, json::to_protobuf};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use prost::Message;
use proto::etcdserverpb::{LeaseKeepAliveResponse, LeaseStatus};
use serde_json::{Value, json};
use testkit::{raw::RawCodec, rpc::block_on};
use tokio::{sync::mpsc, time::timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, client::Grpc, transport::Endpoint};

use super::{
    cell::{Action, Ending, HUNG_AFTER, Outcome, Row},
    expectations::{CONNECTION_FAILED, Class::*, State},
    scene::Scene,
    seed::{KEY, LEASE, LONG_TTL, MOVED_KEY, MOVED_VALUE, NEW_LEASE, NEW_VALUE, OLD_VALUE, RPC_LEASE},
};

/// Returns the rows of all RPCs, and those of the requests that belong to another class than their RPC's first.
pub fn rows(state: State) -> Vec<Row> {
    let row = |rpc, class, request: Value| Row::new(class, Action::Rpc(rpc, request.to_string()));
    let moved = bytes(MOVED_KEY);
    let variants = [
        row(
            Rpc::Range,
            LocalRead,
            json!({"key": bytes("listed/key"), "serializable": true}),
        )
        .shows(OLD_VALUE),
        row(Rpc::Range, ReadMoved, json!({"key": moved})).shows(MOVED_VALUE),
        row(Rpc::Put, PutMoved, json!({"key": bytes("app/moved/rpc")})).adds("key app/moved/rpc"),
        row(Rpc::MemberList, VoterStatus, json!({})).shows("m1"),
        row(Rpc::ZoneList, Status, json!({})).shows("z1"),
    ];
    Rpc::ALL
        .iter()
        .copied()
        .map(|rpc| first_row(rpc, state))
        .chain(variants)
        .collect()
}

/// The match has no wildcard, so a new RPC needs a row.
fn first_row(rpc: Rpc, state: State) -> Row {
    let row = |class, request: Value| Row::new(class, Action::Rpc(rpc, request.to_string()));
    let (key, value) = (bytes(KEY), bytes("v"));
    let (from, to) = (bytes("app/"), bytes("app0"));
    let range = json!({"key": from, "range_end": to});
    let put = |name| json!({"key": bytes(name), "value": value});
    let leader = |name: &str| {
        let key = bytes(&format!("{name}/100"));
        json!({"name": bytes(name), "key": key, "rev": "$OLD_REVISION", "lease": LEASE})
    };
    let none = json!({});
    match rpc {
        Rpc::Range | Rpc::RangeStream => row(Read, range).shows(NEW_VALUE),
        Rpc::Put => row(Put, put("rpc/put")).adds("key rpc/put=v"),
        Rpc::DeleteRange => row(Delete, json!({"key": bytes("doomed/rpc")})).removes("key doomed/rpc"),
        Rpc::Txn => {
            let success = json!([{"request_range": range}, {"request_put": put("rpc/txn")}]);
            row(Put, json!({"success": success}))
                .shows(NEW_VALUE)
                .adds("key rpc/txn=v")
        }
        Rpc::Compact => row(Compact, json!({"revision": "$NEW_REVISION"})).exclusive(),
        // A watch may lag with its member, which ends it only after a backoff.
        Rpc::Watch if state == State::CatchingUp => {
            let create = json!({"key": key, "start_revision": "$OLD_REVISION"});
            row(LocalRead, json!({"create_request": create}))
                .shows(OLD_VALUE)
                .endless()
        }
        Rpc::Watch => {
            let create = json!({"key": key, "start_revision": "$NEW_REVISION"});
            row(Watch, json!({"create_request": create})).shows(NEW_VALUE).endless()
        }
        Rpc::LeaseGrant => row(Put, json!({"ID": 0x200, "TTL": LONG_TTL})).adds("lease 200;"),
        Rpc::LeaseRevoke => row(Delete, json!({"ID": RPC_LEASE})).removes("lease 101;"),
        Rpc::LeaseKeepAlive => {
            let renewed = LeaseKeepAliveResponse {
                header: None,
                id: LEASE,
                ttl: LONG_TTL,
            };
            row(Renew, json!({"ID": LEASE})).shows(&encoded(&renewed)).endless()
        }
        Rpc::LeaseTimeToLive => row(CurrentLeases, json!({"ID": NEW_LEASE, "keys": true})).shows("new-leased"),
        Rpc::LeaseLeases => row(LocalLeases, none).shows(&encoded(&LeaseStatus { id: LEASE })),
        Rpc::MemberAdd => row(Change, json!({"peerURLs": ["$UNUSED_URL"], "isLearner": true})).exclusive(),
        Rpc::MemberRemove => row(Change, json!({"ID": "$LEARNER_ID"})).exclusive(),
        Rpc::MemberUpdate => row(Change, json!({"ID": "$LEARNER_ID", "peerURLs": ["$UNUSED_URL"]})).exclusive(),
        Rpc::MemberList => row(Settings, json!({"linearizable": true})).shows("m1"),
        Rpc::MemberPromote => row(Change, json!({"ID": "$LEARNER_ID"}))
            .fails_with("in sync with leader")
            .exclusive(),
        Rpc::Alarm => row(Settings, none),
        Rpc::Status => row(Status, none).shows(proto::ETCD_VERSION),
        Rpc::Defragment => row(VoterStatus, none),
        Rpc::Hash | Rpc::HashKV => row(Hash, none),
        Rpc::Snapshot => row(Backup, none).shows(NEW_VALUE),
        Rpc::MoveLeader => row(VoterStatus, json!({"targetID": "$VOTER_ID"})).fails_with("not leader"),
        Rpc::Downgrade => row(VoterStatus, none).fails_with("does not use the downgrade API"),
        Rpc::AuthEnable => row(Change, none).fails_with("root user does not exist"),
        Rpc::AuthDisable => row(Change, none),
        Rpc::AuthStatus => row(Settings, none),
        Rpc::Authenticate => {
            row(Settings, json!({"name": "new-user", "password": "password"})).fails_with("not enabled")
        }
        Rpc::UserAdd => row(UserChange, json!({"name": "rpc-added", "password": "p"})).adds("user rpc-added"),
        Rpc::UserGet => row(Settings, json!({"name": "new-user"})).shows("new-role"),
        Rpc::UserList => row(Settings, none).shows("new-user"),
        Rpc::UserDelete => row(UserChange, json!({"name": "rpc-doomed"})).removes("user rpc-doomed"),
        Rpc::UserChangePassword => row(UserChange, json!({"name": "rpc-user", "password": "p"})),
        Rpc::UserGrantRole => {
            row(UserChange, json!({"user": "rpc-user", "role": "rpc-role"})).adds("user rpc-user has rpc-role")
        }
        Rpc::UserRevokeRole => {
            row(UserChange, json!({"name": "rpc-user", "role": "rpc-revoked"})).removes("user rpc-user has rpc-revoked")
        }
        Rpc::RoleAdd => row(UserChange, json!({"name": "rpc-added"})).adds("role rpc-added"),
        Rpc::RoleGet => row(Settings, json!({"role": "new-role"})),
        Rpc::RoleList => row(Settings, none).shows("new-role"),
        Rpc::RoleDelete => row(UserChange, json!({"role": "rpc-doomed"})).removes("role rpc-doomed"),
        Rpc::RoleGrantPermission => {
            let request = json!({"name": "rpc-role", "perm": {"key": bytes("granted")}});
            row(UserChange, request).adds("role rpc-role permits granted")
        }
        Rpc::RoleRevokePermission => {
            let request = json!({"role": "rpc-role", "key": bytes("revoked")});
            row(UserChange, request).removes("role rpc-role permits revoked")
        }
        Rpc::Lock => row(Put, json!({"name": bytes("rpc/lock"), "lease": LEASE})).adds("key rpc/lock/100"),
        Rpc::Unlock => row(Delete, json!({"key": bytes("unlocked/100")})).removes("key unlocked/100"),
        Rpc::Campaign => row(Put, json!({"name": bytes("rpc/vote"), "lease": LEASE})).adds("key rpc/vote/100"),
        Rpc::Proclaim => row(Put, json!({"leader": leader("proclaimed"), "value": value})).adds("key proclaimed/100=v"),
        Rpc::Leader => row(Read, json!({"name": bytes("vote")})).shows(NEW_VALUE),
        Rpc::Observe => row(Read, json!({"name": bytes("vote")})).shows(NEW_VALUE).endless(),
        Rpc::Resign => row(Delete, json!({"leader": leader("resigned")})).removes("key resigned/100"),
        // Only a voter can be replaced. The command's row replaces one.
        Rpc::MemberReplace => row(Change, json!({"ID": "$LEARNER_ID"}))
            .fails_with("member not found")
            .exclusive(),
        Rpc::ZoneList => row(Settings, json!({"linearizable": true})).shows("z1"),
        Rpc::ZonePrefer => row(Change, json!({"zones": ["z0"]})).exclusive(),
        Rpc::ZoneDrain | Rpc::ZoneUndrain => row(Change, json!({"zone": "z2"})).exclusive(),
        Rpc::Follow if state == State::Following => row(Compact, none),
        Rpc::Follow => row(Compact, none).fails_with("does not follow another"),
        Rpc::MoveStatus | Rpc::ListRestores => row(Settings, none),
        Rpc::ListMoved if state == State::MovedPrefix => row(ClientStatus, none).shows("app/moved/"),
        Rpc::ListMoved => row(ClientStatus, none),
        Rpc::MoveChanges => row(History, json!({"prefixes": [key], "from_revision": "$NEW_REVISION"})).shows(NEW_VALUE),
        Rpc::MoveStep => row(Move, json!({"confirm": {"prefixes": [bytes("unknown/")]}})).fails_with("has not begun"),
        Rpc::RaiseRevision => row(NewChange, json!({"clears_alarm": 1})).fails_with("by this amount"),
        Rpc::RevisionAt => row(History, json!({"time_ms": "99999999999999"})),
        Rpc::KeyHistory => row(History, json!({"key": key})).shows(NEW_VALUE),
        Rpc::RangeHistory => row(History, range).shows(NEW_VALUE),
        Rpc::Stream => row(Read, json!({"operations": [{"id": 1, "range": range}]}))
            .shows(NEW_VALUE)
            .endless(),
        Rpc::Look => row(Diagnosis, none),
        Rpc::Recover => row(Status, none).shows("m1"),
        Rpc::RestoreStatus => row(Settings, none),
        Rpc::RestoreStep => row(RestoreStep, json!({"id": 99, "load": {}})).fails_with("was abandoned"),
        Rpc::Top => row(Status, json!({"interval_ms": 100})).endless(),
    }
}

/// Sends `request` to the subject. The outcome's text is the escaped bytes of the responses, or the error.
pub fn send(scene: &Scene, row: &Row, rpc: Rpc, request: &str) -> Outcome {
    let message = to_protobuf(rpc, request.as_bytes()).unwrap().to_vec();
    // A paused member serves an operator's requests only to Dipper's own tools.
    let agent = if row.class.is_of_operator() {
        "dipper-client/0"
    } else {
        "test"
    };
    let endpoint = Endpoint::from_shared(scene.subject_url().to_owned()).unwrap();
    let endpoint = endpoint.user_agent(agent).unwrap();
    let (sender, messages) = mpsc::channel(1);
    sender.try_send(message).unwrap();
    // A stream of requests stays open until this function returns.
    let _sender = rpc.has_request_stream().then_some(sender);
    let mut text = String::new();
    let call = async {
        let mut grpc = Grpc::new(endpoint.connect_lazy());
        let mut request = Request::new(ReceiverStream::new(messages));
        // Without this, etcd's streams wait for a leader indefinitely.
        if rpc.has_response_stream() && !row.class.is_of_operator() {
            request.metadata_mut().insert("hasleader", "true".parse().unwrap());
        }
        grpc.ready()
            .await
            .map_err(|error| tonic::Status::from_error(error.into()))?;
        let path = format!("/{}/{}", rpc.service(), rpc.method()).parse().unwrap();
        let mut responses = grpc.streaming(request, path, RawCodec).await?.into_inner();
        while let Some(response) = responses.message().await? {
            text += &response.escape_ascii().to_string();
            if row.is_endless && row.is_shown_by(&text) {
                break;
            }
            // Some streams report an error in a message.
            if row.is_endless && scene.state.errors().iter().any(|error| text.contains(error)) {
                return Ok(Ending::Failed);
            }
        }
        Ok::<_, tonic::Status>(Ending::Succeeded)
    };
    let ending = match block_on(async { timeout(HUNG_AFTER, call).await }) {
        Ok(Ok(ending)) => ending,
        Ok(Err(status)) => {
            let is_closed = std::error::Error::source(&status).is_some();
            text += if is_closed { CONNECTION_FAILED } else { status.message() };
            Ending::Failed
        }
        Err(_) => Ending::Hung,
    };
    Outcome { ending, text }
}

fn bytes(text: &str) -> String {
    STANDARD.encode(text)
}

/// Returns how the fields of `message` appear in the text of an outcome.
fn encoded(message: &impl Message) -> String {
    message.encode_to_vec().escape_ascii().to_string()
}
