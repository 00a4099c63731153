//! The RPC table, and the steps that all handlers share. Nothing here depends on a particular handler.
//!
//! ```text
//!   table                  every RPC with its required access, handler and gateway path
//!
//!   admission              bounds the memory of requests and responses, and shares it between users
//!   metered_read           runs a read within its user's share of the threads and the memory
//!
//!   request                a request's metadata and messages
//!   message_reader         reads a message within the memory that it is granted
//!   framing                finds the gRPC messages or JSON objects in a body
//!   json                   converts a JSON request to protobuf
//!   decoded_size           estimates the memory of a request before it is decoded
//!   call                   admission checks, the deadline, and conversion of errors to gRPC statuses
//!   caller                 the identity and deadline that a handler receives
//!   leaderless             how long a request waits for a leader
//!   metadata               reads the token and the timeout
//!   metadata_keys          pre-parsed header names
//!
//!   response_header        fills in the cluster ID, member ID and term
//!   response_body          the HTTP bodies of unary and streaming responses
//!   lazy_stream            a response stream that computes a message only when flow control allows sending it
//!   stream_shutdown        closes streams on shutdown, on an eviction or without a leader
//!   incremental_encoding   encodes a large response while it is sent
//!   grpc_go_errors         gRPC-Go's error texts, which etcd's clients match on
//!
//!   audit                  the audit log's line for a request
//!   counters               per-RPC metrics and spans
//!   usage_record           a request's user, key and size, for `dipperctl top`
//! ```

pub(crate) mod admission;
pub(crate) mod audit;
pub(crate) mod call;
pub(crate) mod caller;
pub(crate) mod counters;
pub mod decoded_size;
pub mod framing;
pub(crate) mod grpc_go_errors;
pub(crate) mod incremental_encoding;
pub mod json;
pub(crate) mod lazy_stream;
pub mod leaderless;
mod message_reader;
pub(crate) mod metadata;
pub(crate) mod metadata_keys;
pub(crate) mod metered_read;
pub(crate) mod request;
pub(crate) mod response_body;
pub(crate) mod response_header;
pub(crate) mod stream_shutdown;
pub(crate) mod table;
pub(crate) mod usage_record;

pub use caller::Caller;
pub use counters::{CallObservers, RpcCounters};
pub use table::{Access, Audited, Rpc};
