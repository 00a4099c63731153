//! Applies commands. The result is a pure function of the state and the log entry: anything that depends on a clock or
//! on randomness is decided before the command is proposed.
//!
//! A command yields a response or an error for the client. Either way it counts as applied, identically on every
//! member. See `store` for batching and publishing, and `writer` for the rows.
//!
//! This file dispatches commands, and applies compactions.
//!
//! | module | role |
//! |---|---|
//! | `response` | the results of a command |
//! | `txn` | puts, deletes and transactions |
//! | `compare` | evaluates a transaction's compares |
//! | `leases` | lease grants, revokes, expiry and checkpoints |
//! | `alarms` | raises and clears alarms |
//! | `users` | changes to users and roles |
//! | `members` | membership changes |
//! | `follow` | replays the changes of another cluster |
//! | `moves` | moves key prefixes to another cluster |
//! | `arrival` | copies key prefixes into a cluster that is in use |
//! | `transfers` | records where keys have gone, and where they came from |
//! | `raise` | raises the revision after writes were lost |
//! | `restore` | restores a backup into the running cluster |
//! | `budget` | limits the memory of a response |
//! | `tally` | counts applied commands for metrics |

pub(crate) mod alarms;
mod arrival;
pub(crate) mod budget;
mod compare;
pub(crate) mod follow;
mod leases;
pub(crate) mod members;
pub(crate) mod moves;
mod raise;
pub(crate) mod response;
pub(crate) mod restore;
pub(crate) mod tally;
mod transfers;
mod txn;
mod users;

use self::{budget::Budget, response::Response};
use crate::{
    auth::{self, KeyRanges, Principal},
    check,
    engine::Engine,
    format::state::header,
    history, integrity,
    read::{
        leases::LeaseChange,
        view::{CLOSED_FOR_RESTORE, READ_ONLY},
    },
    store::writer::{PrefetchKey, Writer},
};
use proto::{
    Error, Subject, TRANSFERS_FROM,
    etcdserverpb::{
        AlarmType, CompactionRequest, CompactionResponse, DeleteRangeRequest, PutRequest, PutResponse,
        compare::CompareTarget, request_op::Request,
    },
    node::{Command, MoveStep, RestoreStep, command::Op, move_step::Step, restore_step},
};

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
    let changes_keys = op.row().subject == Subject::Keys && !matches!(op, Op::RestoreStep(_));
    let custody = writer.registry.membership.recorded_custody();
    if changes_keys && custody.is_being_replaced() {
        return Err(CLOSED_FOR_RESTORE);
    }
    if custody.is_standby() && op.row().is_write_of_clients() {
        return Err(READ_ONLY);
    }
    let version = writer.registry.membership.version;
    writer.registry.moved.check_command(&*writer, op, version)?;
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
        Op::LeaseGrant(request) => leases::grant(writer, request, changes).map(Response::LeaseGrant),
        Op::LeaseRevoke(request) => leases::revoke(writer, *request, changes).map(Response::LeaseRevoke),
        Op::LeaseExpire(request) => Ok(Response::LeaseExpire(leases::expire(writer, term, request, changes))),
        Op::CheckpointLeases(request) => {
            leases::checkpoint(writer, request, changes);
            Ok(Response::CheckpointLeases)
        }
        Op::Alarm(request) => Ok(Response::Alarm(alarms::apply(writer, request))),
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
        Op::ChangeAuth(request) => users::change(writer, request),
        Op::Follow(request) => follow::apply(writer, request, changes),
        Op::MoveStep(request) => match request.step {
            Some(Step::ExtendHistory(request)) => follow::extend_history(writer, request),
            _ if custody.is_standby() => Err(READ_ONLY),
            _ if request.needs_transfers() && version < TRANSFERS_FROM => Err(Error::NotCapable),
            Some(Step::Announce(ref departure)) => transfers::announce(writer, departure),
            Some(Step::EndLeaseGrace(_)) => Ok(transfers::end_lease_grace(writer)),
            _ if request.is_of_arrival() => arrival::apply(writer, request, changes),
            _ => moves::apply(writer, request, changes),
        },
        Op::RaiseRevision(request) => raise::apply(writer, request, &Principal::of(command), changes),
        Op::RestoreStep(request) => restore::apply(writer, request, command, changes),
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
        Some(Op::RestoreStep(RestoreStep {
            step: Some(restore_step::Step::Load(load)),
            ..
        })) => keys.extend(load.keys.iter().map(|restored| PrefetchKey {
            key: restored.key.clone(),
            value: false,
        })),
        Some(Op::MoveStep(MoveStep {
            step: Some(Step::Load(load)),
        })) => {
            let pairs = load.changes.iter().filter_map(|change| change.kv.as_ref());
            keys.extend(pairs.map(|pair| PrefetchKey {
                key: pair.key.clone(),
                value: false,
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
