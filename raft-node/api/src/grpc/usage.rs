//! Records per-request usage while there are subscribers, and implements the Usage service that reports it. See
//! `proto/dipper/usage.proto`.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use prost::Message;
use proto::{
    etcdserverpb::{PutRequest, request_op::Request as Op},
    usage::{Asked, Order, TopRequest, TopResponse},
};
use tonic::Status;

use super::{
    call::Context,
    counters::Started,
    ending::Ending,
    member::Member,
    pulled::Source,
    request::{Request, decoded},
    response_body::ResponseBody,
    rpcs::{ResponseFuture, Rpc, answer as answer_rpc},
};
use crate::{
    limits::{USAGE_INTERVAL, USAGE_INTERVAL_MIN, USAGE_ROWS, USAGE_ROWS_MAX, USAGE_ROWS_OF_OTHERS},
    usage::{self, Looker, client_label},
};

/// Usage details collected while one request is handled.
#[derive(Debug, Default)]
pub(super) struct UsageRecord {
    key: OnceLock<Bytes>,
    user: OnceLock<Bytes>,
    received_bytes: AtomicUsize,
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
        // All of these store the key in the same protobuf field, and only that field is used.
        Rpc::Range | Rpc::RangeStream | Rpc::Put | Rpc::DeleteRange => PutRequest::decode(message.clone())
            .map(|request| request.key)
            .unwrap_or_default(),
        Rpc::Txn => key_of_txn(message),
        _ => Bytes::new(),
    }
}

/// Returns the key of the transaction's first comparison or, if it has none, of its first success operation.
pub(super) fn key_of_txn(message: &Bytes) -> Bytes {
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

/// Serves a request and, if there are subscribers, records its usage.
pub(super) fn counted<M: Member>(
    rpc: Rpc,
    mut context: Context<M>,
    request: impl FnOnce(Context<M>) -> Request<M>,
) -> ResponseFuture {
    if !context.counters.usage().is_looked_at() {
        return answer_rpc(rpc, request(context));
    }
    let (began, client) = (Instant::now(), context.client);
    let (usage, record) = (Arc::clone(context.counters.usage()), Arc::new(UsageRecord::default()));
    context.usage_record = Some(Arc::clone(&record));
    let answer = answer_rpc(rpc, request(context));
    Box::pin(async move {
        let Ok(reply) = answer.await;
        usage.count(&usage::Request {
            client: &client_label(client),
            user: record.user.get().map_or(&[], |user| user),
            method: rpc.method(),
            key: record.key.get().map_or(&[], |key| key),
            asked: Asked {
                operations: 1,
                // A successful response carries its status in the trailers, not the headers.
                failures: u64::from(reply.headers().contains_key("grpc-status")),
                received_bytes: record.received_bytes.load(Ordering::Relaxed) as u64,
                sent_bytes: reply.body().bytes(),
                micros: began.elapsed().as_micros() as u64,
                ..Asked::default()
            },
        });
        Ok(reply)
    })
}

/// Records the usage of messages received on a stream.
pub(super) fn count_parts<M: Member>(context: &Context<M>, user: &[u8], method: &str, key: &[u8], asked: Asked) {
    context.counters.usage().count(&usage::Request {
        client: &client_label(context.client),
        user,
        method,
        key,
        asked,
    });
}

/// Handles Usage.Top.
pub(super) async fn answer<M: Member>(request: Request<M>) -> Result<ResponseBody, Status> {
    let (head, message) = request.message().await?;
    let request: TopRequest = decoded(message)?;
    let call = head.begin().await?;
    let started = call.into_stream();
    let interval = match request.interval_ms {
        0 => USAGE_INTERVAL,
        given => Duration::from_millis(given.into()).max(USAGE_INTERVAL_MIN),
    };
    Ok(ResponseBody::stream(Top {
        ending: Ending::new(&*head.context.member, false),
        started,
        interval,
        rows: match request.rows {
            0 => USAGE_ROWS,
            given => (given as usize).min(USAGE_ROWS_MAX),
        },
        order: request.order(),
        everyone: request.everyone,
        subscriber: Looker::new(Arc::clone(head.context.counters.usage()), request),
        context: head.context,
        since: Instant::now(),
    }))
}

struct Top<M: Member> {
    context: Context<M>,
    started: Started,
    ending: Ending,
    subscriber: Looker,
    interval: Duration,
    rows: usize,
    order: Order,
    everyone: bool,
    since: Instant,
}

impl<M: Member> Source for Top<M> {
    type Item = TopResponse;

    async fn next(&mut self) -> Option<Result<TopResponse, Status>> {
        let due = self.since + self.interval;
        tokio::select! {
            error = self.ending.ended() => {
                let status = self.context.status(&error);
                self.started.end(status.code());
                return Some(Err(status));
            }
            () = tokio::time::sleep_until(due.into()) => {}
        }
        self.started.sent(1, 0);
        Some(Ok(self.sample().await))
    }
}

impl<M: Member> Top<M> {
    async fn sample(&mut self) -> TopResponse {
        let lists = self.subscriber.take();
        let now = Instant::now();
        let micros = (now - std::mem::replace(&mut self.since, now)).as_micros() as u64;
        let member = &self.context.member;
        // The top rows of the cluster need not be the top rows of each member, so collect extra rows.
        let rows = if self.everyone { USAGE_ROWS_OF_OTHERS } else { self.rows };
        let own = TopResponse {
            leases: member.view().leases().len() as u64,
            ..usage::told(lists, member.watchers(), micros, (rows, self.order))
        };
        if !self.everyone {
            return own;
        }
        let others = member.usage_of_others(self.subscriber.number(), self.order).await;
        TopResponse::sum(others.into_iter().chain([own]), self.order, self.rows)
    }
}
