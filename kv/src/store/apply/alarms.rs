//! Raises and clears alarms.

use bytes::Bytes;
use proto::etcdserverpb::{AlarmMember, AlarmRequest, AlarmResponse, AlarmType, alarm_request::AlarmAction};

use crate::{
    engine::Engine,
    format::{layout, state::header},
    store::writer::Writer,
};

/// Raises or clears an alarm.
pub(crate) fn apply<E: Engine>(writer: &mut Writer<'_, E>, request: &AlarmRequest) -> AlarmResponse {
    let alarm = (request.alarm, request.member_id);
    let row = layout::alarm(request.alarm, request.member_id);
    let is_reported = match request.action() {
        AlarmAction::Activate if request.alarm != AlarmType::None as i32 => {
            if writer.registry.alarms.insert(alarm) {
                writer.set_hashed(row, Bytes::new());
            }
            true
        }
        AlarmAction::Deactivate if writer.registry.alarms.remove(&alarm) => {
            writer.remove_hashed(row, &[]);
            true
        }
        _ => false,
    };
    let member = AlarmMember {
        member_id: request.member_id,
        alarm: request.alarm,
    };
    AlarmResponse {
        header: header(writer.revision()),
        alarms: is_reported.then_some(member).into_iter().collect(),
    }
}
