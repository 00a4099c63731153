//! The requests that the script cannot express: unusual gRPC requests, and the HTTP routes that are not RPCs.

use std::io::Write as _;

use flate2::{Compression, write::GzEncoder};
use prost::Message as _;
use testkit::request;

use super::{
    grpc::{self, Raw, prefixed},
    http,
    shape::Shape,
};

/// The method and path of each request for a page.
pub const PAGES: &[(&str, &str)] = &[
    ("GET", "/health"),
    ("POST", "/health"),
    ("GET", "/livez"),
    ("GET", "/livez/serializable_read"),
    ("GET", "/livez/unknown"),
    ("GET", "/readyz"),
    ("GET", "/readyz?verbose"),
    ("GET", "/readyz/linearizable_read"),
    ("GET", "/version"),
    ("HEAD", "/version"),
    ("GET", "/metrics"),
    ("GET", "/debug/vars"),
    ("GET", "/debug/members"),
    ("GET", "/console/"),
    ("GET", "/"),
    ("GET", "/v3/kv/range"),
    ("POST", "/v3/unknown"),
    ("POST", "/v3beta/maintenance/status"),
    ("OPTIONS", "/v3/kv/put"),
    ("POST", "/etcdserverpb.KV/Range"),
];

pub fn http_shapes(address: &str) -> Vec<(String, Shape)> {
    let mut shapes = Vec::new();
    for (method, path) in PAGES {
        let (shape, _) = http::send(address, &format!("{method} {path} HTTP/1.1\r\n"), "", None);
        shapes.push((format!("{method} {path}"), shape));
    }
    let (put, watch) = (r#"{"key":"YQ=="}"#, r#"{"create_request":{"key":"YQ=="}}"#);
    let upgrade = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
                   Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n";
    for (line, label, headers, body) in [
        ("POST /v3/kv/put", "malformed", "", "{"),
        ("POST /v3/kv/put", "expired", "Grpc-Timeout: 1n\r\n", put),
        ("POST /v3/kv/put", "malformed timeout", "Grpc-Timeout: soon\r\n", put),
        ("POST /v3/watch", "expired", "Grpc-Timeout: 1n\r\n", watch),
        ("GET /v3/watch", "WebSocket", upgrade, ""),
    ] {
        let (shape, _) = http::send(address, &format!("{line} HTTP/1.1\r\n{headers}"), body, Some(1));
        shapes.push((format!("{line} {label}"), shape));
    }
    shapes
}

pub fn grpc_shapes(address: &str) -> Vec<(String, Shape)> {
    let message = request::put("a", "1").encode_to_vec();
    let put_of = |body| Raw::new("/etcdserverpb.KV/Put", body);
    let put = || put_of(prefixed(0, &message));
    let open = |raw| Raw { ends: false, ..raw };
    let empty = |path: &str| Raw::new(path, prefixed(0, &[]));
    // The second member holds the key, without which the put fails.
    let members = [
        gzip(&request::put("", "1").encode_to_vec()),
        gzip(&request::put("a", "").encode_to_vec()),
    ];
    let requests = [
        ("with a codec", put().with("content-type", "application/grpc+proto")),
        (
            "error with a codec",
            put_of(prefixed(0, &[])).with("content-type", "application/grpc+proto"),
        ),
        ("gRPC-Web", put().with("content-type", "application/grpc-web")),
        ("plain text", put().with("content-type", "text/plain")),
        ("GET", Raw { method: "GET", ..put() }),
        ("without the end of the stream", open(put())),
        ("expired", put().with("grpc-timeout", "0n")),
        ("malformed timeout", put().with("grpc-timeout", "soon")),
        (
            "gzip",
            put_of(prefixed(1, &members.concat())).with("grpc-encoding", "gzip"),
        ),
        ("unknown encoding", put().with("grpc-encoding", "rot13")),
        ("compressed without an encoding", put_of(prefixed(1, &gzip(&message)))),
        ("without a message", put_of(Vec::new())),
        ("truncated message", put_of(prefixed(0, &message)[..7].to_vec())),
        ("malformed message", put_of(prefixed(0, &[0xff]))),
        ("oversized message", put_of(vec![0, 1, 0, 0, 0])),
        (
            "error after a message",
            Raw::new(
                "/etcdserverpb.Lease/LeaseKeepAlive",
                [prefixed(0, b"\x08\x07"), prefixed(0, &[0xff])].concat(),
            ),
        ),
        ("unknown method", empty("/etcdserverpb.KV/Unknown")),
        ("unknown service with escapes", empty("/a%20b{c}/Unknown")),
        ("health check", empty("/grpc.health.v1.Health/Check")),
        (
            "health of an unknown service",
            Raw::new("/grpc.health.v1.Health/Check", prefixed(0, b"\x0a\x01x")),
        ),
        ("health list", empty("/grpc.health.v1.Health/List")),
        (
            "health watch",
            Raw {
                messages_max: Some(1),
                ..empty("/grpc.health.v1.Health/Watch")
            },
        ),
    ];
    let send = |(label, raw)| (format!("gRPC {label}"), grpc::send(address, raw).0);
    requests.into_iter().map(send).collect()
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}
