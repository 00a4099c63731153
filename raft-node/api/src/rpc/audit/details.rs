//! The fields that describe a request in the audit log: its keys, and the users, roles, members or zones that it names.
//!
//! Fields are listed one by one, so a value, password or token cannot get in. Requests are decoded as their handlers
//! decode them, so an unusual encoding cannot hide a key.

use bytes::Bytes;
use host::audit::Fields;
use prost::{DecodeError, Message};
use proto::{
    cluster::{MemberReplaceRequest, ZoneDrainRequest, ZonePreferRequest},
    etcdserverpb::{self as etcd, alarm_request::AlarmAction, request_op},
    follow::{MoveChangesRequest, MoveStatusRequest},
    history::{KeyHistoryRequest, RangeHistoryRequest},
    node::{
        MoveStep, PrefixMove, RaiseRevision, RestoreStep, RestoredBackup, move_step, raise_revision::Cause,
        restore_step,
    },
    operations::operation,
    recovery::{RecoverRequest, recover_request::Step},
    restore::RestoreStatusRequest,
    v3electionpb::{CampaignRequest, LeaderKey, LeaderRequest, ProclaimRequest, ResignRequest},
    v3lockpb::{LockRequest, UnlockRequest},
};

use crate::rpc::table::Rpc;

/// Describes an encoded request. A message that is missing or malformed has no details.
pub fn of_request(rpc: Rpc, message: &Bytes, has_succeeded: bool) -> Fields {
    if message.is_empty() {
        return Fields::default();
    }
    describe(rpc, message.clone(), has_succeeded).unwrap_or_default()
}

/// The fields of a `FollowRequest` that are worth decoding.
#[derive(Message)]
struct FollowSummary {
    #[prost(bool, tag = "2")]
    ends: bool,
    /// Only its presence is decoded.
    #[prost(message, optional, tag = "3")]
    users: Option<()>,
    #[prost(bool, tag = "5")]
    abandons_moves: bool,
}

/// Decodes the message of each listed RPC as the given type, and evaluates the expression.
macro_rules! describe {
    ($rpc:ident, $message:ident, $($($name:ident)|+ $(($request:ident: $type:ty))? => $fields:expr;)*) => {
        match $rpc {
            $($(Rpc::$name)|+ => {
                $(let $request = <$type>::decode($message)?;)?
                $fields
            })*
        }
    };
}

/// Has no wildcard arm, so a new RPC does not compile without its entry.
fn describe(rpc: Rpc, message: Bytes, has_succeeded: bool) -> Result<Fields, DecodeError> {
    let none = Fields::default;
    let user = |name: &str| match name.split_once(':') {
        // An operator may have typed NAME:PASSWORD, as other commands take it.
        Some((name, _)) if !has_succeeded => none().text("target_user", format!("{name}:...")),
        _ => none().text("target_user", name),
    };
    let role = |name: &str| none().text("role", name);
    let member = |id: u64| none().id("member_id", id);
    let queue = |name: &Bytes| none().text("name", name);
    let leader = |leader: Option<LeaderKey>| keys(&leader.unwrap_or_default().key, &[]);
    Ok(describe! { rpc, message,
        Range | RangeStream (r: etcd::RangeRequest) => range(&r);
        Put (r: etcd::PutRequest) => put(&r);
        DeleteRange (r: etcd::DeleteRangeRequest) => delete(&r);
        Txn => proto::decode_txn(message)?.map_or_default(|r| txn(&r));
        Compact (r: etcd::CompactionRequest) => none().raw("at_revision", r.revision);
        KeyHistory (r: KeyHistoryRequest) => keys(&r.key, &[]);
        RangeHistory (r: RangeHistoryRequest) => keys(&r.key, &r.range_end);
        LeaseGrant (r: etcd::LeaseGrantRequest) => none().raw("ttl", r.ttl);
        LeaseRevoke (r: etcd::LeaseRevokeRequest) => lease(r.id);
        LeaseTimeToLive (r: etcd::LeaseTimeToLiveRequest) => lease(r.id);
        Lock (r: LockRequest) => queue(&r.name).and(&lease(r.lease));
        Unlock (r: UnlockRequest) => keys(&r.key, &[]);
        Campaign (r: CampaignRequest) => queue(&r.name).and(&lease(r.lease));
        Leader | Observe (r: LeaderRequest) => queue(&r.name);
        Proclaim (r: ProclaimRequest) => leader(r.leader);
        Resign (r: ResignRequest) => leader(r.leader);
        MemberAdd (r: etcd::MemberAddRequest) =>
            none().texts("peer_urls", &r.peer_ur_ls).raw("is_learner", r.is_learner);
        MemberRemove (r: etcd::MemberRemoveRequest) => member(r.id);
        MemberPromote (r: etcd::MemberPromoteRequest) => member(r.id);
        MemberUpdate (r: etcd::MemberUpdateRequest) => member(r.id).texts("peer_urls", &r.peer_ur_ls);
        MemberReplace (r: MemberReplaceRequest) => member(r.id).texts("peer_urls", &r.peer_ur_ls);
        MoveLeader (r: etcd::MoveLeaderRequest) => member(r.target_id);
        ZonePrefer (r: ZonePreferRequest) => none().texts("zones", &r.zones);
        ZoneDrain | ZoneUndrain (r: ZoneDrainRequest) => none().texts("zones", &[r.zone]);
        Alarm (r: etcd::AlarmRequest) => alarm(&r);
        Follow (r: FollowSummary) => follow(&r);
        MoveStatus (r: MoveStatusRequest) => prefixes(&r.prefixes);
        MoveChanges (r: MoveChangesRequest) => prefixes(&r.prefixes).raw("at_revision", r.from_revision);
        MoveStep (r: MoveStep) => move_step(&r);
        RaiseRevision (r: RaiseRevision) => raise_revision(&r);
        RestoreStatus (r: RestoreStatusRequest) => restore_status(r);
        RestoreStep (r: RestoreStep) => restore_step(&r);
        Recover (r: RecoverRequest) => recover(&r);
        UserAdd (r: etcd::AuthUserAddRequest) => user(&r.name);
        UserGet (r: etcd::AuthUserGetRequest) => user(&r.name);
        UserDelete (r: etcd::AuthUserDeleteRequest) => user(&r.name);
        UserChangePassword (r: etcd::AuthUserChangePasswordRequest) => user(&r.name);
        UserGrantRole (r: etcd::AuthUserGrantRoleRequest) => user(&r.user).and(&role(&r.role));
        UserRevokeRole (r: etcd::AuthUserRevokeRoleRequest) => user(&r.name).and(&role(&r.role));
        RoleAdd (r: etcd::AuthRoleAddRequest) => role(&r.name);
        RoleGet (r: etcd::AuthRoleGetRequest) => role(&r.role);
        RoleDelete (r: etcd::AuthRoleDeleteRequest) => role(&r.role);
        RoleGrantPermission (r: etcd::AuthRoleGrantPermissionRequest) => role(&r.name).and(&permission(r.perm));
        RoleRevokePermission (r: etcd::AuthRoleRevokePermissionRequest) =>
            role(&r.role).and(&keys(&r.key, &r.range_end));
        // The name of a login is the line's user, and each request on a stream has its own line.
        Authenticate | Watch | LeaseKeepAlive | Stream => none();
        AuthEnable | AuthDisable | AuthStatus | UserList | RoleList | LeaseLeases => none();
        Status | MemberList | ZoneList | Look | Top | RevisionAt | ListMoved | ListRestores => none();
        Snapshot | Defragment | Hash | HashKV | Downgrade => none();
    })
}

/// Returns the RPC that an operation on a stream stands for.
pub fn rpc_of(op: &operation::Op) -> Rpc {
    match op {
        operation::Op::Put(_) => Rpc::Put,
        operation::Op::DeleteRange(_) => Rpc::DeleteRange,
        operation::Op::Range(_) => Rpc::Range,
        operation::Op::Txn(_) => Rpc::Txn,
    }
}

pub fn of_operation(op: &operation::Op) -> Fields {
    match op {
        operation::Op::Put(request) => put(request),
        operation::Op::DeleteRange(request) => delete(request),
        operation::Op::Range(request) => range(request),
        operation::Op::Txn(message) => of_request(Rpc::Txn, message, false),
    }
}

/// Describes a watch of `range` that starts at `start_revision`, which is 0 for the next one.
pub fn of_watch(range: &proto::KeyRange, start_revision: i64) -> Fields {
    let range_end = match range {
        proto::KeyRange::Key(_) => &[][..],
        proto::KeyRange::Between(_, end) => end,
        proto::KeyRange::From(_) => &[0],
    };
    at_revision(keys(range.from(), range_end), start_revision)
}

/// Returns the name in an encoded login.
pub fn login_name(message: &Bytes) -> Bytes {
    let request = etcd::AuthenticateRequest::decode(message.clone());
    request.map_or_default(|request| request.name.into())
}

/// Returns whether an encoded `AlarmRequest` changes nothing.
pub fn lists_alarms(message: &Bytes) -> bool {
    etcd::AlarmRequest::decode(message.clone()).is_ok_and(|request| request.action == AlarmAction::Get as i32)
}

/// Returns whether a `RestoreStatus` request asks for the users, with their password hashes.
pub fn copies_users(message: &Bytes) -> bool {
    RestoreStatusRequest::decode(message.clone()).is_ok_and(|request| request.copies_users)
}

/// Names a lease as etcdctl prints it, with leading zeros.
pub fn lease(id: i64) -> Fields {
    match id {
        0 => Fields::default(),
        id => Fields::default().text("lease", format!("{id:016x}")),
    }
}

fn keys(key: &[u8], range_end: &[u8]) -> Fields {
    Fields::default().text("key", key).optional("range_end", range_end)
}

fn at_revision(fields: Fields, revision: i64) -> Fields {
    if revision > 0 {
        fields.raw("at_revision", revision)
    } else {
        fields
    }
}

fn range(request: &etcd::RangeRequest) -> Fields {
    at_revision(keys(&request.key, &request.range_end), request.revision)
        .flag("keys_only", request.keys_only)
        .flag("count_only", request.count_only)
}

fn put(request: &etcd::PutRequest) -> Fields {
    keys(&request.key, &[])
        .and(&lease(request.lease))
        .flag("prev_kv", request.prev_kv)
}

fn delete(request: &etcd::DeleteRangeRequest) -> Fields {
    keys(&request.key, &request.range_end).flag("prev_kv", request.prev_kv)
}

fn txn(request: &etcd::TxnRequest) -> Fields {
    let operation = |op: &etcd::RequestOp| {
        let (rpc, fields) = match op.request.as_ref()? {
            request_op::Request::RequestRange(request) => (Rpc::Range, range(request)),
            request_op::Request::RequestPut(request) => (Rpc::Put, put(request)),
            request_op::Request::RequestDeleteRange(request) => (Rpc::DeleteRange, delete(request)),
            request_op::Request::RequestTxn(request) => (Rpc::Txn, txn(request)),
        };
        Some(Fields::default().text("operation", rpc.method()).and(&fields))
    };
    let compared = request.compare.iter();
    Fields::default()
        .objects("compare", compared.map(|one| keys(&one.key, &one.range_end)))
        .objects("success", request.success.iter().filter_map(operation))
        .objects("failure", request.failure.iter().filter_map(operation))
}

fn permission(permission: Option<proto::authpb::Permission>) -> Fields {
    let permission = permission.unwrap_or_default();
    keys(&permission.key, &permission.range_end).text("permission", permission.perm_type().as_str_name())
}

fn alarm(request: &etcd::AlarmRequest) -> Fields {
    Fields::default()
        .text("action", request.action().as_str_name())
        .text("alarm", request.alarm().as_str_name())
        .id("member_id", request.member_id)
}

fn prefixes(prefixes: &[Bytes]) -> Fields {
    let listed = prefixes.iter().take(kv::MOVED_PREFIXES_MAX);
    Fields::default().objects("prefixes", listed.map(|prefix| Fields::default().text("key", prefix)))
}

fn move_step(request: &MoveStep) -> Fields {
    let (step, moved) = match &request.step {
        Some(move_step::Step::Close(moved)) => ("close", moved),
        Some(move_step::Step::Confirm(moved)) => ("confirm", moved),
        Some(move_step::Step::Finish(moved)) => ("finish", moved),
        Some(move_step::Step::Abandon(moved)) => ("abandon", moved),
        Some(move_step::Step::ForceAbandon(moved)) => ("force_abandon", moved),
        Some(move_step::Step::RemoveCopy(moved)) => ("remove_copy", moved),
        Some(move_step::Step::Expect(moved)) => return arrival_step("expect", moved),
        Some(move_step::Step::Open(moved)) => return arrival_step("open", moved),
        Some(move_step::Step::Receive(receive)) => {
            return arrival_step("open", receive.arrival.as_ref().unwrap_or(&PrefixMove::default()));
        }
        Some(move_step::Step::Announce(departure)) => {
            let fields = prefixes(&departure.prefixes).text("step", "announce");
            return fields.text("destination", &departure.other_endpoints);
        }
        Some(move_step::Step::EndLeaseGrace(_)) => return Fields::default().text("step", "end_lease_grace"),
        Some(move_step::Step::Load(_)) => return Fields::default().text("step", "load"),
        Some(move_step::Step::ExtendHistory(_)) => return Fields::default().text("step", "extend_history"),
        None => return Fields::default(),
    };
    let fields = prefixes(&moved.prefixes).text("step", step);
    fields.text("destination", &moved.destination)
}

fn arrival_step(step: &str, moved: &PrefixMove) -> Fields {
    let fields = prefixes(&moved.prefixes).text("step", step);
    fields.text("source", &moved.destination)
}

fn raise_revision(request: &RaiseRevision) -> Fields {
    match &request.cause {
        Some(Cause::Abandons(moved)) => prefixes(&moved.prefixes).text("destination", &moved.destination),
        Some(Cause::ClearsAlarm(id)) => Fields::default().id("member_id", *id),
        cause => Fields::default().raw("ends", cause.is_some()),
    }
}

fn follow(request: &FollowSummary) -> Fields {
    let fields = Fields::default().raw("ends", request.ends);
    match (request.users, request.abandons_moves) {
        (Some(()), _) => fields.text("step", "users"),
        (None, true) => fields.text("step", "abandon"),
        (None, false) => fields,
    }
}

fn restore_status(request: RestoreStatusRequest) -> Fields {
    if request.copies_users {
        Fields::default().text("step", "copy_users")
    } else {
        Fields::default()
    }
}

fn restore_step(request: &RestoreStep) -> Fields {
    let step = |name: &str| Fields::default().id("restore_id", request.id).text("step", name);
    match &request.step {
        Some(restore_step::Step::Close(close)) => step("close").text("source", &close.source),
        Some(restore_step::Step::Clear(_)) => step("clear"),
        Some(restore_step::Step::Load(load)) => step("load").raw("count", load.keys.len()),
        Some(restore_step::Step::Users(_)) => step("users"),
        Some(restore_step::Step::Open(open)) => with_backup(step("open"), open.backup),
        Some(restore_step::Step::Abandon(_)) => step("abandon"),
        Some(restore_step::Step::Prepare(_)) => step("prepare"),
        Some(restore_step::Step::Stage(stage)) => {
            step("stage").raw("count", stage.chunk.as_ref().map_or(0, |chunk| chunk.changes.len()))
        }
        Some(restore_step::Step::Commit(commit)) => {
            with_backup(step("commit"), commit.backup).text("way_back", &commit.way_back)
        }
        Some(restore_step::Step::CommitRefill(commit)) => {
            step("commit").text("source", commit.close.as_ref().map_or("", |close| &close.source))
        }
        Some(restore_step::Step::Swap(_)) => step("swap"),
        Some(restore_step::Step::Finish(_)) => step("finish"),
        None => Fields::default(),
    }
}

/// Adds what identifies the content of a restore, because its file may be overwritten later.
fn with_backup(fields: Fields, backup: Option<RestoredBackup>) -> Fields {
    match backup {
        Some(backup) => fields
            .raw("backup_revision", backup.revision)
            .raw("backup_time_ms", backup.time_ms),
        None => fields,
    }
}

fn recover(request: &RecoverRequest) -> Fields {
    let (step, member) = match &request.step {
        None => ("report", 0),
        Some(Step::Plan(_)) => ("plan", 0),
        Some(Step::Choice(choice)) => ("choice", choice.chosen),
        Some(Step::ContinueAlone(_)) => ("continue_alone", request.member_id),
    };
    Fields::default().text("action", step).id("member_id", member)
}
