//! Recovery from a `move` that ended with the source closed. The state is read from the two clusters.
//!
//! | destination | meaning | safe next step |
//! |---|---|---|
//! | open, with the source's last change | the move finished | redirect the clients |
//! | following, behind the source | no request to open it was sent | `move --abandon` |
//! | following, caught up | a request to open it may still arrive | `move --resume` or `move --abandon` |
//! | unreachable | it may be open | wait, or stop it for good and reopen the source |
//! | etcd | it has no follow mode, so only the operator knows | reopen the source unless clients were redirected |

use std::{pin::pin, time::Duration};

use dipper_client::{
    Client, Error,
    etcdserverpb::{AlarmMember, AlarmType, alarm_request::AlarmAction},
    follow::FollowRequest,
    mvccpb::Event,
};
use proto::Prefixes;
use tokio::time::{Instant, sleep_until, timeout};

use super::{
    advice::{endpoints, with_advice},
    alarms::{self, Closure},
    feed::watch,
    leases,
    revision::linearizable_header,
    standby,
    target::{Mode, Target},
    users,
};
use crate::{
    failure::{Exit, Failure},
    output::{print_line, print_note},
    support::{interrupts::Interrupts, retry::retry},
};

/// How long to wait for the clusters to report their state.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for the checks of `move --resume`.
const RESUME_TIMEOUT: Duration = Duration::from_secs(30);

/// The start of every message about a source that was already closed.
const SOURCE_IS_CLOSED: &str = "the source is closed by the alarm CORRUPT";

/// The state of a move to this destination, with the source's final revision.
#[derive(Clone, Copy)]
enum Stage {
    Behind { last: i64, reached: i64 },
    CaughtUp(i64),
    Finished(i64),
}

impl Stage {
    /// Returns the failure that says which cluster is open and what to do.
    fn refusal(self, source: &Client, destination: &Client) -> Failure {
        let abandon = abandon_command(source, destination);
        let text = match self {
            Self::Behind { last, reached } => format!(
                "{SOURCE_IS_CLOSED} at revision {last}, and the destination is still following at revision {reached}: \
                 neither accepts writes. Run {abandon} to reopen the source, then start the move again"
            ),
            Self::CaughtUp(last) => format!(
                "{SOURCE_IS_CLOSED}, and the destination has all revisions up to {last} but is not open yet. Finish \
                 the move with {}, or reopen the source with {abandon}",
                resume_command(source, destination)
            ),
            Self::Finished(last) => format!(
                "{SOURCE_IS_CLOSED} and the destination is open: the move finished at revision {last}. Do not reopen \
                 the source. Stop it and point its clients at the destination"
            ),
        };
        Failure::new(Exit::Error, text)
    }
}

/// Fails if the source is closed, with a message that says which cluster is open and what to do.
pub async fn check_source_is_open(source: &Client, destination: &Client) -> Result<(), Failure> {
    let alarms = source.alarms().await.map_err(unreachable_source)?.alarms;
    let closing: Vec<AlarmMember> = alarms.iter().copied().filter(alarms::is_closing).collect();
    let text = if !closing.is_empty() {
        return Err(inspect(source, destination, &closing)
            .await?
            .refusal(source, destination));
    } else if let Some(alarm) = alarms.iter().find(|alarm| alarm.alarm() == AlarmType::Corrupt) {
        format!(
            "member {:x} of the source has the alarm CORRUPT, so its data may be wrong. Replace that member first",
            alarm.member_id
        )
    } else {
        return Ok(());
    };
    Err(Failure::new(Exit::Error, text))
}

/// Runs `move --resume`. It never reopens the source.
pub async fn resume(source: Client, destination: Client) -> Result<(), Failure> {
    let closing = alarms::closing(&source).await.map_err(unreachable_source)?;
    if closing.is_empty() {
        let text = "the source is open, so there is no move to resume. Run the command without --resume";
        return Err(Failure::new(Exit::Error, text));
    }
    let last = match inspect(&source, &destination, &closing).await? {
        Stage::Finished(last) => {
            print_moved(last, "the destination was already open");
            return Ok(());
        }
        Stage::CaughtUp(last) => last,
        behind @ Stage::Behind { .. } => return Err(behind.refusal(&source, &destination)),
    };
    let opening = Box::pin(check_and_open(&source, &destination, last));
    let opened = until(Instant::now() + RESUME_TIMEOUT, &mut Interrupts::new()?, opening).await;
    opened
        .unwrap_or_else(|| Err(no_response("a cluster", RESUME_TIMEOUT)))
        .map_err(|failure| unknown_outcome(failure, &source, &destination))?;
    print_moved(last, "the destination is now open");
    Ok(())
}

/// Runs `move --abandon`. It reopens the source only once the destination can no longer be opened for that switch.
pub async fn abandon(source: Client, destination: Client) -> Result<(), Failure> {
    // These are listed first, so that the destination's refusal covers each of their commands.
    let closing = alarms::closing(&source).await.map_err(unreachable_source)?;
    if closing.is_empty() {
        return print_line("the source accepts writes; there is no move to abandon");
    }
    let stage = inspect(&source, &destination, &closing).await?;
    if matches!(stage, Stage::Finished(_)) {
        return Err(stage.refusal(&source, &destination));
    }
    if standby::status(&destination).await?.is_supported {
        let request = FollowRequest {
            abandons_moves: true,
            ..FollowRequest::default()
        };
        match retry(&destination, async |client| client.follow(&request).await).await {
            Err(Error::Server { text, .. }) if text == kv::NOT_FOLLOWING.text() => {
                let text = "the destination has just been opened, so the source stays closed. Stop the source and \
                            point its clients at the destination";
                return Err(Failure::new(Exit::Error, text));
            }
            result => drop(result?),
        }
    } else if matches!(stage, Stage::CaughtUp(_)) {
        let text = format!(
            "a request to open the destination may still arrive, which it cannot refuse before Dipper 0.7. Run {}",
            resume_command(&source, &destination)
        );
        return Err(Failure::new(Exit::Error, text));
    }
    for alarm in closing {
        retry(&source, async |source| {
            alarms::set(source, alarm, AlarmAction::Deactivate).await
        })
        .await?;
    }
    print_line("the move was abandoned, and its alarm on the source is cleared")
}

/// Repeats the steps that follow the last revision, because the earlier run may have ended before them.
async fn check_and_open(source: &Client, destination: &Client, last: i64) -> Result<(), Failure> {
    let mut target = Target::find(destination.clone(), &Prefixes::default()).await?;
    users::synchronize(source, destination).await?;
    alarms::check_destination(destination).await?;
    // The earlier run may still clear its own alarm.
    let mut closure = Closure::new(source, destination).await?;
    closure.close().await?;
    closure.check_holds(last).await?;
    leases::sync(source, &mut target).await?;
    target.open_for_writes().await
}

/// Determines how far the move of a closed source got. Fails with advice unless it was a move to this standby.
async fn inspect(source: &Client, destination: &Client, closing: &[AlarmMember]) -> Result<Stage, Failure> {
    let read = async {
        let last = retry(source, linearizable_header).await?.revision;
        Ok((
            last,
            Mode::of(destination).await?,
            retry(destination, linearizable_header).await?,
        ))
    };
    let (last, mode, header) = timeout(INSPECT_TIMEOUT, read)
        .await
        .unwrap_or_else(|_| Err(no_response("the destination", INSPECT_TIMEOUT)))
        .map_err(|failure| unknown_outcome(failure, source, destination))?;
    let reached = header.revision;
    let disarm = disarm_command(source);
    let text = match mode {
        Mode::Open if reached >= last => match Box::pin(verify_last_change(source, destination, last)).await {
            Ok(()) => return Ok(Stage::Finished(last)),
            Err(why) => format!(
                "{SOURCE_IS_CLOSED} at revision {last} and the destination is open, but the move could not be \
                 verified: {why}. Check the endpoints, and do not reopen the source until you know where it was moved"
            ),
        },
        _ if alarms::is_for_another_destination(closing, header.cluster_id) => format!(
            "{SOURCE_IS_CLOSED} at revision {last}, but for a move to another cluster than this destination. Check \
             the endpoints"
        ),
        Mode::Following(_) if reached == last => return Ok(Stage::CaughtUp(last)),
        Mode::Following(_) if reached < last => return Ok(Stage::Behind { last, reached }),
        Mode::Etcd => format!(
            "{SOURCE_IS_CLOSED}, and the destination is an etcd, which always accepts writes. If `move` printed \
             \"moved at revision {last}\", stop the source and point its clients at the destination. Otherwise keep \
             clients away from the destination, run {disarm} to reopen the source, then start the move again"
        ),
        Mode::Open | Mode::Following(_) => format!(
            "{SOURCE_IS_CLOSED} at revision {last}, but it was not moved to this destination, which is at revision \
             {reached}. Check the endpoints"
        ),
    };
    Err(Failure::new(Exit::Error, text))
}

/// Checks that both clusters made the same change at revision `last`, and otherwise returns the reason. It uses
/// watches, because a closed Dipper serves no reads and the hashes of etcd and Dipper are not comparable.
async fn verify_last_change(source: &Client, destination: &Client, last: i64) -> Result<(), String> {
    // The source was never written to.
    if last <= 1 {
        return Ok(());
    }
    let read = async { tokio::try_join!(events_at(source, last), events_at(destination, last)) };
    match timeout(INSPECT_TIMEOUT, read).await {
        Ok(Ok((ours, theirs))) if !ours.is_empty() && ours == theirs => Ok(()),
        Ok(Ok(_)) => Err("the clusters differ at that revision".to_owned()),
        Ok(Err(failure)) => Err(format!("cannot read that revision ({})", failure.message)),
        Err(_) => Err(format!(
            "a cluster did not send that revision within {INSPECT_TIMEOUT:?}"
        )),
    }
}

async fn events_at(client: &Client, revision: i64) -> Result<Vec<Event>, Failure> {
    let mut watcher = watch(client, revision).await?;
    while let Some(batch) = watcher.next().await {
        let mut events = batch?.events;
        if !events.is_empty() {
            events.retain(|event| event.kv.as_ref().is_some_and(|kv| kv.mod_revision == revision));
            return Ok(events);
        }
    }
    Ok(Vec::new())
}

/// Adds the advice for a closed source and a destination that may have been opened.
pub fn unknown_outcome(failure: Failure, source: &Client, destination: &Client) -> Failure {
    let advice = format!(
        "The source is closed (alarm CORRUPT), and the destination may or may not be open, so do not reopen the \
         source yet. When the destination is healthy, run {}. If it is lost, stop all of its members for good, then \
         run {}",
        resume_command(source, destination),
        disarm_command(source)
    );
    with_advice(failure, &advice)
}

pub fn no_response(cluster: &str, waited: Duration) -> Failure {
    Failure::new(Exit::Error, format!("{cluster} did not respond within {waited:?}"))
}

fn unreachable_source(error: Error) -> Failure {
    let mut failure = Failure::from(error);
    failure.message.insert_str(0, "cannot read the source's alarms: ");
    with_advice(
        failure,
        "This command changed nothing; check --endpoints, --user and --command-timeout",
    )
}

/// Prints the result of a finished move of all keys.
pub fn print_moved(revision: i64, detail: &str) {
    print_result(&format!(
        "moved at revision {revision}; {detail}\nStop the source and point its clients at the destination."
    ));
}

/// Prints the result of a finished move. An output error is not a failure, because scripts redirect the clients only
/// after exit code 0.
pub fn print_result(text: &str) {
    if print_line(text).is_err() {
        print_note(text);
    }
}

fn disarm_command(source: &Client) -> String {
    format!("`dipperctl --endpoints {} alarm disarm`", endpoints(source))
}

pub fn abandon_command(source: &Client, destination: &Client) -> String {
    let (source, destination) = (endpoints(source), endpoints(destination));
    format!("`dipperctl --endpoints {source} move --abandon {destination}`")
}

fn resume_command(source: &Client, destination: &Client) -> String {
    let (source, destination) = (endpoints(source), endpoints(destination));
    format!("`dipperctl --endpoints {source} move --resume {destination}`")
}

/// Runs `work` until it completes or is interrupted. Returns `None` at the deadline.
pub async fn until(
    deadline: Instant,
    interrupts: &mut Interrupts,
    work: impl Future<Output = Result<(), Failure>>,
) -> Option<Result<(), Failure>> {
    let work = pin!(work);
    tokio::select! {
        biased;
        () = sleep_until(deadline) => None,
        result = work => Some(result),
        () = interrupts.next() => Some(Err(interrupted())),
    }
}

pub fn interrupted() -> Failure {
    Failure::new(Exit::Interrupted, "interrupted")
}
