//! Calls the handler of an RPC, as listed in `rpc/table.rs`, and records the request's usage. Requests from gRPC
//! clients and from the JSON gateway both pass through here.

use std::{
    convert::Infallible,
    future::Future,
    pin::Pin,
    sync::{Arc, atomic::Ordering},
    time::Instant,
};

use ::kv::{SMALL_RESPONSE_BYTES, applied_without_response};
use bytes::Bytes;
use prost::Message;
use proto::{Error, usage::Asked};
use tonic::{Status, codegen::http, metadata::GRPC_CONTENT_TYPE};

use crate::{
    member::{Admin, Member},
    operations,
    rpc::{
        admission::{Priority, attach},
        audit::Summary,
        call::{Call, Context},
        framing::PREFIX_BYTES,
        request::Request,
        response_body::{HttpResponse, Pieces, ResponseBody, prefixed},
        table::{Access, Rpc, rpc_table},
        usage_record::UsageRecord,
    },
    services::{
        auth, cluster, election, follow, history, kv, lease, lock, lock_queue::LockQueue, maintenance, moves, overview,
        recovery, restore, snapshot, usage, zones,
    },
    usage::{Request as RequestUsage, host_label},
    watch::session,
};

/// A future that resolves to an RPC's response.
pub(crate) type ResponseFuture = Pin<Box<dyn Future<Output = Result<HttpResponse, Infallible>> + Send>>;

/// Calls the handler of `rpc`. Also records usage statistics while a client, such as `dipperctl top`, subscribes to
/// them.
pub(crate) fn dispatch<M: Admin>(
    rpc: Rpc,
    mut context: Context<M>,
    request: impl FnOnce(Context<M>) -> Request<M>,
) -> ResponseFuture {
    if !context.counters.usage().has_subscribers() {
        return call_handler(rpc, request(context));
    }
    let (began, client) = (Instant::now(), context.client);
    let (usage, record) = (Arc::clone(context.counters.usage()), Arc::new(UsageRecord::default()));
    context.usage_record = Some(Arc::clone(&record));
    let response = call_handler(rpc, request(context));
    Box::pin(async move {
        let Ok(reply) = response.await;
        usage.count(&RequestUsage {
            client: &host_label(client),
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

const DOWNGRADE: Error =
    Error::Unimplemented("dipper does not use the downgrade API; see docs/operate/upgrade.md#roll-back");

/// Decodes the request and calls its handler, in one of the forms that `rpc/table.rs` describes.
macro_rules! invoke {
    ($request:ident, (async $function:path)) => {{
        let (head, message) = $request.message().await?;
        let mut call = head.begin().await?;
        // Decoding copies strings, so only `message` itself keeps them charged.
        let decoded = call.decode(|| Message::decode(message.clone()))?;
        let result = encoded($function(&*head.context.member, decoded, &call.caller).await)?;
        respond(head.rpc, call, result).await
    }};
    ($request:ident, (charged $function:path)) => {{
        let (head, message) = $request.message().await?;
        let mut call = head.begin().await?;
        let message = call.decode(|| Message::decode(message))?;
        let result = encoded($function(&*head.context.member, message, &call).await)?;
        respond(head.rpc, call, result).await
    }};
    ($request:ident, (sync $function:path)) => {{
        let (head, message) = $request.message().await?;
        let mut call = head.begin().await?;
        let message = call.decode(|| Message::decode(message))?;
        let result = encoded(Ok($function(&*head.context.member, message)))?;
        respond(head.rpc, call, result).await
    }};
    ($request:ident, (queue $function:path)) => {{
        let (head, message) = $request.message().await?;
        let mut call = head.begin().await?;
        let message = call.decode(|| Message::decode(message))?;
        let result = encoded($function(LockQueue::new(&head, &call), message).await)?;
        respond(head.rpc, call, result).await
    }};
    ($request:ident, (refused $error:expr)) => {{
        let (head, _) = $request.message().await?;
        Err(head.begin().await?.refuse(&$error).await)
    }};
    ($request:ident, (raw $function:path)) => {
        $function($request).await
    };
}

macro_rules! define_call_handler {
    ($($service:literal {
        $($rpc:ident $kind:ident $access:ident $audited:ident $handler:tt $($path:literal)* $($learner:ident)?;)*
    })*) => {
        /// Passes a request to the handler of `rpc`.
        fn call_handler<M: Admin>(rpc: Rpc, request: Request<M>) -> ResponseFuture {
            match rpc {
                $($(Rpc::$rpc => Box::pin(async move {
                    let result: Result<ResponseBody, Status> = async move { invoke!(request, $handler) }.await;
                    Ok(to_http_response(result))
                }),)*)*
            }
        }
    };
}

rpc_table!(define_call_handler);

/// Ends a unary call with its encoded response.
async fn respond<M: Member>(rpc: Rpc, call: Call<'_, M>, result: Result<Bytes, Error>) -> Result<ResponseBody, Status> {
    let result = result.and_then(|message| charged(rpc, &call, message));
    let summary = |message: &Bytes| Summary::of_encoded(rpc, &message[PREFIX_BYTES..]);
    Ok(ResponseBody::Pieces(Pieces::whole(call.end(result, summary).await?)))
}

/// Encodes a successful response.
fn encoded(result: Result<impl Message, Error>) -> Result<Result<Bytes, Error>, Status> {
    match result {
        Ok(response) => prefixed(&response, 0).map(Ok),
        Err(error) => Ok(Err(error)),
    }
}

/// Charges a large response until it has been sent.
fn charged<M: Member>(rpc: Rpc, call: &Call<'_, M>, message: Bytes) -> Result<Bytes, Error> {
    if message.len() <= SMALL_RESPONSE_BYTES {
        Ok(message)
    } else if rpc.access() == Access::Root && !matches!(rpc, Rpc::UserList | Rpc::RoleList) {
        // An operator's change must not lose its response to the clients' load.
        Ok(call.account().hold(message))
    } else if matches!(rpc, Rpc::Lock | Rpc::Campaign) {
        let claim = call.account().hold_or_overdraw(message.len(), None);
        let claim = claim.map_err(|_| applied_without_response("", SMALL_RESPONSE_BYTES))?;
        Ok(attach(claim, message))
    } else {
        let claim = call.account().try_hold(message.len(), Priority::High)?;
        Ok(attach(claim, message))
    }
}

fn to_http_response(result: Result<ResponseBody, Status>) -> HttpResponse {
    match result {
        Ok(body) => {
            let mut reply = http::Response::new(body);
            let headers = reply.headers_mut();
            headers.insert(http::header::CONTENT_TYPE, GRPC_CONTENT_TYPE);
            reply
        }
        Err(status) => status.into_http(),
    }
}
