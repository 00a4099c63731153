//! The client-facing API of a member. This crate translates requests and waits for their results; the work is done
//! behind the [`grpc::Member`] trait.
//!
//! ```text
//!   grpc       etcd's RPCs, the JSON gateway and the console
//!   http       health, metrics and version over plain HTTP
//!   auth       passwords and tokens
//!   tls        TLS handshakes and certificate checks
//!   watchers   the index that maps changed keys to watch streams
//!   metrics, tracing, status, usage, work   observability
//! ```

pub mod auth;
pub mod grpc;
pub mod histogram;
pub mod http;
pub mod limits;
pub mod mailbox;
pub mod metrics;
pub mod status;
pub mod tls;
pub mod tracing;
pub mod usage;
pub mod wake;
pub mod watchers;
pub mod work;
