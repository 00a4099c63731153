//! The RPCs with which `dipperctl` restores a backup into this cluster. See `kv`'s `apply::restore`.

use proto::{
    Error, RESTORE_STEPS_FROM,
    node::{RestoreStep, command::Op, restore_step::Step},
    restore::{RestoreStatusRequest, RestoreStatusResponse, RestoreStepResponse},
};

use super::{follow::require_version, kv::write};
use crate::{
    auth::new_token_key,
    limits::LEASE_TTL_MAX,
    member::{Admin, Member},
    rpc::{call::Call, caller::Caller, metered_read::Effort, response_header::header},
};

pub async fn step<M: Member>(
    member: &M,
    mut request: RestoreStep,
    caller: &Caller,
) -> Result<RestoreStepResponse, Error> {
    match &mut request.step {
        Some(Step::Load(load)) if load.leases.iter().any(|lease| lease.ttl > LEASE_TTL_MAX) => {
            return Err(Error::LeaseTTLTooLarge);
        }
        Some(Step::Open(open)) => {
            let copied = open.users.as_mut().and_then(|users| users.enable.as_mut());
            for enable in open.enable_auth.iter_mut().chain(copied) {
                enable.token_key = new_token_key();
            }
        }
        _ => {}
    }
    require_version(member, caller, RESTORE_STEPS_FROM).await?;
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
        ..RestoreStatusResponse::default()
    };
    if request.copies_users {
        // The request was admitted under an older view, in which authentication may have been disabled.
        view.auth().may_administer(&call.caller.principal)?;
        response.users = Some(view.auth().to_copy());
    }
    if request.lists_leases {
        let read = call.read(Effort::LongScan, move |_| Ok(view.lease_digests(request.after_lease)));
        response.leases = read.await?;
    }
    if request.checks_archive {
        response.archive = member.check_archive(call.caller.deadline).await;
    }
    Ok(response)
}
