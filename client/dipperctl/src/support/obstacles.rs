//! Names the state that has made a request fail, and the next step.
//!
//! Members must send etcd's error texts, which do neither: `etcdserver: no leader` may mean a lost quorum or a restore,
//! and `etcdserver: corrupt cluster` damage or a finished move. Every member serves a [`MemberState`] in every state,
//! and without a login.

use std::{collections::BTreeSet, time::Duration};

use dipper_client::{
    Client, Compare, Error,
    etcdserverpb::{AlarmMember, AlarmType, MemberListRequest, TxnResponse},
};
use futures_util::future::join_all;
use prost::Message as _;
use proto::overview::{Condition, MemberState};

use crate::{
    args::global::Global,
    failure::{Cause, Exit, Failure},
    output::print_note,
};

/// Bounds of the time by which the request for the state delays an error. Within them, it is `--command-timeout`.
const TIMEOUT_MIN: Duration = Duration::from_secs(1);
const TIMEOUT_MAX: Duration = Duration::from_secs(5);
/// The upper bound for a failure that may have nothing to do with the endpoints.
const UNKNOWN_CAUSE_TIMEOUT_MAX: Duration = Duration::from_secs(2);

const UNHEALTHY: &str = "A voter is down, or has been reachable for less than 5 s. Run `dipperctl doctor`";
pub const MOVED: &str =
    "A move has closed the cluster. Use its destination, or run `dipperctl doctor` if it has not finished";
const NO_SPACE: &str = "The cluster has reached its quota, or its disks are full (NOSPACE). Run `dipperctl doctor`";

/// Adds a line to `failure` for each state that may have caused it. Must be called outside a Tokio runtime.
pub fn explain(mut failure: Failure, global: &Global) -> Failure {
    if !may_depend_on_state(&failure) {
        return failure;
    }
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else {
        return failure;
    };
    let lines = runtime.block_on(survey(global, failure.cause));
    // A name that is still being resolved must not delay the exit.
    runtime.shutdown_background();
    for line in lines {
        if failure.message.contains(&line) {
            continue;
        }
        if failure.message.is_empty() {
            failure.message = line;
        } else if failure.message.contains("\n  ") {
            // The message ends with a command to copy, which stays the last line.
            print_note(&line);
        } else {
            failure.message = format!("{}\n{line}", failure.message);
        }
    }
    failure
}

/// Describes the states that may have caused an `error` of `client`, for a command that goes on.
pub async fn find(client: &Client, error: &Error) -> Vec<String> {
    if Cause::of(error) == Cause::Explained {
        return Vec::new();
    }
    describe_states(client).await
}

/// Describes the states that keep the member of `client`, or its cluster, from serving.
pub async fn describe_states(client: &Client) -> Vec<String> {
    let Some(state) = state(client).await else {
        return Vec::new();
    };
    let lines = [describe_member(client, state), of_cluster(state).map(str::to_owned)];
    lines.into_iter().flatten().collect()
}

/// Describes the state of the member of `client`, if that keeps it from serving.
pub async fn find_at_member(client: &Client) -> Option<String> {
    describe_member(client, state(client).await?)
}

/// Returns the active alarms. They are read from a status response, because the Alarm RPC needs a quorum.
pub async fn alarms(client: &Client) -> Result<Vec<AlarmMember>, Error> {
    let status = client.status().await?;
    Ok(status.errors.iter().filter_map(|text| parse_alarm(text)).collect())
}

/// Parses an element of a status response's errors, such as `memberID:7 alarm:NOSPACE`.
fn parse_alarm(text: &str) -> Option<AlarmMember> {
    let field = |name: &str| text.split_whitespace().find_map(|word| word.strip_prefix(name));
    Some(AlarmMember {
        alarm: AlarmType::from_str_name(field("alarm:")?)?.into(),
        member_id: field("memberID:").map_or(Some(0), |id| id.parse().ok())?,
    })
}

/// Returns whether the cluster is known to be closed by a move. It still serves leases and snapshots to this client
/// then, but they are outdated.
pub async fn is_moved(client: &Client) -> bool {
    has_move_alarm(&client.with_deadline(TIMEOUT_MIN)).await == Ok(true)
}

/// Returns whether the cluster is a standby that has stopped following.
pub async fn is_stale_standby(client: &Client) -> bool {
    state(client).await.is_some_and(|state| state.is_stale_standby)
}

/// Returns whether a move has closed the cluster.
pub async fn has_move_alarm(client: &Client) -> Result<bool, Error> {
    Ok(alarms(client).await?.iter().any(AlarmMember::is_of_move))
}

/// Fails if `key` cannot be read and written, as under an alarm, and changes nothing.
pub async fn probe_write(client: &Client, key: &str) -> Result<TxnResponse, Error> {
    let never = Compare::version(key.to_owned()).less(0);
    client.txn().when(never).then_put(key.to_owned(), "").await
}

fn may_depend_on_state(failure: &Failure) -> bool {
    match failure.cause {
        Cause::Explained => false,
        // A command without a message, such as `doctor`, has printed its own report.
        Cause::Unknown => {
            !failure.message.is_empty() && matches!(failure.exit, Exit::Error | Exit::BadConnection | Exit::Interrupted)
        }
        Cause::Endpoint | Cause::NoSpace | Cause::AnyMember | Cause::Unhealthy => true,
    }
}

async fn survey(global: &Global, cause: Cause) -> BTreeSet<String> {
    let urls = match cause {
        Cause::AnyMember | Cause::Unhealthy => member_urls(global).await.unwrap_or_default(),
        _ => global.endpoints.clone(),
    };
    let timeout_max = match cause {
        Cause::Unknown => UNKNOWN_CAUSE_TIMEOUT_MAX,
        _ => TIMEOUT_MAX,
    };
    let global = global.without_login();
    let clients = urls.iter().filter_map(|url| global.client_of(&[url]).ok());
    let lines =
        clients.map(async |client| describe_states(&client.with_deadline(client.deadline().min(timeout_max))).await);
    // The members of a cluster repeat its state.
    let mut lines: BTreeSet<_> = join_all(lines).await.into_iter().flatten().collect();
    // A member that is down reports no state, and the alarm follows the first refusal.
    match cause {
        Cause::Unhealthy if lines.is_empty() => lines.extend([UNHEALTHY.to_owned()]),
        Cause::NoSpace if lines.is_empty() => lines.extend([NO_SPACE.to_owned()]),
        _ => {}
    }
    lines
}

async fn member_urls(global: &Global) -> Option<Vec<String>> {
    let client = global.client().ok()?;
    let list = client.member_list_with(MemberListRequest::default()).await.ok()?;
    let urls = list
        .members
        .iter()
        .map(|member| global.usable_urls(&member.client_ur_ls));
    Some(urls.filter_map(|urls| urls.into_iter().next()).collect())
}

/// Returns the state of a Dipper member. etcd and release 0.7 serve none.
async fn state(client: &Client) -> Option<MemberState> {
    let timeout = client.deadline().clamp(TIMEOUT_MIN, TIMEOUT_MAX);
    MemberState::decode(client.with_deadline(timeout).page(proto::STATE_PAGE).await.ok()?).ok()
}

fn describe_member(client: &Client, state: MemberState) -> Option<String> {
    let text = match state.member() {
        Condition::Paused => "is paused, because its disk is full. Use another member, and run `dipperctl doctor`",
        _ if state.is_learner => "is a learner, which neither votes nor serves most requests. Use a voting member",
        Condition::NoLeader => "has no leader: it is cut off, or the cluster has no quorum. Run `dipperctl doctor`",
        Condition::CatchingUp => "is catching up with the leader. Use another member, or run `dipperctl doctor`",
        _ => return None,
    };
    let endpoints = client.endpoints().collect::<Vec<_>>().join(" or ");
    Some(format!("The member at {endpoints} {text}"))
}

fn of_cluster(state: MemberState) -> Option<&'static str> {
    match state.cluster() {
        Condition::Closed | Condition::Restoring => {
            Some("A restore has closed the cluster, and has not finished. Run `dipperctl doctor` for the next step")
        }
        Condition::Moved => Some(MOVED),
        Condition::Corrupt => Some("The cluster has a CORRUPT alarm. Run `dipperctl doctor` for the next step"),
        _ => state.has_nospace_alarm.then_some(NO_SPACE),
    }
}
