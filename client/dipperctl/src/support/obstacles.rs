//! Names the state that has made a request fail, and the next step.
//!
//! Members must send etcd's error texts, which do neither: `etcdserver: no leader` may mean a lost quorum or a restore,
//! and `etcdserver: corrupt cluster` damage or a finished move. The state is read from `/metrics`, which every member
//! serves in every state, and without a login.

use std::{collections::BTreeSet, time::Duration};

use dipper_client::{
    Client, Compare, Error, ServerError,
    etcdserverpb::{AlarmMember, AlarmType, MemberListRequest, TxnResponse},
};
use doctor::Metrics;
use futures_util::future::join_all;
use proto::move_alarm;

use crate::{args::global::Global, failure::Failure, output::print_note};

/// Bounds of the time by which the request for the state delays an error. Within them, it is `--command-timeout`.
const TIMEOUT_MIN: Duration = Duration::from_secs(1);
const TIMEOUT_MAX: Duration = Duration::from_secs(5);

/// The errors that the state of an endpoint can cause. Each text matches its longer variants too.
const ERRORS: [ServerError; 6] = [
    ServerError::NoLeader,
    ServerError::Timeout,
    ServerError::NotSupportedForLearner,
    ServerError::NoSpace,
    ServerError::Corrupt,
    ServerError::Compacted,
];
/// The same, in the client's words. A deadline that passes during an attempt hides the errors of the earlier attempts.
const OWN_ERRORS: [&str; 5] = [
    "no response within",
    "transport error",
    "Active Alarm",
    "alarm CORRUPT",
    "may lack a quorum",
];
/// The errors that the state of any member can cause.
const PEER_ERRORS: [ServerError; 2] = [ServerError::Unhealthy, ServerError::BadLeaderTransferee];
/// The same, in the words of `move-leader`.
pub const NOT_TAKEN_OVER: &str = "has not taken over";

const UNHEALTHY: &str = "A voter is down, or has been reachable for less than 5 s. Run `dipperctl doctor`";
pub const MOVED: &str =
    "A move has closed the cluster. Use its destination, or run `dipperctl doctor` if it has not finished";
const NO_SPACE: &str = "The cluster has reached its quota, or its disks are full (NOSPACE). Run `dipperctl doctor`";

/// Adds a line to `failure` for each state that may have caused it. Must be called outside a Tokio runtime.
pub fn explain(mut failure: Failure, global: &Global) -> Failure {
    let errors = format!("{}\n{}", failure.message, failure.printed);
    if !is_of_endpoint(&errors) && !is_of_peer(&errors) {
        return failure;
    }
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else {
        return failure;
    };
    let lines = runtime.block_on(survey(global, &errors));
    // A name that is still being resolved must not delay the exit.
    runtime.shutdown_background();
    for line in lines {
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
pub async fn find(client: &Client, error: &str) -> Vec<String> {
    if !is_of_endpoint(error) {
        return Vec::new();
    }
    let metrics = metrics(client).await;
    metrics.map_or_else(Vec::new, |metrics| describe(client, &metrics))
}

/// Describes the state of the member of `client`, if that keeps it from serving.
pub async fn find_at_member(client: &Client) -> Option<String> {
    describe_member(client, &metrics(client).await?)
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

/// Returns whether a move has closed the cluster.
pub async fn has_move_alarm(client: &Client) -> Result<bool, Error> {
    Ok(alarms(client).await?.iter().any(AlarmMember::is_of_move))
}

/// Fails if `key` cannot be read and written, as under an alarm, and changes nothing.
pub async fn probe_write(client: &Client, key: &str) -> Result<TxnResponse, Error> {
    let never = Compare::version(key.to_owned()).less(0);
    client.txn().when(never).then_put(key.to_owned(), "").await
}

fn is_of_endpoint(errors: &str) -> bool {
    ERRORS.iter().any(|error| errors.contains(error.text())) || OWN_ERRORS.iter().any(|text| errors.contains(text))
}

fn is_of_peer(errors: &str) -> bool {
    PEER_ERRORS.iter().any(|error| errors.contains(error.text())) || errors.contains(NOT_TAKEN_OVER)
}

async fn survey(global: &Global, errors: &str) -> BTreeSet<String> {
    let urls = if is_of_peer(errors) {
        member_urls(global).await.unwrap_or_default()
    } else {
        global.endpoints.clone()
    };
    let global = global.without_login();
    let clients = urls.iter().filter_map(|url| global.client_of(&[url]).ok());
    let lines = clients.map(async |client| Some(describe(&client, &metrics(&client).await?)));
    // The members of a cluster repeat its state.
    let mut lines: BTreeSet<_> = join_all(lines).await.into_iter().flatten().flatten().collect();
    // No metric shows a member that is down, and the alarm follows the first refusal.
    for (error, line) in [(ServerError::Unhealthy, UNHEALTHY), (ServerError::NoSpace, NO_SPACE)] {
        if lines.is_empty() && errors.contains(error.text()) {
            lines.insert(line.to_owned());
        }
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

/// Returns the metrics of a Dipper member. etcd has some of them too, but other next steps.
async fn metrics(client: &Client) -> Option<Metrics> {
    let timeout = client.deadline().clamp(TIMEOUT_MIN, TIMEOUT_MAX);
    let metrics = Metrics::parse(&client.with_deadline(timeout).page("/metrics").await.ok()?);
    metrics.get("dipper_ready").is_some().then_some(metrics)
}

fn describe(client: &Client, metrics: &Metrics) -> Vec<String> {
    let lines = [describe_member(client, metrics), of_cluster(metrics).map(str::to_owned)];
    lines.into_iter().flatten().collect()
}

fn describe_member(client: &Client, metrics: &Metrics) -> Option<String> {
    let endpoints = client.endpoints().collect::<Vec<_>>().join(" or ");
    of_member(metrics).map(|state| format!("The member at {endpoints} {state}"))
}

fn of_member(metrics: &Metrics) -> Option<&'static str> {
    if is_set(metrics, "dipper_paused") {
        Some("is paused, because its disk is full. Use another member, and run `dipperctl doctor`")
    } else if is_set(metrics, "etcd_server_is_learner") {
        Some("is a learner, which neither votes nor serves most requests. Use a voting member")
    } else if !is_set(metrics, "etcd_server_has_leader") {
        Some("has no leader: it is cut off, or the cluster has no quorum. Run `dipperctl doctor`")
    } else if is_set(metrics, "dipper_catching_up") {
        Some("is catching up with the leader. Use another member, or run `dipperctl doctor`")
    } else {
        None
    }
}

fn of_cluster(metrics: &Metrics) -> Option<&'static str> {
    if is_set(metrics, "dipper_restore_unfinished") {
        Some("A restore has closed the cluster, and has not finished. Run `dipperctl doctor` for the next step")
    } else if metrics.alarms("CORRUPT").any(move_alarm::is_of_move) {
        Some(MOVED)
    } else if metrics.alarms("CORRUPT").next().is_some() {
        Some("The cluster has a CORRUPT alarm. Run `dipperctl doctor` for the next step")
    } else if metrics.alarms("NOSPACE").next().is_some() {
        Some(NO_SPACE)
    } else {
        None
    }
}

fn is_set(metrics: &Metrics, gauge: &str) -> bool {
    metrics.get(gauge) > Some(0.0)
}
