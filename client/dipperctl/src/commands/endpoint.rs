//! `endpoint health`, `endpoint status`, `endpoint hashkv` and `move-leader`: commands that address individual members.

use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use dipper_client::{
    Client, Error, ServerError,
    etcdserverpb::{AlarmType, HashKvResponse, StatusResponse},
};
use futures_util::{StreamExt as _, stream::FuturesUnordered};

use crate::{
    args::global::Global,
    failure::{Cause, Exit, Failure, explain},
    output::{Fields, Format, Output, go_format, json, print_line, print_note},
    support::{endpoints::EndpointSelection, member_id::member_id},
};

#[derive(Debug, Args)]
pub struct Endpoint {
    #[command(flatten)]
    selection: EndpointSelection,
    #[command(subcommand)]
    query: Query,
}

#[derive(Debug, Subcommand)]
enum Query {
    /// Check that each endpoint serves a linearizable read and has no alarm
    Health,
    /// Print the status of each endpoint
    Status,
    /// Print the hash of the key-value history of each endpoint
    Hashkv {
        /// Maximum revision to hash (0: all)
        #[arg(long, default_value_t = 0)]
        rev: i64,
    },
}

impl Endpoint {
    pub fn is_status(&self) -> bool {
        matches!(self.query, Query::Status)
    }

    pub async fn run(self, global: &Global) -> Result<(), Failure> {
        let output = global.output()?.require(Format::EXCEPT_PROTOBUF)?;
        let names = self.selection.endpoints(global).await?;
        let mut clients = Vec::with_capacity(names.len());
        for name in names {
            clients.push((global.client_of(&[&name])?, name));
        }
        match self.query {
            Query::Health => health(&clients, output).await,
            Query::Status => status(&clients, output).await,
            Query::Hashkv { rev } => hash_kv(&clients, rev, output).await,
        }
    }
}

struct Health {
    endpoint: String,
    took: Duration,
    error: Option<String>,
}

async fn health(clients: &[(Client, String)], output: Output) -> Result<(), Failure> {
    let checks = clients.iter().map(|(client, endpoint)| async move {
        let start = Instant::now();
        let error = health_error(client).await;
        Health {
            endpoint: endpoint.clone(),
            took: start.elapsed(),
            error,
        }
    });
    let checks = futures_util::future::join_all(checks).await;
    print_health(&checks, output)?;
    if checks.iter().any(|check| check.error.is_some()) {
        return Err(Failure::new(Exit::Error, "unhealthy cluster"));
    }
    Ok(())
}

/// Returns the reason why an endpoint is unhealthy, or `None` if it is healthy. Healthy means that no alarm is active
/// and a linearizable read either succeeds or fails with "permission denied".
async fn health_error(client: &Client) -> Option<String> {
    match client.get("health").send().await {
        Ok(_) => {}
        Err(error) if error.row() == Some(&ServerError::PermissionDenied) => {}
        Err(error) => return Some(explain(&error)),
    }
    match client.alarms().await {
        Ok(alarms) if alarms.alarms.is_empty() => None,
        Ok(alarms) => {
            let names = alarms.alarms.iter().map(|alarm| match alarm.alarm() {
                AlarmType::Nospace => "NOSPACE ",
                AlarmType::Corrupt => "CORRUPT ",
                AlarmType::None => "UNKNOWN ",
            });
            Some(format!("Active Alarm(s): {}", names.collect::<String>()))
        }
        Err(_) => Some("Unable to fetch the alarm list".to_owned()),
    }
}

fn print_health(checks: &[Health], output: Output) -> Result<(), Failure> {
    if output.format == Format::Simple {
        for Health { endpoint, took, error } in checks {
            match error {
                None => print_line(&format!(
                    "{endpoint} is healthy: successfully committed proposal: took = {}",
                    go_format::duration(*took)
                ))?,
                Some(error) => print_note(&format!("{endpoint} is unhealthy: failed to commit proposal: {error}")),
            }
        }
        return Ok(());
    }
    let row = |check: &Health| {
        let error = check.error.clone().unwrap_or_default();
        vec![
            check.endpoint.clone(),
            check.error.is_none().to_string(),
            go_format::duration(check.took),
            error,
        ]
    };
    let object = |check: &Health| {
        json::Object::new()
            .raw("endpoint", json::string(&check.endpoint))
            .raw("health", check.error.is_none())
            .raw("took", json::string(&go_format::duration(check.took)))
            .text("error", check.error.as_deref().unwrap_or_default())
            .end()
    };
    let rows: Vec<_> = checks.iter().map(row).collect();
    let objects: Vec<_> = checks.iter().map(object).collect();
    let record = |fields: Fields, check: &Health| {
        fields
            .quoted("Endpoint", &check.endpoint)
            .raw("Health", check.error.is_none())
            .raw("Took", go_format::duration(check.took))
            .raw("Error", check.error.as_deref().unwrap_or_default())
            .end_record()
    };
    output.fields(
        |fields| fields.each(checks, record),
        |output| output.rows(&["endpoint", "health", "took", "error"], &rows, &json::array(&objects)),
    )
}

/// Prints the status of each endpoint that responds. Errors from the other endpoints go to standard error.
async fn status(clients: &[(Client, String)], output: Output) -> Result<(), Failure> {
    let responses = futures_util::future::join_all(clients.iter().map(|(client, _)| client.status())).await;
    let (mut rows, mut objects) = (Vec::new(), Vec::new());
    for ((_, endpoint), response) in clients.iter().zip(&responses) {
        match response {
            Ok(status) => {
                rows.push(status_row(endpoint, status));
                let endpoint = json::string(endpoint);
                objects.push(
                    json::Object::new()
                        .raw("Endpoint", endpoint)
                        .raw("Status", json::status(status))
                        .end(),
                );
            }
            Err(error) => print_note(&format!(
                "Failed to get the status of endpoint {endpoint} ({})",
                explain(error)
            )),
        }
    }
    let record = |fields: Fields, (endpoint, status)| fields.status(endpoint, status);
    output.fields(
        |fields| fields.each(successes(clients, &responses), record),
        |output| output.rows(&STATUS_HEADERS, &rows, &json::array(&objects)),
    )?;
    fail_quietly_after(&responses)
}

/// Returns each endpoint that responded, with its response.
fn successes<'a, T>(
    clients: &'a [(Client, String)],
    responses: &'a [Result<T, Error>],
) -> impl Iterator<Item = (&'a str, &'a T)> {
    let pairs = clients.iter().zip(responses);
    pairs.filter_map(|((_, endpoint), response)| Some((endpoint.as_str(), response.as_ref().ok()?)))
}

const STATUS_HEADERS: [&str; 16] = [
    "endpoint",
    "ID",
    "version",
    "storage version",
    "db size",
    "in use",
    "percentage not in use",
    "quota",
    "is leader",
    "is learner",
    "raft term",
    "raft index",
    "raft applied index",
    "errors",
    "downgrade target version",
    "downgrade enabled",
];

fn status_row(endpoint: &str, status: &StatusResponse) -> Vec<String> {
    let (size, in_use) = (status.db_size.unsigned_abs(), status.db_size_in_use.unsigned_abs());
    // Avoid dividing by zero for an empty database.
    let unused = (size.saturating_sub(in_use) * 100)
        .checked_div(size)
        .unwrap_or_default();
    let member = status.header.as_ref().map_or(0, |header| header.member_id);
    let downgrade = status.downgrade_info.clone().unwrap_or_default();
    vec![
        endpoint.to_owned(),
        format!("{member:x}"),
        status.version.clone(),
        status.storage_version.clone(),
        display::bytes(size),
        display::bytes(in_use),
        format!("{unused}%"),
        display::bytes(status.db_size_quota.unsigned_abs()),
        (status.leader == member).to_string(),
        status.is_learner.to_string(),
        status.raft_term.to_string(),
        status.raft_index.to_string(),
        status.raft_applied_index.to_string(),
        status.errors.join(", "),
        downgrade.target_version,
        downgrade.enabled.to_string(),
    ]
}

/// Returns exit code 1 if a response is an error. The failure has no message, because each error has been printed.
fn fail_quietly_after<T>(responses: &[Result<T, Error>]) -> Result<(), Failure> {
    if responses.iter().all(Result::is_ok) {
        return Ok(());
    }
    Err(Failure::new(Exit::Error, "").with_cause(Cause::Endpoint))
}

async fn hash_kv(clients: &[(Client, String)], revision: i64, output: Output) -> Result<(), Failure> {
    let responses = futures_util::future::join_all(clients.iter().map(|(client, _)| client.hash_kv(revision))).await;
    let (mut rows, mut objects) = (Vec::new(), Vec::new());
    for ((_, endpoint), response) in clients.iter().zip(&responses) {
        match response {
            Ok(hash) => {
                rows.push(vec![
                    endpoint.clone(),
                    hash.hash.to_string(),
                    hash.hash_revision.to_string(),
                ]);
                let endpoint = json::string(endpoint);
                objects.push(
                    json::Object::new()
                        .raw("Endpoint", endpoint)
                        .raw("HashKV", json::hash_kv(hash))
                        .end(),
                );
            }
            Err(error) => print_note(&format!(
                "Failed to get the hash of endpoint {endpoint} ({})",
                explain(error)
            )),
        }
    }
    let record = |fields: Fields, (endpoint, hash): (&str, &HashKvResponse)| {
        fields
            .header(hash.header.as_ref())
            .quoted("Endpoint", endpoint)
            .raw("Hash", hash.hash)
            .raw("HashRevision", hash.hash_revision)
            .end_record()
    };
    output.fields(
        |fields| fields.each(successes(clients, &responses), record),
        |output| output.rows(&["endpoint", "hash", "hash revision"], &rows, &json::array(&objects)),
    )?;
    fail_quietly_after(&responses)
}

#[derive(Debug, Args)]
pub struct MoveLeader {
    /// Name or hexadecimal ID of the new leader
    args: Vec<String>,
}

impl MoveLeader {
    /// Transfers leadership. As with etcdctl, `--endpoints` must include the leader, because only the leader accepts
    /// the request.
    pub async fn run(self, global: &Global) -> Result<(), Failure> {
        let [target] = self.args.as_slice() else {
            return Err(Failure::arguments("move-leader command needs 1 argument"));
        };
        let target = member_id(global, target, |why| why).await?;
        let output = global.output()?.require(Format::EXCEPT_FIELDS_AND_TABLE)?;
        let (client, leader) = find_leader_endpoint(global).await?;
        let moved = client.move_leader(target).await;
        let moved = moved.map_err(|error| not_moved(error, target))?;
        let json = json::Object::new().header(moved.header.as_ref()).end();
        let text = format!("Leadership transferred from {leader:x} to {target:x}");
        output.reply(&moved, |output| output.line(&text, &json))
    }
}

/// Adds the cause and the next step, which etcd's error texts lack.
fn not_moved(error: Error, target: u64) -> Failure {
    let text = match error {
        _ if error.row() == Some(&ServerError::BadLeaderTransferee) => format!(
            "{error}\nMember {target:x} is not a voter, is stopping, or is unreachable from the leader. Check it with \
             `dipperctl member list` and `dipperctl doctor`"
        ),
        Error::UnknownOutcome { cause } => format!(
            "member {target:x} has not taken over: {cause}. Find the leader with `dipperctl endpoint status --cluster`"
        ),
        other => return other.into(),
    };
    Failure::new(Exit::Error, text).with_cause(Cause::AnyMember)
}

/// Asks all endpoints concurrently, so that one that is down does not hide the leader.
async fn find_leader_endpoint(global: &Global) -> Result<(Client, u64), Failure> {
    let mut responses = FuturesUnordered::new();
    for endpoint in &global.endpoints {
        let client = global.client_of(&[endpoint])?;
        responses.push(async move { (client.status().await, client) });
    }
    let mut failure = None;
    while let Some((response, client)) = responses.next().await {
        match response {
            Ok(status) if status.header.is_some_and(|header| header.member_id == status.leader) => {
                return Ok((client, status.leader));
            }
            Ok(_) => {}
            Err(error) => failure = Some(error),
        }
    }
    if let Some(error) = failure {
        return Err(error.into());
    }
    Err(Failure::arguments(format!(
        "no leader endpoint given at [{}]",
        global.endpoints.join(" ")
    )))
}
