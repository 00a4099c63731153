//! The Following service: applies changes that `dipperctl` forwards from a source cluster to this follower cluster.

use prost::Message as _;
use proto::{
    Error, LEASE_GRACE_MAX, RAISE_REVISION_FROM, STANDBY_STEPS_FROM, TRANSFERS_FROM,
    follow::{FollowRequest, FollowResponse, RaiseRevisionResponse},
    node::{Follow, RaiseRevision, Transfer, change_auth::Change, command::Op, raise_revision::Cause},
};

use super::kv::write;
use crate::{
    auth::new_token_key,
    limits::LEASE_TTL_MAX,
    member::Member,
    rpc::{caller::Caller, response_header::header},
};

/// Maximum size of a heartbeat, which the members store.
const HEARTBEAT_BYTES_MAX: usize = 64 << 10;

pub async fn follow<M: Member>(member: &M, request: FollowRequest, caller: &Caller) -> Result<FollowResponse, Error> {
    let mut follow = Follow {
        entries: request.entries,
        ends: request.ends,
        users: request.users,
        abandoned_moves: request.abandoned_moves,
        abandons_moves: request.abandons_moves,
        opening: request.opening.map(Box::new),
        heartbeat: request.heartbeat.map(Box::new),
    };
    if follow
        .heartbeat
        .as_ref()
        .is_some_and(|heartbeat| heartbeat.encoded_len() > HEARTBEAT_BYTES_MAX)
    {
        return Err(Error::InvalidArgument(
            "dipper: the source's endpoints have more than 64 KiB",
        ));
    }
    if follow.users.is_some() || follow.abandoned_moves.is_some() || follow.abandons_moves {
        require_version(member, caller, STANDBY_STEPS_FROM).await?;
    }
    if let Some(opening) = &mut follow.opening {
        require_version(member, caller, TRANSFERS_FROM).await?;
        if opening.lease_grace_ms > LEASE_GRACE_MAX.as_millis() as u64 {
            return Err(Error::InvalidArgument(
                "dipper: the grace period of leases is at most 1 hour",
            ));
        }
        opening.receipt.iter_mut().for_each(set_time);
    }
    if let Some(enable) = follow.users.as_mut().and_then(|users| users.enable.as_mut()) {
        enable.token_key = new_token_key();
    }
    for journal in follow.entries.iter_mut().filter_map(|entry| entry.journal.as_mut()) {
        if journal.leases.iter().any(|lease| lease.ttl > LEASE_TTL_MAX) {
            return Err(Error::LeaseTTLTooLarge);
        }
        for change in &mut journal.users {
            // Generate a token signing key, which logins need. Archives do not contain the source cluster's key.
            if let Some(Change::Enable(enable)) = &mut change.change {
                enable.token_key = new_token_key();
            }
        }
    }
    match write(member, Op::Follow(follow), caller).await {
        Ok(::kv::Response::Follow(revision, place)) => Ok(FollowResponse {
            header: Some(header(member, revision)),
            place: Some(place),
        }),
        Ok(other) => panic!("a Follow command was applied as {other:?}"),
        // Only a cluster created as a follower has the cluster version that this command requires.
        Err(Error::NotCapable) => Err(::kv::NOT_FOLLOWING),
        Err(error) => Err(error),
    }
}

pub async fn raise_revision<M: Member>(
    member: &M,
    request: RaiseRevision,
    caller: &Caller,
) -> Result<RaiseRevisionResponse, Error> {
    // Without a cause, the command is neither idempotent nor authorized when it is applied.
    if request.cause.is_none() {
        return Err(Error::InvalidArgument(
            "dipper: the request names no cause for raising the revision",
        ));
    }
    let version = match request.cause {
        Some(Cause::ClearsAlarm(_)) => TRANSFERS_FROM,
        _ => RAISE_REVISION_FROM,
    };
    require_version(member, caller, version).await?;
    match write(member, Op::RaiseRevision(request), caller).await? {
        ::kv::Response::RaiseRevision(revision) => Ok(RaiseRevisionResponse {
            header: Some(header(member, revision)),
        }),
        other => panic!("a RaiseRevision command was applied as {other:?}"),
    }
}

/// Fails unless the cluster has reached `version`, below which members would ignore a field or fail to decode a step.
pub(super) async fn require_version<M: Member>(member: &M, caller: &Caller, version: u32) -> Result<(), Error> {
    let is_reached = || member.view().membership().version >= version;
    // This member may only lag.
    if !is_reached() {
        caller.read_index(member).await?;
    }
    if is_reached() { Ok(()) } else { Err(Error::NotCapable) }
}

/// Dates the record of a move by this member's clock.
pub(super) fn set_time(transfer: &mut Transfer) {
    transfer.time_ms = host::unix_ms() as u64;
}
