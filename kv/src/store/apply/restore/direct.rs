//! Clears the cluster and loads whole records, which keep their revisions. The cluster needs the command until the end, so
//! this is for one that has nothing to lose, or whose version allows no staging.
//!
//! The first `clear` raises the revision and discards all history. Keys are then removed and inserted without events,
//! and no client can read before `open`. That revision therefore only ever names the whole restored state.
//!
//! A *fill* is a restore that makes the cluster a standby, from its first `clear` on. It continues at the source's own
//! revision, so it also loads the events of that revision, at which a watch may start. `open` sets the source's users.

use bytes::Bytes;
use proto::{
    Error,
    node::{
        ChangeAuth, Heartbeat, Restore, RestoreClear, RestoreLoad, RestoreOpen, RestoredKey, change_auth::Change,
        restore::Phase,
    },
};

use super::refusals::{TEXT_BYTES_MAX, TEXT_TOO_LONG};
use crate::{
    engine::{Engine, Family, Row, Rows},
    format::{
        layout,
        record::{Record, RecordRef, Revision},
        state::REVISION_MAX,
    },
    options::Portion,
    read::leases::LeaseChange,
    store::{
        apply::{follow, members, moves, transfers, users},
        writer::Writer,
    },
};

/// The keys and the bytes of keys and values that one `clear` removes. All members must remove the same keys, so this
/// is part of the data format.
const CLEARED: Portion = Portion {
    rows: 8192,
    bytes: 16 << 20,
};

/// Removes the next keys, and returns the key at which to continue.
pub(super) fn clear<E: Engine>(
    writer: &mut Writer<'_, E>,
    restore: &mut Restore,
    request: &RestoreClear,
) -> Result<Bytes, Error> {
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
    let (next_key, is_done) = remove_next(writer, &request.from_key);
    if is_done {
        restore.set_phase(Phase::Loading);
    }
    Ok(next_key)
}

/// Removes some keys from `from_key` on. Returns the key at which to continue, and whether nothing is left.
pub(super) fn remove_next<E: Engine>(writer: &mut Writer<'_, E>, from_key: &[u8]) -> (Bytes, bool) {
    let mut left = CLEARED;
    let fits = |(key, row): &Row| left.take(key.len() + RecordRef::read(row).value.len());
    let rows: Vec<Row> = writer.scan(Family::Cur, from_key, None).take_while(fits).collect();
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
    // After the last key, the next step starts over, in case `from_key` has skipped some.
    let next_key = rows.last().map_or_default(|(key, _)| Bytes::copy_from_slice(key));
    (next_key, writer.state.keys_total == 0 && events.len() < CLEARED.rows)
}

pub(super) fn load<E: Engine>(
    writer: &mut Writer<'_, E>,
    restore: &Restore,
    request: &RestoreLoad,
    changes: &mut Vec<LeaseChange>,
) -> Result<(), Error> {
    check_load(request, writer.revision(), restore.standby.is_some())?;
    insert(writer, request, changes);
    Ok(())
}

/// Fails unless `request` fits a cluster at `revision`.
pub(super) fn check_load(request: &RestoreLoad, revision: i64, is_fill: bool) -> Result<(), Error> {
    // A record at the current revision needs an event, which only a fill writes.
    let earlier = 0..revision + i64::from(is_fill);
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
    Ok(())
}

/// Adds the leases and keys of a load that is checked.
pub(super) fn insert<E: Engine>(writer: &mut Writer<'_, E>, request: &RestoreLoad, changes: &mut Vec<LeaseChange>) {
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
}

/// Gives a standby the users of the fill that `request` ends.
pub(super) fn copy_users<E: Engine>(writer: &mut Writer<'_, E>, request: &RestoreOpen) -> Result<(), Error> {
    let copy = request.users.as_ref();
    users::copy(
        writer,
        copy.ok_or(Error::InvalidArgument("dipper: a fill must set the users"))?,
    )
}

/// Gives a standby that has all keys the source's moves and position.
pub(super) fn end_fill<E: Engine>(writer: &mut Writer<'_, E>, request: &RestoreOpen, changes: &mut Vec<LeaseChange>) {
    moves::set_table(writer, &request.moves.clone().unwrap_or_default(), changes);
    follow::set_place(writer, request.place.unwrap_or_default());
    // The command has a minute for its first heartbeat.
    let heartbeat = Heartbeat {
        lag_ms: Some(0),
        ..Heartbeat::default()
    };
    members::record_heartbeat(writer, &heartbeat);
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

pub(super) fn open<E: Engine>(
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
        copy_users(writer, request)?;
        end_fill(writer, request, changes);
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
