//! The part of gRPC that all calls share: the checks of a request's headers, its deadline, and the fields of the
//! response's headers and trailers.
//!
//! It follows gRPC-Go, which etcd uses, because small libraries expect its exact output. Erlang's `eetcd` matches
//! trailers as a list of two fields, and compares error texts without decoding them.

use std::{fmt::Write as _, pin::Pin, task::Context};

use tokio::time::{Instant, Sleep, sleep};
use tonic::{
    Status,
    codegen::http::{
        HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode,
        header::{CONTENT_LENGTH, CONTENT_TYPE},
    },
    metadata::GRPC_CONTENT_TYPE,
};

use crate::{
    lifecycle::library::Library,
    limits::DEADLINE_MARGIN,
    rpc::{
        grpc_go_errors::deadline_exceeded,
        metadata::{is_dipper_client, parse_timeout},
        metadata_keys,
    },
};

const STATUS: HeaderName = HeaderName::from_static("grpc-status");
const MESSAGE: HeaderName = HeaderName::from_static("grpc-message");
/// Maximum size of `grpc-timeout`: 8 digits and a unit.
const TIMEOUT_BYTES_MAX: usize = 9;
/// Prefix of the response fields that only `dipper-client` reads.
const OWN_PREFIX: &str = "dipper-";

/// The properties of a gRPC request that determine how its response is sent. Every open stream has one, so the
/// optional parts are boxed.
pub(super) struct Call {
    deadline: Option<Pin<Box<Sleep>>>,
    /// The request's content type, if it names a codec, which the response repeats.
    content_type: Option<Box<HeaderValue>>,
    is_dipper_client: bool,
    refusal: Option<Box<(StatusCode, Status)>>,
}

impl Call {
    /// Reads the headers of a request whose content type starts with gRPC's.
    pub fn new<B>(request: &Request<B>) -> Self {
        let mut call = Self {
            deadline: None,
            content_type: None,
            is_dipper_client: is_dipper_client(request.headers()),
            refusal: None,
        };
        call.refusal = call.read(request).err().map(Box::new);
        call
    }

    fn read<B>(&mut self, request: &Request<B>) -> Result<(), (StatusCode, Status)> {
        let headers = request.headers();
        let content_type = &headers[CONTENT_TYPE];
        match &content_type.as_bytes()[GRPC_CONTENT_TYPE.len()..] {
            [] | [b'+' | b';'] => {}
            [b'+' | b';', codec @ ..] => {
                let repeated = [GRPC_CONTENT_TYPE.as_bytes(), b"+", codec].concat();
                self.content_type = HeaderValue::from_bytes(&repeated).ok().map(Box::new);
            }
            _ => {
                let text = format!("invalid gRPC request content-type {content_type:?}");
                return Err((StatusCode::UNSUPPORTED_MEDIA_TYPE, Status::invalid_argument(text)));
            }
        }
        if let Some(text) = headers.get(&metadata_keys::TIMEOUT) {
            let Some(mut timeout) = parse_timeout(text).filter(|_| text.len() <= TIMEOUT_BYTES_MAX) else {
                let text = format!("malformed grpc-timeout: {text:?} is not 1 to 8 digits and a unit");
                return Err((StatusCode::BAD_REQUEST, Status::internal(text)));
            };
            // Node's `etcd3` would repeat a write after a reset that overtakes its own timer. See `Context::caller`.
            if timeout > DEADLINE_MARGIN && Library::of(headers) == Library::Node {
                timeout += 3 * DEADLINE_MARGIN;
            }
            self.deadline = Some(Box::pin(sleep(timeout)));
        }
        if request.method() != Method::POST {
            let method = request.method().as_str();
            let text = format!("Received a HEADERS frame with :method {method:?} which should be POST");
            return Err((StatusCode::METHOD_NOT_ALLOWED, Status::internal(text)));
        }
        Ok(())
    }

    /// Returns the whole response if the request must not be executed, because it is malformed or has expired.
    pub fn refusal(&mut self) -> Option<Response<()>> {
        let has_expired = self
            .deadline
            .as_ref()
            .is_some_and(|timer| timer.deadline() <= Instant::now());
        let expired = || has_expired.then(|| (StatusCode::OK, deadline_exceeded()));
        let (http_status, status) = self.refusal.take().map(|refusal| *refusal).or_else(expired)?;
        let mut response = status.into_http();
        *response.status_mut() = http_status;
        self.finish_fields(response.headers_mut());
        Some(response)
    }

    /// Returns whether the deadline has passed, and otherwise wakes `cx` when it does.
    pub fn has_expired(&mut self, cx: &mut Context<'_>) -> bool {
        let timer = self.deadline.as_mut();
        timer.is_some_and(|timer| timer.as_mut().poll(cx).is_ready())
    }

    /// Gives the headers or the trailers of the response the form that they have in etcd.
    pub fn finish_fields(&self, fields: &mut HeaderMap) {
        if let Some(content_type) = &self.content_type
            && let Some(field) = fields.get_mut(CONTENT_TYPE)
        {
            field.clone_from(content_type.as_ref());
        }
        // The headers and the trailers of a success have one field each.
        if fields.len() > 1 {
            *fields = self.rewritten(fields);
        }
        if fields.contains_key(STATUS) {
            fields.entry(MESSAGE).or_insert(HeaderValue::from_static(""));
        }
    }

    /// Returns `fields` in gRPC-Go's order and encoding, without those that the client would not get from etcd.
    fn rewritten(&self, fields: &HeaderMap) -> HeaderMap {
        let mut rewritten = HeaderMap::new();
        rewritten.extend(fields.get(CONTENT_TYPE).map(|value| (CONTENT_TYPE, value.clone())));
        if let Some(status) = Status::from_header_map(fields) {
            rewritten.insert(STATUS, (status.code() as i32).into());
            rewritten.insert(MESSAGE, escaped(status.message()));
        }
        for (name, value) in fields {
            let is_own = name.as_str().starts_with(OWN_PREFIX);
            if name != CONTENT_LENGTH && (self.is_dipper_client || !is_own) {
                rewritten.entry(name).or_insert_with(|| value.clone());
            }
        }
        rewritten
    }
}

/// Percent-encodes only `%` and the bytes outside printable ASCII.
fn escaped(message: &str) -> HeaderValue {
    let mut text = String::with_capacity(message.len());
    for byte in message.bytes() {
        if matches!(byte, b' '..=b'~') && byte != b'%' {
            text.push(byte.into());
        } else {
            write!(text, "%{byte:02X}").expect("a string grows as needed");
        }
    }
    HeaderValue::try_from(text).expect("the text is printable ASCII")
}
