//! The alarms that matter to a move: CORRUPT closes the source, and any alarm makes a destination unfit.
//!
//! CORRUPT is the only mechanism that makes every etcd version reject all changes and that survives a restart. Under
//! NOSPACE, deletes still succeed and leases still expire.

use dipper_client::{
    Client, Error, ServerError,
    etcdserverpb::{AlarmMember, AlarmRequest, AlarmType, alarm_request::AlarmAction},
};
use proto::move_alarm;

use super::{advice::endpoints, revision::linearizable_header};
use crate::{
    failure::{Exit, Failure},
    output::print_note,
    support::{filling::random, retry::retry},
};

/// The alarm with which 0.6.0 closes a source. Member ID 0 stands for the whole cluster.
const SHARED: AlarmMember = corrupt(0);

/// The alarm with which one command closes the source. No other command's abort clears it.
pub struct Closure {
    source: Client,
    destination_id: u64,
    own: AlarmMember,
    /// Whether the source also needs [`SHARED`], as Dipper does before cluster version 10.
    needs_shared: bool,
}

impl Closure {
    /// Chooses the alarm for a move to `destination`. This changes nothing.
    pub async fn new(source: &Client, destination: &Client) -> Result<Self, Error> {
        let destination_id = retry(destination, linearizable_header).await?.cluster_id;
        Ok(Self {
            source: source.clone(),
            destination_id,
            own: corrupt(move_alarm::id(destination_id, random()())),
            needs_shared: false,
        })
    }

    /// Makes one attempt to close the source. Never cancel it: its request could then arrive after the one that clears
    /// the alarm.
    pub async fn close(&mut self) -> Result<(), Error> {
        set(&self.source, self.own, AlarmAction::Activate).await?;
        if !self.rejects_writes(&self.source).await? {
            self.needs_shared = true;
            set(&self.source, SHARED, AlarmAction::Activate).await?;
        }
        Ok(())
    }

    /// Raises or clears what [`Self::close`] has raised, through any outage. Clear it only if this command has not
    /// asked the destination to open.
    pub async fn set(&self, action: AlarmAction) -> Result<(), Error> {
        for alarm in [self.own].into_iter().chain(self.needs_shared.then_some(SHARED)) {
            retry(&self.source, async |source| set(source, alarm, action).await).await?;
        }
        Ok(())
    }

    /// Fails unless the source is still closed at revision `last`, and only for this destination.
    pub async fn check_holds(&self, last: i64) -> Result<(), Failure> {
        let (alarms, rejects_writes, header) = tokio::try_join!(
            retry(&self.source, closing),
            retry(&self.source, async |source| self.rejects_writes(source).await),
            retry(&self.source, linearizable_header)
        )?;
        let text = if !alarms.contains(&self.own) || !rejects_writes || header.revision != last {
            "another command reopened the source during the switchover"
        } else if is_for_another_destination(&alarms, self.destination_id) {
            "another command is moving the source to a different cluster"
        } else {
            return Ok(());
        };
        Err(Failure::new(Exit::Error, text))
    }

    /// Tries a write that changes nothing: it revokes a lease that does not exist.
    async fn rejects_writes(&self, source: &Client) -> Result<bool, Error> {
        match source.lease_revoke(self.own.member_id as i64).await {
            Err(error) if error.row() == Some(&ServerError::Corrupt) => Ok(true),
            Err(error) if error.row() != Some(&ServerError::LeaseNotFound) => Err(error),
            _ => Ok(false),
        }
    }
}

const fn corrupt(member_id: u64) -> AlarmMember {
    AlarmMember {
        member_id,
        alarm: AlarmType::Corrupt as i32,
    }
}

/// Raises or clears an alarm.
pub async fn set(client: &Client, alarm: AlarmMember, action: AlarmAction) -> Result<(), Error> {
    let request = AlarmRequest {
        action: action.into(),
        member_id: alarm.member_id,
        alarm: alarm.alarm,
    };
    client.alarm_with(request).await.map(drop)
}

/// Returns the alarms with which moves have closed the cluster.
pub async fn closing(client: &Client) -> Result<Vec<AlarmMember>, Error> {
    let mut alarms = client.alarms().await?.alarms;
    alarms.retain(is_closing);
    Ok(alarms)
}

pub fn is_closing(alarm: &AlarmMember) -> bool {
    *alarm == SHARED || alarm.alarm() == AlarmType::Corrupt && move_alarm::is_of_move(alarm.member_id)
}

/// Returns whether one of the `closing` alarms belongs to a move to another cluster than `destination_id`.
pub fn is_for_another_destination(closing: &[AlarmMember], destination_id: u64) -> bool {
    let is_foreign =
        |alarm: &AlarmMember| *alarm != SHARED && !move_alarm::is_of_move_to(alarm.member_id, destination_id);
    closing.iter().any(is_foreign)
}

/// Clears the NOSPACE alarms that an offline restore took from the source's snapshot. They name members of the source, so no member of the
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
                move. Use a new cluster";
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
