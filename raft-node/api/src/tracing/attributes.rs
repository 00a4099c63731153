//! Span names and attributes for individual operations. They match etcd's.

use opentelemetry::KeyValue;
use proto::{
    etcdserverpb::{RangeRequest, RequestOp, TxnRequest, WatchCreateRequest, request_op::Request},
    node::command::Op,
};

use super::SpanDescription;

fn text(name: &'static str, bytes: &[u8]) -> KeyValue {
    KeyValue::new(name, String::from_utf8_lossy(bytes).into_owned())
}

fn count(name: &'static str, items: usize) -> KeyValue {
    KeyValue::new(name, items as i64)
}

/// Describes the span of a write command.
pub fn of_write(op: &Op) -> SpanDescription {
    let attributes = match op {
        Op::Put(put) => vec![text("key", &put.key)],
        Op::DeleteRange(delete) => vec![text("range_begin", &delete.key), text("range_end", &delete.range_end)],
        Op::Txn(txn) => of_txn(txn),
        Op::Compact(compact) => vec![
            KeyValue::new("is_physical", compact.physical),
            KeyValue::new("rev", compact.revision),
        ],
        Op::LeaseGrant(grant) => vec![KeyValue::new("id", grant.id), KeyValue::new("ttl", grant.ttl)],
        Op::LeaseRevoke(revoke) => vec![KeyValue::new("id", revoke.id)],
        // Other commands have no attributes.
        _ => Vec::new(),
    };
    (op.row().span, attributes)
}

fn of_txn(txn: &TxnRequest) -> Vec<KeyValue> {
    let mut attributes = vec![
        count("compare_len", txn.compare.len()),
        count("success_len", txn.success.len()),
        count("failure_len", txn.failure.len()),
        KeyValue::new("read_only", false),
    ];
    attributes.extend(
        txn.compare
            .first()
            .map(|compare| text("compare_first_key", &compare.key)),
    );
    let first = txn.success.first().and_then(|op: &RequestOp| op.request.as_ref());
    let (kind, key) = match first {
        Some(Request::RequestPut(put)) => {
            attributes.push(KeyValue::new("success_first_lease", put.lease));
            ("put", Some(&put.key))
        }
        Some(Request::RequestDeleteRange(delete)) => ("delete_range", Some(&delete.key)),
        Some(Request::RequestRange(range)) => ("range", Some(&range.key)),
        Some(Request::RequestTxn(_)) => ("txn", None),
        None => return attributes,
    };
    attributes.push(KeyValue::new("success_first_type", kind));
    attributes.extend(key.map(|key| text("success_first_key", key)));
    attributes
}

/// Describes the span of a Range request.
pub fn of_range(range: &RangeRequest) -> SpanDescription {
    let (_, mut attributes) = of_range_stream(range);
    attributes.push(KeyValue::new("keys_only", range.keys_only));
    ("range", attributes)
}

/// Describes the span of a RangeStream request.
pub fn of_range_stream(range: &RangeRequest) -> SpanDescription {
    let attributes = vec![
        text("range_begin", &range.key),
        text("range_end", &range.range_end),
        KeyValue::new("rev", range.revision),
        KeyValue::new("limit", range.limit),
        KeyValue::new("count_only", range.count_only),
    ];
    ("range_streaming", attributes)
}

/// Describes the span of a watch creation.
pub fn of_watch(watch: &WatchCreateRequest) -> SpanDescription {
    let attributes = vec![
        text("key", &watch.key),
        text("range_end", &watch.range_end),
        KeyValue::new("start_rev", watch.start_revision),
        KeyValue::new("progress_notify", watch.progress_notify),
        KeyValue::new("prev_kv", watch.prev_kv),
        KeyValue::new("fragment", watch.fragment),
    ];
    ("watch", attributes)
}

/// Describes the span of a lease renewal.
pub fn of_renewal(id: i64) -> SpanDescription {
    ("lease_renew", vec![KeyValue::new("id", id)])
}
