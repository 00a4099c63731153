//! gRPC-Go's error messages, for where etcd's clients and tests match on the text: oversized messages
//! and unknown paths.

use super::table::Rpc;
use axum::response::{IntoResponse, Response};
use proto::Error;
use std::fmt::Display;
use tonic::{Status, codegen::http};

/// Returns gRPC-Go's status for an oversized message.
pub fn larger_than_max(found: impl Display, limit: impl Display) -> Status {
    Status::resource_exhausted(format!("grpc: received message larger than max ({found} vs. {limit})"))
}

/// Returns gRPC-Go's status for a request whose deadline has passed.
pub fn deadline_exceeded() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

/// Formats an error as gRPC-Go does, for etcd responses that embed an error as text.
pub fn grpc_go_text(error: &Error) -> String {
    format!("rpc error: code = {:?} desc = {}", error.code(), error.text())
}

/// Returns whether the request has a gRPC content type.
pub fn is_grpc(headers: &http::HeaderMap) -> bool {
    let kind = headers.get(http::header::CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

/// Handles a path that matches no service or HTTP route.
pub async fn unknown_path(request: axum::extract::Request) -> Response {
    if !is_grpc(request.headers()) {
        let headers = [(http::header::X_CONTENT_TYPE_OPTIONS, "nosniff")];
        return (http::StatusCode::NOT_FOUND, headers, "404 page not found\n").into_response();
    }
    let path = request.uri().path().trim_start_matches('/');
    let (service, method) = path.rsplit_once('/').unwrap_or((path, ""));
    let text = if Rpc::ALL.iter().any(|rpc| rpc.service() == service) {
        format!("unknown method {method} for service {service}")
    } else {
        format!("unknown service {service}")
    };
    Status::unimplemented(text).into_http::<axum::body::Body>()
}
