//! Delivers requests to members: connections, TLS, auth tokens, endpoint selection and retries.
//!
//! A call starts in the `retry` module, which picks an endpoint with `route` and sends each attempt over that
//! endpoint's HTTP/2 connection (`wire`). `auto_sync` keeps the endpoints in step with the member list. `leader`, `nearest`
//! and `silence` probe members in the background, and tell `route` what they find.

mod address;
pub(crate) mod auto_sync;
mod health;
mod keepalive;
mod leader;
pub(crate) mod login;
mod nearest;
mod operation;
mod operation_stream;
pub(crate) mod probe;
pub(crate) mod retry;
pub(crate) mod route;
mod silence;
pub(crate) mod tls;
pub(crate) mod unary;
pub(crate) mod wire;
