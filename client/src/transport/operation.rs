//! One attempt of a key-value operation, sent as a unary call or over the member's operation stream.
//!
//! See `operation_stream` for the stream and `retry` for the retry policy.

use std::{future::Future, sync::atomic::Ordering};

use prost::Message;
use proto::{
    etcdserverpb::{
        DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse, TxnRequest,
        TxnResponse,
    },
    operations::{operation::Op, outcome},
};
use tonic::{Response, Status};

use crate::transport::{Transport, attempt::Attempt, operation_stream::OperationError, route::Endpoint, wire::Wire};

/// Maximum size of a request on the shared stream. A message above the member's limit would end the stream for all
/// callers. That limit is unknown here, but always above 512 KiB.
const STREAMED_BYTES_MAX: usize = 500 << 10;

type CallResult<R> = Result<Response<R>, Status>;

/// A request that can be sent either as a unary call or over an operation stream.
pub(crate) trait Operation: Message + Clone {
    type Reply;

    fn call(&self, wire: &Wire, attempt: Attempt) -> impl Future<Output = CallResult<Self::Reply>> + Send;
    fn into_op(self) -> Op;
    fn reply(result: outcome::Result) -> Option<Self::Reply>;
}

macro_rules! operations {
    ($($request:ty => $op:ident, $reply:ty, $into:expr;)*) => {
        $(impl Operation for $request {
            type Reply = $reply;

            async fn call(&self, wire: &Wire, attempt: Attempt) -> CallResult<$reply> {
                wire.unary(concat!("/etcdserverpb.KV/", stringify!($op)), self, attempt).await
            }

            fn into_op(self) -> Op {
                let into: fn(Self) -> _ = $into;
                Op::$op(into(self))
            }

            fn reply(result: outcome::Result) -> Option<$reply> {
                match result {
                    outcome::Result::$op(reply) => Some(reply),
                    _ => None,
                }
            }
        })*
    };
}

operations! {
    PutRequest => Put, PutResponse, |put| put;
    RangeRequest => Range, RangeResponse, |range| range;
    DeleteRangeRequest => DeleteRange, DeleteRangeResponse, |delete| delete;
    // Transactions are sent as opaque bytes. If a transaction is too deeply nested for the server to decode, only that
    // transaction fails and the stream stays open.
    TxnRequest => Txn, TxnResponse, |txn| txn.encode_to_vec().into();
}

/// Sends `operation` to one endpoint, without retries.
pub(crate) async fn send<O: Operation>(
    transport: &Transport,
    endpoint: &Endpoint,
    operation: O,
    attempt: Attempt,
) -> CallResult<O::Reply> {
    // A drained member gets unary calls, because each of their responses says whether it is still drained.
    if transport.options.streams
        && !endpoint.streams_unsupported.load(Ordering::Relaxed)
        && !endpoint.health().is_drained()
        && operation.encoded_len() <= STREAMED_BYTES_MAX
    {
        let op = operation.clone().into_op();
        match endpoint.operations.operate(&endpoint.wire, op, attempt).await {
            Ok(result) => {
                let reply = O::reply(result).map(Response::new);
                return reply.ok_or_else(|| Status::internal("the response type does not match the request"));
            }
            Err(OperationError::Status(status)) => return Err(status),
            Err(OperationError::Unsupported) => endpoint.streams_unsupported.store(true, Ordering::Relaxed),
        }
    }
    // Box this large future. Otherwise it would enlarge the caller's future even when the stream is used.
    Box::pin(operation.call(&endpoint.wire, attempt)).await
}
