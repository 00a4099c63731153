//! Applies the steps that restore a backup into a running cluster. Members, zones, users and moved prefixes stay.
//!
//! ```text
//!          close            clear              clear, repeatedly            load, users            open
//!   open  ------>  CLOSED  ------>  CLEARING  ------------------>  LOADING  ----------->  LOADING  ---->  open
//!         <------
//!         abandon
//! ```
//! | phase | writes | reads | watches | renewals |
//! |---|---|---|---|---|
//! | CLOSED | refused | served | stay | served |
//! | CLEARING, LOADING | refused | refused | end as compacted | served, unless `load` has ended the lease |
//!
//! The first `clear` raises the revision and discards all history. Keys are then removed and inserted without events,
//! and no client can read before `open`. That revision therefore only ever names the whole restored state.
//!
//! A new restore replaces an unfinished one, whose steps are refused from then on. If that one had begun to clear the
//! state, the new one starts in CLEARING, and cannot be abandoned either.
//!
//! A *fill* is a restore that makes the cluster a standby, from its first `clear` on. It continues at the source's own
//! revision, so it also loads the events of that revision, at which a watch may start. `open` sets the source's users.

use bytes::Bytes;
use prost::Message;
use proto::{
    Error, Prefixes, Reason,
    node::{
        ChangeAuth, Custody, Place, Restore, RestoreClear, RestoreClose, RestoreLoad, RestoreOpen, RestoreStep,
        RestoredKey, Standby, change_auth::Change, restore::Phase, restore_step::Step,
    },
};

use super::{follow, members, moves, response::Response, transfers, users};
use crate::{
    auth::Principal,
    engine::{Engine, Family, Row, Rows},
    format::{
        layout,
        record::{Record, RecordRef, Revision},
        state::REVISION_MAX,
    },
    options::Portion,
    read::{leases::LeaseChange, view::READ_ONLY},
    store::writer::Writer,
};

/// The keys and the bytes of keys and values that one `clear` removes. All members must remove the same keys, so this
/// is part of the data format.
const CLEARED: Portion = Portion {
    rows: 8192,
    bytes: 16 << 20,
};
/// Maximum length of each text for operators.
const TEXT_BYTES_MAX: usize = 4096;
/// Maximum size of a standby's prefixes and of its source's endpoints.
const STANDBY_BYTES_MAX: usize = 64 << 10;

/// The error for a step of a restore that is not the latest one, or that was abandoned.
pub const RESTORE_ENDED: Error = Reason::RestoreEnded.error();
const OUT_OF_ORDER: Error = Error::FailedPrecondition("dipper: this step does not fit the phase of the restore");
const NOT_EMPTY: Error =
    Error::FailedPrecondition("dipper: this cluster has been written to, so it cannot become a standby");
const TEXT_TOO_LONG: Error = Error::InvalidArgument("dipper: the description of a restore has more than 4,096 bytes");

/// Applies one step.
pub(super) fn apply<E: Engine>(
    writer: &mut Writer<'_, E>,
    request: &RestoreStep,
    principal: &Principal,
    changes: &mut Vec<LeaseChange>,
) -> Result<Response, Error> {
    let Some(step) = request.step.as_ref().filter(|_| request.id != 0) else {
        return Err(Error::InvalidArgument(
            "dipper: the request names no restore or no step",
        ));
    };
    let mut restore = writer.registry.membership.restore.clone().unwrap_or_default();
    let mut next_key = Bytes::new();
    // An entry must end between the discarding of the history and the first load: see `Store::apply_batch`.
    let may_load = restore.phase() == Phase::Loading && writer.state.applied.index >= restore.cleared_index;
    match (step, restore.phase()) {
        (Step::Close(close), _) if request.id != restore.id => restore = begin(writer, request.id, close)?,
        _ if request.id != restore.id => return Err(RESTORE_ENDED),
        (Step::Abandon(_), Phase::Closed | Phase::Abandoned) => restore.set_phase(Phase::Abandoned),
        (Step::Abandon(_), _) => {
            return Err(Error::FailedPrecondition(
                "dipper: this restore cannot be abandoned, because it has begun to delete the old keys",
            ));
        }
        (_, Phase::Abandoned) => return Err(RESTORE_ENDED),
        // The step is a repetition.
        (_, Phase::Finished) | (Step::Clear(_), Phase::Loading) => {}
        (Step::Close(_), _) => restore.heartbeats += 1,
        (Step::Clear(request), _) => next_key = clear(writer, &mut restore, request)?,
        _ if !may_load => return Err(OUT_OF_ORDER),
        (Step::Load(request), _) => load(writer, &restore, request, changes)?,
        (Step::Users(request), _) => users::replace(writer, request, principal)?,
        (Step::Open(request), _) => {
            open(writer, &restore, request, changes)?;
            restore.set_phase(Phase::Finished);
        }
    }
    members::set_restore(writer, &restore);
    Ok(Response::RestoreStep {
        revision: writer.revision(),
        restore: Box::new(restore),
        next_key,
        keys: writer.state.keys_total as u64,
    })
}

/// Returns the record of a new restore.
fn begin<E: Engine>(writer: &Writer<'_, E>, id: u64, request: &RestoreClose) -> Result<Restore, Error> {
    let membership = &writer.registry.membership;
    let previous = membership.restore.clone().unwrap_or_default();
    if request.previous_id != previous.id {
        return Err(RESTORE_ENDED);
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
    if membership.recorded_custody().is_partial() {
        restore.set_phase(Phase::Clearing);
        restore.closed_at = previous.closed_at;
        restore.way_back = previous.way_back;
    }
    Ok(restore)
}

/// Fails if a backup must not replace the state. It may replace an unfinished fill, whose source may be lost.
fn check_restorable<E: Engine>(writer: &Writer<'_, E>) -> Result<(), Error> {
    let membership = &writer.registry.membership;
    if matches!(membership.recorded_custody(), Custody::Standby | Custody::ClosedForFill) {
        return Err(READ_ONLY);
    }
    if writer
        .registry
        .moved
        .table()
        .moves
        .iter()
        .any(|moved| !moved.is_finished)
    {
        return Err(Error::FailedPrecondition(
            "dipper: a move of prefixes is unfinished. Finish or abandon it first; `dipperctl doctor` has the commands",
        ));
    }
    Ok(())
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

/// Removes the next keys, and returns the key at which to continue.
fn clear<E: Engine>(writer: &mut Writer<'_, E>, restore: &mut Restore, request: &RestoreClear) -> Result<Bytes, Error> {
    if restore.cleared_index == 0 {
        // A fill may keep a revision at which no client has read a key.
        let is_unread = restore.phase() == Phase::Clearing || writer.revision() <= 1;
        let lowest = writer.revision() + i64::from(restore.standby.is_none() || !is_unread);
        if !(lowest..=REVISION_MAX).contains(&request.revision) {
            return Err(Error::InvalidArgument(
                "dipper: a restore must continue above the cluster's revision",
            ));
        }
        if request.way_back.len() > TEXT_BYTES_MAX {
            return Err(TEXT_TOO_LONG);
        }
        if restore.phase() == Phase::Closed {
            restore.way_back.clone_from(&request.way_back);
        }
        restore.set_phase(Phase::Clearing);
        restore.cleared_index = writer.state.applied.index + 1;
        if request.revision > writer.revision() {
            writer.raise_to(request.revision);
        }
        transfers::forget_receipts(writer);
        match &restore.standby {
            Some(standby) => members::begin_following(writer, &standby.prefixes),
            None => members::end_following(writer),
        }
    }
    let mut left = CLEARED;
    let fits = |(key, row): &Row| left.take(key.len() + RecordRef::read(row).value.len());
    let rows: Vec<Row> = writer
        .scan(Family::Cur, &request.from_key, None)
        .take_while(fits)
        .collect();
    for (key, row) in &rows {
        writer.remove_record(key, row);
    }
    // Only an unfinished fill can have left events at this revision.
    let current = layout::revision_key(writer.revision());
    let events = writer.scan(Family::Ev, &current, None).map(|(at, _)| at);
    let events: Vec<Bytes> = events.take(CLEARED.rows).collect();
    for at in &events {
        writer.remove_event(at);
    }
    if writer.state.keys_total == 0 && events.len() < CLEARED.rows {
        restore.set_phase(Phase::Loading);
    }
    // After the last key, the next step starts over, in case `from_key` has skipped some.
    Ok(rows
        .last()
        .map_or_else(Bytes::new, |(key, _)| Bytes::copy_from_slice(key)))
}

fn load<E: Engine>(
    writer: &mut Writer<'_, E>,
    restore: &Restore,
    request: &RestoreLoad,
    changes: &mut Vec<LeaseChange>,
) -> Result<(), Error> {
    // A record at the current revision needs an event, which only a fill writes.
    let is_fill = restore.standby.is_some();
    let earlier = 0..writer.revision() + i64::from(is_fill);
    let is_valid = |key: &RestoredKey| {
        let has_revisions = earlier.contains(&key.create_revision) && earlier.contains(&key.mod_revision);
        !key.key.is_empty() && has_revisions && key.mod_position >= 0 && key.version > 0
    };
    let is_valid_delete = |key: &RestoredKey| is_fill && !key.key.is_empty() && key.mod_position >= 0;
    let has_valid_keys = request.keys.iter().all(is_valid) && request.deleted.iter().all(is_valid_delete);
    if !has_valid_keys || request.leases.iter().any(|lease| lease.id == 0) {
        return Err(Error::InvalidArgument(
            "dipper: a restored key or lease is malformed, or newer than the cluster's revision",
        ));
    }
    for lease in &request.leases {
        follow::set_lease(writer, lease.id, lease.ttl, changes);
    }
    for key in &request.keys {
        if writer.header(&key.key).is_none() {
            let record = record_of(key);
            writer.insert_record(&key.key, &record);
            if key.mod_revision == writer.revision() {
                writer.insert_event(key.mod_position, &key.key, Some(&record));
            }
        }
    }
    for key in &request.deleted {
        writer.insert_event(key.mod_position, &key.key, None);
    }
    Ok(())
}

/// Returns the record of a restored key.
pub(crate) fn record_of(key: &RestoredKey) -> Record {
    Record {
        create_revision: key.create_revision,
        modified: Revision {
            main: key.mod_revision,
            sub: key.mod_position,
        },
        version: key.version,
        lease: key.lease,
        value: key.value.clone(),
    }
}

fn open<E: Engine>(
    writer: &mut Writer<'_, E>,
    restore: &Restore,
    request: &RestoreOpen,
    changes: &mut Vec<LeaseChange>,
) -> Result<(), Error> {
    let is_complete = writer.state.keys_total == request.keys
        && writer.state.rows_hash == request.rows_hash
        && writer.registry.leases.len() as u64 == request.leases;
    if !is_complete {
        return Err(Error::FailedPrecondition(
            "dipper: the loaded keys or leases differ from the backup's, so the cluster stays closed. Restore it again",
        ));
    }
    if restore.standby.is_some() {
        let copy = request.users.as_ref();
        users::copy(
            writer,
            copy.ok_or(Error::InvalidArgument("dipper: a fill must set the users"))?,
        )?;
        moves::set_table(writer, &request.moves.clone().unwrap_or_default(), changes);
        follow::set_place(writer, request.place.unwrap_or_default());
        return Ok(());
    }
    if let Some(enable) = &request.enable_auth {
        let change = Some(Change::Enable(enable.clone()));
        users::change(writer, &ChangeAuth { change })?;
    }
    users::raise(writer);
    if let Some(table) = request.moves.as_ref().filter(|_| !writer.registry.moved.is_used()) {
        moves::set_table(writer, table, changes);
    }
    Ok(())
}
