//! Replays the changes of a source cluster, either continuously (*following* that cluster) or during a restore from its
//! archive. Revisions are preserved, so a client can move from one cluster to the other.
//!
//! ```text
//!   source entry                         result on a store at revision 5
//!   grant lease 9; 6: a = 1; 7: b = 2    revisions 6 and 7
//!   the same entry again                 no change: already applied
//!   10: c = 3                            rejected: 8 and 9 are missing
//! ```
//! While a cluster follows another one, clients cannot change its keys and leases (`apply`), and leases do not expire.
//! It ignores the source's alarms, which would stop it from following.
//!
//! A cluster that follows only some prefixes ignores the other keys. Their revisions exist there too, but have no events.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::Message;
use proto::{
    ARRIVALS_FROM, Error, MOVES_FROM, Prefixes, Reason,
    etcdserverpb::DeleteRangeRequest,
    node::{
        ArchivedEntry, ArchivedEvent, ChangedLease, ExtendHistory, Follow, Inherited, Journal, Place, PrefixMoves,
        change_auth::Change,
    },
};

use crate::{
    engine::{Engine, Family, Rows},
    format::{layout, record::Revision, state::REVISION_MAX},
    moved::without_arrivals,
    read::leases::LeaseChange,
    store::{
        apply::{
            budget::Budget,
            leases::{self, delete_attached},
            members, moves,
            response::Response,
            transfers, txn, users,
        },
        writer::Writer,
    },
};

/// The error for a `Follow` command on a cluster that is not following a source cluster.
pub const NOT_FOLLOWING: Error = Reason::NotFollowing.error();
/// The error for a move that tries to open a standby after `dipperctl move --abandon`.
pub const MOVE_ABANDONED: Error = Reason::MoveAbandoned.error();
const STATE_MISMATCH: Error = Error::InvalidArgument(
    "dipper: these changes do not fit the state of this cluster; fill it again with `dipperctl follow --refill`",
);

/// The error for an entry that cannot be replayed on this state.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StateMismatch;

/// Replays the entries of a `Follow` request. Fails at the first entry that conflicts with the current state. Entries
/// before that entry stay applied.
pub(crate) fn apply<E: Engine>(
    writer: &mut Writer<'_, E>,
    request: &Follow,
    changes: &mut Vec<LeaseChange>,
) -> Result<Response, Error> {
    if !writer.registry.membership.follows {
        return Err(NOT_FOLLOWING);
    }
    for entry in &request.entries {
        // User and lease changes have no revision, so duplicates are detected by entry index. Entries that were built
        // from a watch stream have index 0 and skip this check.
        let place = entry.place.unwrap_or_default();
        if (1..=writer.registry.followed.index).contains(&place.index) {
            continue;
        }
        replay(writer, entry, i64::MAX, changes).map_err(|_| STATE_MISMATCH)?;
        if place.index > 0 {
            replay_access(writer, entry, changes).map_err(|_| STATE_MISMATCH)?;
            set_place(writer, place);
        }
    }
    if let Some(copy) = &request.users {
        users::copy(writer, copy)?;
    }
    if let Some(heartbeat) = &request.heartbeat {
        members::record_heartbeat(writer, heartbeat);
    }
    if request.abandons_moves {
        members::abandon_moves(writer);
    }
    if request.ends {
        let abandoned = writer.registry.membership.abandoned_moves;
        if request.abandoned_moves.is_some_and(|known| known != abandoned) {
            return Err(MOVE_ABANDONED);
        }
        if let Some(opening) = &request.opening {
            transfers::open_standby(writer, opening)?;
        }
        members::end_following(writer);
    }
    Ok(Response::Follow(writer.revision(), writer.registry.followed))
}

/// Stores the position in the source's archive up to which this cluster has its changes.
pub(super) fn set_place<E: Engine>(writer: &mut Writer<'_, E>, place: Place) {
    writer.registry.followed = place;
    writer.set_with_state(Bytes::from_static(layout::FOLLOWED), Some(place.encode_to_vec().into()));
}

/// Lowers the compacted revision over revisions without events. A snapshot has no history, so a watch of a quiet prefix
/// could otherwise not resume on the destination.
pub(crate) fn extend_history<E: Engine>(writer: &mut Writer<'_, E>, request: ExtendHistory) -> Result<Response, Error> {
    let ExtendHistory { from, compacted } = request;
    if writer.registry.membership.followed_prefixes.is_empty() {
        return Err(NOT_FOLLOWING);
    }
    // The events from before a fill may still be stored, but their values are gone.
    let replaced = writer
        .registry
        .membership
        .restore
        .as_ref()
        .and_then(|fill| fill.closed_at);
    let from = match replaced {
        Some(place) if place.revision > 1 => from.max(place.revision + 1),
        _ => from,
    };
    if writer.state.compact_revision == compacted && (1..compacted).contains(&from) {
        writer.state.compact_revision = from;
    }
    Ok(Response::MoveStep {
        table: PrefixMoves::default(),
        removed_keys: 0,
    })
}

/// Replays an entry's key and lease changes up to `last_revision`. Skips revisions that the state already has.
pub(crate) fn replay<E: Engine>(
    writer: &mut Writer<'_, E>,
    entry: &ArchivedEntry,
    last_revision: i64,
    changes: &mut Vec<LeaseChange>,
) -> Result<(), StateMismatch> {
    let (Some(place), Some(journal)) = (&entry.place, &entry.journal) else {
        return Err(StateMismatch);
    };
    if !(1..=place.revision.saturating_add(1)).contains(&journal.first) {
        return Err(StateMismatch);
    }
    let prefixes = Prefixes::from(&writer.registry.membership.followed_prefixes[..]);
    let may_skip = !prefixes.is_empty() || (journal.skips_revisions && replays_arrivals(writer));
    // Revisions can be skipped only if the entry accounts for all of them.
    if may_skip && (journal.first > writer.revision() + 1 || place.revision > REVISION_MAX) {
        return Err(StateMismatch);
    }
    // Grant leases first, because the events may attach keys to them.
    for lease in journal.leases.iter().filter(|lease| lease.ttl > 0) {
        set_lease(writer, lease.id, lease.ttl, changes);
    }
    for events in entry.events.chunk_by(|one, next| one.revision == next.revision) {
        let revision = events[0].revision;
        if revision > last_revision {
            if may_skip {
                writer.skip_to(last_revision.min(place.revision));
            }
            return Ok(());
        }
        if revision <= writer.revision() {
            continue;
        }
        if !may_skip {
            replay_revision(writer, revision, events)?;
        } else if revision <= place.revision {
            let followed = events.iter().filter(|event| prefixes.selects(&event.key));
            writer.skip_to(revision - 1);
            replay_revision(writer, revision, &followed.cloned().collect::<Vec<_>>())?;
        } else {
            return Err(StateMismatch);
        }
    }
    if may_skip {
        writer.skip_to(place.revision.min(last_revision));
        if place.revision > last_revision {
            return Ok(());
        }
    }
    if place.revision > writer.revision() {
        return Err(StateMismatch);
    }
    // If the entry changes a lease more than once, apply only its last change.
    let leases: BTreeMap<i64, &ChangedLease> = journal.leases.iter().map(|lease| (lease.id, lease)).collect();
    for (id, lease) in leases {
        set_lease(writer, id, lease.ttl, changes);
    }
    if !journal.authors.is_empty() {
        // Store the journal row under entry index 0, so that it sorts before this cluster's own rows for the same
        // revision.
        let at = Revision {
            main: place.revision,
            sub: 0,
        };
        // Omit user changes, which may contain the token signing key.
        let journal = Journal {
            users: Vec::new(),
            alarms: Vec::new(),
            ..journal.clone()
        };
        writer.set_with_state(layout::journal(at), Some(journal.encode_to_vec().into()));
    }
    Ok(())
}

/// Returns whether the fields that came with arrivals count. A standby ignores them while one of its members may be of
/// release 0.6, and so stops at the first skipped revision. A restore raises its version afterwards.
fn replays_arrivals<E: Engine>(writer: &Writer<'_, E>) -> bool {
    let membership = &writer.registry.membership;
    !membership.follows || membership.version >= ARRIVALS_FROM
}

/// Replays an entry's changes to users, roles and moved prefixes.
pub(crate) fn replay_access<E: Engine>(
    writer: &mut Writer<'_, E>,
    entry: &ArchivedEntry,
    changes: &mut Vec<LeaseChange>,
) -> Result<(), StateMismatch> {
    for change in entry.journal.iter().flat_map(|journal| &journal.users) {
        match &change.change {
            // These changes come from a client. Treat an unknown kind of change as bad input instead of panicking.
            None => return Err(StateMismatch),
            Some(Change::Moves(table)) => replay_moves(writer, table, changes)?,
            Some(_) => drop(users::change(writer, change).map_err(|_| StateMismatch)?),
        }
    }
    Ok(())
}

/// Replays a change to the source's moves. A cluster that follows prefixes only checks that they are still the source's,
/// because it must not replay the removal of their old copy.
fn replay_moves<E: Engine>(
    writer: &mut Writer<'_, E>,
    table: &PrefixMoves,
    changes: &mut Vec<LeaseChange>,
) -> Result<(), StateMismatch> {
    let membership = &writer.registry.membership;
    // A member of an earlier release rejects the change, so all must. A restore raises its version afterwards.
    if membership.follows && membership.version < MOVES_FROM {
        return Err(StateMismatch);
    }
    let prefixes = Prefixes::from(&membership.followed_prefixes[..]);
    if prefixes.is_empty() {
        let reduced = (!replays_arrivals(writer)).then(|| without_arrivals(table));
        moves::set_table(writer, reduced.as_ref().unwrap_or(table), changes);
        return Ok(());
    }
    let mut confirmed = table.moves.iter().filter(|moved| moved.is_confirmed);
    if confirmed.any(|moved| Prefixes::from(&moved.prefixes[..]).overlaps(&prefixes)) {
        return Err(StateMismatch);
    }
    Ok(())
}

/// Replays one revision atomically.
fn replay_revision<E: Engine>(
    writer: &mut Writer<'_, E>,
    revision: i64,
    events: &[ArchivedEvent],
) -> Result<(), StateMismatch> {
    if revision != writer.revision() + 1 || !is_applicable(writer, events) {
        return Err(StateMismatch);
    }
    for event in events {
        if !event.is_delete {
            let inherited = event.inherited.filter(|_| replays_arrivals(writer));
            writer.put_inheriting(&event.key, event.value.clone(), event.lease, inherited);
        } else if event.lease != 0 {
            delete_attached(writer, event.lease);
        } else {
            let (key, range_end) = (event.key.clone(), event.range_end.clone());
            txn::apply_delete(
                writer,
                &DeleteRangeRequest {
                    key,
                    range_end,
                    prev_kv: false,
                },
                &mut Budget::none(),
            );
        }
    }
    writer.end_request();
    Ok(())
}

/// Returns whether the `events` of one revision can be replayed. Each deleted key must exist or be put earlier in the
/// revision, and each put must use an existing lease or no lease.
fn is_applicable<E: Engine>(writer: &Writer<'_, E>, events: &[ArchivedEvent]) -> bool {
    let mut put = BTreeSet::new();
    events.iter().all(|event| {
        if event.is_delete {
            return put.contains(&event.key) || writer.header(&event.key).is_some();
        }
        put.insert(&event.key);
        let is_earlier = |inherited: Inherited| {
            (1..event.revision).contains(&inherited.create_revision) && (1..=REVISION_MAX).contains(&inherited.version)
        };
        let is_valid = !event.key.is_empty() && (event.inherited.is_none_or(is_earlier) || !replays_arrivals(writer));
        is_valid && (event.lease == 0 || writer.registry.leases.contains_key(&event.lease))
    })
}

/// Creates a lease or updates its TTL. A `ttl` of 0 revokes the lease, but has no effect while keys are attached to the
/// lease.
pub(super) fn set_lease<E: Engine>(writer: &mut Writer<'_, E>, id: i64, ttl: i64, changes: &mut Vec<LeaseChange>) {
    let row = |ttl: i64| Bytes::copy_from_slice(&ttl.to_be_bytes());
    let before = writer.registry.leases.get(&id).copied();
    let keys = layout::lease_keys(id);
    let has_keys = || {
        writer
            .scan(Family::Meta, &keys, Some(&layout::prefix_end(&keys)))
            .next()
            .is_some()
    };
    if before.unwrap_or(0) == ttl.max(0) || ttl <= 0 && has_keys() {
        return;
    }
    if let Some(before) = before {
        writer.registry.leases.remove(&id);
        writer.remove_hashed(layout::lease(id), &row(before));
        leases::forget(writer, id);
    }
    if ttl > 0 {
        writer.registry.leases.insert(id, ttl);
        writer.set_hashed(layout::lease(id), row(ttl));
        changes.push(LeaseChange::Granted { id, ttl });
    } else {
        changes.push(LeaseChange::Revoked { id });
    }
}
