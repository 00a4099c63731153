//! The switch of a move. At no moment do both clusters take writes.
//!
//! ```text
//!   step                              source        destination   if it fails or is interrupted
//!   catch up, compare all keys        takes writes  follows       nothing has happened
//!   close the source                  closed        follows       the source is opened again
//!   the last changes, leases, users   closed        follows       the source is opened again
//!   open the destination              closed        takes writes  the source stays closed: the outcome is unknown
//! ```
//! The source is closed with the alarm CORRUPT, the one thing that makes every version of etcd refuse all changes, and that outlives
//! a restart. Under NOSPACE keys are still deleted and leases still end.

use std::time::Duration;

use dipper_client::{
    Client, Error,
    etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction},
};
use tokio::time::{Instant, sleep, sleep_until};

use super::{
    Progress,
    compare::{self, Keys, auth_status},
    link::{Link, present, revision_of},
    parted,
};
use crate::{
    failure::{Exit, Failure, explain},
    insist::insist,
    interrupts::Interrupts,
    output::print_line,
};

/// The source is closed once the destination catches up within this time.
const CLOSE_ENOUGH: Duration = Duration::from_millis(500);
/// How long a source that does not answer is asked to open again.
const REOPEN_WITHIN: Duration = Duration::from_secs(30);

pub async fn run(mut link: Link, pause_max: Duration) -> Result<(), Failure> {
    let users = insist(&link.source, auth_status).await?;
    let keys = prepare(&mut link).await?;
    print_line(&format!("{keys} keys are the same in both clusters"))?;
    let mut interrupts = Interrupts::new()?;
    let closed = Instant::now();
    // Not given up on its way: the alarm could arrive behind the request that ends it.
    if let Err(error) = alarm(&link.source, AlarmAction::Activate).await {
        return Err(reopen(&link.source, error.into()).await);
    }
    let finished = tokio::select! {
        biased;
        () = sleep_until(closed + pause_max) => {
            Err(Failure::new(Exit::Error, format!("the switch took more than --max-pause ({pause_max:?})")))
        }
        finished = finish(&mut link, users) => finished,
        () = interrupts.next() => Err(Failure::new(Exit::Interrupted, "interrupted")),
    };
    if let Err(failure) = finished {
        return Err(reopen(&link.source, failure).await);
    }
    let opened = tokio::select! {
        opened = link.target.open_for_writes() => opened,
        () = interrupts.next() => Err(Failure::new(Exit::Interrupted, "interrupted")),
    };
    opened.map_err(|failure| {
        and(
            failure,
            "The source is closed, and the destination has all of it: `dipperctl follow --end DESTINATION` opens that",
        )
    })?;
    print_line(&format!(
        "moved at revision {}; writes paused for {} ms\nStop the source, and let its clients reach the destination.",
        link.target.revision(),
        closed.elapsed().as_millis()
    ))
}

/// All that can be done while the source takes writes; how many keys were compared.
async fn prepare(link: &mut Link) -> Result<usize, Failure> {
    let (mut progress, mut keys) = (Progress::new(), Keys::default());
    compare::users(&link.source, &link.target.client).await?;
    while !keys.is_done() {
        catch_up(link, &keys, &mut progress).await?;
        keys.compare_page(&link.source, &link.target).await?;
    }
    link.refresh_leases().await?;
    link.settle_leases().await?;
    while catch_up(link, &keys, &mut progress).await? > CLOSE_ENOUGH {}
    Ok(keys.compared)
}

/// Does all that the source has done by now; how long that took.
async fn catch_up(link: &mut Link, keys: &Keys, progress: &mut Progress) -> Result<Duration, Failure> {
    let (began, revision) = (Instant::now(), revision_of(&link.source).await?);
    loop {
        progress.tell(format!("{}; {} keys compared", link.lag(), keys.compared));
        if link.target.revision() >= revision {
            return Ok(began.elapsed());
        }
        link.step().await?;
        link.look_after().await?;
    }
}

/// Makes the destination equal to a source that is closed.
async fn finish(link: &mut Link, users: Option<(bool, u64)>) -> Result<(), Failure> {
    let last = insist(&link.source, present).await?.revision;
    while link.target.revision() < last {
        link.step().await?;
    }
    link.settle_leases().await?;
    if insist(&link.source, auth_status).await? != users {
        return Err(Failure::new(Exit::Error, "users or roles have changed during the move"));
    }
    match revision_of(&link.target.client).await? {
        same if same == last => Ok(()),
        other => Err(parted(&format!(
            "the source ends at revision {last}, and the destination at {other}"
        ))),
    }
}

async fn reopen(source: &Client, failure: Failure) -> Failure {
    let why = tokio::select! {
        reopened = insist(source, async |source| alarm(source, AlarmAction::Deactivate).await) => match reopened {
            Ok(()) => return and(failure, "Nothing has moved: the source takes writes"),
            Err(error) => explain(&error),
        },
        () = sleep(REOPEN_WITHIN) => "it does not answer".to_owned(),
    };
    and(
        failure,
        &format!("Nothing has moved, but the source may be closed ({why}): `dipperctl alarm disarm` opens it"),
    )
}

/// Raises or ends the alarm of the whole cluster.
async fn alarm(source: &Client, action: AlarmAction) -> Result<(), Error> {
    let request = AlarmRequest {
        action: action.into(),
        member_id: 0,
        alarm: AlarmType::Corrupt.into(),
    };
    source.alarm_with(request).await.map(drop)
}

fn and(Failure { exit, message }: Failure, then: &str) -> Failure {
    Failure::new(exit, format!("{message}. {then}"))
}
