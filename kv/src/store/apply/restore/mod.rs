//! Applies the steps that restore a backup into a running cluster. Members, zones, users and moved prefixes stay.
//!
//! ```text
//!          prepare, stage          close            commit              swap, repeatedly; finish
//!   open  --------------->  open  ------>  CLOSED  ------->  SWAPPING  ------------------------->  open    (`staged`)
//!
//!          close            clear              clear, repeatedly            load, users; open
//!   open  ------>  CLOSED  ------>  CLEARING  ------------------>  LOADING  ----------------->  open       (`direct`)
//!
//!             prepare, stage             commit_refill            swap, repeatedly; finish
//!   standby  --------------->  standby  -------------->  SWAPPING  ------------------------>  standby       (`refill`)
//! ```
//! | phase | writes | reads | watches | renewals | `abandon` reopens it |
//! |---|---|---|---|---|---|
//! | CLOSED | refused | served | stay | served | yes |
//! | SWAPPING, CLEARING, LOADING | refused | refused | wait, and then end as compacted | served, unless the lease was ended | no |
//!
//! A new restore replaces an unfinished one, whose steps are refused from then on. If that one had begun to clear the
//! state, the new one starts in CLEARING, and cannot be abandoned either. Nothing replaces one that is SWAPPING.

mod chunks;
mod direct;
mod refill;
mod refusals;
mod staged;

use bytes::Bytes;
use prost::Message;
use proto::{
    Error, Prefixes, STAGED_RESTORES_FROM,
    node::{
        Command, Place, Restore, RestoreClose, RestoreRecord, RestoreStep, RestoredBackup, Standby, restore::Phase,
        restore_step::Step,
    },
};

pub use self::refusals::RESTORE_ENDED;
use self::refusals::{BUSY, OUT_OF_ORDER, TEXT_BYTES_MAX, TEXT_TOO_LONG, check_restorable};
pub(crate) use self::{direct::record_of, staged::FINAL_RAISE};
use super::{members, response::Response, users};
use crate::{auth::Principal, engine::Engine, read::leases::LeaseChange, store::writer::Writer};

/// Maximum size of a standby's prefixes and of its source's endpoints.
const STANDBY_BYTES_MAX: usize = 64 << 10;
/// Number of restores that the cluster keeps a record of.
const RECORDS_MAX: usize = 10;

const NOT_EMPTY: Error =
    Error::FailedPrecondition("dipper: this cluster has been written to, so it cannot become a standby");

/// Applies one step.
pub(super) fn apply<E: Engine>(
    writer: &mut Writer<'_, E>,
    request: &RestoreStep,
    command: &Command,
    changes: &mut Vec<LeaseChange>,
) -> Result<Response, Error> {
    let Some(step) = request.step.as_ref().filter(|_| request.id != 0) else {
        return Err(Error::InvalidArgument(
            "dipper: the request names no restore or no step",
        ));
    };
    if request.is_staged() && writer.registry.membership.version < STAGED_RESTORES_FROM {
        return Err(Error::NotCapable);
    }
    let id = request.id;
    let mut restore = writer.registry.membership.restore.clone().unwrap_or_default();
    let mut next_key = Bytes::new();
    // An entry must end between the discarding of the history and the first load: see `Store::apply_batch`.
    let may_load = restore.phase() == Phase::Loading && writer.state.applied.index >= restore.cleared_index;
    match (step, restore.phase()) {
        (Step::Prepare(request), _) if id != restore.id => staged::prepare(writer, id, *request)?,
        (Step::Stage(request), _) if id != restore.id => staged::stage(writer, id, request)?,
        (Step::Abandon(_), _) if id != restore.id && staged::is_staging(writer, id) => staged::end(writer, id),
        (Step::Close(close), _) if id != restore.id => restore = begin(writer, id, close)?,
        (Step::CommitRefill(request), _) if id != restore.id => {
            restore = begin(writer, id, &request.close.clone().unwrap_or_default())?;
            refill::commit(writer, &mut restore, request)?;
        }
        _ if id != restore.id => return Err(RESTORE_ENDED),
        (Step::Abandon(_), Phase::Closed | Phase::Abandoned) => {
            restore.set_phase(Phase::Abandoned);
            staged::end(writer, id);
        }
        (Step::Abandon(_), _) => {
            return Err(Error::FailedPrecondition(
                "dipper: this restore cannot be abandoned, because it has begun to delete the old keys",
            ));
        }
        (_, Phase::Abandoned) => return Err(RESTORE_ENDED),
        (Step::Swap(_), Phase::Swapping) if restore.standby.is_some() => refill::swap(writer, &restore, changes),
        (Step::Finish(_), Phase::Swapping) if restore.standby.is_some() => {
            refill::finish(writer, &restore, changes)?;
            finish(writer, &mut restore);
        }
        (Step::Swap(_), Phase::Swapping) => staged::swap(writer, changes),
        (Step::Finish(_), Phase::Swapping) => {
            staged::finish(writer)?;
            finish(writer, &mut restore);
        }
        // The step is a repetition.
        (_, Phase::Finished | Phase::Swapping) | (Step::Clear(_), Phase::Loading) => {}
        (Step::Close(_), _) => restore.heartbeats += 1,
        (Step::Stage(request), Phase::Closed) => staged::stage(writer, id, request)?,
        (Step::Commit(request), Phase::Closed) => {
            staged::commit(writer, &mut restore, request, &Principal::of(command))?;
            add_record(writer, &restore, request.backup, command);
        }
        (Step::Clear(request), _) => next_key = direct::clear(writer, &mut restore, request)?,
        (Step::Load(request), _) if may_load => direct::load(writer, &restore, request, changes)?,
        (Step::Users(request), _) if may_load => users::replace(writer, request, &Principal::of(command))?,
        (Step::Open(request), _) if may_load => {
            direct::open(writer, &restore, request, changes)?;
            add_record(writer, &restore, request.backup, command);
            finish(writer, &mut restore);
        }
        _ => return Err(OUT_OF_ORDER),
    }
    if id == restore.id {
        members::set_restore(writer, &restore);
    }
    Ok(Response::RestoreStep {
        revision: writer.revision(),
        restore: Box::new(restore),
        next_key,
        keys: writer.state.keys_total as u64,
    })
}

/// Records a restore that can no longer fail. A fill is not recorded.
fn add_record<E: Engine>(
    writer: &mut Writer<'_, E>,
    restore: &Restore,
    backup: Option<RestoredBackup>,
    command: &Command,
) {
    if restore.standby.is_some() || writer.registry.membership.version < STAGED_RESTORES_FROM {
        return;
    }
    let record = RestoreRecord {
        id: restore.id,
        replaced_revision: restore.closed_at.unwrap_or_default().revision,
        revision: 0,
        time_ms: 0,
        backup,
        user: Bytes::copy_from_slice(&command.user),
        client: Bytes::copy_from_slice(&command.client),
        source: restore.source.clone(),
        way_back: restore.way_back.clone(),
    };
    members::change(writer, |membership| {
        if membership.restores.len() == RECORDS_MAX {
            membership.restores.remove(0);
        }
        membership.restores.push(record);
    });
}

/// Opens the cluster, and completes the record of `restore` if it has one.
fn finish<E: Engine>(writer: &mut Writer<'_, E>, restore: &mut Restore) {
    restore.set_phase(Phase::Finished);
    let revision = writer.revision();
    let time_ms = writer.time_ms;
    members::change(writer, |membership| {
        if let Some(record) = membership.restores.last_mut().filter(|record| record.id == restore.id) {
            record.revision = revision;
            record.time_ms = time_ms;
        }
    });
}

/// Returns the record of a new restore.
fn begin<E: Engine>(writer: &Writer<'_, E>, id: u64, request: &RestoreClose) -> Result<Restore, Error> {
    let membership = &writer.registry.membership;
    let previous = membership.restore.clone().unwrap_or_default();
    if request.previous_id != previous.id || (request.is_staged && !staged::is_staging(writer, id)) {
        return Err(RESTORE_ENDED);
    }
    if membership.is_swapping() {
        return Err(BUSY);
    }
    if request.standby.is_none() {
        check_restorable(writer)?;
    } else if !membership.follows && !is_unwritten(writer) {
        return Err(NOT_EMPTY);
    }
    if request.source.len() > TEXT_BYTES_MAX || request.standby.as_ref().is_some_and(is_too_long) {
        return Err(TEXT_TOO_LONG);
    }
    let mut restore = Restore {
        id,
        timeout_ms: request.timeout_ms,
        source: request.source.clone(),
        takes_users: request.takes_users,
        standby: request.standby.as_ref().map(normalized),
        closed_at: Some(Place {
            revision: writer.revision(),
            index: writer.state.applied.index + 1,
        }),
        ..Restore::default()
    };
    if membership.is_cleared() {
        restore.set_phase(Phase::Clearing);
        restore.closed_at = previous.closed_at;
        restore.way_back = previous.way_back;
    }
    Ok(restore)
}

fn is_unwritten<E: Engine>(writer: &Writer<'_, E>) -> bool {
    writer.revision() <= 1 && writer.registry.leases.is_empty()
}

fn is_too_long(standby: &Standby) -> bool {
    standby.encoded_len() > STANDBY_BYTES_MAX
}

/// Returns `standby` with sorted and disjoint prefixes, which do not keep the log entry in memory.
fn normalized(standby: &Standby) -> Standby {
    let prefixes = Prefixes::new(standby.prefixes.iter().map(|prefix| Bytes::copy_from_slice(prefix)));
    Standby {
        prefixes: prefixes.as_slice().to_vec(),
        ..standby.clone()
    }
}
