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
//! `rpc/message_reader.rs` reads the JSON objects of a request, `translator` converts the response, and `text`
//! cuts it into pieces.

mod text;
mod translator;
mod websocket;

use crate::{
    client_limits::Limit,
    dispatch::dispatch,
    limits::GATEWAY_RESPONSE_BYTES_MAX,
    member::{Admin, Member},
    rpc::{
        admission::Account,
        call::Context,
        grpc_go_errors::deadline_exceeded,
        lazy_stream::LazyStream,
        metadata::{parse_timeout, token_of},
        metadata_keys,
        request::Request,
        response_body::{HttpResponse, ResponseBody},
        table::Rpc,
    },
    transport::incoming::Incoming,
};
use futures_util::stream;
pub(crate) use text::Delimiting;
use text::Text;
use tokio::time::{Instant, sleep_until};
use tonic::{
    Code, Status,
    body::Body,
    codegen::http::{self, HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Version, header},
    metadata::MetadataMap,
};

/// Path prefixes of the gateway. `/v3beta/` is for clients written for etcd 3.3.
const ROOTS: [&str; 2] = ["/v3/", "/v3beta/"];

/// Prefix of HTTP headers that are forwarded to the RPC as metadata.
const METADATA: &str = "grpc-metadata-";

/// Size up to which a unary response has a `Content-Length` instead of a chunk, as in Go's HTTP server.
const UNCHUNKED_BYTES_MAX: usize = 2048;

/// Marks a response whose body already contains the framing of HTTP/1.1 chunks, except for the last, empty one.
#[derive(Clone, Copy)]
pub(crate) struct Chunked;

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
pub(crate) async fn reply<M: Admin>(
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
    // Other versions have no chunks.
    let delimiting = if request.version() == Version::HTTP_11 {
        Delimiting::Chunks
    } else {
        Delimiting::Plain
    };
    handle_post(context, rpc, request, bytes_max, delimiting).await
}

/// Handles a POST request for `rpc`, from a client of the gateway or from the console.
pub(crate) async fn handle_post<M: Admin>(
    context: Context<M>,
    rpc: Rpc,
    request: http::Request<Incoming>,
    bytes_max: usize,
    delimiting: Delimiting,
) -> HttpResponse {
    let (parts, body) = request.into_parts();
    let metadata = metadata(&parts.headers);
    call_rpc(context, rpc, metadata, (Body::new(body), bytes_max), delimiting).await
}

/// Calls `rpc` with the JSON objects in `body` and returns the JSON response.
async fn call_rpc<M: Admin>(
    context: Context<M>,
    rpc: Rpc,
    metadata: MetadataMap,
    (body, bytes_max): (Body, usize),
    delimiting: Delimiting,
) -> HttpResponse {
    let deadline = match deadline(&metadata) {
        Ok(deadline) => deadline,
        Err(status) => return error_response(&status),
    };
    let account = account(&context, &metadata);
    let start = async {
        let request = |context| Request::json(rpc, context, metadata, body, bytes_max);
        // The handler is infallible: it reports errors in the gRPC status.
        let Ok(reply) = dispatch(rpc, context, request).await;
        let mut text = Text::new(rpc, translatable_body(rpc, reply)?, account, delimiting, deadline);
        text.start().await?;
        Ok(text)
    };
    match before(deadline, start).await {
        Ok(text) => text_response(text, delimiting),
        Err(status) if rpc.has_response_stream() => {
            // As in etcd, the line is a chunk.
            let line = stream::iter([Ok::<_, Status>(error_line(&status))]);
            let body = axum::body::Body::from_stream(line);
            json_reply(http_status(status.code()), Body::new(body))
        }
        Err(status) => error_response(&status),
    }
}

/// Returns the deadline that the `grpc-timeout` header sets, if there is one.
fn deadline(metadata: &MetadataMap) -> Result<Option<Instant>, Status> {
    let Some(text) = metadata.as_ref().get(&metadata_keys::TIMEOUT) else {
        return Ok(None);
    };
    let invalid = || Status::invalid_argument(format!("invalid grpc-timeout: {text:?}"));
    Ok(Instant::now().checked_add(parse_timeout(text).ok_or_else(invalid)?))
}

/// Runs `work` until `deadline`, and does not start it after that.
async fn before<T>(deadline: Option<Instant>, work: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    match deadline {
        None => work.await,
        Some(deadline) if deadline <= Instant::now() => Err(deadline_exceeded()),
        Some(deadline) => tokio::select! {
            biased;
            () = sleep_until(deadline) => Err(deadline_exceeded()),
            result = work => result,
        },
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

/// Returns the body of a gRPC response, unless the RPC has failed or the body is too large.
fn translatable_body(rpc: Rpc, reply: HttpResponse) -> Result<ResponseBody, Status> {
    let (parts, body) = reply.into_parts();
    if let Some(status) = Status::from_header_map(&parts.headers).filter(|status| status.code() != Code::Ok) {
        return Err(status);
    }
    if body.bytes() > GATEWAY_RESPONSE_BYTES_MAX as u64 {
        Limit::RESPONSE_SIZE.record();
        return Err(too_large(rpc));
    }
    Ok(body)
}

/// Returns the successful response that sends `text`.
fn text_response(mut text: Text, delimiting: Delimiting) -> HttpResponse {
    let is_chunked = delimiting == Delimiting::Chunks;
    if let Some(whole) = text.take_whole(if is_chunked { UNCHUNKED_BYTES_MAX } else { usize::MAX }) {
        return json_reply(StatusCode::OK, Body::new(axum::body::Body::from(whole)));
    }
    let body = axum::body::Body::from_stream(LazyStream::new(text));
    let mut reply = json_reply(StatusCode::OK, Body::new(body));
    if is_chunked {
        reply.extensions_mut().insert(Chunked);
    }
    reply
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
    let mut reply = json_reply(http_status(status.code()), Body::new(body));
    // HTTP requires this header with status 401. As in etcd, it repeats the message.
    if status.code() == Code::Unauthenticated
        && let Ok(message) = HeaderValue::from_str(status.message())
    {
        reply.headers_mut().insert(header::WWW_AUTHENTICATE, message);
    }
    reply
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
