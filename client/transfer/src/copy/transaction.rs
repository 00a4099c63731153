//! Rebuilds a revision as one etcd transaction that passes etcd's request limits.
//!
//! A watch reports what a request did, which may not be a valid request itself:
//!
//! | the revision | the source's request used | rebuilt with |
//! |---|---|---|
//! | has more than `--max-txn-ops` events | nested transactions | nested transactions |
//! | is larger than `--max-request-bytes` | `ignore_value`, `ignore_lease` | the same options |
//! | puts a key, then deletes it | nested transactions, or a delete without an end | nested transactions |
//! | deletes a key, then puts it | a delete without an end | a delete without an end |

use std::collections::BTreeSet;

use bytes::Bytes;
use dipper_client::{
    Client, Error,
    etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, request_op::Request},
    follow::ArchivedEvent,
};
use futures_util::{StreamExt, TryStreamExt, stream};

use super::request_size::REVISION_EVENTS_MAX;
use crate::retry::retry;

/// Operations in an innermost transaction, and transactions in any other. etcd limits the sum over all levels to
/// `--max-txn-ops`, so its default of 128 allows 64 * 16^4 = 4 million operations.
const LEAF_OPS: usize = 64;
const BRANCH_OPS: usize = 16;
/// Maximum number of concurrent reads of previous values.
const LOOKUP_CONCURRENCY: usize = 32;

/// The operations of one revision.
pub struct Transaction<'a> {
    events: &'a [ArchivedEvent],
    /// Runs of operations in order. etcd rejects a put and a delete of the same key within one run.
    groups: Vec<Vec<Request>>,
}

impl<'a> Transaction<'a> {
    /// Translates the events of a revision. A deleted range must not contain a key that the revision puts.
    pub fn new(events: &'a [ArchivedEvent]) -> Self {
        let puts = events.iter().filter(|event| !event.is_delete);
        let mut later_puts: BTreeSet<_> = puts.map(|event| &event.key).collect();
        let (mut groups, mut group, mut group_puts) = (Vec::new(), Vec::new(), BTreeSet::new());
        // No key from this one on exists.
        let mut deleted_from: Option<&Bytes> = None;
        for event in events {
            let key = &event.key;
            if !event.is_delete {
                later_puts.remove(key);
                group_puts.insert(key);
                deleted_from = None;
                group.push(Request::RequestPut(PutRequest {
                    key: key.clone(),
                    value: event.value.clone(),
                    lease: event.lease,
                    ..PutRequest::default()
                }));
            } else if deleted_from.is_none_or(|from| key < from) {
                let mut range_end = event.range_end.clone();
                if later_puts.contains(key) {
                    (deleted_from, range_end) = (Some(key), Bytes::from_static(&[0]));
                } else if group_puts.contains(key) {
                    groups.push(std::mem::take(&mut group));
                    group_puts.clear();
                }
                group.push(Request::RequestDeleteRange(DeleteRangeRequest {
                    key: key.clone(),
                    range_end,
                    prev_kv: false,
                }));
            }
        }
        groups.push(group);
        Self { events, groups }
    }

    /// Omits the values and leases that the destination already has. It must be at the previous revision.
    pub async fn omit_unchanged(&mut self, destination: &Client) -> Result<(), Error> {
        // etcd crashes on `ignore_value` for a key that the same transaction has deleted.
        let deletes = self.events.iter().filter(|event| event.is_delete);
        let deleted: BTreeSet<_> = deletes.map(|event| &event.key).collect();
        let puts = self.groups.iter_mut().flatten().filter_map(|op| match op {
            Request::RequestPut(put) if !deleted.contains(&put.key) => Some(put),
            _ => None,
        });
        let lookups = stream::iter(puts).map(|put| omit_if_unchanged(destination, put));
        lookups.buffer_unordered(LOOKUP_CONCURRENCY).try_collect().await
    }

    /// Returns the transaction, without compares.
    pub fn request(&self) -> TxnRequest {
        if let [group] = &self.groups[..]
            && group.len() <= REVISION_EVENTS_MAX
        {
            return txn_of(group);
        }
        let nest = |ops: &[Request]| Request::RequestTxn(txn_of(ops));
        let leaves = self.groups.iter().flat_map(|group| group.chunks(LEAF_OPS));
        let mut level: Vec<_> = leaves.map(nest).collect();
        while level.len() > BRANCH_OPS {
            level = level.chunks(BRANCH_OPS).map(nest).collect();
        }
        txn_of(&level)
    }

    /// Returns the put, if it is the only operation.
    pub fn single_put(&self) -> Option<&PutRequest> {
        match (self.events, &self.groups[0][..]) {
            ([_], [Request::RequestPut(put)]) => Some(put),
            _ => None,
        }
    }
}

async fn omit_if_unchanged(destination: &Client, put: &mut PutRequest) -> Result<(), Error> {
    let found = retry(destination, async |client| client.get(put.key.clone()).await).await?;
    let Some(previous) = found.kvs.first() else {
        return Ok(());
    };
    if !put.value.is_empty() && put.value == previous.value {
        (put.value, put.ignore_value) = (Bytes::new(), true);
    }
    if put.lease != 0 && put.lease == previous.lease {
        (put.lease, put.ignore_lease) = (0, true);
    }
    Ok(())
}

fn txn_of(ops: &[Request]) -> TxnRequest {
    let op = |request: &Request| RequestOp {
        request: Some(request.clone()),
    };
    TxnRequest {
        success: ops.iter().map(op).collect(),
        ..TxnRequest::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a transaction from events such as `+a` (put) and `-a` (delete), and validates it as etcd does.
    fn validated(events: impl IntoIterator<Item = impl AsRef<str>>) -> TxnRequest {
        let event = |text: &str| ArchivedEvent {
            key: text[1..].to_owned().into(),
            is_delete: text.starts_with('-'),
            ..ArchivedEvent::default()
        };
        let events: Vec<_> = events.into_iter().map(|text| event(text.as_ref())).collect();
        let request = Transaction::new(&events).request();
        assert_eq!(kv::check_txn(&request, REVISION_EVENTS_MAX), Ok(()));
        request
    }

    /// Lists the operations in execution order. `-a..` is a delete without an end.
    fn flattened(txn: &TxnRequest) -> Vec<String> {
        let text = |key: &Bytes| String::from_utf8_lossy(key).into_owned();
        let of_op = |op: &RequestOp| match op.request.as_ref().unwrap() {
            Request::RequestPut(put) => vec![format!("+{}", text(&put.key))],
            Request::RequestDeleteRange(delete) if delete.range_end.is_empty() => {
                vec![format!("-{}", text(&delete.key))]
            }
            Request::RequestDeleteRange(delete) => vec![format!("-{}..", text(&delete.key))],
            Request::RequestTxn(nested) => flattened(nested),
            Request::RequestRange(_) => unreachable!("a revision has no reads"),
        };
        txn.success.iter().flat_map(of_op).collect()
    }

    #[test]
    fn revision_with_up_to_20000_puts_is_rebuilt_within_etcds_default_operation_limit() {
        for count in [1, 128, 129, 1024, 1025, 20_000] {
            let events: Vec<_> = (0..count).map(|number| format!("+{number}")).collect();
            assert_eq!(flattened(&validated(&events)), events);
        }
    }

    #[test]
    fn revision_that_puts_and_deletes_the_same_key_is_rebuilt_as_a_valid_transaction() {
        for (events, expected) in [
            ("+a -a", "+a -a"),
            ("+a +b -a +c -b -c", "+a +b -a +c -b -c"),
            ("-a -b -c +b", "-a -b.. +b"),
            ("+c -b -c -a +b -b", "+c -b.. -a +b -b"),
        ] {
            assert_eq!(flattened(&validated(events.split(' '))).join(" "), expected);
        }
    }
}
