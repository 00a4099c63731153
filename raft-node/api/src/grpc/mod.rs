//! The client-facing gRPC services, wire-compatible with etcd's v3 API. Handlers only translate and wait: `kv` defines
//! what a command does, and the driver decides when it runs.
//!
//! ```text
//!   unary:    rpcs (RPC table) -> request (decoding) -> call (metadata, deadline, counters) -> check (validation)
//!             -> Member::propose / read_index -> header -> response_body
//!   stream:   a Source that the connection polls when flow control allows another message (pulled)
//! ```
//!
//! Each service has its own file. Unsupported RPCs return an error that explains why. The JSON gateway converts its
//! requests to gRPC requests. HTTP/1.1 routes (merged in as an axum `Router`), TLS and leadership are handled
//! elsewhere.

mod auth;
mod authority;
mod call;
mod caller;
mod check;
mod cluster;
mod connection;
mod console;
pub mod counters;
pub mod cursor;
mod election;
mod ending;
pub mod events_response;
mod exact;
mod follow;
mod gateway;
mod header;
mod held;
mod history;
mod hpack;
mod kv;
mod lease;
mod lock;
mod lock_queue;
mod maintenance;
pub mod member;
pub mod membership;
mod names;
mod operations;
mod overview;
mod pulled;
mod request;
mod response_body;
mod rpcs;
mod server;
mod services;
mod snapshot;
mod turns;
mod usage;
mod viewer;
mod watch;
mod watch_body;
mod web;

pub use caller::Caller;
pub use connection::Traffic;
pub use counters::{CallObservers, RpcCounters};
pub use member::{ClusterStatus, Identity, Limits, Member};
pub use rpcs::{Rpc, Who};
pub use server::{ServerHandle, serve};
pub use web::Web;
