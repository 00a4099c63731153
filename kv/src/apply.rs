//! What each command does: a pure function of the state and the entry that carries it. Everything that a
//! clock or a die decides was decided before the command was proposed.
//!
//! A command ends in a response or in the error that the client gets; either way it is applied, on every
//! member alike. Not here: batches and their publication (`store`), the rows (`writer`).

use crate::{
    auth::{self, KeyRanges, Principal},
    budget::Budget,
    check,
    engine::{Engine, Family, Rows},
    follow, history, integrity, layout, members, mutants,
    record::row_hash,
    state::header,
    txn,
    writer::{Wanted, Writer},
};
use bytes::Bytes;
use proto::{
    Error, Subject,
    etcdserverpb::{
        AlarmMember, AlarmRequest, AlarmResponse, AlarmType, CompactionRequest, CompactionResponse, DeleteRangeRequest,
        DeleteRangeResponse, LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeRequest, LeaseRevokeResponse,
        PutRequest, PutResponse, ResponseHeader, TxnResponse, alarm_request::AlarmAction, compare::CompareTarget,
        request_op::Request,
    },
    node::{Command, LeaseExpire, Place, command::Op},
};

/// Keys of a lease that are looked at before they are deleted.
const REVOKE_PAGE_KEYS: usize = 4096;
/// Maximum bytes of those keys, give or take one key.
const REVOKE_PAGE_BYTES: usize = 4 << 20;

/// What a command answers. Headers have only the revision: the rest is the member's to fill in.
#[derive(Clone, Debug, PartialEq)]
pub enum Response {
    /// To a put.
    Put(PutResponse),
    /// To a delete.
    DeleteRange(DeleteRangeResponse),
    /// To a transaction.
    Txn(TxnResponse),
    /// To a compaction.
    Compact(CompactionResponse),
    /// To a grant.
    LeaseGrant(LeaseGrantResponse),
    /// To a revoke.
    LeaseRevoke(LeaseRevokeResponse),
    /// To an expiry: the leases that ended by it.
    LeaseExpire(Vec<i64>),
    /// To an alarm.
    Alarm(AlarmResponse),
    /// To a member that said its name.
    PublishMember,
    /// To a leader that knows what all members can read.
    RaiseVersion,
    /// To whoever adds, removes, promotes, dismisses or moves a member.
    ChangeMembers,
    /// To whoever changes users, roles, or whether they count.
    ChangeAuth(Option<ResponseHeader>),
    /// To whoever tells what the followed cluster did: this one's revision, and its place in an archive.
    Follow(i64, Place),
}

/// What whoever watches over the time of leases has to know.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseChange {
    /// It exists from now on.
    Granted {
        /// The lease.
        id: i64,
        /// Its seconds.
        ttl: i64,
    },
    /// It does not exist any more.
    Revoked {
        /// The lease.
        id: i64,
    },
}

/// Applies one command of an entry of the given term. The response has key-value pairs only as far as `budget` allows.
pub(crate) fn command<E: Engine>(
    writer: &mut Writer<'_, E>,
    term: u64,
    command: &Command,
    changes: &mut Vec<LeaseChange>,
    budget: &mut Budget,
) -> Result<Response, Error> {
    refuse_if_alarmed(writer, command)?;
    let op = command.op.as_ref().unwrap_or_else(|| {
        panic!(
            "a command was written by a newer dipper: this build does not know its kind, and cannot go on without it"
        )
    });
    if writer.registry.auth.is_enabled() {
        let attached = |lease, ranges: &KeyRanges| auth::is_attached_within(&*writer, lease, ranges);
        writer.registry.auth.may(&Principal::of(command), op, &attached)?;
    }
    if writer.registry.membership.follows && op.row().is_write_of_clients() {
        return Err(follow::READ_ONLY);
    }
    let response = match op {
        Op::Put(request) => put(writer, request, budget).map(Response::Put),
        Op::DeleteRange(request) => {
            check::check_delete(request).map(|()| Response::DeleteRange(txn::apply_delete(writer, request, budget)))
        }
        Op::Txn(request) => {
            check::check_txn(request, usize::MAX)?;
            txn::apply(writer, request, budget).map(Response::Txn)
        }
        Op::Compact(request) => compact(writer, request).map(Response::Compact),
        Op::LeaseGrant(request) => lease_grant(writer, request, changes).map(Response::LeaseGrant),
        Op::LeaseRevoke(request) => lease_revoke(writer, *request, changes).map(Response::LeaseRevoke),
        Op::LeaseExpire(request) => Ok(Response::LeaseExpire(lease_expire(writer, term, request, changes))),
        Op::Alarm(request) => Ok(Response::Alarm(alarm(writer, request))),
        Op::PublishMember(request) => {
            members::publish(writer, request);
            Ok(Response::PublishMember)
        }
        Op::RaiseVersion(request) => {
            members::raise_version(writer, request.version);
            Ok(Response::RaiseVersion)
        }
        Op::Reconfigure(request) => members::reconfigure(writer, request),
        Op::UpdateMember(request) => members::update(writer, request),
        Op::DismissMember(request) => members::dismiss(writer, request.id),
        Op::ChangeAuth(request) => auth::change(writer, request),
        Op::Follow(request) => follow::apply(writer, request, changes),
    };
    writer.end_request();
    response
}

/// The keys that a command reads for sure.
pub(crate) fn wanted(command: &Command, keys: &mut Vec<Wanted>) {
    match &command.op {
        Some(Op::Put(put)) => keys.push(wanted_by_put(put)),
        Some(Op::DeleteRange(delete)) => keys.extend(wanted_by_delete(delete)),
        Some(Op::Txn(txn)) => {
            let compared = txn.compare.iter().filter(|compare| compare.range_end.is_empty());
            keys.extend(compared.map(|compare| Wanted {
                key: compare.key.clone(),
                value: compare.target == CompareTarget::Value as i32,
            }));
            let ops = txn.success.iter().chain(&txn.failure);
            keys.extend(ops.filter_map(|op| match &op.request {
                Some(Request::RequestPut(put)) => Some(wanted_by_put(put)),
                Some(Request::RequestDeleteRange(delete)) => wanted_by_delete(delete),
                _ => None,
            }));
        }
        Some(Op::Follow(follow)) => {
            let events = follow.entries.iter().flat_map(|entry| &entry.events);
            keys.extend(events.map(|event| Wanted {
                key: event.key.clone(),
                value: event.is_delete,
            }));
        }
        _ => {}
    }
}

fn wanted_by_put(put: &PutRequest) -> Wanted {
    Wanted {
        key: put.key.clone(),
        value: txn::reads_value(put),
    }
}

fn wanted_by_delete(delete: &DeleteRangeRequest) -> Option<Wanted> {
    delete.range_end.is_empty().then(|| Wanted {
        key: delete.key.clone(),
        value: true,
    })
}

/// A full store still serves what makes room; a store that may be wrong serves nothing.
fn refuse_if_alarmed<E: Engine>(writer: &Writer<'_, E>, command: &Command) -> Result<(), Error> {
    let registry = &writer.registry;
    let is_full = registry.has_alarm(AlarmType::Nospace);
    let is_corrupt = integrity::stops_all(registry.alarms.iter().copied(), &registry.membership);
    let is_about_keys = |op: &Op| op.row().subject == Subject::Keys;
    if is_corrupt && command.op.as_ref().is_some_and(is_about_keys) {
        Err(Error::Corrupt)
    } else if is_full && check::quota_cost(command) > 0 {
        Err(Error::NoSpace)
    } else {
        Ok(())
    }
}

fn put<E: Engine>(writer: &mut Writer<'_, E>, request: &PutRequest, budget: &mut Budget) -> Result<PutResponse, Error> {
    check::check_put(request)?;
    if request.lease != 0 && !writer.registry.leases.contains_key(&request.lease) {
        return Err(Error::LeaseNotFound);
    }
    if (request.ignore_value || request.ignore_lease) && history::latest(&*writer, &request.key).is_none() {
        return Err(Error::KeyNotFound);
    }
    Ok(txn::run_put(writer, request, budget))
}

/// From here on the history below the revision is forgotten. Its events go with their files when this is flushed; the
/// rows of deleted keys mean nothing any more and are swept later, some with every batch.
fn compact<E: Engine>(writer: &mut Writer<'_, E>, request: &CompactionRequest) -> Result<CompactionResponse, Error> {
    let compacted = writer.state.compact_revision;
    if request.revision <= compacted {
        return Err(Error::Compacted);
    }
    if request.revision > writer.state.revision {
        return Err(Error::FutureRev);
    }
    writer.state.compact_revision = request.revision;
    Ok(CompactionResponse {
        header: header(writer.state.revision),
    })
}

fn lease_grant<E: Engine>(
    writer: &mut Writer<'_, E>,
    request: &LeaseGrantRequest,
    changes: &mut Vec<LeaseChange>,
) -> Result<LeaseGrantResponse, Error> {
    let (id, ttl) = (request.id, request.ttl);
    if writer.registry.leases.contains_key(&id) {
        return Err(Error::LeaseExist);
    }
    writer.registry.leases.insert(id, ttl);
    set_hashed(writer, layout::lease(id), Bytes::copy_from_slice(&ttl.to_be_bytes()));
    changes.push(LeaseChange::Granted { id, ttl });
    Ok(LeaseGrantResponse {
        header: header(writer.revision()),
        id,
        ttl,
        error: String::new(),
    })
}

fn lease_revoke<E: Engine>(
    writer: &mut Writer<'_, E>,
    request: LeaseRevokeRequest,
    changes: &mut Vec<LeaseChange>,
) -> Result<LeaseRevokeResponse, Error> {
    if !end_lease(writer, request.id, changes) {
        return Err(Error::LeaseNotFound);
    }
    Ok(LeaseRevokeResponse {
        header: header(writer.revision()),
    })
}

/// Ends leases whose time is over, each in a revision of its own, if the leader that says so was leading
/// when it was agreed upon: a deposed one does not know what its successor renewed. None ends in a cluster that follows another one.
fn lease_expire<E: Engine>(
    writer: &mut Writer<'_, E>,
    term: u64,
    request: &LeaseExpire,
    changes: &mut Vec<LeaseChange>,
) -> Vec<i64> {
    let mut ended = Vec::new();
    let is_deposed = request.term != term && !mutants::is("stale-leader-revokes");
    if is_deposed || writer.registry.membership.follows {
        return ended;
    }
    for id in &request.ids {
        if end_lease(writer, *id, changes) {
            ended.push(*id);
        }
        writer.end_request();
    }
    ended
}

/// Deletes the keys of a lease, in order, and the lease.
fn end_lease<E: Engine>(writer: &mut Writer<'_, E>, id: i64, changes: &mut Vec<LeaseChange>) -> bool {
    let Some(ttl) = writer.registry.leases.remove(&id) else {
        return false;
    };
    delete_attached(writer, id);
    remove_hashed(writer, layout::lease(id), &ttl.to_be_bytes());
    changes.push(LeaseChange::Revoked { id });
    true
}

/// Deletes the keys of a lease, in order.
pub(crate) fn delete_attached<E: Engine>(writer: &mut Writer<'_, E>, id: i64) {
    let prefix = layout::lease_keys(id);
    let end = layout::prefix_end(&prefix);
    let mut from = Some(prefix);
    while let Some(start) = from.take() {
        let (mut keys, mut bytes) = (Vec::new(), 0);
        for (row, _) in writer.scan(Family::Meta, &start, Some(&end)) {
            if keys.len() == REVOKE_PAGE_KEYS || bytes >= REVOKE_PAGE_BYTES {
                from = Some(row);
                break;
            }
            bytes += row.len();
            keys.push(row.slice(layout::LEASE_KEY_PREFIX_BYTES..));
        }
        let order = if mutants::is("unordered-apply") {
            mutants::draw() % keys.len().max(1)
        } else {
            0
        };
        for key in keys[order..].iter().chain(&keys[..order]) {
            let record = history::latest(&*writer, key)
                .unwrap_or_else(|| panic!("the key {key:?} is attached to lease {id}, but does not exist"));
            writer.delete(key, &record);
        }
    }
}

fn alarm<E: Engine>(writer: &mut Writer<'_, E>, request: &AlarmRequest) -> AlarmResponse {
    let alarm = (request.alarm, request.member_id);
    let row = layout::alarm(request.alarm, request.member_id);
    let answered = match request.action() {
        AlarmAction::Activate if request.alarm != AlarmType::None as i32 => {
            if writer.registry.alarms.insert(alarm) {
                set_hashed(writer, row, Bytes::new());
            }
            true
        }
        AlarmAction::Deactivate if writer.registry.alarms.remove(&alarm) => {
            remove_hashed(writer, row, &[]);
            true
        }
        _ => false,
    };
    let member = AlarmMember {
        member_id: request.member_id,
        alarm: request.alarm,
    };
    AlarmResponse {
        header: header(writer.revision()),
        alarms: answered.then_some(member).into_iter().collect(),
    }
}

pub(crate) fn set_hashed<E: Engine>(writer: &mut Writer<'_, E>, key: Bytes, row: Bytes) {
    writer.state.other_hash = writer.state.other_hash.wrapping_add(row_hash(&key, &row));
    writer.set_rest(key, Some(row));
}

pub(crate) fn remove_hashed<E: Engine>(writer: &mut Writer<'_, E>, key: Bytes, row: &[u8]) {
    writer.state.other_hash = writer.state.other_hash.wrapping_sub(row_hash(&key, row));
    writer.set_rest(key, None);
}
