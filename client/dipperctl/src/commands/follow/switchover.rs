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
//! Every step with a closed source has a timeout. See `interrupted_move` for a source that an earlier run left closed.
//!
//! Concurrent commands and late requests cannot open both clusters. Each command that may open the destination first
//! raises an alarm of its own on the source, and clears it only if it never asks for that. `move --abandon` clears the
//! alarms of other commands, but first makes the destination refuse their requests.

use std::time::{Duration, SystemTime};

use dipper_client::{Client, etcdserverpb::alarm_request::AlarmAction};
use proto::Prefixes;
use tokio::time::{Instant, timeout};

use super::{
    advice::{diverged, with_advice},
    alarms::{self, Closure},
    compare::KeyComparison,
    interrupted_move::{self, abandon_command, interrupted, until},
    link::Link,
    progress::Progress,
    revision::{linearizable_header, revision_of},
    shared_archive,
    target::Mode,
    users::{self, Baseline},
};
use crate::{
    failure::{Exit, Failure, explain},
    output::{print_line, print_note},
    support::{
        interrupts::{Interrupts, survive_hangups},
        retry::retry,
    },
};

/// The source is closed once a round of catching up takes no longer than this.
const CATCH_UP_THRESHOLD: Duration = Duration::from_millis(500);
/// Rounds that have stopped getting shorter, as on a slow link, are accepted if this many fit in `--max-pause`. The
/// switchover takes about 8 round trips, and a few more from etcd 3.4.
const ROUNDS_PER_PAUSE: u32 = 16;
/// How long to keep trying to reopen an unresponsive source.
pub const REOPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to keep trying to open an unresponsive destination. It covers an election.
pub const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an aborted move waits to learn whether another command has opened the destination. Writes are paused
/// meanwhile.
const MODE_TIMEOUT: Duration = Duration::from_secs(1);
/// Time past `--max-pause` after which an operator may have finished the move with another command.
const OVERDUE_AFTER: Duration = Duration::from_secs(5);

/// The write pause by the wall clock, which unlike `Instant` advances while the host is suspended.
#[derive(Clone, Copy)]
struct Pause {
    began: SystemTime,
    max: Duration,
}

impl Pause {
    fn is_overdue(self) -> bool {
        let limit = self.max.saturating_add(OVERDUE_AFTER);
        !self.began.elapsed().is_ok_and(|elapsed| elapsed <= limit)
    }
}

/// Moves all keys of a source that is open.
pub async fn run(source: Client, destination: Client, pause_max: Duration) -> Result<(), Failure> {
    let mut interrupts = Interrupts::new()?;
    let open = async {
        let link = Link::open(source, destination, &Prefixes::default()).await?;
        let closure = Closure::new(&link.source, &link.target.client).await?;
        Ok((prepare(link, pause_max).await?, closure))
    };
    let prepared = tokio::select! {
        prepared = Box::pin(open) => prepared,
        () = interrupts.next() => Err(interrupted()),
    };
    let ((mut link, users), mut closure) =
        prepared.map_err(|failure| with_advice(failure, "The source was not closed; keep the clients on it"))?;
    // Another `move` may have closed the source meanwhile.
    interrupted_move::check_source_is_open(&link.source, &link.target.client).await?;
    survive_hangups()?;
    print_note("closing the source; if this command is killed, run it again to see which cluster is open");
    let closed = Instant::now();
    let pause = Pause {
        began: SystemTime::now(),
        max: pause_max,
    };
    close(&link, &mut closure, pause).await?;
    let finished = until(closed + pause_max, &mut interrupts, finish(&mut link, &closure, &users)).await;
    if let Err(failure) = finished.unwrap_or_else(|| Err(too_long(pause_max))) {
        return Err(reopen(&link, &closure, pause, failure).await);
    }
    let opened = until(
        Instant::now() + OPEN_TIMEOUT,
        &mut interrupts,
        link.target.open_for_writes(),
    )
    .await;
    match opened.unwrap_or_else(|| Err(interrupted_move::no_response("the destination", OPEN_TIMEOUT))) {
        Ok(()) => {}
        // The destination will refuse every copy of the request.
        Err(failure) if failure.message.contains(kv::MOVE_ABANDONED.text()) => {
            return Err(reopen(&link, &closure, pause, failure).await);
        }
        Err(failure) => {
            return Err(interrupted_move::unknown_outcome(
                failure,
                &link.source,
                &link.target.client,
            ));
        }
    }
    let detail = format!("writes paused for {} ms", closed.elapsed().as_millis());
    interrupted_move::print_moved(link.target.revision(), &detail);
    Ok(())
}

/// Returns the failure for a switchover that exceeded `--max-pause`.
pub fn too_long(pause_max: Duration) -> Failure {
    let text = format!("the switchover took longer than --max-pause ({pause_max:?})");
    Failure::new(Exit::Error, text)
}

/// Does all the work that is possible while the source accepts writes.
pub async fn prepare(mut link: Link, pause_max: Duration) -> Result<(Link, Baseline), Failure> {
    let (mut progress, mut keys) = (Progress::new(), KeyComparison::new(&link.target.prefixes));
    let compared = |keys: &KeyComparison| format!("{} keys compared", keys.compared);
    shared_archive::check(&link.target.client).await?;
    // This reports users that cannot be copied before the long comparison.
    users::synchronize(&link.source, &link.target.client).await?;
    while !keys.is_done() {
        link.catch_up(&compared(&keys), &mut progress).await?;
        keys.compare_page(&link.source, &link.target).await?;
    }
    let users = users::synchronize(&link.source, &link.target.client).await?;
    link.refresh_leases().await?;
    link.sync_leases().await?;
    alarms::check_destination(&link.target.client).await?;
    let (mut status, mut previous) = (compared(&keys), Duration::MAX);
    loop {
        let round = link.catch_up(&status, &mut progress).await?;
        let pause = round * ROUNDS_PER_PAUSE;
        if round <= CATCH_UP_THRESHOLD || (round >= previous && pause <= pause_max) {
            break;
        }
        previous = round;
        if pause > pause_max {
            status = format!(
                "waiting to switch: catching up took {} ms, so writes could pause for {pause:.1?}, which exceeds \
                 --max-pause ({pause_max:?}). If this persists, reduce the source's writes, run move nearer to both \
                 clusters, or raise --max-pause",
                round.as_millis()
            );
        }
    }
    print_line(&format!("{} keys are the same in both clusters", keys.compared)).ok();
    Ok((link, users))
}

/// Closes the source, or reopens it if that may have failed.
async fn close(link: &Link, closure: &mut Closure, pause: Pause) -> Result<(), Failure> {
    let Err(error) = closure.close().await else {
        return Ok(());
    };
    let mut failure = Failure::from(error.clone());
    failure.message.insert_str(0, "cannot close the source: ");
    if error.is_unknown_outcome() {
        let advice = format!(
            "If that request arrives late and the source starts to reject writes, run {}",
            abandon_command(&link.source, &link.target.client)
        );
        failure = with_advice(failure, &advice);
    }
    Err(reopen(link, closure, pause, failure).await)
}

/// Copies the rest of the closed source, and checks that it has stayed closed.
async fn finish(link: &mut Link, closure: &Closure, users: &Baseline) -> Result<(), Failure> {
    let last = retry(&link.source, linearizable_header).await?.revision;
    let reached = copy_rest(link, last, users).await?;
    closure.check_holds(last).await?;
    check_reached(reached, last)
}

/// Replays the changes up to the source's `last` revision, checks the users and alarms, and returns the destination's
/// revision.
pub async fn copy_rest(link: &mut Link, last: i64, users: &Baseline) -> Result<i64, Failure> {
    while link.target.revision() < last {
        link.step().await?;
    }
    link.sync_leases().await?;
    users.check_unchanged(&link.source).await?;
    alarms::check_destination(&link.target.client).await?;
    Ok(revision_of(&link.target.client).await?)
}

/// Fails unless the destination has `reached` exactly the source's `last` revision.
pub fn check_reached(reached: i64, last: i64) -> Result<(), Failure> {
    if reached != last {
        return Err(diverged(&format!(
            "the source's final revision is {last}, but the destination is at {reached}"
        )));
    }
    Ok(())
}

/// Tries to re-enable writes on the source after `failure`, and adds the result to its message.
async fn reopen(link: &Link, closure: &Closure, pause: Pause, failure: Failure) -> Failure {
    let source = &link.source;
    let mode = destination_mode(link, pause).await;
    if mode.is_none() && pause.is_overdue() {
        let text = "the switchover ran far past --max-pause, so another command may have finished the move";
        return interrupted_move::unknown_outcome(Failure::new(failure.exit, text), source, &link.target.client);
    }
    if matches!(mode, Some(Mode::Open)) {
        // The advice in `failure` assumes a destination without data of its own.
        let text = "another command has opened the destination, so the source stays closed. Stop the source and \
                    point its clients at the destination";
        return Failure::new(failure.exit, text);
    }
    let reopened = timeout(REOPEN_TIMEOUT, closure.set(AlarmAction::Deactivate)).await;
    // Also after an error, because the request may have been applied.
    if matches!(destination_mode(link, pause).await, Some(Mode::Open)) {
        return Failure::new(failure.exit, close_again(closure).await);
    }
    let why = match reopened {
        Ok(Ok(())) if alarms::closing(source).await.is_ok_and(|others| !others.is_empty()) => {
            "another command has closed it too".to_owned()
        }
        Ok(Ok(())) => return with_advice(failure, "The move was aborted; the source accepts writes"),
        Ok(Err(error)) => explain(&error),
        Err(_) => "it is unreachable".to_owned(),
    };
    let advice = format!(
        "The move was aborted and the destination was not opened, but the source may still reject writes ({why}). \
         When the source is reachable, run {} to re-enable them",
        abandon_command(&link.source, &link.target.client)
    );
    with_advice(failure, &advice)
}

/// Returns the destination's mode, or `None` if it is unknown.
async fn destination_mode(link: &Link, pause: Pause) -> Option<Mode> {
    let read = |limit| timeout(limit, Box::pin(Mode::of(&link.target.client)));
    match read(MODE_TIMEOUT).await {
        // Connections take a while to recover after a suspend.
        Err(_) if pause.is_overdue() => read(OPEN_TIMEOUT).await.ok()?.ok(),
        result => result.ok()?.ok(),
    }
}

/// Closes a source that was reopened although the destination is open, and returns the message for the operator. That
/// takes `follow --end --force`, or a source that needs the shared alarm.
async fn close_again(closure: &Closure) -> String {
    let closing = closure.set(AlarmAction::Activate);
    let state = if matches!(timeout(REOPEN_TIMEOUT, closing).await, Ok(Ok(()))) {
        "The source was closed again"
    } else {
        "The source could not be closed again, so both clusters may accept writes"
    };
    format!(
        "another command opened the destination while this one reopened the source. {state}. Stop the source now and \
         point its clients at the destination, which lacks any write that the source accepted meanwhile"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_is_overdue_after_a_suspend_or_a_backward_clock_step() {
        let (now, max) = (SystemTime::now(), Duration::from_secs(100));
        assert!(!Pause { began: now, max }.is_overdue());
        for began in [now - 2 * max, now + max] {
            assert!(Pause { began, max }.is_overdue());
        }
    }
}
