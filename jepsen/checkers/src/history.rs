//! The history format: requests and responses with their times, as one JSON record per line in completion order.
//!
//! ```text
//!   {"Operation":{"process":3,"member":0,"incarnation":1,"invoked":1200,"returned":5100,
//!                 "request":{"Put":{"key":"a","value":"1","lease":0,...}},
//!                 "outcome":{"Ok":{"Put":{"revision":2,"prev_kv":null}}}}}
//! ```
//!
//! Times are nanoseconds on one monotonic clock in both backends. The types follow etcd's proto messages. Keys and
//! values are strings, because all workloads write text and histories should be readable.

use crate::expectations::Expectations;
use serde::{Deserialize, Serialize};
use std::{
    fs::File,
    io::{self, BufRead, BufReader, BufWriter, Write},
    path::Path,
};

/// The end time of an operation whose completion was never observed.
pub const NEVER: u64 = u64::MAX;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Record {
    Operation(Operation),
    Watch(Watch),
    Fault(Fault),
    Final(Final),
    /// Checker settings. A history has at most one such record, and `Expectations::default()` applies without it.
    Expectations(Expectations),
}

/// One request of a closed-loop client. After an unknown outcome, the client continues under a new process number.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    pub process: u32,
    /// Index of the member to which the request was sent.
    pub member: u32,
    /// Number of times that `member` had been started when the request was sent.
    pub incarnation: u32,
    pub invoked: u64,
    /// Return time, or [`NEVER`] if the outcome is unknown.
    pub returned: u64,
    pub request: Request,
    pub outcome: Outcome,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    Range(Range),
    Put(Put),
    DeleteRange(DeleteRange),
    Txn(Txn),
    Compact { revision: i64 },
    LeaseGrant { id: i64, ttl_s: i64 },
    LeaseRevoke { id: i64 },
    LeaseKeepAlive { id: i64 },
    LeaseTimeToLive { id: i64 },
    MoveLeader { to: u32 },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    Ok(Reply),
    /// The server rejected the request with this error message. It certainly had no effect.
    Failed(String),
    /// The request may have been applied, at most once, at any time after `invoked`.
    Unknown(String),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    Range(RangeReply),
    Put {
        revision: i64,
        prev_kv: Option<KeyValue>,
    },
    DeleteRange {
        revision: i64,
        deleted: i64,
        prev_kvs: Vec<KeyValue>,
    },
    Txn {
        revision: i64,
        succeeded: bool,
        replies: Vec<Reply>,
    },
    Compact {
        revision: i64,
    },
    LeaseGrant {
        revision: i64,
        id: i64,
        ttl_s: i64,
    },
    LeaseRevoke {
        revision: i64,
    },
    /// The response to a keep-alive. A `ttl_s` of 0 means that the lease does not exist.
    LeaseKeepAlive {
        revision: i64,
        ttl_s: i64,
    },
    LeaseTimeToLive {
        revision: i64,
        ttl_s: i64,
        granted_ttl_s: i64,
        keys: Vec<String>,
    },
    MoveLeader,
}

/// A read of `[key, range_end)`. An empty `range_end` selects only `key`, and `"\0"` selects all keys at or after
/// `key`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Range {
    pub key: String,
    pub range_end: String,
    pub limit: i64,
    /// Revision to read, or 0 for the latest.
    pub revision: i64,
    pub serializable: bool,
    pub keys_only: bool,
    pub count_only: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeReply {
    /// The revision in the header.
    pub revision: i64,
    pub kvs: Vec<KeyValue>,
    pub more: bool,
    pub count: i64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Put {
    pub key: String,
    pub value: String,
    pub lease: i64,
    pub prev_kv: bool,
    pub ignore_value: bool,
    pub ignore_lease: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeleteRange {
    pub key: String,
    pub range_end: String,
    pub prev_kv: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Txn {
    pub compares: Vec<Compare>,
    pub success: Vec<Request>,
    pub failure: Vec<Request>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compare {
    pub key: String,
    pub range_end: String,
    pub result: CompareResult,
    pub target: CompareTarget,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CompareResult {
    Equal,
    NotEqual,
    Greater,
    Less,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CompareTarget {
    Version(i64),
    Create(i64),
    Mod(i64),
    Value(String),
    Lease(i64),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyValue {
    pub key: String,
    pub value: String,
    pub create_revision: i64,
    pub mod_revision: i64,
    pub version: i64,
    pub lease: i64,
}

/// One event in the life of a watch, such as a request or a response. A watcher keeps its number when it resumes after
/// a broken stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watch {
    pub watcher: u32,
    pub member: u32,
    pub incarnation: u32,
    pub at: u64,
    pub step: WatchStep,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WatchStep {
    Asked(WatchRequest),
    Created {
        revision: i64,
    },
    /// One watch response. A fragmented response is recorded as several `Events` steps, with `fragment` set on all but
    /// the last.
    Events {
        revision: i64,
        events: Vec<Event>,
        fragment: bool,
    },
    Progress {
        revision: i64,
    },
    /// The server canceled the watch. `compact_revision` is nonzero if the start revision was compacted.
    Canceled {
        revision: i64,
        compact_revision: i64,
        reason: String,
    },
    /// The stream broke. The watcher's next `Asked` step resumes the watch.
    Lost,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(clippy::struct_excessive_bools, reason = "these are the flags of etcd's message")]
pub struct WatchRequest {
    pub key: String,
    pub range_end: String,
    /// First revision to watch, or 0 for new events only.
    pub start_revision: i64,
    pub prev_kv: bool,
    pub no_put: bool,
    pub no_delete: bool,
    pub progress_notify: bool,
    pub fragment: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    pub is_delete: bool,
    pub kv: KeyValue,
    pub prev_kv: Option<KeyValue>,
}

/// An injected fault, shown on the timeline. `until` is [`NEVER`] for a fault that does not end on its own.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fault {
    pub from: u64,
    pub until: u64,
    /// Human-readable description, such as "kill -9 of the leader (member 1)".
    pub what: String,
}

/// The state of one member at the end of a run, which must be the same on all members. The history has no such record
/// for a member that is allowed to be down, such as a halted member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Final {
    pub member: u32,
    pub revision: i64,
    pub compact_revision: i64,
    /// Result of `HashKV` at `revision`.
    pub hash: u32,
}

impl WatchRequest {
    /// Returns a watch of all keys from the first revision, with previous values.
    pub fn everything() -> Self {
        Self {
            key: "\0".to_owned(),
            range_end: "\0".to_owned(),
            start_revision: 1,
            prev_kv: true,
            ..Self::default()
        }
    }
}

/// An operation with its index in the history.
pub type Indexed<'a> = (usize, &'a Operation);

/// Returns the operations of a history, each with the index of its record.
pub fn operations(history: &[Record]) -> impl Iterator<Item = (usize, &Operation)> {
    history.iter().enumerate().filter_map(|(index, record)| match record {
        Record::Operation(operation) => Some((index, operation)),
        _ => None,
    })
}

/// Reads a history file. A parse error includes the line number.
pub fn read(path: &Path) -> Result<Vec<Record>, String> {
    let file = File::open(path).map_err(|error| error.to_string())?;
    let mut history = Vec::new();
    for (number, line) in BufReader::new(file).lines().enumerate() {
        let line = line.map_err(|error| format!("line {}: {error}", number + 1))?;
        if !line.trim().is_empty() {
            let record = serde_json::from_str(&line).map_err(|error| format!("line {}: {error}", number + 1))?;
            history.push(record);
        }
    }
    Ok(history)
}

/// Writes a history file, with one record per line.
pub fn write(path: &Path, history: &[Record]) -> io::Result<()> {
    let mut file = BufWriter::new(File::create(path)?);
    for record in history {
        serde_json::to_writer(&mut file, record)?;
        file.write_all(b"\n")?;
    }
    file.flush()
}
