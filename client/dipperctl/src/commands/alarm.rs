//! `alarm list` and `alarm disarm`.

use clap::Subcommand;
use dipper_client::etcdserverpb::{AlarmMember, AlarmResponse};

use crate::{
    args::{global::Global, program::print_remark},
    failure::Failure,
    output::{Fields, Format, Output, json},
};

const MOVE_ALARM_KEPT: &str = "Warning: the CORRUPT alarm of a move stays active, because the destination may be open. \
    If the destination is lost, reopen this cluster with `dipperctl move --abandon --force DESTINATION`";

#[derive(Debug, Subcommand)]
pub enum Alarm {
    /// List active alarms
    List,
    /// Disarm all alarms, except that of a move
    Disarm,
}

impl Alarm {
    pub async fn run(self, global: &Global) -> Result<(), Failure> {
        let (client, output) = (global.client()?, global.output()?.require(Format::EXCEPT_TABLE)?);
        let alarms = match self {
            Self::List => client.alarms().await?,
            Self::Disarm => {
                if client.alarms().await?.alarms.iter().any(AlarmMember::is_of_move) {
                    print_remark(MOVE_ALARM_KEPT);
                }
                client.disarm_alarms().await?
            }
        };
        print(&alarms, output)
    }
}

fn print(response: &AlarmResponse, output: Output) -> Result<(), Failure> {
    let line = |alarm: &AlarmMember| format!("memberID:{} alarm:{} ", alarm.member_id, alarm.alarm().as_str_name());
    let object = |alarm: &AlarmMember| {
        json::Object::new()
            .number("memberID", alarm.member_id)
            .number("alarm", alarm.alarm)
            .end()
    };
    let lines: Vec<_> = response.alarms.iter().map(line).collect();
    let objects: Vec<_> = response.alarms.iter().map(object).collect();
    let json = json::Object::new()
        .header(response.header.as_ref())
        .list("alarms", &objects)
        .end();
    let record = |fields: Fields, alarm: &AlarmMember| {
        fields
            .id("MemberID", alarm.member_id)
            .raw("AlarmType", alarm.alarm().as_str_name())
            .end_record()
    };
    output.response(
        response,
        |fields| fields.header(response.header.as_ref()).each(&response.alarms, record),
        |output| output.lines(&lines, &json),
    )
}
