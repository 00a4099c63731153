//! The server on the client port: it accepts connections, runs HTTP/2 and HTTP/1.1 on them, and routes each request.
//! It uses `h2` and hyper directly instead of tonic's server.
//!
//! ```text
//!   server           the accept thread and the worker runtimes; startup and shutdown
//!   serving          admits a connection, and closes it gracefully on shutdown or to steer its client away
//!   connection       one connection: timeouts, byte counters and lingering close
//!   authority        repairs the invalid `:authority` headers that some etcd clients send
//!   bdp_ping         makes gRPC-Go choose a flow-control window that suits a busy machine
//!   http1            HTTP/1's settings, and the sending of responses that choose their own chunks
//!   http2            HTTP/2's settings and keepalive, and the sending of responses
//!   grpc             the header checks, the deadline and the response fields that all gRPC calls share
//!   paced, incoming  bound the memory of the frames that no handler has read yet
//!   fair_scheduler   keeps one connection's requests from delaying other connections
//!   router           passes a request to `dispatch` or `web`, by its path
//!   probes_only      stands in for the server while a start waits for disk space
//!   charged          charges open requests and unsent frames to their connection
//! ```

mod authority;
mod bdp_ping;
mod charged;
pub(crate) mod connection;
mod fair_scheduler;
mod grpc;
mod http1;
mod http2;
pub(crate) mod incoming;
mod paced;
mod probes_only;
mod router;
mod server;
mod serving;

pub use authority::AuthorityFilter;
pub use connection::Traffic;
pub use probes_only::serve_probes;
pub use server::{ServerHandle, serve};
