//! The client-facing gRPC services: etcd's v3 API, unchanged on the wire. They wait and translate, and decide
//! nothing: what a command does is `kv`'s, when it is done is the driver's.
//!
//! ```text
//!   a request:   rpcs (the table) -> request (its message) -> call (metadata, deadline, counters) -> check (before
//!                proposing) -> Member::propose / read_index -> header -> response_body
//!   a stream:    a Source that the connection pulls from, when the client has room for a message (pulled)
//! ```
//!
//! One file per service. What is not served says so in a sentence. The JSON gateway turns its requests into such ones.
//! Not here: HTTP/1.1 pages (they are merged in as an axum Router), TLS, who leads.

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
