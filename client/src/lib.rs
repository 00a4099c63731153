//! An async client for [etcd](https://etcd.io) 3.4 or later and for Dipper, a key-value store with etcd's API.
//!
//! This program is `examples/service.rs`. It also needs `tokio`, with the features `macros`, `rt`, `signal` and `time`.
//!
//! ```no_run
#![doc = include_str!("../examples/service.rs")]
//! ```
//!
//! Requests are configured with builders ([`Put`], [`Get`], [`Delete`], [`Txn`], [`Watch`]) and sent when awaited.
//! Responses are etcd's protobuf messages, re-exported in [`etcdserverpb`].
//!
//! # Where to start
//!
//! The [`guide`] has an example and the limits of each feature.
//!
//! | Task | Method |
//! |---|---|
//! | Connect, with optional TLS and authentication | [`Client::builder`] |
//! | Rotate a password | [`ClientBuilder::credentials`] |
//! | Follow the member list as members are replaced | [`ClientBuilder::auto_sync`] |
//! | Read and write keys | [`Client::get`], [`Client::put`], [`Client::delete`], [`Client::txn`] |
//! | Paginate a large range | [`Get::pages`] |
//! | Create, swap or modify a key atomically | [`Put::if_absent`], [`Put::if_value`], [`Client::update`] |
//! | Modify several keys atomically, or under a lock | [`Client::stm`] |
//! | Watch for changes, or keep a local copy | [`Client::watch`], [`Client::cache`] |
//! | Follow a local copy, and know when it is stale | [`Cache::changes`], [`Cache::state`] |
//! | Announce a service while it runs | [`Client::register`] |
//! | Create and renew a lease | [`Client::lease_grant`], [`Client::lease_keep_alive`] |
//! | Acquire a distributed lock | [`Client::lock`] |
//! | Campaign in an election, or observe its leader | [`Client::election`] |
//! | Keep all keys under a prefix | [`Client::namespace`] |
//! | Match on a specific server error | [`Error::row`] |
//! | Download a backup | [`Client::snapshot`] |
//! | Send an HTTP GET, such as for `/metrics` | [`Client::page`] |
//! | Run servers in a test | [`TestServer`], [`TestCluster`] |
//!
//! # Retries and failover
//!
//! * Reads are retried on any member until the call deadline. If a member is slow, the client sends the same read to
//!   the next one and uses the first response (request hedging).
//! * A write is retried only if it is known not to have executed. Otherwise the call fails with
//!   [`Error::UnknownOutcome`] and the caller must decide: the write may have been applied, and repeating it could
//!   overwrite a later write by another client.
//! * Locks and election candidacies survive the failure of the member that created them.
//! * A watch that loses its connection resumes on another member from the next revision. See [`Watcher`] for how events
//!   are buffered when the application reads slowly.
//!
//! # Dipper and etcd
//!
//! Everything works with both servers, except for the methods marked "Dipper only". With Dipper, the client also
//! follows the leader hints attached to errors and can multiplex requests over one stream
//! ([`ConnectOptions::streams`]).
//!
//! The `dipperctl` command-line tool is a separate crate built on this one.
//!
//! # Cargo features
//!
//! | Feature | Effect |
//! |---|---|
//! | `aws-lc-rs` (default) | TLS uses aws-lc. |
//! | `ring` | TLS uses ring. Turn off the default features to build without aws-lc. |
//!
//! With neither feature, TLS uses the provider that the program has installed in rustls. The crate builds only on Unix.

mod accessors;
mod admin;
mod cache;
mod client;
mod concurrency;
mod conditional;
mod connection_state;
mod error;
pub mod follow;
mod into_bytes;
mod into_future;
mod key_history;
mod keys;
mod kv;
mod lease;
mod namespace;
mod registration;
mod repeat;
pub mod restore;
mod stm;
mod test_server;
mod transport;
mod txn;
mod watch;

pub use accessors::{KeyValueExt, ResponseExt};
pub use admin::{snapshot::Snapshot, top::Top};
pub use cache::{Cache, CacheBuilder, CacheChange, CacheEvent, CacheState, CacheView};
pub use client::{Client, ClientBuilder};
pub use concurrency::{
    election::{Election, Leadership},
    lock::{Lock, LockGuard},
    observer::Leaders,
    queue::Place,
};
pub use conditional::Swap;
pub use connection_state::ConnectionState;
pub use error::Error;
pub use into_bytes::{IntoBytes, Operand};
pub use keys::prefix_end;
pub use kv::{Delete, Get, Pages, Put};
pub use lease::{KeepAlive, KeepAliveState};
pub use registration::{Register, Registration, RegistrationState};
pub use stm::{Committed, Stm, StmKeys};
pub use test_server::{TestCluster, TestClusterBuilder, TestServer};
pub use transport::{
    options::{ConnectOptions, Writes},
    tls::{BadCertificate, Tls},
};
pub use txn::{Compare, Comparison, Txn};
pub use watch::{Batch, Watch, Watcher};

#[doc = include_str!("guide.md")]
pub mod guide {}

/// The traits whose methods most programs call. Import them with `use dipper_client::prelude::*`.
pub mod prelude {
    pub use futures_util::{Stream, StreamExt};

    pub use crate::{KeyValueExt, ResponseExt};
}

/// The type of keys and values.
pub use bytes::Bytes;
/// The protobuf request and response types, and [`ServerError`], the enum of known server errors.
pub use proto::{Error as ServerError, Reason, authpb, cluster, etcdserverpb, history, mvccpb, usage};
/// The version of rustls that [`Tls::from_rustls`] takes.
pub use rustls;
/// The gRPC status code of an [`Error::Server`].
pub use tonic::Code;

/// Compiles the README's example as a doctest.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
