//! Checks that need no log: they refuse a request before it is proposed. The state machine makes those that
//! depend on the state again when it applies, because the state may have moved.
//!
//! The order is etcd's, where it can be seen: quota before validity, validity before size.

use super::member::{Limits, Member};
use prost::Message;
use proto::{
    Error,
    etcdserverpb::{TxnRequest, request_op},
    node::{Command, command::Op},
};

/// Refuses a command that would grow the state above the quota, or on a full disk.
pub fn quota<M: Member>(member: &M, command: &Command) -> Result<(), Error> {
    let cost = kv::quota_cost(command);
    if cost == 0 {
        return Ok(());
    }
    let over = |quota: u64| member.view().live_bytes().saturating_add(cost) >= quota;
    if member.limits().quota_bytes.is_some_and(over) {
        member.quota_is_reached();
        return Err(Error::NoSpace);
    }
    if member.cluster_status().disk_full {
        return Err(Error::NoSpace);
    }
    Ok(())
}

/// Refuses a malformed command; only operations that a client can get wrong are looked at.
pub fn validity(limits: &Limits, command: &Command) -> Result<(), Error> {
    match &command.op {
        Some(Op::Put(request)) => kv::check_put(request),
        Some(Op::DeleteRange(request)) => kv::check_delete(request),
        Some(Op::Txn(request)) => kv::check_txn(request, limits.max_txn_ops),
        _ => Ok(()),
    }
}

/// Refuses a command that is too large to replicate.
pub fn size(limits: &Limits, command: &Command) -> Result<(), Error> {
    // What another cluster took under the same limit is a little longer when it is followed. gRPC's own limit bounds it.
    if command.encoded_len() > limits.max_request_bytes && !matches!(command.op, Some(Op::Follow(_))) {
        Err(Error::RequestTooLarge)
    } else {
        Ok(())
    }
}

/// How a transaction that writes nothing is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TxnRead {
    /// It writes, or might: it goes through the log.
    No,
    /// It must see every acknowledged write.
    Linearizable,
    /// This member's state will do.
    Serializable,
}

/// Classifies a transaction as etcd does: a nested one always goes through the log, and one without any
/// operation is serializable.
pub fn txn_read(request: &TxnRequest) -> TxnRead {
    let mut serializable = true;
    for op in request.success.iter().chain(&request.failure) {
        match &op.request {
            Some(request_op::Request::RequestRange(range)) => serializable &= range.serializable,
            _ => return TxnRead::No,
        }
    }
    if serializable {
        TxnRead::Serializable
    } else {
        TxnRead::Linearizable
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::etcdserverpb::{PutRequest, RangeRequest, RequestOp};

    fn range(serializable: bool) -> RequestOp {
        let range = RangeRequest {
            key: "a".into(),
            serializable,
            ..RangeRequest::default()
        };
        RequestOp {
            request: Some(request_op::Request::RequestRange(range)),
        }
    }

    #[test]
    fn transactions_are_classified_as_by_etcd() {
        let txn = |success: Vec<RequestOp>, failure| TxnRequest {
            compare: vec![],
            success,
            failure,
        };
        let put = RequestOp {
            request: Some(request_op::Request::RequestPut(PutRequest::default())),
        };
        let nested = RequestOp {
            request: Some(request_op::Request::RequestTxn(TxnRequest::default())),
        };
        assert_eq!(txn_read(&txn(vec![], vec![])), TxnRead::Serializable);
        assert_eq!(
            txn_read(&txn(vec![range(true)], vec![range(true)])),
            TxnRead::Serializable
        );
        assert_eq!(
            txn_read(&txn(vec![range(true)], vec![range(false)])),
            TxnRead::Linearizable
        );
        assert_eq!(txn_read(&txn(vec![range(true)], vec![put])), TxnRead::No);
        assert_eq!(txn_read(&txn(vec![nested], vec![])), TxnRead::No);
        assert_eq!(txn_read(&txn(vec![RequestOp::default()], vec![])), TxnRead::No);
    }
}
