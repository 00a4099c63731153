//! Tests the client-facing services over a socket, against a fake member that applies commands immediately (`fake`).

// Test helpers panic on unexpected results.
#![allow(clippy::unwrap_used)]

mod auth_service;
mod base64_lines;
mod browsers;
mod cluster_service;
mod deadlines;
mod drain;
mod fake;
mod frames;
mod kv_service;
mod lease_service;
mod limits;
mod operations_service;
mod over_tls;
mod removal;
mod rpcs;
mod serving;
mod snapshot;
mod steering;
mod watch_service;
