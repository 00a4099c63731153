//! The scanner that estimates the memory of a transaction or another request before it is decoded. The input is tried as
//! the message of each RPC that has lists.

use api::rpc::{Rpc, decoded_size::decoded_bytes};
use bytes::Bytes;
use prost::Message;
use proto::{
    cluster::{MemberReplaceRequest, ZonePreferRequest},
    decode_txn,
    etcdserverpb::{MemberAddRequest, MemberUpdateRequest, TxnRequest, WatchRequest},
    follow::FollowRequest,
    operations::{OperationsRequest, operation::Op},
    recovery::RecoverRequest,
};

use super::memory::Limit;

/// Memory of the first elements of a list. Strings are copied, and account for the factor.
const UNCOUNTED: Limit = Limit {
    fixed_bytes: 2 << 10,
    factor: 1,
};
/// Memory of an error, which names every enclosing field.
const ERROR_BYTES: usize = 32 << 10;

pub fn run(input: &[u8]) {
    let message = Bytes::copy_from_slice(input);
    let txn = assert_within_estimate(Rpc::Txn, &message, |message| decode_txn(message).ok()?.ok());
    if let Ok(plain) = TxnRequest::decode(input) {
        assert_eq!(txn, Some(plain));
    }
    assert_within_estimate(Rpc::Stream, &message, |message| {
        let request = OperationsRequest::decode(message).ok()?;
        let txns = request.operations.iter().map(|operation| match &operation.op {
            Some(Op::Txn(txn)) => Some(Some(Box::new(decode_txn(txn.clone()).ok()?))),
            _ => Some(None),
        });
        txns.collect::<Option<Vec<_>>>()
    });
    assert_within_estimate(Rpc::Watch, &message, decode::<WatchRequest>);
    assert_within_estimate(Rpc::Follow, &message, decode::<FollowRequest>);
    assert_within_estimate(Rpc::MoveStep, &message, decode::<proto::node::MoveStep>);
    assert_within_estimate(Rpc::RestoreStep, &message, decode::<proto::node::RestoreStep>);
    assert_within_estimate(Rpc::Recover, &message, decode::<RecoverRequest>);
    assert_within_estimate(Rpc::MemberAdd, &message, decode::<MemberAddRequest>);
    assert_within_estimate(Rpc::MemberUpdate, &message, decode::<MemberUpdateRequest>);
    assert_within_estimate(Rpc::MemberReplace, &message, decode::<MemberReplaceRequest>);
    assert_within_estimate(Rpc::ZonePrefer, &message, decode::<ZonePreferRequest>);
}

fn decode<M: Message + Default>(message: Bytes) -> Option<M> {
    M::decode(message).ok()
}

#[track_caller]
fn assert_within_estimate<T>(rpc: Rpc, message: &Bytes, decode: impl Fn(Bytes) -> Option<T>) -> Option<T> {
    let estimate = UNCOUNTED.peak(&[], || decoded_bytes(rpc, message));
    let error_bytes = decode(message.clone()).map_or(ERROR_BYTES, |_| 0);
    let limit = Limit {
        fixed_bytes: UNCOUNTED.fixed_bytes + estimate + error_bytes,
        ..UNCOUNTED
    };
    limit.peak(message, || decode(message.clone()))
}
