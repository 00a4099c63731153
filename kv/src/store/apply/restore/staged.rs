//! Stores the difference to a backup while the cluster serves, and writes it after one commit.
//!
//! The changes are ordinary puts and deletes, so crash recovery and replication need nothing new. The command has decided
//! them (`backup::Difference`). No step after the commit can fail, or needs anything but the stored chunks.

use prost::Message;
use proto::{
    Error,
    node::{
        Inherited, Restore, RestoreCommit, RestorePrepare, RestoreStage, RestoreUsers, StagedChange, StagedChunk,
        Staging, restore::Phase,
    },
};

use super::{
    chunks::{read_chunk, staging_of},
    refill,
    refusals::{BUSY, OUT_OF_ORDER, RESTORE_ENDED, TEXT_BYTES_MAX, TEXT_TOO_LONG, check_restorable},
};
use crate::{
    auth::Principal,
    engine::Engine,
    format::{hash, layout, state::REVISION_MAX},
    mutants,
    read::leases::LeaseChange,
    store::{
        apply::{follow::set_lease, leases, members, transfers, users},
        writer::Writer,
    },
};

/// The amount by which `finish` raises the revision. A watch resumes at the revision after its last one, so a raise by 1
/// would not compact that.
pub(crate) const FINAL_RAISE: i64 = 2;
/// Maximum distance by which a chunk may overtake an earlier one.
const AHEAD_MAX: u64 = 64;

const MALFORMED: Error = Error::InvalidArgument("dipper: a staged chunk, or the revision of its commit, is malformed");

/// Returns whether the chunks are those of the restore `id`.
pub(super) fn is_staging<E: Engine>(writer: &Writer<'_, E>, id: u64) -> bool {
    let staging = writer.registry.membership.staging.as_ref();
    staging.is_some_and(|staging| staging.id == id)
}

pub(super) fn prepare<E: Engine>(writer: &mut Writer<'_, E>, id: u64, request: RestorePrepare) -> Result<(), Error> {
    let membership = &writer.registry.membership;
    match &membership.staging {
        Some(staging) if staging.id == id => return Ok(()),
        _ if membership.recorded_custody().is_partial() => return Err(BUSY),
        Some(staging) if staging.id != request.previous_id => return Err(RESTORE_ENDED),
        _ => {}
    }
    let refill = match request.refill_revision {
        0 => check_restorable(writer).map(|()| None)?,
        revision => Some(refill::prepare(writer, revision)?),
    };
    let staging = Staging {
        refill,
        id,
        timeout_ms: request.timeout_ms,
        ..Staging::default()
    };
    members::change(writer, |membership| membership.staging = Some(staging));
    Ok(())
}

pub(super) fn stage<E: Engine>(writer: &mut Writer<'_, E>, id: u64, request: &RestoreStage) -> Result<(), Error> {
    let mut staging = staging_of(writer, id)?;
    let number = request.number;
    staging.heartbeats += 1;
    let is_new = number >= staging.chunks && !staging.ahead.contains(&number);
    if let Some(chunk) = request.chunk.as_ref().filter(|_| is_new) {
        if number - staging.chunks > AHEAD_MAX {
            return Err(OUT_OF_ORDER);
        }
        if !is_valid(chunk) {
            return Err(MALFORMED);
        }
        match (&mut staging.refill, &chunk.load) {
            (Some(refill), Some(load)) => refill::stage(refill, load)?,
            (None, None) => {}
            _ => return Err(MALFORMED),
        }
        let row = chunk.encode_to_vec();
        staging.hash = staging.hash.wrapping_add(hash::of_chunk(number, &row));
        staging.bytes += row.len() as u64;
        writer.set_chunk(layout::staged_chunk(id, number), row.into());
        staging.ahead.push(number);
        while staging.ahead.contains(&staging.chunks) {
            staging.chunks += 1;
        }
        staging.ahead.retain(|ahead| *ahead > staging.chunks);
    }
    members::change(writer, |membership| membership.staging = Some(staging));
    Ok(())
}

fn is_valid(chunk: &StagedChunk) -> bool {
    let is_valid = |change: &StagedChange| {
        let is_put = (1..=REVISION_MAX).contains(&change.version) && change.create_revision >= 0;
        !change.key.is_empty() && (change.version == 0 || is_put)
    };
    chunk.changes.iter().all(is_valid) && chunk.leases.iter().all(|lease| lease.id != 0 && lease.ttl > 0)
}

/// Drops the chunks of the restore `id`. The sweep deletes their rows.
pub(super) fn end<E: Engine>(writer: &mut Writer<'_, E>, id: u64) {
    if is_staging(writer, id) {
        members::change(writer, |membership| membership.staging = None);
    }
}

pub(super) fn commit<E: Engine>(
    writer: &mut Writer<'_, E>,
    restore: &mut Restore,
    request: &RestoreCommit,
    principal: &Principal,
) -> Result<(), Error> {
    let mut staging = staging_of(writer, restore.id)?;
    verify(writer, &staging, request)?;
    if restore.standby.is_some() || staging.refill.is_some() {
        return Err(OUT_OF_ORDER);
    }
    staging.chunks -= request.final_chunks;
    staging.closed_ms = request.closed_ms;
    let mut ended_leases = Vec::new();
    let mut changed_users = RestoreUsers::default();
    for number in staging.chunks..request.chunks {
        let chunk = read_chunk(writer, staging.id, number);
        ended_leases.extend(chunk.ended_leases);
        let users = chunk.users.unwrap_or_default();
        changed_users.roles.extend(users.roles);
        changed_users.users.extend(users.users);
        changed_users.removed_roles.extend(users.removed_roles);
        changed_users.removed_users.extend(users.removed_users);
    }
    // This is the last part that can fail.
    users::replace_and_enable(writer, &changed_users, request.enable_auth.as_ref(), principal)?;
    for id in ended_leases {
        leases::end_renewals(writer, id);
    }
    writer.skip_to(request.revision);
    transfers::forget_receipts(writer);
    restore.set_phase(Phase::Swapping);
    restore.way_back.clone_from(&request.way_back);
    members::change(writer, |membership| membership.staging = Some(staging));
    Ok(())
}

/// Fails unless the cluster has the chunks and the state that `request` describes.
fn verify<E: Engine>(writer: &Writer<'_, E>, staging: &Staging, request: &RestoreCommit) -> Result<(), Error> {
    if request.way_back.len() > TEXT_BYTES_MAX {
        return Err(TEXT_TOO_LONG);
    }
    // Each change takes a revision, and at least a byte.
    let last_revision = request.revision.saturating_add_unsigned(staging.bytes);
    if request.final_chunks > request.chunks || last_revision > REVISION_MAX - FINAL_RAISE {
        return Err(MALFORMED);
    }
    if (staging.chunks, staging.hash) != (request.chunks, request.chunks_hash) {
        return Err(Error::FailedPrecondition(
            "dipper: the staged changes differ from those that the restore has sent",
        ));
    }
    let registry = &writer.registry;
    let leases = registry.leases.iter().map(|(id, ttl)| (*id, *ttl));
    let content = hash::of_content(&writer.state, leases, registry.auth.revision(), registry.moved.table());
    if content != request.content_hash {
        return Err(Error::FailedPrecondition(
            "dipper: the cluster's state differs from the one that the restore has saved as the way back",
        ));
    }
    Ok(())
}

/// Writes the next chunk, together with the fragments before it.
pub(super) fn swap<E: Engine>(writer: &mut Writer<'_, E>, changes: &mut Vec<LeaseChange>) {
    let staging = writer.registry.membership.staging.clone();
    let mut staging = staging.expect("a committed restore keeps its chunks");
    let mut start = Vec::new();
    while staging.swapped < staging.chunks {
        let mut chunk = read_chunk(writer, staging.id, staging.swapped);
        staging.swapped += 1;
        if !chunk.fragment.is_empty() {
            start.extend_from_slice(&chunk.fragment);
            continue;
        }
        if let Some(first) = chunk.changes.first_mut().filter(|_| !start.is_empty()) {
            start.extend_from_slice(&first.value);
            first.value = start.into();
        }
        write_chunk(writer, chunk, changes);
        break;
    }
    members::change(writer, |membership| membership.staging = Some(staging));
}

fn write_chunk<E: Engine>(writer: &mut Writer<'_, E>, chunk: StagedChunk, changes: &mut Vec<LeaseChange>) {
    for lease in chunk.leases {
        if !writer.registry.leases.contains_key(&lease.id) {
            set_lease(writer, lease.id, lease.ttl, changes);
        }
    }
    for change in chunk.changes {
        let revision = writer.revision() + 1;
        // A lease may have expired since the change was staged.
        let has_expired = change.lease != 0 && !writer.registry.leases.contains_key(&change.lease);
        if change.version == 0 || has_expired {
            writer.delete_key(&change.key);
        } else {
            let inherited = Inherited {
                create_revision: change.create_revision.min(revision),
                version: change.version,
            };
            writer.put_restored(&change.key, change.value, change.lease, inherited);
        }
        writer.end_request();
        // The delete of a missing key takes its revision too, so that the command knows the last one.
        writer.skip_to(revision);
    }
}

/// Discards the history with its partial states, once all chunks are written.
pub(super) fn finish<E: Engine>(writer: &mut Writer<'_, E>) -> Result<(), Error> {
    let staging = writer.registry.membership.staging.as_ref();
    if staging.is_some_and(|staging| staging.swapped < staging.chunks) {
        return Err(OUT_OF_ORDER);
    }
    writer.raise_to(writer.revision() + FINAL_RAISE - i64::from(mutants::is("restore-raises-by-1")));
    users::raise(writer);
    members::change(writer, |membership| membership.staging = None);
    Ok(())
}
