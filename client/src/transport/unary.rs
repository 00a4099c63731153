//! Encodes and decodes unary gRPC calls, for their fast path in `wire`.
//!
//! tonic's client adds boxing, tasks and 8 KiB buffers, which makes a call twice as expensive as plain HTTP/2. The
//! fast path sends one frame each way instead. Streams and infrequent calls still use tonic.

use std::{future::poll_fn, pin::Pin, time::Duration};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use http_body::Body;
use prost::Message;
use tonic::{
    Code, Response, Status,
    codegen::http::{HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, Uri, header, response},
    metadata::{GRPC_CONTENT_TYPE, MetadataMap},
};

use crate::transport::attempt::Attempt;

/// Size of the gRPC message prefix: a compression flag and the message length.
const PREFIX_BYTES: usize = 5;
const GRPC_TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");
const HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");
const TRUE: HeaderValue = HeaderValue::from_static("true");
const TRAILERS: HeaderValue = HeaderValue::from_static("trailers");
/// Granularity of the `grpc-timeout` header. Rounding the timeout up makes consecutive requests send the same value,
/// which HPACK encodes in one byte.
const TIMEOUT_STEP: Duration = Duration::from_millis(100);

/// Returns the head and the body of a request to the RPC at the path `method`.
pub(super) fn request<Q: Message>(
    method: &'static str,
    message: &Q,
    attempt: Attempt,
) -> Result<(Request<()>, Bytes), Status> {
    let length = message.encoded_len();
    let Ok(prefix) = u32::try_from(length) else {
        return Err(Status::resource_exhausted("the request is larger than 4 GiB"));
    };
    let mut body = BytesMut::with_capacity(PREFIX_BYTES + length);
    body.put_u8(0);
    body.put_u32(prefix);
    message.encode(&mut body).expect("the buffer grows as needed");
    let mut request = Request::new(());
    *request.method_mut() = Method::POST;
    *request.uri_mut() = Uri::from_static(method);
    let mut headers = HeaderMap::with_capacity(8);
    headers.insert(header::TE, TRAILERS);
    headers.insert(header::CONTENT_TYPE, GRPC_CONTENT_TYPE);
    headers.insert(GRPC_TIMEOUT, timeout(attempt.left()));
    if attempt.requires_leader {
        headers.insert(HAS_LEADER, TRUE);
    }
    *request.headers_mut() = headers;
    Ok((request, body.freeze()))
}

/// Reads and decodes a response.
pub(super) async fn response<R: Message + Default>(
    head: response::Parts,
    body: impl Body<Data = Bytes, Error = Status> + Unpin,
) -> Result<Response<R>, Status> {
    let message = reply(&head, body).await?;
    let message = R::decode(message).map_err(|error| Status::internal(error.to_string()))?;
    Ok(Response::from_parts(
        MetadataMap::from_headers(head.headers),
        message,
        head.extensions,
    ))
}

/// Formats the remaining time `left`, rounded up, as a `grpc-timeout` value. The format allows at most eight digits and
/// a unit.
fn timeout(left: Duration) -> HeaderValue {
    let step = TIMEOUT_STEP.as_millis();
    let millis = left.as_millis().div_ceil(step) * step;
    let text = match millis {
        millis if millis < 100_000_000 => format!("{millis}m"),
        millis => format!("{}S", (millis / 1000).min(99_999_999)),
    };
    HeaderValue::try_from(text).expect("digits and a letter are a valid header value")
}

/// Reads a unary response and returns its message. A gRPC status other than OK is returned as the error.
async fn reply(
    head: &response::Parts,
    mut body: impl Body<Data = Bytes, Error = Status> + Unpin,
) -> Result<Bytes, Status> {
    let mut status = Status::from_header_map(&head.headers);
    if status.is_none() && head.status != StatusCode::OK {
        return Err(status_of_http(head.status));
    }
    let mut read = Bytes::new();
    let mut more = BytesMut::new();
    while let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
        match frame?.into_data() {
            Ok(data) if read.is_empty() && more.is_empty() => read = data,
            Ok(data) => {
                if more.is_empty() {
                    // Allocate space for the whole message up front, using the length in the gRPC prefix.
                    let length = read
                        .get(1..PREFIX_BYTES)
                        .map_or(0, |mut length| length.get_u32() as usize);
                    more.reserve(PREFIX_BYTES + length);
                    more.extend_from_slice(&std::mem::take(&mut read));
                }
                more.extend_from_slice(&data);
            }
            Err(frame) => {
                let trailers = frame.into_trailers().ok();
                status = trailers.and_then(|trailers| Status::from_header_map(&trailers));
            }
        }
    }
    match status {
        None => return Err(Status::internal("the response ended without a gRPC status")),
        Some(status) if status.code() != Code::Ok => return Err(status),
        Some(_) => {}
    }
    let mut message = if more.is_empty() { read } else { more.freeze() };
    if message.len() < PREFIX_BYTES {
        return Err(Status::internal("Missing response message."));
    }
    let (flag, length) = (message.get_u8(), message.get_u32() as usize);
    if flag != 0 || length != message.len() {
        let found = message.len();
        let text =
            format!("malformed gRPC response: compression flag {flag}, declared length {length}, got {found} bytes");
        return Err(Status::internal(text));
    }
    Ok(message)
}

/// Maps the HTTP status of a non-gRPC response to a gRPC status, as the gRPC specification does.
pub(crate) fn status_of_http(status: StatusCode) -> Status {
    let code = match status.as_u16() {
        400 => Code::Internal,
        401 => Code::Unauthenticated,
        403 => Code::PermissionDenied,
        404 => Code::Unimplemented,
        429 | 502..=504 => Code::Unavailable,
        _ => Code::Unknown,
    };
    Status::new(code, format!("unexpected HTTP status {status}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_is_rounded_up_to_100_ms_steps() {
        for (millis, text) in [
            (0, "0m"),
            (1, "100m"),
            (5_999, "6000m"),
            (6_000, "6000m"),
            (99_999_950, "100000S"),
        ] {
            assert_eq!(timeout(Duration::from_millis(millis)), text);
        }
        assert_eq!(timeout(Duration::from_secs(1 << 40)), "99999999S");
    }
}
