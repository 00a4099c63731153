//! The zone RPCs of Dipper's Cluster service: list the zones, set the preferred leader zones, drain and undrain.
//!
//! Changes are validated in `kv/src/store/apply/members.rs`. Each response describes the zones after the change.

use proto::{
    Error,
    cluster::{ZoneDrainRequest, ZoneListRequest, ZoneListResponse, ZoneMember, ZonePreferRequest},
    node::{ChangeZones, Membership, ZoneNames, change_zones::Change, command::Op},
};

use super::membership::write_when_capable;
use crate::{
    member::Member,
    rpc::{caller::Caller, response_header::header},
};

const NOT_ENABLED: Error = Error::FailedPrecondition("dipper: zones are not enabled: start the members with --zone");

pub async fn list<M: Member>(member: &M, request: ZoneListRequest, caller: &Caller) -> Result<ZoneListResponse, Error> {
    if request.linearizable {
        member.role().require_voter()?;
        caller.read_index(member).await?;
    }
    Ok(response(member))
}

pub async fn prefer<M: Member>(
    member: &M,
    request: ZonePreferRequest,
    caller: &Caller,
) -> Result<ZoneListResponse, Error> {
    change(member, Change::Prefer(ZoneNames { zones: request.zones }), caller).await
}

pub async fn drain<M: Member>(
    member: &M,
    request: ZoneDrainRequest,
    caller: &Caller,
) -> Result<ZoneListResponse, Error> {
    change(member, Change::Drain(request.zone), caller).await
}

pub async fn undrain<M: Member>(
    member: &M,
    request: ZoneDrainRequest,
    caller: &Caller,
) -> Result<ZoneListResponse, Error> {
    change(member, Change::Undrain(request.zone), caller).await
}

async fn change<M: Member>(member: &M, change: Change, caller: &Caller) -> Result<ZoneListResponse, Error> {
    let is_enabled = |table: &Membership| {
        // A preference or a drain can be undone after the last label is gone.
        let needs_label = match &change {
            Change::Prefer(names) => !names.zones.is_empty(),
            Change::Drain(_) => true,
            Change::Undrain(zone) => !table.drained_zones.contains(zone),
        };
        !needs_label || table.members.iter().any(|one| !one.zone.is_empty())
    };
    // This member may lag, so it catches up before it refuses.
    if !is_enabled(member.view().membership()) && !is_enabled(caller.read_index(member).await?.membership()) {
        return Err(NOT_ENABLED);
    }
    let op = Op::ChangeZones(ChangeZones { change: Some(change) });
    write_when_capable(member, op, caller).await?;
    Ok(response(member))
}

fn response<M: Member>(member: &M) -> ZoneListResponse {
    let view = member.view();
    let membership = view.membership();
    let members = membership.members.iter().map(|listed| ZoneMember {
        id: listed.id,
        name: listed.name.clone(),
        zone: listed.zone.clone(),
        client_ur_ls: listed.client_urls.clone(),
        is_learner: listed.is_learner,
    });
    let mut members: Vec<_> = members.collect();
    members.sort_by(|a, b| (&a.name, a.id).cmp(&(&b.name, b.id)));
    let is_drained = membership.is_drained(member.identity().member_id);
    ZoneListResponse {
        header: Some(header(member, 0)),
        members,
        preferred: membership.preferred_zones.clone(),
        drained: membership.drained_zones.clone(),
        leader: member.cluster_status().leader,
        clients_remaining: if is_drained {
            member.lifecycle().clients_remaining()
        } else {
            0
        },
        is_paused: member.cluster_status().is_paused,
    }
}
