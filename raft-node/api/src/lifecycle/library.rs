//! Recognizes client libraries by their headers, and chooses the refusal that each retries on another endpoint.
//!
//! | Library | Retries a write after | Times |
//! |---|---|---|
//! | etcd's Go client | `Unavailable` with one of two texts, meant for a request that was never sent | 100 |
//! | Node's `etcd3` | Any `Unavailable`, on the next host. It avoids a host for 5 s after 3 errors in a row | 3 |
//! | grpc-java (jetcd), grpc-go | A stream that is reset with `REFUSED_STREAM` | 1 |
//! | gRPC's C core (Python, C++, Ruby, PHP) | Neither of these, so only a GOAWAY moves it | 0 |

use std::time::Duration;

use proto::Error;
use tonic::{
    Status,
    codegen::http::{HeaderMap, HeaderName, header::USER_AGENT},
    metadata::MetadataValue,
};

use crate::{
    limits::{URGENT_STREAMS_MOVE_AFTER, WATCHES_MOVE_AFTER},
    rpc::{metadata_keys, table::Rpc},
};

/// The header that marks a response which must be replaced with a `REFUSED_STREAM` reset.
pub(crate) static RESET: HeaderName = HeaderName::from_static("dipper-reset");

/// The start of `dipper-client`'s user agent.
const DIPPER_CLIENT: &str = "dipper-client/";

/// The first minor version of grpc-java in which transparent retries are complete and enabled by default.
const JAVA_RETRIES_FROM: u32 = 45;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Library {
    EtcdGo,
    /// grpc-go without etcd's retries, as in `etcd grpc-proxy`.
    Go,
    Node,
    Java,
    /// Any other library that is known to reconnect after a GOAWAY without failing a request.
    Grpc,
    Unknown,
}

/// Returns whether the library of a request is known to read several messages from one DATA frame. etcd never sends
/// that, and Erlang's `eetcd` reads only the first. A proxy may mix libraries on a connection, so each stream decides.
pub(crate) fn reads_shared_frames(headers: &HeaderMap) -> bool {
    let agent = headers.get(USER_AGENT).and_then(|agent| agent.to_str().ok());
    let mut names = agent
        .unwrap_or_default()
        .split(' ')
        .filter_map(|product| product.split_once('/'));
    names.any(|(name, _)| {
        matches!(name, "dipper-client" | "grpc-c" | "grpc-go" | "grpc-node-js" | "tonic")
            || name.starts_with("grpc-java")
    })
}

/// A way to refuse a request that was not executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    GoError,
    GoStreamError,
    NodeError,
    NodeStreamError,
    Reset,
}

/// Returns whether `dipper-client`, and so possibly `dipperctl`, has sent a request with `headers`.
pub(crate) fn is_dipper_client(headers: &HeaderMap) -> bool {
    let agent = headers.get(USER_AGENT).and_then(|agent| agent.to_str().ok());
    agent.is_some_and(|agent| agent.contains(DIPPER_CLIENT))
}

impl Library {
    pub fn of(headers: &HeaderMap) -> Self {
        let agent = headers.get(USER_AGENT).and_then(|agent| agent.to_str().ok());
        // An application's own name precedes that of its gRPC library.
        let mut products = agent.unwrap_or_default().split(' ');
        let library = products.find(|product| product.starts_with("grpc-") || product.starts_with(DIPPER_CLIENT));
        let Some((name, version)) = library.and_then(|library| library.split_once('/')) else {
            return Self::Unknown;
        };
        let minor = version.split('.').nth(1).and_then(|minor| minor.parse().ok());
        match name {
            "grpc-go" if headers.contains_key(&metadata_keys::CLIENT_API_VERSION) => Self::EtcdGo,
            "grpc-go" => Self::Go,
            "grpc-node-js" => Self::Node,
            _ if name.starts_with("grpc-java") && minor >= Some(JAVA_RETRIES_FROM) => Self::Java,
            _ => Self::Grpc,
        }
    }

    /// Returns whether the library reopens a stream of `rpc` that has ended with [`Self::stream_error`].
    pub fn resumes(self, rpc: Rpc) -> bool {
        matches!(self, Self::EtcdGo | Self::Node | Self::Java) && matches!(rpc, Rpc::Watch | Rpc::LeaseKeepAlive)
    }

    /// Returns how long a fault must last to end a stream of `rpc`, or `None` if the stream stays open.
    pub fn stream_moves_after(self, rpc: Rpc, requires_leader: bool) -> Option<Duration> {
        match rpc {
            Rpc::Watch if self.resumes(rpc) && requires_leader => Some(URGENT_STREAMS_MOVE_AFTER),
            Rpc::Watch if self.resumes(rpc) || requires_leader => Some(WATCHES_MOVE_AFTER),
            // Once its requests in flight have timed out, it opens no stream to a load balancer for 5 s.
            Rpc::LeaseKeepAlive if self == Self::Node => Some(URGENT_STREAMS_MOVE_AFTER),
            _ => None,
        }
    }

    /// Returns the error that ends a stream which the client should reopen elsewhere.
    pub fn stream_error(self) -> Error {
        match self {
            // It reopens a stream after any error, but would count `Unavailable` toward its 3 errors in a row.
            Self::Node => Error::FailedPrecondition("dipper: this member has ended the stream; open it again"),
            _ => Error::Stopped,
        }
    }

    /// Returns how `rpc` is refused. `may_reset` says whether a reset reaches gRPC, and gRPC can retry the request.
    pub fn refusal(self, rpc: Rpc, may_reset: bool) -> Option<Refusal> {
        let reset = may_reset.then_some(Refusal::Reset);
        match self {
            Self::EtcdGo if !rpc.has_response_stream() => Some(Refusal::GoError),
            // After an error, the client pauses for 500 ms and may pick this member again, while its leases run out.
            Self::EtcdGo if rpc == Rpc::LeaseKeepAlive && may_reset => reset,
            Self::EtcdGo if self.resumes(rpc) => Some(Refusal::GoStreamError),
            Self::EtcdGo | Self::Java => reset,
            Self::Node if rpc.has_request_stream() => Some(Refusal::NodeStreamError),
            Self::Node => Some(Refusal::NodeError),
            Self::Go => reset.filter(|_| !rpc.has_response_stream()),
            Self::Grpc | Self::Unknown => None,
        }
    }
}

impl Refusal {
    /// Returns the number of refusals after which a request without a timeout that returns must be admitted.
    pub fn count_max(self) -> u32 {
        match self {
            // With concurrent requests, round-robin picks the same member again by chance.
            Self::GoError => 8,
            Self::GoStreamError | Self::NodeStreamError => 3,
            Self::NodeError | Self::Reset => 1,
        }
    }

    pub fn status(self) -> Status {
        let text = "dipper: this member cannot serve the request now; try another";
        let mut status = match self {
            Self::GoError => Status::unavailable("there is no connection available"),
            Self::GoStreamError | Self::NodeError | Self::Reset => Status::unavailable(text),
            // See `Library::stream_error`.
            Self::NodeStreamError => Status::failed_precondition(text),
        };
        if self == Self::Reset {
            let marker = MetadataValue::from_static("true");
            status.metadata_mut().insert(RESET.as_str(), marker);
        }
        status
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn libraries_are_recognized_by_their_headers() {
        for (agent, is_etcd, library) in [
            ("grpc-go/1.82.1", true, Library::EtcdGo),
            ("kube-apiserver grpc-go/1.58.3", true, Library::EtcdGo),
            ("grpc-go/1.82.1", false, Library::Go),
            ("grpc-node-js/1.14.7", false, Library::Node),
            ("grpc-java-netty/1.82.0", false, Library::Java),
            ("grpc-java-netty/1.37.0", false, Library::Grpc),
            ("grpc-python/1.86.1 grpc-c/59.0.0 (linux; chttp2)", false, Library::Grpc),
            ("dipper-client/0.3.0", false, Library::Grpc),
            ("tonic/0.14.2", true, Library::Unknown),
            ("grpc-", false, Library::Unknown),
        ] {
            let mut headers = HeaderMap::from_iter([(USER_AGENT, agent.parse().unwrap())]);
            if is_etcd {
                headers.insert(&metadata_keys::CLIENT_API_VERSION, "3.7".parse().unwrap());
            }
            assert_eq!(Library::of(&headers), library, "{agent}");
        }
    }
}
