//! Applies the steps that copy key prefixes into a cluster that is in use.
//!
//! ```text
//!                       expect            load, repeatedly             open
//!   without keys, or   ------->  loading  ---------------->  complete  ----->  served
//!   moved and removed  <-------     |                           |
//!                      remove_copy -+---------------------------+
//! ```
//! An arrival is stored as a move to the cluster that still serves the keys, and the loaded keys are its old copy. So
//! `moved` refuses them, their leases do not expire, and `remove_copy` gives the arrival up.
//!
//! Loads are ordinary puts and deletes, so the archive and crash recovery need nothing new, and other keys keep their
//! history. They skip to the source's revision first. A key keeps its version and its creation revision, which orders
//! the waiters of a lock. `open` makes the earlier revisions of the prefixes count as compacted, so no watch sees a load.

use std::collections::BTreeSet;

use proto::{
    ARRIVALS_FROM, Error, Prefixes,
    mvccpb::{KeyValue, event::EventType},
    node::{Arrival, ArrivalLoad, Inherited, MoveStep, PrefixMove, PrefixMoves, Receive, move_step::Step},
};

use super::{
    follow::set_lease,
    moves::{check_new, find, new_move, restart_leases, serve_from, store_table},
    response::Response,
    transfers,
};
use crate::{
    engine::{Engine, Family, Rows},
    format::state::REVISION_MAX,
    moved::{MOVED_PREFIXES_MAX, Moved, has_key_within},
    read::leases::LeaseChange,
    store::writer::Writer,
};

/// The TTL in seconds of a loaded lease until a load sets it.
const PLACEHOLDER_TTL: i64 = 60;

const ENDED: Error =
    Error::FailedPrecondition("dipper: this copy was given up, or another command has begun to move the same keys");

/// Applies one of the destination's steps.
pub(super) fn apply<E: Engine>(
    writer: &mut Writer<'_, E>,
    request: &MoveStep,
    changes: &mut Vec<LeaseChange>,
) -> Result<Response, Error> {
    let mut table = writer.registry.moved.table().clone();
    match &request.step {
        _ if writer.registry.membership.version < ARRIVALS_FROM => return Err(Error::NotCapable),
        Some(Step::Expect(wanted)) => expect(writer, &mut table, wanted)?,
        Some(Step::Load(request)) => load(writer, &mut table, request, changes)?,
        Some(Step::Open(wanted)) => open(writer, &mut table, wanted, changes)?,
        Some(Step::Receive(request)) => receive(writer, &mut table, request, changes)?,
        other => panic!("not a step of an arrival: {other:?}"),
    }
    store_table(writer, &table);
    Ok(Response::MoveStep { table, removed_keys: 0 })
}

fn expect<E: Engine>(writer: &mut Writer<'_, E>, table: &mut PrefixMoves, wanted: &PrefixMove) -> Result<(), Error> {
    let attempt = wanted.arrival.as_ref().map_or(0, |arrival| arrival.attempt);
    if table.moves.iter().any(|moved| has_attempt(moved, attempt)) {
        return Ok(());
    }
    let prefixes = check_new(table, wanted)?;
    let mut is_return = false;
    for moved in table.moves.iter_mut().filter(|moved| moved.removed_at > 0) {
        is_return |= moved.prefixes.iter().any(|prefix| prefixes.contains(prefix));
        moved.prefixes.retain(|prefix| !prefixes.contains(prefix));
    }
    table.moves.retain(|moved| !moved.prefixes.is_empty());
    Moved::new(table.clone()).check_movable(&prefixes, &[])?;
    for range in prefixes.ranges() {
        let end = range.to();
        if writer.scan(Family::Cur, range.from(), end.as_deref()).next().is_some() {
            return Err(Error::FailedPrecondition(
                "dipper: the destination already has keys with these prefixes",
            ));
        }
    }
    let compacted = writer.state.compact_revision;
    table.arrived.retain(|arrived| arrived.revision >= compacted);
    if table.arrived.len() >= MOVED_PREFIXES_MAX {
        return Err(Error::FailedPrecondition(
            "dipper: 128 prefixes have moved into this cluster since its last compaction. Compact it first",
        ));
    }
    // A standby that cannot replay an arrival stops at this skipped revision.
    writer.skip_to(writer.revision() + 1);
    table.last_id = wanted.id;
    table.moves.push(PrefixMove {
        is_confirmed: true,
        arrival: Some(Box::new(Arrival {
            attempt,
            is_return,
            ..Arrival::default()
        })),
        ..new_move(wanted, writer.revision())
    });
    Ok(())
}

fn load<E: Engine>(
    writer: &mut Writer<'_, E>,
    table: &mut PrefixMoves,
    request: &ArrivalLoad,
    changes: &mut Vec<LeaseChange>,
) -> Result<(), Error> {
    let mut moves = table.moves.iter_mut().filter(|moved| moved.removed_to.is_empty());
    let moved = moves.find(|moved| has_attempt(moved, request.attempt)).ok_or(ENDED)?;
    let prefixes = Prefixes::from(&moved.prefixes[..]);
    let arrival = moved.arrival.as_mut().ok_or(ENDED)?;
    if request.number <= arrival.loads {
        return Ok(());
    }
    if request.number != arrival.loads + 1 || arrival.source_move_id != 0 {
        return Err(Error::FailedPrecondition("dipper: this load is out of order"));
    }
    check_load(writer, &prefixes, request)?;
    writer.skip_to(request.source_revision);
    let keys_before = writer.state.keys_total;
    let mut leases = BTreeSet::new();
    for change in &request.changes {
        let pair = change.kv.as_ref().expect("the load was checked");
        let live = writer.header(&pair.key);
        leases.extend(live.as_ref().map(|live| live.lease));
        let is_put = change.r#type() == EventType::Put;
        // Only a put that creates its key can inherit, because the archive cannot tell that of any other.
        let is_next = live.as_ref().is_some_and(|live| {
            is_put && live.create_revision == pair.create_revision && live.version + 1 == pair.version
        });
        if live.is_some() && !is_next {
            writer.delete_key(&pair.key);
            writer.end_request();
        }
        if is_put {
            put(writer, pair, changes);
            leases.insert(pair.lease);
        }
    }
    for lease in &request.leases {
        if has_key_within(writer, lease.id, &prefixes) {
            set_lease(writer, lease.id, lease.ttl, changes);
            leases.insert(lease.id);
        }
    }
    for id in leases.into_iter().filter(|id| *id != 0) {
        if has_key_within(writer, id, &prefixes) {
            // The lease stays stored, but its timer starts only with `open`.
            changes.push(LeaseChange::Revoked { id });
        } else {
            set_lease(writer, id, 0, changes);
        }
    }
    arrival.keys = arrival
        .keys
        .saturating_add_signed(writer.state.keys_total - keys_before);
    arrival.loads = request.number;
    arrival.source_move_id = request.source_move_id;
    Ok(())
}

/// Fails if a load is malformed, or uses the ID of a lease that belongs to this cluster's own clients.
fn check_load<E: Engine>(writer: &Writer<'_, E>, prefixes: &Prefixes, request: &ArrivalLoad) -> Result<(), Error> {
    const MALFORMED: Error = Error::InvalidArgument("dipper: a loaded key, lease or revision is malformed");
    if request.source_revision > REVISION_MAX || request.leases.iter().any(|lease| lease.ttl <= 0) {
        return Err(MALFORMED);
    }
    let mut leases = BTreeSet::new();
    for change in &request.changes {
        let pair = change.kv.as_ref().filter(|pair| prefixes.contains(&pair.key));
        let pair = pair.ok_or(MALFORMED)?;
        if change.r#type() == EventType::Delete {
            continue;
        }
        let is_earlier = (1..=request.source_revision).contains(&pair.create_revision);
        if !is_earlier || !(1..=REVISION_MAX).contains(&pair.version) {
            return Err(MALFORMED);
        }
        leases.insert(pair.lease);
    }
    let is_taken = |id: &i64| writer.registry.leases.contains_key(id) && !has_key_within(writer, *id, prefixes);
    match leases.into_iter().find(is_taken) {
        Some(id) => Err(Error::Moved(format!(
            "dipper: both clusters have a lease with the ID {id:016x}. Revoke one, or wait until it has expired"
        ))),
        None => Ok(()),
    }
}

/// Stores a key in a revision of its own.
fn put<E: Engine>(writer: &mut Writer<'_, E>, pair: &KeyValue, changes: &mut Vec<LeaseChange>) {
    if pair.lease != 0 && !writer.registry.leases.contains_key(&pair.lease) {
        set_lease(writer, pair.lease, PLACEHOLDER_TTL, changes);
    }
    let inherited = Inherited {
        create_revision: pair.create_revision,
        version: pair.version,
    };
    writer.put_inheriting(&pair.key, pair.value.clone(), pair.lease, Some(inherited));
    writer.end_request();
}

/// Opens an arrival, and stores the receipt of its move.
fn receive<E: Engine>(
    writer: &mut Writer<'_, E>,
    table: &mut PrefixMoves,
    request: &Receive,
    changes: &mut Vec<LeaseChange>,
) -> Result<(), Error> {
    let wanted = request.arrival.clone().unwrap_or_default();
    let receipt = transfers::checked(request.receipt.as_ref())?;
    // The step is a repetition.
    let Some(moved) = find(table, &wanted) else {
        return Ok(());
    };
    if moved.completed_by() != Some(receipt.move_id) || moved.prefixes != receipt.prefixes {
        return Err(ENDED);
    }
    open(writer, table, &wanted, changes)?;
    transfers::add_receipt(writer, receipt);
    Ok(())
}

fn open<E: Engine>(
    writer: &mut Writer<'_, E>,
    table: &mut PrefixMoves,
    wanted: &PrefixMove,
    changes: &mut Vec<LeaseChange>,
) -> Result<(), Error> {
    // The step is a repetition.
    let Some(moved) = find(table, wanted) else {
        return Ok(());
    };
    let is_complete = moved
        .arrival
        .as_ref()
        .is_some_and(|arrival| arrival.source_move_id != 0);
    if !is_complete || !moved.removed_to.is_empty() {
        return Err(Error::FailedPrecondition(
            "dipper: these keys cannot be served, because their copy is incomplete",
        ));
    }
    restart_leases(writer, moved, changes);
    // A watch that resumes after the source's last revision must be compacted, but not one that starts at the revision
    // of a later response.
    let oldest = writer.revision() + 1;
    writer.skip_to(oldest + 1);
    serve_from(table, wanted, oldest);
    Ok(())
}

fn has_attempt(moved: &PrefixMove, attempt: u64) -> bool {
    moved.arrival.as_ref().is_some_and(|arrival| arrival.attempt == attempt)
}
