//! Collects the user, key and size of one request while a client, such as `dipperctl top`, subscribes to usage
//! statistics.

use std::sync::{
    OnceLock,
    atomic::{AtomicUsize, Ordering},
};

use bytes::Bytes;
use prost::Message;
use proto::etcdserverpb::{PutRequest, request_op::Request as Op};

use super::table::Rpc;

/// Usage details collected while one request is handled.
#[derive(Debug, Default)]
pub(crate) struct UsageRecord {
    pub key: OnceLock<Bytes>,
    pub user: OnceLock<Bytes>,
    pub received_bytes: AtomicUsize,
}

impl UsageRecord {
    /// Records the size and key of the request message.
    pub fn set_request(&self, rpc: Rpc, message: &Bytes) {
        self.received_bytes.store(message.len(), Ordering::Relaxed);
        drop(self.key.set(key_of(rpc, message)));
    }

    pub fn set_user(&self, user: &Bytes) {
        drop(self.user.set(user.clone()));
    }
}

/// Returns the request's key, or the first key of its range or transaction. Empty for other RPCs.
fn key_of(rpc: Rpc, message: &Bytes) -> Bytes {
    match rpc {
        // These requests all store the key in the same protobuf field, so decoding as `PutRequest` finds the key.
        Rpc::Range | Rpc::RangeStream | Rpc::Put | Rpc::DeleteRange => {
            PutRequest::decode(message.clone()).map_or_default(|request| request.key)
        }
        Rpc::Txn => key_of_txn(message),
        _ => Bytes::new(),
    }
}

/// Returns the key of the transaction's first comparison. If there is no comparison, returns the key of the first
/// success operation.
pub(crate) fn key_of_txn(message: &Bytes) -> Bytes {
    let Ok(Ok(txn)) = proto::decode_txn(message.clone()) else {
        return Bytes::new();
    };
    let compared = txn.compare.into_iter().next().map(|compare| compare.key);
    compared.unwrap_or_else(|| match txn.success.into_iter().next().and_then(|op| op.request) {
        Some(Op::RequestPut(put)) => put.key,
        Some(Op::RequestRange(range)) => range.key,
        Some(Op::RequestDeleteRange(delete)) => delete.key,
        Some(Op::RequestTxn(_)) | None => Bytes::new(),
    })
}
