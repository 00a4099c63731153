//! Explains anomalies to a reader who does not know the checkers.
//!
//! An anomaly has a [`meaning`], which depends only on its kind, and a [`finding`], which gives the values of one case.

pub use crate::describe::value;
use crate::{
    Anomaly, describe,
    history::{KeyValue, Record, Reply},
};

/// The meaning of each kind that `dipperctl check consistency` can find.
#[rustfmt::skip]
pub const MEANINGS: &[(&str, &str)] = &[
    ("lost write", "The cluster acknowledged more writes of a key than the key had received at the end."),
    ("stale read", "A read returned older data than a client had already received before the read was sent."),
    ("revision went back", "A write was acknowledged with a lower revision than a client had already received."),
    ("write and watches disagree",
        "No watch delivered a write as it was acknowledged, so it was lost or changed, or all watches skipped it."),
    ("one revision, two writes", "Two different writes were acknowledged with the same revision."),
    ("wrong read", "A read returned something other than what the keys held at the response's revision."),
    ("wrong reply", "The response to a write does not match what the keys held before that write."),
    ("impossible success", "A request succeeded although it had to be rejected."),
    ("refused without a reason", "A request was rejected with an error whose cause did not exist."),
    ("failed write took effect", "A write was applied although the client was told that it had failed."),
    ("write happened twice", "A write that was sent once was applied more than once."),
    ("write before its call", "A write has a revision that already existed before the write was sent."),
    ("unexplained write", "A watch delivered a change that no request made, or a second copy of one."),
    ("not linearizable", "The responses fit no order in which each request takes effect between its start and end."),
    ("members disagree", "Two watches delivered different changes for the same revision."),
    ("impossible change", "A watch delivered a change that cannot follow from the key's previous state."),
    ("missed event", "A watch skipped an event that another watch delivered."),
    ("event twice", "A watch delivered the same event more than once."),
    ("events out of order", "A watch delivered events in another order than the one in which they happened."),
    ("split revision", "A watch delivered only some of a revision's events in one response."),
    ("wrong event", "A watch delivered an event that differs from what other watches delivered for that revision."),
    ("event not requested", "A watch delivered an event that its key range or filter excludes."),
    ("event before the start", "A watch delivered an event from before the revision at which it was asked to start."),
    ("header behind its events", "A watch response has a lower revision in its header than one of its events has."),
    ("wrong prev_kv", "An event's previous value is not the one that the key had."),
    ("prev_kv not requested", "An event has a previous value although the watch did not ask for one."),
    ("lease expired early", "A lease's keys were deleted before its TTL had passed since its grant or last renewal."),
    ("live lease reported dead", "A lease was reported as missing or expired before its TTL had passed."),
    ("dead lease renewed", "A lease was renewed after it had expired or been revoked."),
    ("write on a dead lease", "A key was attached to a lease that had already expired or been revoked."),
    ("lease never granted", "A key was attached to a lease that was never granted."),
    ("granted TTL too short", "A lease was granted with a shorter TTL than the client requested."),
    ("revoked lease keeps keys", "A key still existed after its lease had been revoked."),
    ("lost update", "Two transactions replaced the same value, so the second ignored the write of the first."),
    ("garbage read", "A read returned a value that no request wrote."),
    ("duplicate elements", "A list contains an element twice that was appended once."),
    ("incompatible order", "Two reads show different histories of the same list."),
    ("cyclic versions", "Clients saw the values of one key in different orders."),
    ("internal", "A transaction's read contradicts its own earlier read or write."),
    ("dirty update", "A transaction built on a write that was reported as not applied."),
    ("G1a", "A read returned a write that was reported as not applied."),
    ("G1b", "A read returned a value that a transaction wrote and then replaced before it committed."),
    ("G0", "Transactions overwrote each other's writes in a cycle, so none of them can have been first."),
    ("G1c", "Transactions read or overwrote each other's writes in a cycle, so none of them can have been first."),
    ("G-single", "A transaction missed the write of another, although it must have come after that one."),
    ("G2", "Several transactions each missed a write of another, so none of them can have been first."),
    ("G0-realtime", "A write was overwritten by one that must have taken effect before it was sent."),
    ("G1c-realtime", "A transaction depends on a write that was sent only after it must have taken effect."),
    ("G-single-realtime", "A transaction missed a write that had taken effect before the transaction was sent."),
    ("G2-realtime", "Several transactions missed writes in a way that no order of their start and end times explains."),
];

/// Returns one sentence that says what the kind of anomaly `name` is.
pub fn meaning(name: &str) -> Option<&'static str> {
    let known = MEANINGS.iter().find(|(known, _)| *known == name);
    known.map(|(_, meaning)| *meaning)
}

/// Returns the anomaly's text without the description of the record that it is about, for a reader who is shown the
/// records separately. The result is empty if the records say everything.
pub fn finding<'a>(anomaly: &'a Anomaly, history: &[Record]) -> &'a str {
    let mut records = anomaly.operations.iter().map(|index| &history[*index]);
    let rest = records.find_map(|record| anomaly.text.strip_prefix(&describe::record(record)));
    rest.map_or(&anomaly.text, |rest| rest.trim_start_matches([':', ' ']))
}

/// Describes everything that a response says, for example `a = "1" (version 2, created at revision 5, …)`.
pub(crate) fn reply(reply: &Reply) -> String {
    let all = |kvs: &[KeyValue]| match kvs {
        [] => "an empty result".to_owned(),
        _ => kvs.iter().map(key_value).collect::<Vec<_>>().join(" and "),
    };
    match reply {
        Reply::Range(range) if range.more || range.count != range.kvs.len() as i64 => {
            format!("{}, with a count of {}", all(&range.kvs), range.count)
        }
        Reply::Range(range) => all(&range.kvs),
        Reply::Put { prev_kv: Some(kv), .. } => format!("a put that replaced {}", key_value(kv)),
        Reply::Put { .. } => "a put".to_owned(),
        Reply::DeleteRange { deleted, prev_kvs, .. } if prev_kvs.is_empty() => format!("{deleted} deleted"),
        Reply::DeleteRange { prev_kvs, .. } => format!("the deletion of {}", all(prev_kvs)),
        Reply::Txn { succeeded, replies, .. } => {
            let replies: Vec<_> = replies.iter().map(self::reply).collect();
            let branch = if *succeeded { "then" } else { "else" };
            format!("the \"{branch}\" branch, with these results: {}", replies.join("; "))
        }
        _ => unreachable!("the model executes only key-value requests"),
    }
}

/// Describes all fields of a key, for example `a = "1" (version 2, created at revision 5, modified at 7)`.
pub fn key_value(kv: &KeyValue) -> String {
    let lease = match kv.lease {
        0 => String::new(),
        id => format!(", lease {id}"),
    };
    format!(
        "{} = {} (version {}, created at revision {}, modified at {}{lease})",
        kv.key,
        value(&kv.value),
        kv.version,
        kv.create_revision,
        kv.mod_revision
    )
}

/// Like [`value`], for a key that may not exist.
pub(crate) fn optional(found: Option<&str>) -> String {
    found.map_or_else(|| "missing".to_owned(), value)
}

/// Like [`value`], for a list that is stored with commas between its elements.
pub(crate) fn list<S: std::borrow::Borrow<str>>(elements: &[S]) -> String {
    value(&elements.join(","))
}
