//! The alarms that matter to a move: CORRUPT closes the source, and any alarm makes a destination unfit.
//!
//! CORRUPT is the only mechanism that makes every etcd version reject all changes and that survives a restart. Under
//! NOSPACE, deletes still succeed and leases still expire.

use dipper_client::{
    Client, Error,
    etcdserverpb::{AlarmMember, AlarmRequest, AlarmType, alarm_request::AlarmAction},
};

use super::advice::endpoints;
use crate::{
    failure::{Exit, Failure},
    output::print_note,
    support::retry::retry,
};

/// The alarm that closes a source. Member ID 0 stands for the whole cluster.
pub const CLOSED: AlarmMember = AlarmMember {
    member_id: 0,
    alarm: AlarmType::Corrupt as i32,
};

/// Raises or clears an alarm.
pub async fn set(client: &Client, alarm: AlarmMember, action: AlarmAction) -> Result<(), Error> {
    let request = AlarmRequest {
        action: action.into(),
        member_id: alarm.member_id,
        alarm: alarm.alarm,
    };
    client.alarm_with(request).await.map(drop)
}

/// Returns whether the cluster has the alarm [`CLOSED`].
pub async fn is_closed(client: &Client) -> Result<bool, Error> {
    Ok(client.alarms().await?.alarms.contains(&CLOSED))
}

/// Clears the NOSPACE alarms that came with the source's snapshot. They name members of the source, so no member of the
/// destination would ever clear them.
pub async fn clear_inherited(destination: &Client) -> Result<(), Error> {
    let mut alarms = destination.alarms().await?.alarms;
    alarms.retain(|alarm| alarm.alarm() == AlarmType::Nospace);
    if alarms.is_empty() {
        return Ok(());
    }
    let members = destination.member_list().await?.members;
    alarms.retain(|alarm| members.iter().all(|member| member.id != alarm.member_id));
    for alarm in alarms {
        set(destination, alarm, AlarmAction::Deactivate).await?;
        print_note("cleared a NOSPACE alarm that the destination inherited from the source's snapshot");
    }
    Ok(())
}

/// Fails if the destination would reject the writes of clients after the switchover.
pub async fn check_destination(destination: &Client) -> Result<(), Failure> {
    let (alarms, status) = tokio::try_join!(retry(destination, Client::alarms), retry(destination, Client::status))?;
    let has = |kind| alarms.alarms.iter().any(|alarm| alarm.alarm() == kind);
    // The alarm is raised only by a rejected write. etcd reports its quota from 3.6 on.
    let is_over_quota = (1..=status.db_size).contains(&status.db_size_quota);
    if has(AlarmType::Corrupt) {
        Err(corrupt_destination())
    } else if has(AlarmType::Nospace) || is_over_quota {
        Err(full_destination(destination))
    } else {
        Ok(())
    }
}

pub fn corrupt_destination() -> Failure {
    let text = "the destination has the alarm CORRUPT: it is damaged, or it or its snapshot was closed by an earlier \
                move. Restore it from a new snapshot of the source";
    Failure::new(Exit::Error, text)
}

pub fn full_destination(destination: &Client) -> Failure {
    let text = format!(
        "the destination is out of space. Raise its --quota-backend-bytes or free space on its disks, run \
         `dipperctl --endpoints {} alarm disarm`, and run this command again",
        endpoints(destination)
    );
    Failure::new(Exit::Error, text)
}
