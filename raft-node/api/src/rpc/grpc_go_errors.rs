//! Replaces tonic's error messages with gRPC-Go's where etcd's clients and tests match on the text: oversized messages
//! and unknown paths.

use super::table::Rpc;
use axum::response::{IntoResponse, Response};
use proto::Error;
use std::fmt::Display;
use tonic::{Status, codegen::http};

/// Rewrites the status of a request that could not be decoded to match etcd's.
pub fn grpc_go_status(status: Status) -> Status {
    too_large(&status).unwrap_or(status)
}

/// Translates tonic's `Error, decoded message length too large: found N bytes, the limit is: M bytes`.
fn too_large(status: &Status) -> Option<Status> {
    let sizes = status
        .message()
        .strip_prefix("Error, decoded message length too large: found ")?;
    let (found, rest) = sizes.split_once(" bytes, the limit is: ")?;
    let limit = rest.strip_suffix(" bytes")?;
    Some(larger_than_max(found, limit))
}

/// Returns gRPC-Go's status for an oversized message.
pub fn larger_than_max(found: impl Display, limit: impl Display) -> Status {
    Status::resource_exhausted(format!("grpc: received message larger than max ({found} vs. {limit})"))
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
        return (http::StatusCode::NOT_FOUND, "404 page not found\n").into_response();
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

#[cfg(test)]
mod tests {
    use super::*;
    use tonic::Code;

    #[test]
    fn oversized_message_status_matches_grpc_go() {
        let tonic = Status::out_of_range(
            "Error, decoded message length too large: found 3000000 bytes, the limit is: 2097152 bytes",
        );
        let exact = grpc_go_status(tonic);
        assert_eq!(exact.code(), Code::ResourceExhausted);
        assert_eq!(
            exact.message(),
            "grpc: received message larger than max (3000000 vs. 2097152)"
        );
    }

    #[test]
    fn statuses_other_than_oversized_message_are_not_rewritten() {
        let compacted = Status::out_of_range("etcdserver: mvcc: required revision has been compacted");
        assert_eq!(grpc_go_status(compacted.clone()).message(), compacted.message());
    }
}
