//! Normalizes responses for comparison. IDs and terms are masked, sort ties are compared as sets, and TTLs have a
//! tolerance. Responses of older etcd versions are rewritten to the behaviour of 3.7.

use std::cmp::Ordering;

use proto::{
    etcdserverpb::{
        RangeRequest, RangeResponse, RequestOp, ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
        request_op::Request as Op, response_op::Response as OpAnswer,
    },
    mvccpb::KeyValue,
};

use super::request::{Answer, Request};

/// Allowed TTL difference, in seconds. The two systems have separate clocks and grant at different times.
const TTL_TOLERANCE_S: i64 = 5;

/// The first etcd version whose `keys_only` responses omit the lease ID (except when sorted by value). Dipper returns
/// the lease ID, as earlier versions do. Against this version or a later one, the ID is removed before comparing.
const KEYS_ONLY_OMITS_LEASE_SINCE: (u32, u32) = (3, 7);

/// A known difference between etcd versions, with a function that converts a response from an older version to the
/// behaviour of version `since`.
pub struct Allowed {
    pub name: &'static str,
    pub since: (u32, u32),
    pub changed: &'static str,
    /// Converts the older version's response in place. The last argument is the newer version's response, from which
    /// missing fields are copied.
    pub rewrite: fn(&Request, &mut Answer, &Answer),
}

/// All allowed differences, each with the version that introduced it.
pub const ALLOWED: &[Allowed] = &[
    Allowed {
        name: "hash_revision",
        since: (3, 6),
        changed: "etcd 3.6.0 added HashKVResponse.hash_revision: the revision that was hashed",
        rewrite: hash_revision,
    },
    Allowed {
        name: "HashKV at the compaction revision",
        since: (3, 6),
        changed: "etcd 3.6.0 hashes at exactly the compaction revision; before, it answered ErrCompacted",
        rewrite: hash_at_compaction,
    },
    Allowed {
        name: "a list of alarms without a header",
        since: (3, 5),
        changed: "etcd 3.5.0 fills the header of AlarmResponse",
        rewrite: alarm_header,
    },
    Allowed {
        name: "unknown sort order",
        since: (3, 6),
        changed: "etcd 3.6.0 refuses enum values that it does not know with ErrInvalidSortOption",
        rewrite: invalid_sort_option,
    },
    Allowed {
        name: "error of a transaction that fails for several reasons",
        since: (3, 7),
        changed: "etcd 3.7 names the first operation's, and a put's lease before its key; 3.5 looked at puts before \
                  ranges, 3.6 at a put's key before its lease",
        rewrite: other_reason,
    },
];

/// Normalizes both responses so that they can be compared with `==`. The oracle may be an older version.
pub fn canonical(
    request: &Request,
    oracle: Answer,
    oracle_version: (u32, u32),
    subject: Answer,
    version: (u32, u32),
) -> (Answer, Answer) {
    let (mut oracle, mut subject) = (oracle, subject);
    if oracle_version >= KEYS_ONLY_OMITS_LEASE_SINCE {
        drop_keys_only_leases(request, &mut subject);
    }
    for allowed in ALLOWED
        .iter()
        .filter(|allowed| oracle_version < allowed.since && allowed.since <= version)
    {
        (allowed.rewrite)(request, &mut oracle, &subject);
    }
    let oracle = masked(request, oracle);
    let mut subject = masked(request, subject);
    if let (Answer::TimeToLive(a), Answer::TimeToLive(b)) = (&oracle, &mut subject)
        && (a.ttl - b.ttl).abs() <= TTL_TOLERANCE_S
        && (a.ttl >= 0) == (b.ttl >= 0)
    {
        b.ttl = a.ttl;
    }
    (oracle, subject)
}

/// Prints the allowed differences between the two versions.
pub fn print_allowed(oracle_version: (u32, u32), version: (u32, u32)) {
    for allowed in ALLOWED
        .iter()
        .filter(|allowed| oracle_version < allowed.since && allowed.since <= version)
    {
        println!("allowed difference: {} ({})", allowed.name, allowed.changed);
    }
}

/// Masks the fields that may differ between any two clusters.
fn masked(request: &Request, mut answer: Answer) -> Answer {
    if let Some(header) = answer.header() {
        if header.cluster_id == 0 || header.member_id == 0 || header.raft_term == 0 {
            return Answer::Wrong(format!("a header without ids or term: {header:?}"));
        }
        *header = ResponseHeader {
            revision: header.revision,
            ..ResponseHeader::default()
        };
    } else if !matches!(answer, Answer::Refused { .. } | Answer::Wrong(_)) {
        return Answer::Wrong(format!("no header: {answer:?}"));
    }
    match (request, &mut answer) {
        (Request::Range(range) | Request::RangeStream(range), Answer::Range(found)) => ties_as_sets(range, found),
        (Request::Txn(txn), Answer::Txn(done)) => txn_ties_as_sets(txn, done),
        (_, Answer::TimeToLive(lease)) => lease.keys.sort(),
        // etcd orders leases by expiry time, which only the leader knows. Sort by ID, so that the result does not
        // depend on which member is the leader.
        (_, Answer::Leases(leases)) => leases.leases.sort_by_key(|lease| lease.id),
        // The hash is implementation-specific. Hashes within one cluster are compared separately.
        (_, Answer::HashKv(hash)) => hash.hash = 0,
        _ => {}
    }
    answer
}

/// Applies `ties_as_sets` to every range in the executed branch of a transaction.
fn txn_ties_as_sets(txn: &TxnRequest, done: &mut TxnResponse) {
    each_response(txn, done, &mut |range, found| ties_as_sets(range, found));
}

/// Calls `visit` for each range request that a transaction executed, including those in nested transactions.
fn each_response(txn: &TxnRequest, done: &mut TxnResponse, visit: &mut dyn FnMut(&RangeRequest, &mut RangeResponse)) {
    let ops = if done.succeeded { &txn.success } else { &txn.failure };
    for (op, ResponseOp { response }) in ops.iter().zip(&mut done.responses) {
        match (&op.request, response) {
            (Some(Op::RequestRange(range)), Some(OpAnswer::ResponseRange(found))) => visit(range, found),
            (Some(Op::RequestTxn(txn)), Some(OpAnswer::ResponseTxn(done))) => each_response(txn, done, visit),
            _ => {}
        }
    }
}

/// Sorts each group of records with an equal sort field by key, because their order is unspecified.
///
/// If the limit falls inside the last group, a server may return any of that group's records. For those records, only
/// the sort field is kept.
fn ties_as_sets(range: &RangeRequest, found: &mut RangeResponse) {
    // The response is sorted by value but `keys_only` omits the values, so ties cannot be identified.
    if range.keys_only && range.sort_target == 4 {
        if found.more {
            found.kvs.iter_mut().for_each(|kv| *kv = KeyValue::default());
        }
        found.kvs.sort_by(|a, b| a.key.cmp(&b.key));
        return;
    }
    let tie = |a: &KeyValue, b: &KeyValue| match range.sort_target {
        1 => a.version.cmp(&b.version),
        2 => a.create_revision.cmp(&b.create_revision),
        3 => a.mod_revision.cmp(&b.mod_revision),
        4 => a.value.cmp(&b.value),
        _ => a.key.cmp(&b.key),
    };
    for group in found.kvs.chunk_by_mut(|a, b| tie(a, b) == Ordering::Equal) {
        group.sort_by(|a, b| a.key.cmp(&b.key));
    }
    if !found.more {
        return;
    }
    let Some(last) = found.kvs.last().cloned() else { return };
    if range.sort_target == 0 {
        return;
    }
    for kv in found.kvs.iter_mut().filter(|kv| tie(kv, &last) == Ordering::Equal) {
        let mut kept = KeyValue::default();
        match range.sort_target {
            1 => kept.version = kv.version,
            2 => kept.create_revision = kv.create_revision,
            3 => kept.mod_revision = kv.mod_revision,
            _ => kept.value = kv.value.clone(),
        }
        *kv = kept;
    }
}

fn drop_keys_only_leases(request: &Request, answer: &mut Answer) {
    let mut drop_leases = |range: &RangeRequest, found: &mut RangeResponse| {
        if range.keys_only && range.sort_target != 4 {
            found.kvs.iter_mut().for_each(|kv| kv.lease = 0);
        }
    };
    match (request, answer) {
        (Request::Range(range) | Request::RangeStream(range), Answer::Range(found)) => drop_leases(range, found),
        (Request::Txn(txn), Answer::Txn(done)) => each_response(txn, done, &mut drop_leases),
        _ => {}
    }
}

fn hash_revision(request: &Request, answer: &mut Answer, _: &Answer) {
    if let (Request::HashKv(revision), Answer::HashKv(hash)) = (request, answer) {
        let current = hash.header.as_ref().map_or(0, |header| header.revision);
        hash.hash_revision = if *revision == 0 { current } else { *revision };
    }
}

fn invalid_sort_option(request: &Request, answer: &mut Answer, _: &Answer) {
    if let Request::Range(range) = request
        && !range.key.is_empty()
        && !((0..=2).contains(&range.sort_order) && (0..=4).contains(&range.sort_target))
    {
        *answer = Answer::Refused {
            code: 3,
            text: "etcdserver: invalid sort option".to_owned(),
        };
    }
}

fn other_reason(request: &Request, answer: &mut Answer, newer: &Answer) {
    const REASONS: [&str; 4] = [
        "key not found",
        "requested lease not found",
        "has been compacted",
        "is a future revision",
    ];
    let is_one = |answer: &Answer| matches!(answer, Answer::Refused { text, .. } if REASONS.iter().any(|reason| text.ends_with(reason)));
    if let Request::Txn(txn) = request
        && possible_reasons(txn) > 1
        && is_one(answer)
        && is_one(newer)
    {
        *answer = newer.clone();
    }
}

fn possible_reasons(txn: &TxnRequest) -> usize {
    let reasons = |op: &RequestOp| match &op.request {
        Some(Op::RequestPut(put)) => usize::from(put.lease != 0) + usize::from(put.ignore_value || put.ignore_lease),
        Some(Op::RequestRange(range)) => usize::from(range.revision != 0),
        Some(Op::RequestTxn(txn)) => possible_reasons(txn),
        _ => 0,
    };
    txn.success.iter().chain(&txn.failure).map(reasons).sum()
}

fn alarm_header(_: &Request, answer: &mut Answer, newer: &Answer) {
    if let (Answer::Alarms(alarms), Answer::Alarms(newer)) = (answer, newer)
        && alarms.header.is_none()
    {
        alarms.header = newer.header;
    }
}

fn hash_at_compaction(request: &Request, answer: &mut Answer, newer: &Answer) {
    let compacted = matches!(answer, Answer::Refused { text, .. } if text.ends_with("has been compacted"));
    if let (Request::HashKv(revision), true, Answer::HashKv(hash)) = (request, compacted, newer)
        && *revision == hash.compact_revision
        && *revision == hash.hash_revision
    {
        *answer = newer.clone();
    }
}
