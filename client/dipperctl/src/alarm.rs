//! `alarm list`, `alarm disarm` and `defrag`. Only etcd needs `defrag`; Dipper responds to it immediately.

use std::time::Instant;

use clap::Subcommand;
use dipper_client::etcdserverpb::{AlarmMember, AlarmResponse};

use crate::{
    cluster::EndpointSelection,
    failure::{Exit, Failure, explain},
    global::Global,
    json,
    output::{Output, print_line},
};

#[derive(Debug, Subcommand)]
pub enum Alarm {
    /// Lists active alarms
    List,
    /// Disarms all alarms
    Disarm,
}

impl Alarm {
    pub async fn run(self, global: &Global) -> Result<(), Failure> {
        let (client, output) = (global.client()?, global.output()?);
        let alarms = match self {
            Self::List => client.alarms().await?,
            Self::Disarm => client.disarm_alarms().await?,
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
    output.reply(response, |output| output.lines(&lines, &json))
}

/// Defragments one endpoint at a time, like etcdctl, because an etcd member is busy while it defragments.
pub async fn defragment(selection: &EndpointSelection, global: &Global) -> Result<(), Failure> {
    let mut failed = false;
    for endpoint in selection.endpoints(global).await? {
        let (client, began) = (global.client_of(&[&endpoint])?, Instant::now());
        match client.defragment().await {
            Ok(_) => {
                let took = crate::quote::duration(began.elapsed());
                print_line(&format!("Finished defragmenting etcd member[{endpoint}]. took {took}"))?;
            }
            Err(error) => {
                eprintln!("Failed to defragment etcd member[{endpoint}]. ({})", explain(&error));
                failed = true;
            }
        }
    }
    if failed {
        return Err(Failure::new(Exit::Error, ""));
    }
    Ok(())
}
