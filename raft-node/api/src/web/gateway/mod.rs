//! The JSON gateway: serves every RPC that has a path in the RPC table over plain HTTP, for clients without gRPC.
//!
//! ```text
//!   POST /v3/kv/put {"key":"Zm9v","value":"YmFy"}
//!       JSON objects -> gRPC messages -> the regular RPC handler -> gRPC messages -> JSON
//!
//!   one message     200 {"header":{...}}                400 {"code":3,"message":"etcdserver: key is not provided"}
//!   a stream        200 {"result":{...}}                one line per message, sent as it is produced
//!                       {"error":{"code":...}}          the last line of a stream that fails
//! ```
//!
//! The same paths are available over WebSocket (see `websocket`). Paths, status codes and field names match etcd's.
//! Origin and host checks are in `web/origin_checks.rs`.
//!
//! `objects` splits a request body into JSON objects, and `json` converts between JSON and protobuf.

mod json;
mod objects;
mod websocket;

use crate::{
    dispatch::dispatch,
    limits::GATEWAY_RESPONSE_BYTES_MAX,
    member::Member,
    rpc::{
        call::Context,
        lazy_stream::{LazyStream, Source},
        request::{Raw, Request},
        response_body::{HttpResponse, ResponseBody},
        table::Rpc,
    },
};
use bytes::Bytes;
use hyper::body::Incoming;
use json::Descriptors;
use objects::Objects;
use std::sync::Arc;
use tonic::{
    Code, Status, Streaming,
    body::Body,
    codegen::http::{self, HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header},
    metadata::MetadataMap,
};

/// Path prefixes of the gateway. `/v3beta/` is for clients written for etcd 3.3.
const ROOTS: [&str; 2] = ["/v3/", "/v3beta/"];

/// Prefix of HTTP headers that are forwarded to the RPC as metadata.
const METADATA: &str = "grpc-metadata-";

/// Returns whether `path` has a gateway prefix, even if it names no RPC.
pub(crate) fn matches(path: &str) -> bool {
    below_root(path).is_some()
}

fn below_root(path: &str) -> Option<&str> {
    ROOTS.iter().find_map(|root| path.strip_prefix(root))
}

/// Returns the RPC that the gateway serves at `path`.
pub(crate) fn rpc_of(path: &str) -> Option<Rpc> {
    let path = below_root(path)?;
    Rpc::ALL.iter().copied().find(|rpc| rpc.paths().contains(&path))
}

/// Handles a gateway request. `bytes_max` limits the size of a request message.
pub(crate) async fn reply<M: Member>(
    context: Context<M>,
    request: http::Request<Incoming>,
    bytes_max: usize,
) -> HttpResponse {
    let Some(rpc) = rpc_of(request.uri().path()) else {
        return error_response(&Status::not_found("Not Found"));
    };
    if websocket::is_upgrade(request.headers()) {
        return websocket::open(context, rpc, request, bytes_max);
    }
    if request.method() != Method::POST {
        return error_response(&Status::unimplemented("Method Not Allowed"));
    }
    handle_post(context, rpc, request, bytes_max).await
}

/// Handles a POST request for `rpc`, regardless of its path.
pub(crate) async fn handle_post<M: Member>(
    context: Context<M>,
    rpc: Rpc,
    request: http::Request<Incoming>,
    bytes_max: usize,
) -> HttpResponse {
    let (parts, body) = request.into_parts();
    call_rpc(context, rpc, metadata(&parts.headers), Body::new(body), bytes_max).await
}

/// Calls `rpc` with the JSON objects in `body` and returns the JSON response.
async fn call_rpc<M: Member>(
    context: Context<M>,
    rpc: Rpc,
    metadata: MetadataMap,
    body: Body,
    bytes_max: usize,
) -> HttpResponse {
    let member = Arc::clone(&context.member);
    let descriptors = Descriptors::of(rpc);
    let objects = Objects::new(
        Arc::clone(&member),
        body,
        descriptors.input.clone(),
        rpc.has_request_stream(),
        bytes_max,
    );
    let messages = Body::new(axum::body::Body::from_stream(LazyStream::new(objects)));
    let request = |context| Request::translated(rpc, context, metadata, messages, bytes_max);
    // The handler is infallible: it reports errors in the gRPC status.
    let Ok(reply) = dispatch(rpc, context, request).await;
    match to_json_response(member, rpc, descriptors, reply).await {
        Ok(reply) => reply,
        Err(status) if rpc.has_response_stream() => {
            let body = axum::body::Body::from(error_line(&status));
            json_reply(http_status(status.code()), Body::new(body))
        }
        Err(status) => error_response(&status),
    }
}

/// Builds the RPC metadata from the authorization, timeout and tracing headers, and from all `grpc-metadata-*` headers.
fn metadata(headers: &HeaderMap) -> MetadataMap {
    let mut forwarded = HeaderMap::new();
    for (name, value) in headers {
        let text = name.as_str();
        let key = match text.strip_prefix(METADATA) {
            Some(key) => HeaderName::try_from(key).ok(),
            None if ["authorization", "grpc-timeout", "traceparent", "tracestate"].contains(&text) => {
                Some(name.clone())
            }
            None => None,
        };
        if let Some(name) = key {
            forwarded.insert(name, value.clone());
        }
    }
    MetadataMap::from_headers(forwarded)
}

/// Converts a gRPC response to a gateway response.
async fn to_json_response<M: Member>(
    member: Arc<M>,
    rpc: Rpc,
    descriptors: Descriptors,
    reply: HttpResponse,
) -> Result<HttpResponse, Status> {
    let (parts, body) = reply.into_parts();
    if let Some(status) = Status::from_header_map(&parts.headers).filter(|status| status.code() != Code::Ok) {
        return Err(status);
    }
    if body.bytes() > GATEWAY_RESPONSE_BYTES_MAX as u64 {
        return Err(too_large(rpc));
    }
    let mut messages = Streaming::new_response(Raw, body, StatusCode::OK, None, Some(usize::MAX));
    // As in etcd, a stream that fails before its first message gets an HTTP error status.
    let first = messages.message().await?;
    if !rpc.has_response_stream() {
        let message = first.ok_or_else(|| Status::internal("the RPC ended without a response"))?;
        return Ok(json_reply(
            StatusCode::OK,
            Body::new(axum::body::Body::from(descriptors.json(&*member, message).await?)),
        ));
    }
    let lines = Lines {
        member,
        descriptors,
        first,
        messages,
        has_ended: false,
    };
    Ok(json_reply(
        StatusCode::OK,
        Body::new(axum::body::Body::from_stream(LazyStream::new(lines))),
    ))
}

/// Returns the status for a response that is too large to translate. The RPC has already succeeded.
fn too_large(rpc: Rpc) -> Status {
    if matches!(rpc, Rpc::Put | Rpc::DeleteRange | Rpc::Txn) {
        return Status::resource_exhausted(kv::applied_without_response("", GATEWAY_RESPONSE_BYTES_MAX).text());
    }
    Status::resource_exhausted(format!(
        "dipper: the response is larger than the JSON gateway's limit of {GATEWAY_RESPONSE_BYTES_MAX} bytes. \
         Use a limit or gRPC"
    ))
}

/// The messages of a response stream, one JSON line each.
struct Lines<M> {
    member: Arc<M>,
    descriptors: Descriptors,
    /// The first message, which was read ahead to determine the HTTP status.
    first: Option<Bytes>,
    messages: Streaming<Bytes>,
    has_ended: bool,
}

impl<M: Member> Source for Lines<M> {
    type Item = Bytes;

    async fn next(&mut self) -> Option<Result<Bytes, Status>> {
        if self.has_ended {
            return None;
        }
        let line = match self.next_message().await {
            Ok(None) => return None,
            Ok(Some(message)) => self.descriptors.json(&*self.member, message).await,
            Err(status) => Err(status),
        };
        Some(Ok(match line {
            Ok(json) => [b"{\"result\":", &json[..], b"}\n"].concat().into(),
            Err(status) => {
                self.has_ended = true;
                error_line(&status).into()
            }
        }))
    }
}

impl<M> Lines<M> {
    async fn next_message(&mut self) -> Result<Option<Bytes>, Status> {
        match self.first.take() {
            Some(first) => Ok(Some(first)),
            None => self.messages.message().await,
        }
    }
}

fn json_reply(status: StatusCode, body: Body) -> HttpResponse {
    let mut reply = http::Response::new(ResponseBody::Other(body));
    *reply.status_mut() = status;
    let headers = reply.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    if status == StatusCode::OK {
        // Some etcd clients assume that a response without this header came from a proxy.
        let name = HeaderName::from_static("grpc-metadata-content-type");
        headers.insert(name, HeaderValue::from_static("application/grpc"));
    }
    reply
}

pub(crate) fn error_response(status: &Status) -> HttpResponse {
    let body = axum::body::Body::from(error_json(status));
    json_reply(http_status(status.code()), Body::new(body))
}

fn error_line(status: &Status) -> String {
    format!("{{\"error\":{}}}\n", error_json(status))
}

fn error_json(status: &Status) -> String {
    serde_json::json!({ "code": status.code() as i32, "message": status.message() }).to_string()
}

/// Maps a gRPC status code to an HTTP status, as grpc-gateway does.
fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::Cancelled => StatusCode::from_u16(499).expect("499 is a valid status code"),
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}
