//! Applies the steps by which key prefixes move to another cluster. `moved` refuses their keys afterwards.
//!
//! ```text
//!            close              confirm                finish              remove_copy, repeatedly
//!   served  ------->  closed  ---------->  confirmed  -------->  finished  ------------------------->  removed
//!           <-------                           |                    |
//!            abandon                           | force_abandon      |
//!           <----------------------------------+--------------------+
//! ```
//! `dipperctl` opens the destination only after `confirm`. The source's log orders `confirm` and `abandon`, and only the
//! first succeeds, so concurrent commands and delayed requests cannot leave the keys writable in both clusters.
//! `finish` records that the destination is open, which the source cannot see. Only the alert and doctor depend on it.
//! The leader abandons a move that is not confirmed within its timeout.
//!
//! The leases of closed keys stay stored, but the lease timer is told that they have ended. They therefore neither
//! expire nor renew: a client that was not redirected must not believe that it still holds a lock.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use prost::Message;
use proto::{
    ARRIVALS_FROM, Error, LEAVES_OUT_FROM, Prefixes, Reason,
    node::{ArrivedPrefix, MoveStep, PrefixMove, PrefixMoves, move_step::Step},
};

use super::{
    leases::{end_lease, forget_start},
    response::Response,
};
use crate::{
    engine::{Engine, Family, Rows},
    format::{layout, record::RecordRef},
    moved::{LeaseSides, Moved, leases_within, next_of_copy},
    read::leases::LeaseChange,
    store::writer::Writer,
};

/// Maximum length of the endpoints that errors name.
const DESTINATION_BYTES_MAX: usize = 1024;

/// The error for a step of a move that is not in the table.
pub const NOT_CLOSED: Error = Reason::MoveNotFound.error();

/// Applies one of the source's steps of a move.
pub(super) fn apply<E: Engine>(
    writer: &mut Writer<'_, E>,
    request: &MoveStep,
    changes: &mut Vec<LeaseChange>,
) -> Result<Response, Error> {
    let mut table = writer.registry.moved.table().clone();
    let keys_before = writer.state.keys_total;
    match &request.step {
        None
        | Some(
            Step::ExtendHistory(_)
            | Step::Expect(_)
            | Step::Load(_)
            | Step::Open(_)
            | Step::Announce(_)
            | Step::Receive(_)
            | Step::EndLeaseGrace(_),
        ) => {
            return Err(Error::InvalidArgument(
                "dipper: the request names no step for the source of a move",
            ));
        }
        Some(Step::Close(wanted)) => close(writer, &mut table, wanted, changes)?,
        Some(Step::Confirm(wanted)) => confirm(writer, find(&mut table, wanted).ok_or(NOT_CLOSED)?),
        Some(Step::Finish(wanted)) => finish(find(&mut table, wanted).ok_or(NOT_CLOSED)?)?,
        Some(Step::Abandon(wanted)) => {
            if find(&mut table, wanted).is_some_and(|found| found.is_confirmed) {
                return Err(Error::FailedPrecondition(
                    "dipper: this move is confirmed, so its destination may accept writes",
                ));
            }
            abandon(writer, &mut table, wanted, changes)?;
        }
        Some(Step::ForceAbandon(wanted)) => abandon(writer, &mut table, wanted, changes)?,
        Some(Step::RemoveCopy(wanted)) => remove(writer, &mut table, wanted, changes)?,
    }
    store_table(writer, &table);
    Ok(Response::MoveStep {
        table,
        removed_keys: keys_before - writer.state.keys_total,
    })
}

/// Abandons a move even if it is confirmed. Returns whether it still existed.
pub(super) fn take_back<E: Engine>(
    writer: &mut Writer<'_, E>,
    wanted: &PrefixMove,
    changes: &mut Vec<LeaseChange>,
) -> Result<bool, Error> {
    let mut table = writer.registry.moved.table().clone();
    if find(&mut table, wanted).is_none() {
        return Ok(false);
    }
    abandon(writer, &mut table, wanted, changes)?;
    store_table(writer, &table);
    Ok(true)
}

/// Stores the `table` of a replayed change, and tells the lease timer which leases have left or returned.
pub(super) fn set_table<E: Engine>(writer: &mut Writer<'_, E>, table: &PrefixMoves, changes: &mut Vec<LeaseChange>) {
    let old = Arc::clone(&writer.registry.moved);
    for dropped in missing_from(table, old.table()) {
        restart_leases(writer, dropped, changes);
    }
    for added in missing_from(old.table(), table) {
        let leases = leases_within(writer, &Prefixes::from(&added.prefixes[..]));
        stop_leases(writer, &leases, changes);
    }
    store_table(writer, table);
}

pub(super) fn store_table<E: Engine>(writer: &mut Writer<'_, E>, table: &PrefixMoves) {
    let old = Arc::clone(&writer.registry.moved);
    if old.table() == table {
        return;
    }
    let key = Bytes::from_static(layout::MOVES);
    if old.is_used() {
        writer.remove_hashed(key.clone(), &old.table().encode_to_vec());
    }
    writer.registry.moved = Arc::new(Moved::new(table.clone()));
    if writer.registry.moved.is_used() {
        writer.set_hashed(key, table.encode_to_vec().into());
    }
}

fn close<E: Engine>(
    writer: &mut Writer<'_, E>,
    table: &mut PrefixMoves,
    wanted: &PrefixMove,
    changes: &mut Vec<LeaseChange>,
) -> Result<(), Error> {
    if find(table, wanted).is_some() {
        return Ok(());
    }
    let prefixes = check_new(table, wanted)?;
    let leases = leases_within(writer, &prefixes);
    writer.registry.moved.check_movable(&prefixes, &leases)?;
    stop_leases(writer, &leases, changes);
    table.last_id = wanted.id;
    let mut closed = new_move(wanted, writer.revision());
    // A member of release 0.6 would not store these fields.
    if writer.registry.membership.version >= ARRIVALS_FROM {
        closed.timeout_ms = wanted.timeout_ms;
        closed.source_id = wanted.source_id;
    }
    table.moves.push(closed);
    Ok(())
}

/// Checks the ID and the form of a new move, and returns its prefixes.
pub(super) fn check_new(table: &PrefixMoves, wanted: &PrefixMove) -> Result<Prefixes, Error> {
    if wanted.id != table.last_id + 1 {
        return Err(Error::FailedPrecondition(
            "dipper: this move was abandoned, or another one has begun meanwhile",
        ));
    }
    let prefixes = Prefixes::from(&wanted.prefixes[..]);
    if prefixes.as_slice() != wanted.prefixes || wanted.destination.len() > DESTINATION_BYTES_MAX {
        return Err(Error::InvalidArgument(
            "dipper: a move needs sorted prefixes that do not overlap, and a destination of at most 1,024 bytes",
        ));
    }
    Ok(prefixes)
}

/// Returns the first record of a move that closes its keys at `revision`.
pub(super) fn new_move(wanted: &PrefixMove, revision: i64) -> PrefixMove {
    PrefixMove {
        id: wanted.id,
        prefixes: wanted.prefixes.clone(),
        destination: wanted.destination.clone(),
        destination_id: wanted.destination_id,
        revision,
        ..PrefixMove::default()
    }
}

fn confirm<E: Engine>(writer: &mut Writer<'_, E>, moved: &mut PrefixMove) {
    // A list without the keys needs a later revision than any list with them, so that only a watch after it can start.
    if writer.registry.membership.version >= LEAVES_OUT_FROM {
        writer.skip_to(moved.revision + 1);
    }
    moved.is_confirmed = true;
    moved.timeout_ms = 0;
    moved.source_id = 0;
}

fn finish(moved: &mut PrefixMove) -> Result<(), Error> {
    if !moved.is_confirmed {
        return Err(Error::FailedPrecondition(
            "dipper: a move cannot finish before it is confirmed",
        ));
    }
    moved.is_finished = true;
    Ok(())
}

fn abandon<E: Engine>(
    writer: &Writer<'_, E>,
    table: &mut PrefixMoves,
    wanted: &PrefixMove,
    changes: &mut Vec<LeaseChange>,
) -> Result<(), Error> {
    if find(table, wanted).is_some_and(|found| found.arrival.is_some()) {
        return Err(Error::FailedPrecondition(
            "dipper: these keys are still moving here, and may be incomplete",
        ));
    }
    if find(table, wanted).is_some_and(|found| !found.removed_to.is_empty()) {
        return Err(Error::FailedPrecondition(
            "dipper: this move cannot be abandoned, because the removal of its old copy has begun",
        ));
    }
    if let Some(found) = find(table, wanted) {
        restart_leases(writer, found, changes);
    }
    table.moves.retain(|moved| !is_same(moved, wanted));
    // Use up the ID, in case the request to close is still on its way.
    if wanted.id == table.last_id + 1 {
        table.last_id = wanted.id;
    }
    Ok(())
}

/// Takes the next step of removing an old copy, or the keys of an arrival that is given up.
fn remove<E: Engine>(
    writer: &mut Writer<'_, E>,
    table: &mut PrefixMoves,
    wanted: &PrefixMove,
    changes: &mut Vec<LeaseChange>,
) -> Result<(), Error> {
    let moved = find(table, wanted).ok_or(NOT_CLOSED)?;
    // The source may confirm a complete copy, so the command must have seen it and abandoned that move.
    let source_move_id = |moved: &PrefixMove| moved.arrival.as_ref().map_or(0, |arrival| arrival.source_move_id);
    if ![0, source_move_id(wanted)].contains(&source_move_id(moved)) {
        return Err(Error::FailedPrecondition(
            "dipper: another command has completed the copy of these keys meanwhile",
        ));
    }
    remove_copy(writer, moved, changes)?;
    let removed_at = moved.removed_at;
    let ended = moved.arrival.take_if(|_| removed_at > 0);
    if ended.is_some_and(|arrival| !arrival.is_return) {
        serve_from(table, wanted, removed_at);
    }
    Ok(())
}

/// Ends an arrival, whose prefixes can then be read at `revision` and later.
pub(super) fn serve_from(table: &mut PrefixMoves, wanted: &PrefixMove, revision: i64) {
    table.moves.retain(|moved| !is_same(moved, wanted));
    for prefix in wanted.prefixes.iter().cloned() {
        table.arrived.retain(|arrived| !arrived.prefix.starts_with(&prefix));
        table.arrived.push(ArrivedPrefix { prefix, revision });
    }
}

/// Deletes the next keys of the old copy, and the leases that have no others left.
fn remove_copy<E: Engine>(
    writer: &mut Writer<'_, E>,
    moved: &mut PrefixMove,
    changes: &mut Vec<LeaseChange>,
) -> Result<(), Error> {
    if !moved.is_confirmed {
        return Err(Error::FailedPrecondition(
            "dipper: the old copy cannot be removed before the move is confirmed",
        ));
    }
    // `dipperctl` removes the copy only if the destination is open.
    moved.is_finished = true;
    if moved.removed_at > 0 {
        return Ok(());
    }
    let (rows, is_last) = next_of_copy(writer, moved);
    let mut leases = BTreeSet::new();
    for (key, row) in &rows {
        leases.insert(RecordRef::read(row).lease);
        writer.delete(key, row);
    }
    let last = rows.last().map_or(&moved.removed_to, |(key, _)| key);
    moved.removed_to = [&last[..], &[0]].concat().into();
    for id in leases.into_iter().filter(|id| *id != 0) {
        let next = layout::lease_key(id, &moved.removed_to);
        let end = layout::prefix_end(&layout::lease_keys(id));
        if writer.scan(Family::Meta, &next, Some(&end)).next().is_none() {
            end_lease(writer, id, changes);
        }
    }
    if is_last {
        moved.removed_at = writer.revision();
    }
    Ok(())
}

/// Tells the lease timer that the leases of closed keys have ended.
fn stop_leases<E: Engine>(writer: &mut Writer<'_, E>, leases: &[LeaseSides], changes: &mut Vec<LeaseChange>) {
    for &LeaseSides { id, .. } in leases {
        if writer.registry.leases.contains_key(&id) {
            forget_start(writer, id);
            changes.push(LeaseChange::Revoked { id });
        }
    }
}

/// Tells the lease timer that the leases of a move are served again, with their full TTL.
pub(super) fn restart_leases<E: Engine>(writer: &Writer<'_, E>, moved: &PrefixMove, changes: &mut Vec<LeaseChange>) {
    for LeaseSides { id, .. } in leases_within(writer, &Prefixes::from(&moved.prefixes[..])) {
        if let Some(&ttl) = writer.registry.leases.get(&id) {
            changes.push(LeaseChange::Granted { id, ttl });
        }
    }
}

/// Returns the moves of `other` that `table` lacks.
fn missing_from<'a>(table: &'a PrefixMoves, other: &'a PrefixMoves) -> impl Iterator<Item = &'a PrefixMove> {
    let is_missing = |moved: &&PrefixMove| !table.moves.iter().any(|own| is_same(own, moved));
    other.moves.iter().filter(is_missing)
}

pub(super) fn find<'a>(table: &'a mut PrefixMoves, wanted: &PrefixMove) -> Option<&'a mut PrefixMove> {
    table.moves.iter_mut().find(|moved| is_same(moved, wanted))
}

fn is_same(one: &PrefixMove, other: &PrefixMove) -> bool {
    one.id == other.id && one.prefixes == other.prefixes && one.destination_id == other.destination_id
}
