//! The RPCs with which `dipperctl` moves key prefixes between clusters. See `kv`'s `apply::moves` and `apply::arrival`.

use ::kv::{Event, PrevKv, Reserve};
use proto::{
    Error, KeyRange, MovePhase, Prefixes,
    follow::{
        ListMovedRequest, ListMovedResponse, MoveChangesRequest, MoveChangesResponse, MoveStatusRequest,
        MoveStatusResponse, MoveStepResponse, MovedPrefix,
    },
    node::{ChangedLease, MoveStep, Place, change_auth::Change, command::Op, move_step::Step},
};

use super::{
    follow::{require_version, set_time},
    kv::write,
};
use crate::{
    limits::{HISTORY_BYTES, LEASE_TTL_MAX, LISTED_LEASE_BYTES},
    member::Member,
    rpc::{
        call::Call,
        caller::Caller,
        metered_read::{Effort, explain_size, with_encoding},
        response_header::header,
    },
};

pub async fn step<M: Member>(member: &M, mut request: MoveStep, caller: &Caller) -> Result<MoveStepResponse, Error> {
    if matches!(&request.step, Some(Step::Load(load)) if load.leases.iter().any(|lease| lease.ttl > LEASE_TTL_MAX)) {
        return Err(Error::LeaseTTLTooLarge);
    }
    if request.needs_transfers() {
        require_version(member, caller, proto::TRANSFERS_FROM).await?;
    } else if request.is_of_arrival() {
        require_version(member, caller, proto::ARRIVALS_FROM).await?;
    }
    match &mut request.step {
        Some(Step::Announce(departure)) => set_time(departure),
        Some(Step::Receive(receive)) => receive.receipt.iter_mut().for_each(set_time),
        _ => {}
    }
    match write(member, Op::MoveStep(request), caller).await? {
        ::kv::Response::MoveStep { table, removed_keys } => Ok(MoveStepResponse {
            moves: Some(table),
            removed_keys,
        }),
        other => panic!("a step of a move was applied as {other:?}"),
    }
}

pub(crate) async fn status<M: Member>(
    member: &M,
    request: MoveStatusRequest,
    call: &Call<'_, M>,
) -> Result<MoveStatusResponse, Error> {
    let prefixes = prefixes_of(&request.prefixes)?;
    let view = call.caller.read_index(member).await?;
    let mut response = MoveStatusResponse {
        header: Some(header(member, view.revision())),
        is_supported: view.membership().version >= proto::MOVES_FROM,
        compact_revision: view.compact_revision(),
        followed_prefixes: view.membership().followed_prefixes.clone(),
        moves: Some(view.moved().table().clone()),
        ..MoveStatusResponse::default()
    };
    if prefixes.is_empty() {
        return Ok(response);
    }
    response.watches = Some(member.watchers().count_within(&prefixes) as u64);
    let read = move |reserve: Reserve<'_>| {
        reserve(view.leases_total() * LISTED_LEASE_BYTES)?;
        let (leases, obstacle) = view.leases_within(&prefixes);
        let leases = leases.into_iter().map(|lease| ChangedLease {
            id: lease.id,
            ttl: lease.ttl,
        });
        Ok((
            leases.collect(),
            obstacle.map_or_else(String::new, |error| error.to_string()),
        ))
    };
    (response.leases, response.obstacle) = call.read(Effort::LongScan, read).await?;
    Ok(response)
}

/// Lists the prefixes that have left or arrived, if the caller may read one of their keys.
#[allow(clippy::unused_async)] // Only an asynchronous handler gets the caller.
pub async fn list<M: Member>(member: &M, _: ListMovedRequest, caller: &Caller) -> Result<ListMovedResponse, Error> {
    let view = member.view();
    let readable = view.auth().readable(&caller.principal)?;
    let is_readable = |prefix: &[u8]| {
        let end = proto::prefix_end(prefix);
        readable
            .as_ref()
            .is_none_or(|keys| keys.overlap(prefix, end.as_deref()))
    };
    let table = view.moved().table();
    let mut response = ListMovedResponse::default();
    for moved in &table.moves {
        for prefix in moved.prefixes.iter().filter(|prefix| is_readable(prefix)) {
            response.moved.push(MovedPrefix {
                prefix: prefix.clone(),
                destination: moved.destination.clone(),
                revision: moved.revision,
                is_arriving: moved.phase() == MovePhase::Arriving,
                is_closed: moved.phase() == MovePhase::Closed,
                has_copy: moved.phase() != MovePhase::Removed,
            });
        }
    }
    let arrived = table.arrived.iter().filter(|arrived| is_readable(&arrived.prefix));
    response.arrived = arrived.cloned().collect();
    Ok(response)
}

/// Reads the next changes of the keys with some prefixes. Unlike a watch, it keeps the order of the changes to several
/// prefixes, always tells how far it has read, and serves closed prefixes up to their last revision.
pub(crate) async fn changes<M: Member>(
    member: &M,
    request: MoveChangesRequest,
    call: &Call<'_, M>,
) -> Result<MoveChangesResponse, Error> {
    let (prefixes, from) = (prefixes_of(&request.prefixes)?, request.from_revision.max(1));
    let (Some(first), Some(last)) = (prefixes.ranges().next(), prefixes.ranges().next_back()) else {
        return entries(member, from, request.after, call).await;
    };
    let range = match last.to() {
        Some(end) => KeyRange::Between(first.from().clone(), end),
        None => KeyRange::From(first.from().clone()),
    };
    let view = call.caller.read_index(member).await?;
    view.refuse_if_cleared()?;
    let closed = view.moved().overlapping(&prefixes);
    let last_revision = closed.map_or(view.revision(), |moved| moved.revision.min(view.revision()));
    if from > last_revision {
        prefixes
            .ranges()
            .try_for_each(|range| view.moved().check(&range).map(drop))?;
    }
    if prefixes.ranges().any(|range| from <= view.moved().arrived_at(&range)) {
        return Err(Error::Compacted);
    }
    let view = view.with_old_copies();
    let read = move |reserve: Reserve<'_>| {
        let (mut events, mut bytes, mut reserve) = (Vec::new(), 0, with_encoding(reserve));
        let mut add = |event: Event| {
            if event.revision <= last_revision && prefixes.contains(&event.key) {
                bytes += event.bytes();
                events.push(event.to_proto(PrevKv::Without));
            }
            reserve(bytes)
        };
        // A reader that polls is always a little behind, so a compaction at the latest revision overtakes it.
        let next = if from < view.compact_revision() {
            let cached = view.cached_events(from, |key| prefixes.contains(key));
            cached.ok_or(Error::Compacted)?.into_iter().try_for_each(add)?;
            view.revision() + 1
        } else {
            let next = view.visit_events(&range, from, HISTORY_BYTES, PrevKv::Without.into(), &mut add)?;
            next.map_err(|_| Error::Compacted)?
        };
        Ok(MoveChangesResponse {
            events,
            complete_revision: last_revision.min(next - 1),
            last_revision,
            ..MoveChangesResponse::default()
        })
    };
    let page = call.read(Effort::Scan, read).await;
    page.map_err(|error| explain_size(error, "the changes of one revision", "start from a newer snapshot"))
}

/// Reads the changes of all keys as the archive has them. A standby needs them across a move, which ends its watch.
/// A restore names the position `after` instead of a revision, and gets the entries whole.
async fn entries<M: Member>(
    member: &M,
    from: i64,
    after: Option<Place>,
    call: &Call<'_, M>,
) -> Result<MoveChangesResponse, Error> {
    let view = call.caller.read_index(member).await?;
    view.refuse_if_cleared()?;
    if let Some(place) = after {
        // The request was admitted under an older view, in which authentication may have been disabled.
        view.auth().may_administer(&call.caller.principal)?;
        if !(0..=view.revision()).contains(&place.revision) || place.index > view.applied().index {
            return Err(Error::FutureRev);
        }
    }
    let read = move |reserve: Reserve<'_>| {
        let place = after.unwrap_or_else(|| view.place_before(from - 1));
        let mut entries = view
            .changes_after(&place, HISTORY_BYTES)
            .map_err(|_| Error::Compacted)?;
        with_encoding(reserve)(entries.iter().map(prost::Message::encoded_len).sum())?;
        // A standby of a live cluster copies the users as a whole, and takes no alarms.
        let reduced = entries.iter_mut().filter(|_| after.is_none());
        for journal in reduced.flat_map(|entry| &mut entry.journal) {
            journal
                .users
                .retain(|user| matches!(user.change, Some(Change::Moves(_))));
            journal.alarms.clear();
        }
        let reached = entries.last().and_then(|entry| entry.place).unwrap_or(place);
        Ok(MoveChangesResponse {
            complete_revision: reached.revision,
            last_revision: view.revision(),
            entries,
            moves: (reached.revision == view.revision()).then(|| view.moved().table().clone()),
            applied_index: view.applied().index,
            ..MoveChangesResponse::default()
        })
    };
    call.read(Effort::Scan, read).await
}

/// Returns the prefixes of a request. Their number is limited, because each costs time for every lease or event.
fn prefixes_of(prefixes: &[bytes::Bytes]) -> Result<Prefixes, Error> {
    if prefixes.len() > ::kv::MOVED_PREFIXES_MAX {
        return Err(::kv::TOO_MANY_PREFIXES);
    }
    Ok(Prefixes::from(prefixes))
}
