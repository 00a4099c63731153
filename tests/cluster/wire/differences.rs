//! Finds the differences between two servers' responses, and lists those that are accepted.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use super::shape::Shape;

/// The value of an aspect that a response lacks.
const NONE: &str = "(none)";

pub const ACCEPTED: &[Accepted] = &[
    Accepted {
        requests: &[
            "etcdserverpb.KV/DeleteRange large",
            "etcdserverpb.KV/Range large*",
            "etcdserverpb.KV/Txn large",
        ],
        aspects: &[("frames", "large message in uneven frames")],
        reason: "a large message is sent in the pieces in which it is encoded, and needs several frames from etcd too",
    },
    Accepted {
        requests: &["etcdserverpb.Watch/Watch large*"],
        aspects: &[("frames", "large message in uneven frames, message in the fewest frames")],
        reason: "large events are sent without a copy, and need several frames from etcd too",
    },
    Accepted {
        requests: &[
            "POST /v3/watch medium",
            "POST /v3/watch large*",
            "POST /v3/election/observe large",
            "POST /v3/maintenance/snapshot large",
        ],
        aspects: &[("chunks", "message with newline")],
        reason: "above 2 KiB, etcd sends the newline as a chunk of its own. Its clients accept both forms",
    },
    Accepted {
        requests: &["POST /v3/watch expired"],
        aspects: &[
            ("chunks", "message with newline"),
            ("header content-length", NONE),
            ("header transfer-encoding", "chunked"),
        ],
        reason: "this error is a line like any other of a stream. etcd's gateway fails before it opens the stream",
    },
    Accepted {
        requests: &["gRPC gzip"],
        aspects: &[
            ("header grpc-encoding", NONE),
            ("field order", "content-type grpc-status grpc-message"),
        ],
        reason: "responses are not compressed, which gRPC allows",
    },
    Accepted {
        requests: &["GET *", "HEAD *", "OPTIONS *", "POST *"],
        aspects: &[("header access-control-allow-*", NONE)],
        reason: "--cors allows no origin by default. `gateway` compares these headers with the flag",
    },
    Accepted {
        requests: &["GET *", "HEAD *", "OPTIONS *", "POST *"],
        aspects: &[("header order", "framing date")],
        reason: "the order of HTTP/1.1 headers is the HTTP library's, and has no meaning",
    },
    Accepted {
        requests: &["GET /v3/watch WebSocket"],
        aspects: &[("header date", "set"), ("header order", "date")],
        reason: "hyper dates every response",
    },
    Accepted {
        requests: &["GET /health"],
        aspects: &[("header x-content-type-options", "nosniff")],
        reason: "all health checks share their headers. etcd sets this one for the others",
    },
    Accepted {
        requests: &["GET /metrics", "GET /debug/vars"],
        aspects: &[
            ("header content-length", "set"),
            ("header transfer-encoding", NONE),
            ("chunks", NONE),
        ],
        reason: "these pages have a length. etcd cuts them into arbitrary chunks",
    },
    Accepted {
        requests: &["GET /metrics"],
        aspects: &[("header content-type", "text/plain; version=0.0.4; charset=utf-8")],
        reason: "no metric's name needs escaping, so no scheme for that is named",
    },
    Accepted {
        requests: &["GET /console/", "GET /debug/members"],
        aspects: &[("status", "200 OK"), ("header *", "*")],
        reason: "etcd lacks these pages",
    },
    Accepted {
        requests: &["dipper.*"],
        aspects: &[
            ("header grpc-*", "*"),
            ("trailer grpc-status", "0"),
            ("trailer grpc-message", ""),
            ("frames", "message in the fewest frames"),
        ],
        reason: "etcd lacks these services",
    },
    Accepted {
        requests: &["dipper.operations.Operations/Stream ok", "dipper.usage.Usage/Top ok"],
        aspects: &[("field order", "content-type")],
        reason: "etcd lacks these streams, which are not read to their end",
    },
    Accepted {
        requests: &[
            "etcdserverpb.Maintenance/Downgrade bad version",
            "POST /v3/maintenance/downgrade bad version",
        ],
        aspects: &[
            ("header grpc-status", "12"),
            ("header grpc-message", "dipper does not use the downgrade API*"),
            ("status", "501 Not Implemented"),
        ],
        reason: "Dipper has no downgrade API",
    },
    Accepted {
        requests: &["v3lockpb.Lock/Lock unknown lease", "POST /v3/lock/lock unknown lease"],
        aspects: &[("header grpc-status", "5"), ("status", "404 Not Found")],
        reason: "the errors of locks have their usual codes, where etcd's have Unknown",
    },
    Accepted {
        requests: &[
            "gRPC compressed without an encoding",
            "gRPC error after a message",
            "gRPC health of an unknown service",
            "gRPC malformed message",
            "gRPC malformed timeout",
            "gRPC truncated message",
            "gRPC without a message",
        ],
        aspects: &[
            ("header grpc-message", "*"),
            ("trailer grpc-message", "failed to decode Protobuf message*"),
            ("header grpc-status", "13"),
        ],
        reason: "etcd passes on the errors of Go's libraries, which no working client gets",
    },
    Accepted {
        requests: &["gRPC health list"],
        aspects: &[("header grpc-*", "*"), ("trailer grpc-*", NONE), ("frames", "")],
        reason: "the health service has no List method. Balancers and probes use Check and Watch",
    },
    Accepted {
        requests: &["gRPC plain text"],
        aspects: &[
            ("status", "404"),
            ("header *", "*"),
            ("field order", "*"),
            ("frames", NONE),
        ],
        reason: "Dipper also serves its HTTP routes over plaintext HTTP/2, where etcd takes every request for gRPC",
    },
];

/// A difference that is accepted. A pattern matches a whole text, or its start if the pattern ends with `*`.
pub struct Accepted {
    /// Patterns for the names of the requests.
    requests: &'static [&'static str],
    /// Patterns for an aspect, and for Dipper's value of it.
    aspects: &'static [(&'static str, &'static str)],
    reason: &'static str,
}

/// An aspect in which the responses to one request differ.
pub struct Difference<'a> {
    pub request: &'a str,
    aspect: &'a str,
    dipper: &'a str,
    etcd: &'a str,
}

pub fn between<'a>(dipper: &'a BTreeMap<String, Shape>, etcd: &'a BTreeMap<String, Shape>) -> Vec<Difference<'a>> {
    let mut differences = Vec::new();
    for (request, ours) in dipper {
        let theirs = &etcd[request];
        for aspect in ours.keys().chain(theirs.keys()).collect::<BTreeSet<_>>() {
            let [dipper, etcd] = [ours, theirs].map(|shape| shape.get(aspect).map_or(NONE, String::as_str));
            if dipper != etcd {
                differences.push(Difference {
                    request,
                    aspect,
                    dipper,
                    etcd,
                });
            }
        }
    }
    differences
}

impl Accepted {
    pub fn covers(&self, difference: &Difference) -> bool {
        self.requests.iter().any(|pattern| matches(pattern, difference.request))
            && self.aspects.iter().any(|aspect| difference.is_in(*aspect))
    }

    /// Returns a message for each pattern that covers none of the differences in `found`.
    pub fn stale_parts(&self, found: &[Difference]) -> Vec<String> {
        let covered: Vec<_> = found.iter().filter(|difference| self.covers(difference)).collect();
        let stale = |part: &str| format!("{part:?} no longer differs, so remove it from: {}", self.reason);
        let mut messages = Vec::new();
        for pattern in self.requests {
            if !covered.iter().any(|difference| matches(pattern, difference.request)) {
                messages.push(stale(pattern));
            }
        }
        for aspect in self.aspects {
            if !covered.iter().any(|difference| difference.is_in(*aspect)) {
                messages.push(stale(aspect.0));
            }
        }
        messages
    }
}

impl Difference<'_> {
    fn is_in(&self, (aspect, value): (&str, &str)) -> bool {
        matches(aspect, self.aspect) && matches(value, self.dipper)
    }
}

impl fmt::Display for Difference<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: Dipper {:?}, etcd {:?}", self.aspect, self.dipper, self.etcd)
    }
}

fn matches(pattern: &str, text: &str) -> bool {
    match pattern.strip_suffix('*') {
        Some(start) => text.starts_with(start),
        None => text == pattern,
    }
}
