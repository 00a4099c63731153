//! The alarms that make a destination unfit.

use dipper_client::{
    Client, Error,
    etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction},
};

use crate::{failure::Failure, plan::Refusal, report, requests::endpoints, retry::retry};

/// Fails if the destination would reject the writes of clients after the switchover.
pub async fn check_destination(destination: &Client) -> Result<(), Failure> {
    let (alarms, status) = tokio::try_join!(retry(destination, Client::alarms), retry(destination, Client::status))?;
    let has = |kind| alarms.alarms.iter().any(|alarm| alarm.alarm() == kind);
    // The alarm is raised only by a rejected write. etcd reports its quota from 3.6 on.
    let is_over_quota = (1..=status.db_size).contains(&status.db_size_quota);
    if has(AlarmType::Corrupt) {
        Err(Refusal::DestinationClosed.into())
    } else if has(AlarmType::Nospace) || is_over_quota {
        Err(full_destination(destination))
    } else {
        Ok(())
    }
}

pub fn full_destination(destination: &Client) -> Failure {
    Failure::refused(format!(
        "the destination is out of space. Raise its --quota-backend-bytes or free space on its disks, run \
         `dipperctl --endpoints {} alarm disarm`, and run this command again",
        endpoints(destination)
    ))
}

/// Clears the NOSPACE alarms that an offline restore took from the source's snapshot. They name members of the source,
/// so no member of the destination would ever clear them.
pub async fn clear_inherited(destination: &Client) -> Result<(), Error> {
    let mut alarms = destination.alarms().await?.alarms;
    alarms.retain(|alarm| alarm.alarm() == AlarmType::Nospace);
    if alarms.is_empty() {
        return Ok(());
    }
    let members = destination.member_list().await?.members;
    alarms.retain(|alarm| members.iter().all(|member| member.id != alarm.member_id));
    for alarm in alarms {
        let request = AlarmRequest {
            action: AlarmAction::Deactivate.into(),
            member_id: alarm.member_id,
            alarm: alarm.alarm,
        };
        destination.alarm_with(request).await?;
        report::note("cleared a NOSPACE alarm that the destination inherited from the source's snapshot");
    }
    Ok(())
}
