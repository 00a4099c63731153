//! The switchover of `move`. The two clusters never accept writes at the same time.
//!
//! ```text
//!   step                             source    destination  on failure or interrupt
//!   catch up, compare all keys       writable  following    nothing has changed
//!   close the source                 closed    following    the source is reopened
//!   copy last changes and leases,    closed    following    the source is reopened
//!     check users
//!   open the destination for writes  closed    writable     the source stays closed: the outcome is unknown
//! ```
//! Closing the source means raising the CORRUPT alarm. It is the only mechanism that makes every etcd version reject
//! all changes and that survives a restart. Under NOSPACE, deletes still succeed and leases still expire.

use std::time::Duration;

use dipper_client::{
    Client, Error,
    etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction},
};
use tokio::time::{Instant, sleep, sleep_until};

use super::{
    Progress,
    compare::{self, KeyComparison, auth_status},
    diverged,
    link::Link,
    revision::{linearizable_header, revision_of},
};
use crate::{
    failure::{Exit, Failure, explain},
    output::print_line,
    support::{interrupts::Interrupts, retry::retry},
};

/// The source is closed once a round of catching up takes no longer than this.
const CATCH_UP_THRESHOLD: Duration = Duration::from_millis(500);
/// How long to keep trying to reopen an unresponsive source.
const REOPEN_TIMEOUT: Duration = Duration::from_secs(30);

pub async fn run(mut link: Link, pause_max: Duration) -> Result<(), Failure> {
    let users = retry(&link.source, auth_status).await?;
    let keys = prepare(&mut link).await?;
    print_line(&format!("{keys} keys are the same in both clusters"))?;
    let mut interrupts = Interrupts::new()?;
    let closed = Instant::now();
    // Never cancel this request: it could then arrive after the request that clears the alarm.
    if let Err(error) = alarm(&link.source, AlarmAction::Activate).await {
        return Err(reopen(&link.source, error.into()).await);
    }
    let finished = tokio::select! {
        biased;
        () = sleep_until(closed + pause_max) => {
            Err(Failure::new(Exit::Error, format!("the switchover took longer than --max-pause ({pause_max:?})")))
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
        with_advice(
            failure,
            "The source is closed to writes and the destination has all of its data. Run \
             `dipperctl follow --end DESTINATION` to enable writes on the destination",
        )
    })?;
    print_line(&format!(
        "moved at revision {}; writes paused for {} ms\nStop the source and point its clients at the destination.",
        link.target.revision(),
        closed.elapsed().as_millis()
    ))
}

/// Does all the work that is possible while the source accepts writes. Returns the number of keys compared.
async fn prepare(link: &mut Link) -> Result<usize, Failure> {
    let (mut progress, mut keys) = (Progress::new(), KeyComparison::default());
    compare::users(&link.source, &link.target.client).await?;
    while !keys.is_done() {
        catch_up(link, &keys, &mut progress).await?;
        keys.compare_page(&link.source, &link.target).await?;
    }
    link.refresh_leases().await?;
    link.sync_leases().await?;
    while catch_up(link, &keys, &mut progress).await? > CATCH_UP_THRESHOLD {}
    Ok(keys.compared)
}

/// Replays changes up to the source's current revision, and returns how long that took.
async fn catch_up(link: &mut Link, keys: &KeyComparison, progress: &mut Progress) -> Result<Duration, Failure> {
    let (began, revision) = (Instant::now(), revision_of(&link.source).await?);
    loop {
        progress.report(format!("{}; {} keys compared", link.lag(), keys.compared));
        if link.target.revision() >= revision {
            return Ok(began.elapsed());
        }
        link.step().await?;
        link.sync_leases_if_due().await?;
    }
}

/// Replays the last changes of the closed source and checks that the destination matches it.
async fn finish(link: &mut Link, users: Option<(bool, u64)>) -> Result<(), Failure> {
    let last = retry(&link.source, linearizable_header).await?.revision;
    while link.target.revision() < last {
        link.step().await?;
    }
    link.sync_leases().await?;
    if retry(&link.source, auth_status).await? != users {
        return Err(Failure::new(Exit::Error, "users or roles have changed during the move"));
    }
    match revision_of(&link.target.client).await? {
        same if same == last => Ok(()),
        other => Err(diverged(&format!(
            "the source's final revision is {last}, but the destination is at {other}"
        ))),
    }
}

/// Tries to re-enable writes on the source after `failure`, and adds the result to its message.
async fn reopen(source: &Client, failure: Failure) -> Failure {
    let why = tokio::select! {
        reopened = retry(source, async |source| alarm(source, AlarmAction::Deactivate).await) => match reopened {
            Ok(()) => return with_advice(failure, "The move was aborted; the source accepts writes"),
            Err(error) => explain(&error),
        },
        () = sleep(REOPEN_TIMEOUT) => "it is unreachable".to_owned(),
    };
    with_advice(
        failure,
        &format!(
            "The move was aborted, but the source may still reject writes ({why}). Run `dipperctl alarm disarm` \
             on it to re-enable them"
        ),
    )
}

/// Raises or clears the cluster-wide CORRUPT alarm.
async fn alarm(source: &Client, action: AlarmAction) -> Result<(), Error> {
    let request = AlarmRequest {
        action: action.into(),
        member_id: 0,
        alarm: AlarmType::Corrupt.into(),
    };
    source.alarm_with(request).await.map(drop)
}

fn with_advice(Failure { exit, message }: Failure, advice: &str) -> Failure {
    Failure::new(exit, format!("{message}. {advice}"))
}
