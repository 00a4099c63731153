//! Transactions and their comparisons.
//!
//! A read-only transaction is retried like a read. A transaction that contains a put or delete is executed at most
//! once.

use std::sync::Arc;

use bytes::Bytes;
use proto::etcdserverpb::{
    Compare as CompareMessage, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse,
    compare::{CompareResult, CompareTarget, TargetUnion},
    request_op::Request as Op,
};

use crate::{
    Client, Delete, Error, Get, IntoBytes, Operand, Put,
    keys::{first_key, prefix_pair},
    transport::{
        attempt::Attempt,
        operation, retry,
        route::{Endpoint, Read},
    },
};

/// A condition of a transaction, for [`Txn::when`].
///
/// Choose a field of a key and then an operator, as in `Compare::version("k").equal(0)`.
#[derive(Clone, Debug, PartialEq)]
pub struct Compare(CompareMessage);

/// The left-hand side of a [`Compare`]. Complete it with an operator such as [`Comparison::equal`].
#[derive(Clone, Debug)]
#[must_use = "a comparison needs an operator: equal, greater, less or not_equal"]
pub struct Comparison<V> {
    key: Bytes,
    target: CompareTarget,
    union: fn(V) -> TargetUnion,
}

impl Compare {
    /// Compares the key's version: the number of writes since its creation, or 0 if it does not exist.
    pub fn version(key: impl IntoBytes) -> Comparison<i64> {
        Comparison {
            key: key.into_shared(),
            target: CompareTarget::Version,
            union: TargetUnion::Version,
        }
    }

    /// Compares the revision that created the key, or 0 if it does not exist.
    pub fn create_revision(key: impl IntoBytes) -> Comparison<i64> {
        Comparison {
            key: key.into_shared(),
            target: CompareTarget::Create,
            union: TargetUnion::CreateRevision,
        }
    }

    /// Compares the revision that last modified the key, or 0 if it does not exist.
    pub fn mod_revision(key: impl IntoBytes) -> Comparison<i64> {
        Comparison {
            key: key.into_shared(),
            target: CompareTarget::Mod,
            union: TargetUnion::ModRevision,
        }
    }

    /// Compares the key's lease ID, or 0 if it has no lease.
    pub fn lease(key: impl IntoBytes) -> Comparison<i64> {
        Comparison {
            key: key.into_shared(),
            target: CompareTarget::Lease,
            union: TargetUnion::Lease,
        }
    }

    /// Compares the key's value. The comparison is always false if the key does not exist.
    pub fn value(key: impl IntoBytes) -> Comparison<Bytes> {
        Comparison {
            key: key.into_shared(),
            target: CompareTarget::Value,
            union: TargetUnion::Value,
        }
    }

    /// Requires the condition to hold for all keys that start with the given key.
    #[must_use]
    pub fn prefix(mut self) -> Self {
        (self.0.key, self.0.range_end) = prefix_pair(self.0.key);
        self
    }

    /// Requires the condition to hold for all keys from the given key up to, but not including, `end`.
    #[must_use]
    pub fn range_end(mut self, end: impl IntoBytes) -> Self {
        self.0.key = first_key(self.0.key);
        self.0.range_end = end.into_shared();
        self
    }

    pub(crate) fn key(&self) -> &Bytes {
        &self.0.key
    }
}

impl<V> Comparison<V> {
    /// Requires the field to equal `value`.
    pub fn equal(self, value: impl Operand<V>) -> Compare {
        self.relate(CompareResult::Equal, value.into_operand())
    }

    /// Requires the field to be greater than `value`.
    pub fn greater(self, value: impl Operand<V>) -> Compare {
        self.relate(CompareResult::Greater, value.into_operand())
    }

    /// Requires the field to be less than `value`.
    pub fn less(self, value: impl Operand<V>) -> Compare {
        self.relate(CompareResult::Less, value.into_operand())
    }

    /// Requires the field to differ from `value`.
    pub fn not_equal(self, value: impl Operand<V>) -> Compare {
        self.relate(CompareResult::NotEqual, value.into_operand())
    }

    fn relate(self, result: CompareResult, value: V) -> Compare {
        Compare(CompareMessage {
            result: result.into(),
            target: self.target.into(),
            key: self.key,
            range_end: Bytes::new(),
            target_union: Some((self.union)(value)),
        })
    }
}

/// An atomic if/then/else transaction, created by [`Client::txn`]. Await it or call [`Txn::send`] to send it.
///
/// If all conditions hold, the `then` operations run, and otherwise the `or_else` operations. All writes share one
/// revision. The response's `succeeded` field reports which branch ran.
///
/// ```no_run
/// # async fn swap(client: dipper_client::Client) -> Result<(), dipper_client::Error> {
/// use dipper_client::Compare;
///
/// let unchanged = Compare::value("state").equal("old");
/// let response = client.txn().when(unchanged).then_put("state", "new").or_else_get("state").await?;
/// println!("swapped: {}", response.succeeded);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use = "nothing is sent before .await or send()"]
pub struct Txn<'a> {
    client: &'a Client,
    request: TxnRequest,
}

impl Client {
    /// Builds a transaction. Without conditions, it always takes the `then` branch.
    pub fn txn(&self) -> Txn<'_> {
        Txn {
            client: self,
            request: TxnRequest::default(),
        }
    }
}

impl Txn<'_> {
    /// Adds a condition. All conditions must hold for the `then` branch to run.
    pub fn when(mut self, compare: Compare) -> Self {
        self.request.compare.push(compare.0);
        self
    }

    /// Adds an operation that runs if all conditions hold, such as `client.put("k", "v").lease(id)`. Its keys are in
    /// the namespace of the transaction's client.
    pub fn then(mut self, op: impl Into<Op>) -> Self {
        self.request.success.push(RequestOp {
            request: Some(op.into()),
        });
        self
    }

    /// Adds an operation that runs if any condition fails.
    pub fn or_else(mut self, op: impl Into<Op>) -> Self {
        self.request.failure.push(RequestOp {
            request: Some(op.into()),
        });
        self
    }

    /// Puts `key` if the conditions hold.
    pub fn then_put(self, key: impl IntoBytes, value: impl IntoBytes) -> Self {
        self.then(Op::RequestPut(PutRequest {
            key: key.into_shared(),
            value: value.into_shared(),
            ..Default::default()
        }))
    }

    /// Reads `key` if the conditions hold.
    pub fn then_get(self, key: impl IntoBytes) -> Self {
        self.then(Op::RequestRange(RangeRequest {
            key: key.into_shared(),
            ..Default::default()
        }))
    }

    /// Deletes `key` if the conditions hold.
    pub fn then_delete(self, key: impl IntoBytes) -> Self {
        self.then(Op::RequestDeleteRange(DeleteRangeRequest {
            key: key.into_shared(),
            ..Default::default()
        }))
    }

    /// Reads `key` if the conditions do not hold.
    pub fn or_else_get(self, key: impl IntoBytes) -> Self {
        self.or_else(Op::RequestRange(RangeRequest {
            key: key.into_shared(),
            ..Default::default()
        }))
    }

    /// Returns the protobuf request without sending it.
    pub fn into_request(self) -> TxnRequest {
        self.request
    }

    /// Sends the transaction.
    ///
    /// Fails with [`Error::UnknownOutcome`] if it may have been applied. A read-only transaction is retried like a read
    /// and never returns that error.
    pub async fn send(self) -> Result<TxnResponse, Error> {
        self.client.txn_with(self.request).await
    }
}

impl Client {
    /// Sends a transaction given as a protobuf request. Errors are as for [`Txn::send`].
    pub async fn txn_with(&self, mut request: TxnRequest) -> Result<TxnResponse, Error> {
        self.add_prefix(&mut request)?;
        let call = |endpoint: Arc<Endpoint>, attempt: Attempt| {
            let request = request.clone();
            async move { operation::send(&self.transport, &endpoint, request, attempt).await }
        };
        if is_read_only(&request) {
            let response = retry::read(&self.transport, read_kind(&request), call).await;
            return response.map(|response| self.strip_prefix(response));
        }
        let response = self.write(call).await?;
        self.record_header(response.header.as_ref());
        Ok(self.strip_prefix(response))
    }
}

macro_rules! impl_into_op {
    ($($builder:ident => $variant:ident),*) => {
        $(impl From<$builder<'_>> for Op {
            fn from(builder: $builder<'_>) -> Self {
                Self::$variant(builder.into_request())
            }
        })*
    };
}

impl_into_op!(Put => RequestPut, Get => RequestRange, Delete => RequestDeleteRange, Txn => RequestTxn);

/// Returns the kind of a read-only transaction, which is serializable if all its ranges are.
fn read_kind(txn: &TxnRequest) -> Read {
    let mut ops = txn.success.iter().chain(&txn.failure);
    if ops.all(|op| matches!(&op.request, Some(Op::RequestRange(range)) if range.serializable)) {
        Read::Serializable
    } else {
        Read::Linearizable
    }
}

fn is_read_only(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).all(|op| match &op.request {
        // An empty operation counts as read-only, because the server rejects it without writing anything.
        Some(Op::RequestRange(_)) | None => true,
        Some(Op::RequestTxn(nested)) => is_read_only(nested),
        Some(Op::RequestPut(_) | Op::RequestDeleteRange(_)) => false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn transaction_with_nested_put_is_not_read_only() {
        let client = Client::lazy(["127.0.0.1:1"], crate::ConnectOptions::default()).unwrap();
        let reading = client.txn().then_get("a").or_else_get("b").into_request();
        assert!(is_read_only(&reading));
        let nested = client
            .txn()
            .then_get("a")
            .or_else(Op::RequestTxn(client.txn().then_put("a", "1").into_request()));
        assert!(!is_read_only(&nested.into_request()));
    }

    #[test]
    fn compare_builder_sets_protobuf_target_and_value() {
        let Compare(message) = Compare::value("k").not_equal("v");
        assert_eq!(message.target(), CompareTarget::Value);
        assert_eq!(message.result(), CompareResult::NotEqual);
        assert_eq!(message.target_union, Some(TargetUnion::Value("v".into())));
    }
}
