//! The Maintenance service: operator requests to a single member. Defragment succeeds immediately because the store
//! needs no defragmentation. Snapshot is in `snapshot`.

use std::future::{Ready, ready};

use super::kv::write;
use crate::{
    member::{Admin, Member},
    rpc::{
        call::Call,
        caller::Caller,
        metered_read::Effort,
        response_header::{filled, header},
    },
};
use ::kv::Response as Applied;
use proto::{
    Error,
    etcdserverpb::{
        AlarmMember, AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, DefragmentResponse, DowngradeInfo,
        HashKvRequest, HashKvResponse, HashRequest, HashResponse, MoveLeaderRequest, MoveLeaderResponse, StatusRequest,
        StatusResponse, alarm_request::AlarmAction,
    },
    node::command::Op,
};

pub fn defragment<M: Member>(_: &M, _: DefragmentRequest) -> DefragmentResponse {
    DefragmentResponse { header: None }
}

/// Lists, activates or deactivates alarms. Activating `NONE` is a no-op, so it is not proposed. So is
/// deactivating the alarm of a move, unless `dipper-client` requests it.
pub async fn alarm<M: Member>(member: &M, request: AlarmRequest, caller: &Caller) -> Result<AlarmResponse, Error> {
    let none = request.alarm == AlarmType::None as i32;
    if request.action != AlarmAction::Get as i32 {
        member.view().auth().may_administer(&caller.principal)?;
    }
    if request.action == AlarmAction::Get as i32 {
        let view = caller.read_index(member).await?;
        let is_selected = |alarm: &AlarmMember| {
            (request.member_id == 0 || request.member_id == alarm.member_id) && (none || request.alarm == alarm.alarm)
        };
        let alarms = view
            .alarms()
            .iter()
            .filter(|alarm| is_selected(alarm))
            .copied()
            .collect();
        return Ok(AlarmResponse {
            header: Some(header(member, view.revision())),
            alarms,
        });
    }
    if request.action == AlarmAction::Activate as i32 && none {
        return Ok(AlarmResponse {
            header: Some(header(member, member.view().revision())),
            alarms: Vec::new(),
        });
    }
    if request.action == AlarmAction::Deactivate as i32 {
        // Without a quorum, the write would stay queued after its client has given up. It could then clear an alarm that
        // is raised later, such as the one with which `dipperctl move` closes a cluster.
        let view = caller.read_index(member).await?;
        let alarm = AlarmMember {
            member_id: request.member_id,
            alarm: request.alarm,
        };
        // The destination may be open. An error would keep `etcdctl alarm disarm` from clearing the remaining alarms.
        if !caller.is_dipper_client && view.membership().alarms_of_moves(&[alarm]).next().is_some() {
            return Ok(AlarmResponse {
                header: Some(header(member, view.revision())),
                alarms: Vec::new(),
            });
        }
    }
    match write(member, Op::Alarm(request), caller).await? {
        Applied::Alarm(reply) => Ok(AlarmResponse {
            header: Some(filled(member, reply.header)),
            ..reply
        }),
        other => panic!("an alarm was applied as {other:?}"),
    }
}

pub fn status<M: Member>(member: &M, _: StatusRequest) -> StatusResponse {
    let (view, cluster) = (member.view(), member.cluster_status());
    let mut errors = Vec::new();
    if cluster.leader == 0 {
        errors.push(Error::NoLeader.text().to_owned());
    }
    if cluster.is_paused {
        errors.push(member.pause_error().text().to_owned());
    }
    if view.membership().recorded_custody().is_partial() {
        errors.push("dipper: this cluster serves no keys until a restore has finished".to_owned());
    }
    errors.extend(view.alarms().iter().map(alarm_text));
    // Size, size in use and quota all count live bytes. etcdctl divides by the size, so it must never be 0.
    let size = view.live_bytes().max(1) as i64;
    // The Raft thread publishes its indexes later than the view, so they may not cover an acknowledged write yet.
    let applied_index = view.applied().index;
    StatusResponse {
        header: Some(header(member, view.revision())),
        version: proto::ETCD_VERSION.to_owned(),
        db_size: size,
        leader: cluster.leader,
        raft_index: cluster.raft_index.max(applied_index),
        raft_term: cluster.term,
        raft_applied_index: applied_index,
        errors,
        db_size_in_use: size,
        is_learner: member.is_learner(),
        storage_version: proto::ETCD_CLUSTER_VERSION.to_owned(),
        db_size_quota: member.limits().quota_bytes.map_or(-1, |bytes| bytes as i64),
        downgrade_info: Some(DowngradeInfo::default()),
    }
}

/// Formats an alarm as Go's protobuf library does: zero fields are omitted, and each field ends with a space.
fn alarm_text(alarm: &AlarmMember) -> String {
    let member = if alarm.member_id == 0 {
        String::new()
    } else {
        format!("memberID:{} ", alarm.member_id)
    };
    match alarm.alarm() {
        AlarmType::None => member,
        kind => format!("{member}alarm:{} ", kind.as_str_name()),
    }
}

/// Returns the same hash as `HashKV` at the current revision. etcd hashes its bbolt file.
pub fn hash<M: Member>(member: &M, _: HashRequest, _: &Caller) -> Ready<Result<HashResponse, Error>> {
    let view = member.view();
    ready(view.refuse_if_cleared().map(|()| HashResponse {
        header: Some(header(member, view.revision())),
        hash: reported(view.hash_kv_maintained().hash),
    }))
}

/// Returns at least 1. An empty store hashes to 0, and the JSON encoding would omit that value although clients expect
/// the field.
fn reported(hash: u32) -> u32 {
    hash.max(1)
}

pub(crate) async fn hash_kv<M: Member>(
    member: &M,
    request: HashKvRequest,
    call: &Call<'_, M>,
) -> Result<HashKvResponse, Error> {
    let view = member.view();
    let current = view.revision();
    let found = call
        .read(Effort::LongScan, move |_| view.hash_kv(request.revision))
        .await?;
    Ok(HashKvResponse {
        header: Some(header(member, current)),
        hash: reported(found.hash),
        compact_revision: found.compact_revision,
        hash_revision: found.hash_revision,
    })
}

pub async fn move_leader<M: Admin>(
    member: &M,
    request: MoveLeaderRequest,
    caller: &Caller,
) -> Result<MoveLeaderResponse, Error> {
    let (own, target) = (member.identity().member_id, request.target_id);
    if member.cluster_status().leader != own {
        return Err(Error::NotLeader);
    }
    let view = member.view();
    if !view
        .membership()
        .members
        .iter()
        .any(|other| other.id == target && !other.is_learner)
    {
        return Err(Error::BadLeaderTransferee);
    }
    if target != own {
        member.move_leader(target, caller.deadline).await?;
    }
    Ok(MoveLeaderResponse { header: None })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alarm_is_formatted_as_the_same_text_as_in_etcd() {
        let alarm = AlarmMember {
            member_id: 7,
            alarm: AlarmType::Nospace as i32,
        };
        assert_eq!(alarm_text(&alarm), "memberID:7 alarm:NOSPACE ");
    }
}
