//! Connects clients to members.
//!
//! A client is pinned to one member, so that the history shows which member served each request. Clients use Dipper's
//! own client library, so the library's retries are checked too. The request loop is in `load`. Watches are in
//! `watcher`, because the library's resumption would hide what the server sent.

use std::time::Duration;

use dipper_client::{Client, ConnectOptions, Writes};
use tonic::transport::Endpoint;

use crate::os::{
    command::{Error as WorldError, Result},
    network::{CLIENT_PORT, client_address},
};

/// The settings that clients need to connect to a cluster.
#[derive(Clone, Debug, Default)]
pub struct Access {
    pub is_etcd: bool,
    /// The auth token, which is sent with every request if authentication is enabled.
    pub token: Option<String>,
}

/// Returns a member's client address, for calls that bypass the client library.
pub fn endpoint(member: usize) -> Endpoint {
    let address = format!("http://{}:{CLIENT_PORT}", client_address(member));
    let endpoint = Endpoint::from_shared(address).expect("the address is well formed");
    endpoint.tcp_nodelay(true)
}

/// Creates a client that sends all requests to `member`. Must be called inside a Tokio runtime.
pub fn pinned(member: usize, access: &Access, call_deadline: Duration) -> Result<Client> {
    connect(&[member], Writes::ToEndpoints, Transport::Calls, access, call_deadline)
}

/// The transport for a client's operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    Calls,
    /// Operations share one gRPC stream per member. etcd does not support this transport.
    Streams,
}

/// Creates a client that may use any of `members`, as applications do.
pub fn connect(
    members: &[usize],
    writes: Writes,
    way: Transport,
    access: &Access,
    call_deadline: Duration,
) -> Result<Client> {
    let mut options = ConnectOptions {
        call_deadline,
        writes,
        streams: way == Transport::Streams,
        ..ConnectOptions::default()
    };
    if !access.is_etcd {
        options = options.for_dipper_only();
    }
    let endpoints = members
        .iter()
        .map(|member| format!("{}:{CLIENT_PORT}", client_address(*member)));
    let mut builder = Client::builder().endpoints(endpoints).options(options);
    if let Some(token) = &access.token {
        builder = builder.token(token);
    }
    builder.lazy().map_err(|error| WorldError::Failed(error.to_string()))
}
