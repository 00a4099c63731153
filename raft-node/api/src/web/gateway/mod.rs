//! The JSON gateway: serves every RPC that has a path in the RPC table over plain HTTP, for clients without gRPC.
//!
//! ```text
//!   POST /v3/kv/put {"key":"Zm9v","value":"YmFy"}
//!       JSON objects -> the regular RPC handler -> gRPC messages -> JSON
//!
//!   one message     200 {"header":{...}}                400 {"code":3,"message":"etcdserver: key is not provided"}
//!   a stream        200 {"result":{...}}                one line per message, sent as it is produced
//!                       {"error":{"code":...}}          the last line of a stream that fails
//! ```
//!
//! The same paths are available over WebSocket (see `websocket`). Paths, status codes and field names match etcd's.
//! Origin and host checks are in `web/origin_checks.rs`.
//!
//! `rpc/message_reader.rs` reads the JSON objects of a request, and `translator` converts the response.

mod translator;
mod websocket;

use crate::{
    client_limits::Limit,
    dispatch::dispatch,
    limits::GATEWAY_RESPONSE_BYTES_MAX,
    member::Member,
    rpc::{
        admission::Account,
        call::Context,
        lazy_stream::{LazyStream, Source},
        metadata::token_of,
        request::Request,
        response_body::{HttpResponse, ResponseBody},
        table::Rpc,
    },
    transport::incoming::Incoming,
};
use bytes::Bytes;
use http_body::Body as _;
use std::{future::poll_fn, pin::Pin};
use tonic::{
    Code, Status,
    body::Body,
    codegen::http::{self, HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header},
    metadata::MetadataMap,
};
pub use translator::{Pause, Translator};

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
    let account = account(&context, &metadata);
    let request = |context| Request::json(rpc, context, metadata, body, bytes_max);
    // The handler is infallible: it reports errors in the gRPC status.
    let Ok(reply) = dispatch(rpc, context, request).await;
    match to_json_response(rpc, account, reply).await {
        Ok(reply) => reply,
        Err(status) if rpc.has_response_stream() => {
            let body = axum::body::Body::from(error_line(&status));
            json_reply(http_status(status.code()), Body::new(body))
        }
        Err(status) => error_response(&status),
    }
}

/// Returns the account for the text of a request and of its response. Invalid credentials count as none.
fn account<M: Member>(context: &Context<M>, metadata: &MetadataMap) -> Account {
    context.account(&context.principal(token_of(metadata)).unwrap_or_default().name)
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
async fn to_json_response(rpc: Rpc, account: Account, reply: HttpResponse) -> Result<HttpResponse, Status> {
    let (parts, body) = reply.into_parts();
    if let Some(status) = Status::from_header_map(&parts.headers).filter(|status| status.code() != Code::Ok) {
        return Err(status);
    }
    if body.bytes() > GATEWAY_RESPONSE_BYTES_MAX as u64 {
        Limit::RESPONSE_SIZE.record();
        return Err(too_large(rpc));
    }
    let mut text = Text {
        body,
        translator: Translator::new(rpc),
        account,
        is_stream: rpc.has_response_stream(),
        first: None,
        has_ended: false,
    };
    // As in etcd, a stream that fails before its first message gets an HTTP error status.
    let body = match text.read().await? {
        None if !text.is_stream => return Err(Status::internal("the RPC ended without a response")),
        Some(whole) if text.has_ended => axum::body::Body::from(whole),
        first => axum::body::Body::from_stream(LazyStream::new(Text { first, ..text })),
    };
    Ok(json_reply(StatusCode::OK, Body::new(body)))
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

/// The JSON text of a response, in pieces. A small message is one piece.
struct Text {
    body: ResponseBody,
    translator: Translator,
    account: Account,
    is_stream: bool,
    /// The first piece, which was read ahead to determine the HTTP status.
    first: Option<Bytes>,
    has_ended: bool,
}

impl Source for Text {
    type Item = Bytes;

    async fn next(&mut self) -> Option<Result<Bytes, Status>> {
        if let Some(first) = self.first.take() {
            return Some(Ok(first));
        }
        if self.translator.is_inside_message() {
            // Let the thread's other connections run between the pieces of a large message.
            tokio::task::yield_now().await;
        }
        match self.read().await {
            Err(status) if !self.translator.is_inside_message() => {
                self.has_ended = true;
                Some(Ok(error_line(&status).into()))
            }
            read => read.transpose(),
        }
    }
}

impl Text {
    /// Returns the next piece, or `None` at the end of the response.
    async fn read(&mut self) -> Result<Option<Bytes>, Status> {
        let mut json = Vec::new();
        while !self.has_ended {
            let pause = self.translator.translate(&mut json)?;
            if pause != Pause::Input {
                self.has_ended = pause == Pause::MessageEnd && !self.is_stream;
                return Ok(Some(self.account.hold(json.into())));
            }
            let frame = poll_fn(|cx| Pin::new(&mut self.body).poll_frame(cx))
                .await
                .transpose()?;
            match frame.map(http_body::Frame::into_data) {
                Some(Ok(chunk)) => self.translator.push(chunk),
                Some(Err(frame)) => match frame.trailers_ref().and_then(Status::from_header_map) {
                    Some(status) if status.code() != Code::Ok => return Err(status),
                    _ => self.has_ended = true,
                },
                None => self.has_ended = true,
            }
        }
        Ok(None)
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
