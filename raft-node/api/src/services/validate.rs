//! Validates requests before they are proposed. The state machine repeats the state-dependent checks at apply time,
//! because the state may have changed by then.
//!
//! Where clients can observe it, the order matches etcd's: quota, then validity, then size.

use crate::{
    member::{Limits, Member},
    rpc::table::Rpc,
};
use prost::Message;
use proto::{
    Error,
    etcdserverpb::{MemberListRequest, RangeRequest, TxnRequest, request_op},
    node::{Command, command::Op},
};

/// Rejects a command that adds data if the disk is full or if the command would exceed the quota.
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

/// Rejects a malformed put, delete or transaction. Other operations need no validation here.
pub fn validity(limits: &Limits, op: &Op) -> Result<(), Error> {
    match op {
        Op::Put(request) => kv::check_put(request),
        Op::DeleteRange(request) => kv::check_delete(request),
        Op::Txn(request) => kv::check_txn(request, limits.max_txn_ops),
        _ => Ok(()),
    }
}

/// Rejects a command that is too large to replicate.
pub fn size(limits: &Limits, command: &Command) -> Result<(), Error> {
    // Copied data is exempt: another cluster has accepted it, and the wrapping could push it over the limit. The gRPC
    // message size limit still applies.
    let is_copied = match &command.op {
        Some(Op::MoveStep(step)) => step.is_of_arrival(),
        op => matches!(op, Some(Op::Follow(_) | Op::RestoreStep(_))),
    };
    if command.encoded_len() > limits.max_request_bytes && !is_copied {
        Err(Error::RequestTooLarge)
    } else {
        Ok(())
    }
}

/// Whether a transaction can be served as a read, and with which consistency.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TxnRead {
    /// The transaction may write, so it goes through the Raft log.
    No,
    /// The transaction is read-only and must observe every acknowledged write.
    Linearizable,
    /// The transaction is read-only and may be served from local state.
    Serializable,
}

/// Returns whether a member can serve the request `message` from its own state.
pub(crate) fn is_local(rpc: Rpc, message: &[u8]) -> bool {
    match rpc {
        Rpc::Range | Rpc::RangeStream => RangeRequest::decode(message).is_ok_and(|range| range.serializable),
        Rpc::Txn => TxnRequest::decode(message).is_ok_and(|txn| txn_read(&txn) == TxnRead::Serializable),
        Rpc::MemberList => MemberListRequest::decode(message).is_ok_and(|list| !list.linearizable),
        _ => false,
    }
}

/// Classifies a transaction as etcd does. A transaction that contains another transaction always goes through the log,
/// and an empty transaction is serializable.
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
    use proto::etcdserverpb::{PutRequest, RequestOp};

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
    fn txn_read_only_classification_matches_etcd() {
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
