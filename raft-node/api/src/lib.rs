//! The client-facing API of a member, wire-compatible with etcd's v3 API. This crate translates requests and waits for
//! their results. The work is done behind the [`member::Member`] trait, which the running node implements.
//!
//! ```text
//!   transport    listeners, connections, HTTP/2 and routing by path
//!   connections  limits on connections, open requests and watches, shared fairly between users
//!   web          the JSON gateway, the console, and health and metrics over plain HTTP
//!   dispatch     calls the handler of an RPC
//!   history_mark tells a client that asks whether the cluster has the history that it has seen
//!   services     the handlers, one file per gRPC service
//!   watch        the Watch service, built on the cursors and the index of `dipper_watch`
//!   operations   Dipper's own service that multiplexes KV operations over one stream
//!   rpc          the RPC table, and the steps that all handlers share, such as the audit log
//!   member       the interface to the rest of the node
//!   lifecycle    readiness, and steering clients away from a member that cannot serve them or is drained
//!   auth, tls    passwords and tokens; TLS handshakes and certificate checks
//!   mailbox, wake   queues and batched wake-ups between threads
//!   limits       limits and timeouts, with their reasons
//!   metrics, histogram, status, work, tracing, usage, client_limits   observability
//! ```
//!
//! # Reading order
//!
//! A put:
//!
//! 1. `transport/server.rs` accepts the connection and assigns it to a thread.
//! 2. `transport/router.rs` finds the request's path in `rpc/table.rs`.
//! 3. `dispatch.rs` reads the message (`rpc/request.rs`), authenticates the caller and sets the deadline
//!    (`rpc/call.rs`), and calls the handler.
//! 4. `services/kv.rs` authorizes and validates the put, and waits for [`member::Member::propose`] to replicate and
//!    apply it.
//! 5. `rpc/response_body.rs` encodes the response.
//!
//! The watch event that the put causes:
//!
//! 1. `dipper_watch::Watchers` runs on the apply thread. It marks the matching watches and wakes their streams.
//! 2. `watch/session.rs` reads the events from the store, starting at each marked watch's position (its `Cursor`).
//! 3. `dipper_watch::Encodings` encodes each event once for all watches.
//! 4. `watch/body.rs` passes the bytes to HTTP/2 as flow control allows.

pub mod auth;
pub mod client_limits;
mod connections;
mod dispatch;
pub mod histogram;
mod history_mark;
pub mod lifecycle;
pub mod limits;
pub mod mailbox;
pub mod member;
pub mod metrics;
mod operations;
pub mod rpc;
pub mod services;
pub mod status;
pub mod tls;
pub mod tracing;
pub mod transport;
pub mod usage;
pub mod watch;
pub mod web;
pub mod work;

pub use dipper_watch::wake;
