//! Words the requests and responses of a counterexample for the report's table, with one fact per line.

use std::collections::BTreeSet;

use checkers::{
    explain::{key_value, value},
    history::{
        Compare, CompareResult, CompareTarget, Event, KeyValue, Operation, Outcome, Reply, Request, Watch, WatchStep,
    },
};
use dipper_client::prefix_end;

/// Number of keys or events in a response above which only those that the finding mentions are shown.
const ITEMS_MAX: usize = 3;

/// The words of a finding, among which are the keys and revisions that matter.
pub struct Mentions<'a>(BTreeSet<&'a str>);

impl<'a> Mentions<'a> {
    pub fn of(finding: &'a str) -> Self {
        Self(finding.split([' ', ',', ':', '(', ')']).collect())
    }

    /// Describes `items`. Of a long list, describes the first few that are mentioned, or else the first.
    fn select<T>(&self, items: &[T], word: impl Fn(&T) -> String, describe: impl Fn(&T) -> String) -> Vec<String> {
        let mut shown = items
            .iter()
            .filter(|item| self.0.contains(word(item).as_str()))
            .collect::<Vec<_>>();
        if items.len() <= ITEMS_MAX {
            shown = items.iter().collect();
        } else if shown.is_empty() {
            shown.push(&items[0]);
        }
        let mut lines = shown.into_iter().take(ITEMS_MAX).map(describe).collect::<Vec<_>>();
        if lines.len() < items.len() {
            lines.push(format!("and {} more", items.len() - lines.len()));
        }
        lines
    }
}

/// Returns the lines of the operation's request, and those of its response.
pub fn operation(operation: &Operation, mentions: &Mentions<'_>) -> [Vec<String>; 2] {
    let response = match &operation.outcome {
        Outcome::Ok(found) => [
            vec![status(&operation.request, found)],
            contents(&operation.request, found, mentions),
        ]
        .concat(),
        Outcome::Failed(text) => vec![format!("Failed: {text}")],
        Outcome::Unknown(text) => vec![format!("No result: {text}")],
    };
    [request(&operation.request), response]
}

/// Like [`operation`], for one step of a watch.
pub fn watch(watch: &Watch, mentions: &Mentions<'_>) -> [Vec<String>; 2] {
    let name = format!("Watch {}", watch.watcher);
    let response = match &watch.step {
        WatchStep::Asked(request) => {
            let (keys, start) = (keys(&request.key, &request.range_end), request.start_revision);
            let options = [
                (request.prev_kv, "with previous values"),
                (request.no_put, "without puts"),
                (request.no_delete, "without deletes"),
            ];
            let mut lines = vec![format!("{name}: open on {keys}"), format!("from revision {start}")];
            lines.extend(
                options
                    .iter()
                    .filter(|(is_set, _)| *is_set)
                    .map(|(_, text)| (*text).to_owned()),
            );
            return [lines, Vec::new()];
        }
        WatchStep::Events { events, .. } => mentions.select(events, |found| found.kv.mod_revision.to_string(), event),
        WatchStep::Created { .. } => vec!["Created".to_owned()],
        WatchStep::Progress { revision } => vec![format!("Progress up to revision {revision}")],
        WatchStep::Canceled { reason, .. } => vec![format!("Canceled: {reason}")],
        WatchStep::Lost => vec!["Closed".to_owned()],
    };
    [vec![name], response]
}

fn request(request: &Request) -> Vec<String> {
    vec![match request {
        Request::Range(range) => format!("Get {}", keys(&range.key, &range.range_end)),
        Request::Put(put) if put.lease == 0 => format!("Put {} = {}", put.key, value(&put.value)),
        Request::Put(put) => format!("Put {} = {} with lease {}", put.key, value(&put.value), put.lease),
        Request::DeleteRange(delete) => format!("Delete {}", keys(&delete.key, &delete.range_end)),
        Request::Txn(txn) => {
            let mut lines = vec!["Transaction".to_owned()];
            lines.extend(txn.compares.iter().map(condition));
            for (heading, branch) in [("then:", &txn.success), ("else:", &txn.failure)] {
                if !txn.compares.is_empty() && !branch.is_empty() {
                    lines.push(heading.to_owned());
                }
                lines.extend(branch.iter().flat_map(self::request).map(|line| format!("• {line}")));
            }
            return lines;
        }
        Request::Compact { revision } => format!("Compact at revision {revision}"),
        Request::LeaseGrant { id, ttl_s } => format!("Grant lease {id} for {ttl_s} s"),
        Request::LeaseRevoke { id } => format!("Revoke lease {id}"),
        Request::LeaseKeepAlive { id } => format!("Renew lease {id}"),
        Request::LeaseTimeToLive { id } => format!("Get the TTL of lease {id}"),
        Request::MoveLeader { .. } => "Move the leader".to_owned(),
    }]
}

fn condition(compare: &Compare) -> String {
    let (field, operand) = match &compare.target {
        CompareTarget::Version(number) => ("version", number.to_string()),
        CompareTarget::Create(number) => ("create revision", number.to_string()),
        CompareTarget::Mod(number) => ("mod revision", number.to_string()),
        CompareTarget::Value(text) => ("value", value(text)),
        CompareTarget::Lease(id) => ("lease", id.to_string()),
    };
    let relation = match compare.result {
        CompareResult::Equal => "is",
        CompareResult::NotEqual => "is not",
        CompareResult::Greater => "is above",
        CompareResult::Less => "is below",
    };
    let keys = keys(&compare.key, &compare.range_end);
    format!("if the {field} of {keys} {relation} {operand}")
}

fn keys(key: &str, range_end: &str) -> String {
    match (key, range_end) {
        (_, "") => key.to_owned(),
        ("" | "\0", "\0") => "all keys".to_owned(),
        (_, "\0") => format!("all keys from {key}"),
        _ if range_end.as_bytes() == prefix_end(key.as_bytes()) => format!("all keys under {key}"),
        _ => format!("the keys from {key} to before {range_end}"),
    }
}

/// Returns the first line of a response.
fn status(request: &Request, reply: &Reply) -> String {
    let is_conditional = matches!(request, Request::Txn(txn) if !txn.compares.is_empty());
    match reply {
        Reply::Txn {
            revision, succeeded, ..
        } if is_conditional || !succeeded => {
            let branch = if *succeeded { "then" } else { "else" };
            format!("Ran \"{branch}\" at revision {revision}")
        }
        Reply::Range(range) => format!("OK at revision {}", range.revision),
        Reply::Put { revision, .. }
        | Reply::DeleteRange { revision, .. }
        | Reply::Txn { revision, .. }
        | Reply::Compact { revision }
        | Reply::LeaseRevoke { revision } => format!("OK at revision {revision}"),
        Reply::LeaseGrant { revision, ttl_s, .. } => format!("Granted for {ttl_s} s at revision {revision}"),
        Reply::LeaseKeepAlive { ttl_s: ..=0, .. } => "The lease does not exist".to_owned(),
        Reply::LeaseKeepAlive { ttl_s, .. } => format!("Renewed for {ttl_s} s"),
        Reply::LeaseTimeToLive { ttl_s, .. } => format!("{ttl_s} s remain"),
        Reply::MoveLeader => "OK".to_owned(),
    }
}

/// Returns the keys in a response.
fn contents(request: &Request, reply: &Reply, mentions: &Mentions<'_>) -> Vec<String> {
    let list = |verb: &str, kvs: &[KeyValue]| {
        mentions.select(kvs, |kv| kv.key.clone(), |kv| format!("{verb} {}", key_value(kv)))
    };
    match reply {
        Reply::Range(range) => {
            let mut lines = list("Read", &range.kvs);
            if let (Request::Range(asked), []) = (request, &range.kvs[..]) {
                lines.push(format!("Found nothing for {}", keys(&asked.key, &asked.range_end)));
            }
            if range.count != range.kvs.len() as i64 {
                lines.push(format!("with a count of {}", range.count));
            }
            lines
        }
        Reply::Put { prev_kv, .. } => list("Replaced", prev_kv.as_slice()),
        Reply::DeleteRange { deleted, prev_kvs, .. } if *deleted == 0 || *deleted != prev_kvs.len() as i64 => {
            vec![format!("{deleted} deleted")]
        }
        Reply::DeleteRange { prev_kvs, .. } => list("Deleted", prev_kvs),
        Reply::Txn { succeeded, replies, .. } => {
            let Request::Txn(txn) = request else { return Vec::new() };
            let branch = if *succeeded { &txn.success } else { &txn.failure };
            let pairs = branch.iter().zip(replies);
            pairs
                .flat_map(|(request, reply)| contents(request, reply, mentions))
                .collect()
        }
        _ => Vec::new(),
    }
}

fn event(Event { is_delete, kv, .. }: &Event) -> String {
    let revision = kv.mod_revision;
    if *is_delete {
        return format!("Revision {revision}: delete {}", kv.key);
    }
    format!("Revision {revision}: put {}", key_value(kv))
}
