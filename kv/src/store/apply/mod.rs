//! Applies commands. The result is a pure function of the state and the log entry: anything that depends on a clock or
//! on randomness is decided before the command is proposed.
//!
//! A command yields a response or an error for the client. Either way it counts as applied, identically on every
//! member. See `store` for batching and publishing, and `writer` for the rows.
//!
//! This file dispatches commands, and applies those for compactions, leases and alarms.
//!
//! | module | role |
//! |---|---|
//! | `check` | stateless request validation |
//! | `txn` | puts, deletes and transactions |
//! | `compare` | evaluates a transaction's compares |
//! | `members` | membership changes |
//! | `follow` | replays the changes of another cluster |
//! | `budget` | limits the memory of a response |
//! | `tally` | counts applied commands for metrics |

pub(crate) mod budget;
pub(crate) mod check;
mod compare;
pub(crate) mod follow;
pub(crate) mod members;
pub(crate) mod tally;
pub(crate) mod txn;

use self::budget::Budget;
use crate::{
    auth::{self, KeyRanges, Principal},
    engine::{Engine, Family, Rows},
    format::{layout, record::row_hash, state::header},
    history, mutants,
    store::{
        integrity,
        writer::{PrefetchKey, Writer},
    },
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

/// Maximum number of a lease's keys that are read at a time during a revoke.
const REVOKE_PAGE_KEYS: usize = 4096;
/// Maximum total size of the keys that a lease revoke reads at a time. The last key read may exceed the limit.
const REVOKE_PAGE_BYTES: usize = 4 << 20;

/// The response to a command. Its header contains only the revision; the member fills in the other fields.
#[derive(Clone, Debug, PartialEq)]
pub enum Response {
    /// The response to a put.
    Put(PutResponse),
    /// The response to a delete.
    DeleteRange(DeleteRangeResponse),
    /// The response to a transaction.
    Txn(TxnResponse),
    /// The response to a compaction.
    Compact(CompactionResponse),
    /// The response to a lease grant.
    LeaseGrant(LeaseGrantResponse),
    /// The response to a lease revoke.
    LeaseRevoke(LeaseRevokeResponse),
    /// The IDs of the leases that an expiry command revoked.
    LeaseExpire(Vec<i64>),
    /// The response to an alarm request.
    Alarm(AlarmResponse),
    /// A member published its name and client URLs.
    PublishMember,
    /// The leader raised the cluster version.
    RaiseVersion,
    /// A member was added, removed, promoted, updated or marked as draining.
    ChangeMembers,
    /// Users or roles changed, or authentication was enabled or disabled.
    ChangeAuth(Option<ResponseHeader>),
    /// Changes from the followed cluster were applied. Contains this cluster's new revision and the position reached in
    /// the followed cluster's archive.
    Follow(i64, Place),
}

/// A lease change that the lease expiry timer must know about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseChange {
    /// A lease was granted.
    Granted {
        /// The lease ID.
        id: i64,
        /// The TTL in seconds.
        ttl: i64,
    },
    /// A lease was revoked or expired.
    Revoked {
        /// The lease ID.
        id: i64,
    },
}

/// Applies one command from an entry of `term`. `budget` limits the key-value pairs in the response.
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
        Op::LabelMember(request) => members::label(writer, request),
        Op::ChangeZones(request) => members::change_zones(writer, request),
        Op::ChangeAuth(request) => auth::change(writer, request),
        Op::Follow(request) => follow::apply(writer, request, changes),
    };
    writer.end_request();
    response
}

/// Adds the keys that a command is expected to read to `keys`, for prefetching.
pub(crate) fn prefetch_keys(command: &Command, keys: &mut Vec<PrefetchKey>) {
    match &command.op {
        Some(Op::Put(put)) => keys.push(prefetch_for_put(put)),
        Some(Op::DeleteRange(delete)) => keys.extend(prefetch_for_delete(delete)),
        Some(Op::Txn(txn)) => {
            let compared = txn.compare.iter().filter(|compare| compare.range_end.is_empty());
            keys.extend(compared.map(|compare| PrefetchKey {
                key: compare.key.clone(),
                value: compare.target == CompareTarget::Value as i32,
            }));
            let ops = txn.success.iter().chain(&txn.failure);
            keys.extend(ops.filter_map(|op| match &op.request {
                Some(Request::RequestPut(put)) => Some(prefetch_for_put(put)),
                Some(Request::RequestDeleteRange(delete)) => prefetch_for_delete(delete),
                _ => None,
            }));
        }
        Some(Op::Follow(follow)) => {
            let events = follow.entries.iter().flat_map(|entry| &entry.events);
            keys.extend(events.map(|event| PrefetchKey {
                key: event.key.clone(),
                value: event.is_delete,
            }));
        }
        _ => {}
    }
}

fn prefetch_for_put(put: &PutRequest) -> PrefetchKey {
    PrefetchKey {
        key: put.key.clone(),
        value: txn::reads_value(put),
    }
}

fn prefetch_for_delete(delete: &DeleteRangeRequest) -> Option<PrefetchKey> {
    delete.range_end.is_empty().then(|| PrefetchKey {
        key: delete.key.clone(),
        value: true,
    })
}

/// Returns an error if an active alarm forbids the command. A NOSPACE alarm forbids commands that grow the store.
/// CORRUPT alarms forbid all key operations once they stop the whole cluster (see `integrity::stops_cluster`).
fn refuse_if_alarmed<E: Engine>(writer: &Writer<'_, E>, command: &Command) -> Result<(), Error> {
    let registry = &writer.registry;
    let is_full = registry.has_alarm(AlarmType::Nospace);
    let is_corrupt = integrity::stops_cluster(registry.alarms.iter().copied(), &registry.membership);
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

/// Compacts the history below the requested revision. Space is freed later: the next flush drops the files with
/// compacted events, and each following batch deletes some of the obsolete tombstones.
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

/// Revokes expired leases, each in its own revision.
///
/// The command is ignored if the term in which it was proposed differs from the term of its log entry, because a
/// deposed leader does not know which leases its successor renewed. Leases never expire in a cluster that follows
/// another one.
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

/// Deletes a lease and its keys. Returns whether the lease existed.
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
        writer.prefetch_for_delete(&keys);
        for key in keys[order..].iter().chain(&keys[..order]) {
            let existed = writer.delete_key(key);
            assert!(existed, "the key {key:?} is attached to lease {id}, but does not exist");
        }
    }
}

fn alarm<E: Engine>(writer: &mut Writer<'_, E>, request: &AlarmRequest) -> AlarmResponse {
    let alarm = (request.alarm, request.member_id);
    let row = layout::alarm(request.alarm, request.member_id);
    let is_reported = match request.action() {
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
        alarms: is_reported.then_some(member).into_iter().collect(),
    }
}

pub(crate) fn set_hashed<E: Engine>(writer: &mut Writer<'_, E>, key: Bytes, row: Bytes) {
    writer.state.other_hash = writer.state.other_hash.wrapping_add(row_hash(&key, &row));
    writer.set_with_state(key, Some(row));
}

pub(crate) fn remove_hashed<E: Engine>(writer: &mut Writer<'_, E>, key: Bytes, row: &[u8]) {
    writer.state.other_hash = writer.state.other_hash.wrapping_sub(row_hash(&key, row));
    writer.set_with_state(key, None);
}
