//! The steps of a workload, and the builders of their requests.

use crate::history::{
    Compare, CompareResult, CompareTarget, DeleteRange, Put, Range, RangeReply, Request, Txn, WatchRequest,
};

/// A client's next action.
#[derive(Clone, Debug)]
pub enum Step {
    /// Sends a request and waits for its outcome.
    Request(Request),
    /// Opens a watch that runs in the background.
    Watch(WatchRequest),
    /// Does nothing for a while.
    Rest,
}

/// A generator of values and lease ids that are unique within a run.
pub(super) struct Values<'a> {
    pub(super) client: u32,
    pub(super) written: &'a mut u64,
}

impl Values<'_> {
    pub(super) fn number(&mut self) -> u64 {
        *self.written += 1;
        *self.written
    }

    /// Returns a unique value of the form `client.number`.
    pub(super) fn next(&mut self) -> String {
        let number = self.number();
        format!("{}.{number}", self.client)
    }

    /// Returns a unique lease id.
    pub(super) fn id(&mut self) -> i64 {
        i64::from(self.client + 1) * 1_000_000 + self.number() as i64
    }
}

/// Appends `element` to a comma-separated list.
pub(super) fn appended(list: &str, element: &str) -> String {
    if list.is_empty() {
        element.to_owned()
    } else {
        format!("{list},{element}")
    }
}

pub fn put(key: impl Into<String>, value: impl Into<String>) -> Request {
    Request::Put(Put {
        key: key.into(),
        value: value.into(),
        ..Put::default()
    })
}

pub fn get(key: impl Into<String>) -> Request {
    Request::Range(Range {
        key: key.into(),
        ..Range::default()
    })
}

pub fn delete(key: impl Into<String>) -> Request {
    Request::DeleteRange(DeleteRange {
        key: key.into(),
        ..DeleteRange::default()
    })
}

/// Builds a transaction without a condition.
pub fn txn(success: Vec<Request>) -> Request {
    Request::Txn(Txn {
        success,
        ..Txn::default()
    })
}

/// Returns a range over all keys under `prefix`, which must end in '/'.
pub fn list(prefix: &str) -> Range {
    Range {
        key: prefix.to_owned(),
        range_end: end_of(prefix),
        ..Range::default()
    }
}

/// Returns the range end for `prefix`, which must end in '/'. The next byte after '/' is '0'.
pub(super) fn end_of(prefix: &str) -> String {
    let stem = prefix.strip_suffix('/').expect("prefixes of workloads end in a slash");
    format!("{stem}0")
}

pub(super) fn equal(key: impl Into<String>, target: CompareTarget) -> Compare {
    Compare {
        key: key.into(),
        range_end: String::new(),
        result: CompareResult::Equal,
        target,
    }
}

/// Builds a transaction that runs `success` if the key's mod revision is `modified`, and otherwise reads the key.
pub(super) fn if_unchanged(key: &str, modified: i64, success: Vec<Request>) -> Request {
    Request::Txn(Txn {
        compares: vec![equal(key, CompareTarget::Mod(modified))],
        success,
        failure: vec![get(key)],
    })
}

/// Returns the value and mod revision of the first key in `reply`, or `(None, 0)`.
pub(super) fn found(reply: &RangeReply) -> (Option<&str>, i64) {
    reply
        .kvs
        .first()
        .map_or((None, 0), |kv| (Some(kv.value.as_str()), kv.mod_revision))
}
