//! Grants, revokes and expires leases, and stores their checkpoints.

use crate::{
    engine::{Engine, Family, Rows},
    format::{layout, state::header},
    mutants,
    read::leases::LeaseChange,
    store::writer::Writer,
};
use bytes::Bytes;
use proto::{
    Error,
    etcdserverpb::{LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeRequest, LeaseRevokeResponse},
    node::{CheckpointLeases, LeaseExpire},
};
use std::sync::Arc;

pub(super) fn grant<E: Engine>(
    writer: &mut Writer<'_, E>,
    request: &LeaseGrantRequest,
    changes: &mut Vec<LeaseChange>,
) -> Result<LeaseGrantResponse, Error> {
    let (id, ttl) = (request.id, request.ttl);
    if writer.registry.leases.contains_key(&id) {
        return Err(Error::LeaseExist);
    }
    writer.registry.leases.insert(id, ttl);
    writer.set_hashed(layout::lease(id), Bytes::copy_from_slice(&ttl.to_be_bytes()));
    changes.push(LeaseChange::Granted { id, ttl });
    Ok(LeaseGrantResponse {
        header: header(writer.revision()),
        id,
        ttl,
        error: String::new(),
    })
}

pub(super) fn revoke<E: Engine>(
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
pub(super) fn expire<E: Engine>(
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
        // The expiry may have been proposed before the lease moved.
        let has_moved = writer.registry.moved.check_lease(&*writer, *id).is_err();
        if !has_moved && end_lease(writer, *id, changes) {
            ended.push(*id);
        }
        writer.end_request();
    }
    ended
}

/// Sets the lease clock, and the start of each listed lease that still exists and has not moved.
pub(super) fn checkpoint<E: Engine>(
    writer: &mut Writer<'_, E>,
    request: &CheckpointLeases,
    changes: &mut Vec<LeaseChange>,
) {
    let row = |ms: u64| Bytes::copy_from_slice(&ms.to_be_bytes());
    let (key, clock_ms) = (Bytes::from_static(layout::LEASE_CLOCK), request.clock_ms);
    if let Some(before) = writer.registry.lease_clock_ms.replace(clock_ms) {
        writer.remove_hashed(key.clone(), &row(before));
    }
    writer.set_hashed(key, row(clock_ms));
    changes.push(LeaseChange::Checkpoint { clock_ms });
    for &id in &request.ids {
        if writer.registry.leases.contains_key(&id) && writer.registry.moved.check_lease(&*writer, id).is_ok() {
            let clock_ms = request.start_ms;
            forget_start(writer, id);
            writer.registry.lease_starts_ms.insert(id, clock_ms);
            writer.set_hashed(layout::lease_start(id), row(clock_ms));
            changes.push(LeaseChange::Started { id, clock_ms });
        }
    }
}

/// Deletes the start of a lease, if it has one.
pub(super) fn forget_start<E: Engine>(writer: &mut Writer<'_, E>, id: i64) {
    if let Some(start_ms) = writer.registry.lease_starts_ms.remove(&id) {
        writer.remove_hashed(layout::lease_start(id), &start_ms.to_be_bytes());
    }
}

/// Marks a lease as no longer renewable, if it exists.
pub(super) fn end_renewals<E: Engine>(writer: &mut Writer<'_, E>, id: i64) {
    if writer.registry.leases.contains_key(&id) && Arc::make_mut(&mut writer.registry.ended_leases).insert(id) {
        writer.set_hashed(layout::ended_lease(id), Bytes::new());
    }
}

/// Deletes the start and the mark of a lease that is being deleted.
pub(super) fn forget<E: Engine>(writer: &mut Writer<'_, E>, id: i64) {
    forget_start(writer, id);
    if writer.registry.ended_leases.contains(&id) {
        Arc::make_mut(&mut writer.registry.ended_leases).remove(&id);
        writer.remove_hashed(layout::ended_lease(id), &[]);
    }
}

/// Gives every long lease its full TTL again, because its last renewals may be lost.
pub(super) fn forget_ages<E: Engine>(writer: &mut Writer<'_, E>, changes: &mut Vec<LeaseChange>) {
    let started: Vec<i64> = writer.registry.lease_starts_ms.keys().copied().collect();
    for id in started {
        forget_start(writer, id);
        let ttl = writer.registry.leases.get(&id);
        changes.extend(ttl.map(|&ttl| LeaseChange::Granted { id, ttl }));
    }
}

/// Deletes a lease and its keys. Returns whether the lease existed.
pub(super) fn end_lease<E: Engine>(writer: &mut Writer<'_, E>, id: i64, changes: &mut Vec<LeaseChange>) -> bool {
    let Some(ttl) = writer.registry.leases.remove(&id) else {
        return false;
    };
    delete_attached(writer, id);
    writer.remove_hashed(layout::lease(id), &ttl.to_be_bytes());
    forget(writer, id);
    changes.push(LeaseChange::Revoked { id });
    true
}

/// Deletes the keys of a lease, in order.
pub(super) fn delete_attached<E: Engine>(writer: &mut Writer<'_, E>, id: i64) {
    let prefix = layout::lease_keys(id);
    let end = layout::prefix_end(&prefix);
    let mut from = Some(prefix);
    while let Some(start) = from.take() {
        let (mut keys, mut left) = (Vec::new(), writer.options.page);
        for (row, _) in writer.scan(Family::Meta, &start, Some(&end)) {
            if !left.take(row.len()) {
                from = Some(row);
                break;
            }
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
