//! The RPCs with which `dipperctl` restores a backup into this cluster. See `kv`'s `apply::restore`.

use prost::Message as _;
use proto::{
    Error, RESTORE_STEPS_FROM, STAGED_RESTORES_FROM,
    node::{ChangedLease, RestoreCommit, RestoreOpen, RestoreStep, StagedChunk, command::Op, restore_step::Step},
    restore::{RestoreStatusRequest, RestoreStatusResponse, RestoreStepResponse},
};

use super::{follow::require_version, kv::write};
use crate::{
    auth::new_token_key,
    limits::LEASE_TTL_MAX,
    member::{Admin, Member},
    rpc::{call::Call, caller::Caller, metered_read::Effort, response_header::header},
};

/// Number of times that a staged byte is written: to the log, its chunk, its record and its event.
const STAGED_COPIES: u64 = 4;

pub async fn step<M: Member>(
    member: &M,
    mut request: RestoreStep,
    caller: &Caller,
) -> Result<RestoreStepResponse, Error> {
    match &mut request.step {
        Some(Step::Load(load)) => check_ttls(&load.leases)?,
        Some(Step::Stage(stage)) => {
            if let Some(chunk) = &stage.chunk {
                check_ttls(&chunk.leases)?;
                chunk.load.iter().try_for_each(|load| check_ttls(&load.leases))?;
                check_room(member, chunk)?;
            }
        }
        Some(Step::Open(open)) => choose_token_keys(open),
        Some(Step::CommitRefill(commit)) => commit.open.iter_mut().for_each(choose_token_keys),
        Some(Step::Commit(RestoreCommit {
            enable_auth: Some(enable),
            ..
        })) => enable.token_key = new_token_key(),
        _ => {}
    }
    let version = if request.is_staged() {
        STAGED_RESTORES_FROM
    } else {
        RESTORE_STEPS_FROM
    };
    require_version(member, caller, version).await?;
    match write(member, Op::RestoreStep(request), caller).await? {
        ::kv::Response::RestoreStep {
            revision,
            restore,
            next_key,
            keys,
        } => Ok(RestoreStepResponse {
            header: Some(header(member, revision)),
            restore: Some(*restore),
            next_key,
            keys,
        }),
        other => panic!("a step of a restore was applied as {other:?}"),
    }
}

fn choose_token_keys(open: &mut RestoreOpen) {
    let copied = open.users.as_mut().and_then(|users| users.enable.as_mut());
    for enable in open.enable_auth.iter_mut().chain(copied) {
        enable.token_key = new_token_key();
    }
}

fn check_ttls(leases: &[ChangedLease]) -> Result<(), Error> {
    if leases.iter().any(|lease| lease.ttl > LEASE_TTL_MAX) {
        return Err(Error::LeaseTTLTooLarge);
    }
    Ok(())
}

/// Fails if the disks are full, unless the space that is kept for deletes can also take the chunks and their swap. A full
/// cluster can thus be restored to a smaller state.
fn check_room<M: Member>(member: &M, chunk: &StagedChunk) -> Result<(), Error> {
    let status = member.cluster_status();
    let staged_bytes = member
        .view()
        .membership()
        .staging
        .as_ref()
        .map_or(0, |staging| staging.bytes);
    let needed_bytes = STAGED_COPIES * (staged_bytes + chunk.encoded_len() as u64);
    if status.disk_full && needed_bytes > status.delete_room_bytes {
        return Err(Error::NoSpace);
    }
    Ok(())
}

pub(crate) async fn status<M: Admin>(
    member: &M,
    request: RestoreStatusRequest,
    call: &Call<'_, M>,
) -> Result<RestoreStatusResponse, Error> {
    let view = call.caller.read_index(member).await?;
    let mut response = RestoreStatusResponse {
        header: Some(header(member, view.revision())),
        is_supported: view.membership().version >= RESTORE_STEPS_FROM,
        restore: view.membership().restore.clone(),
        follows: view.membership().follows,
        moves: Some(view.moved().table().clone()),
        keys: view.keys_total(),
        live_bytes: view.live_bytes(),
        leases_total: view.leases_total() as u64,
        leases: Vec::new(),
        certificate_user: call.certificate_user().cloned().unwrap_or_default(),
        has_copied_users: view.auth().is_copy(),
        abandoned_moves: view.membership().abandoned_moves,
        custody: Some(view.custody().into()),
        transfers: Some(view.transfers()),
        cluster_version: view.membership().version,
        leases_max: member.limits().memory.leases_max() as u64,
        disk_headroom_bytes: member.disk_headroom_bytes(),
        backup_recipients: member.backup_recipients().to_owned(),
        applied_index: view.applied().index,
        staging: view.membership().staging.clone(),
        restores: view.membership().restores.clone(),
        delete_room_bytes: member.cluster_status().delete_room_bytes,
        lineage: view.latest_terms(),
        source_mark: view.membership().source_mark,
        ..RestoreStatusResponse::default()
    };
    if request.copies_users {
        // The request was admitted under an older view, in which authentication may have been disabled.
        view.auth().may_administer(&call.caller.principal)?;
        response.users = Some(view.auth().to_copy());
    }
    if request.lists_leases {
        let read = call.read(Effort::Scan, move |_| Ok(view.lease_page(request.after_lease)));
        response.leases = read.await?;
    }
    if request.checks_archive {
        response.archive = member.check_archive(call.caller.deadline).await;
    }
    Ok(response)
}
