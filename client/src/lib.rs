//! An async client for [etcd](https://etcd.io) 3.4 or later and for Dipper, a key-value store with etcd's API.
//!
//! ```no_run
//! use dipper_client::{Client, Compare, Error};
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Error> {
//!     let client = Client::builder().endpoints(["127.0.0.1:2379"]).connect().await?;
//!
//!     client.put("ship/argo", "at sea").await?;
//!     let ships = client.get("ship/").prefix().limit(10).await?;
//!     assert_eq!(ships.kvs[0].value, "at sea");
//!
//!     // Only one of all that try this gets the lock.
//!     let taken = client.txn().when(Compare::version("lock").equal(0)).then_put("lock", "me").await?;
//!     println!("took the lock: {}", taken.succeeded);
//!
//!     // Everything that was written after `ships` was read, and whatever comes.
//!     let read_at = ships.header.map_or(0, |header| header.revision);
//!     let mut watcher = client.watch("ship/").prefix().start_revision(read_at + 1).await?;
//!     while let Some(batch) = watcher.next().await {
//!         println!("{:?}", batch?.events);
//!     }
//!     Ok(())
//! }
//! ```
//!
//! A request is described by a builder ([`Put`], [`Get`], [`Delete`], [`Txn`], [`Watch`]) and sent when it is awaited.
//! Replies are etcd's own messages ([`etcdserverpb`]).
//!
//! # What is asked again
//!
//! * A read may be asked again, of any member, until its deadline. Members that are slow to answer are raced against
//!   the next one.
//! * A write is sent again only if it surely was not done. If that is not known, the caller gets
//!   [`Error::UnknownOutcome`] and decides: the write may have happened, and sending it again could undo what others
//!   wrote since.
//! * A place in a queue ([`Client::queue`], for locks and elections) is kept when the member that was asked for it dies.
//! * A watch goes on at another member, from the next revision, when its connection is lost. See [`Watcher`] for what
//!   happens to one that is not read.
//!
//! # Dipper and etcd
//!
//! Nothing here depends on Dipper. What it has beside etcd's API is used where it is there: errors that name the
//! leader, and streams of operations ([`ConnectOptions::streams`]).
//!
//! Not here: the command line (`dipperctl`, which is a user of this crate).

mod address;
mod auth;
mod awaited;
mod client;
mod cluster;
mod error;
pub mod follow;
mod kv;
mod lease;
mod login;
mod maintenance;
mod operation;
mod operation_stream;
mod page;
mod past;
mod queue;
mod read_ahead;
mod retry;
mod route;
mod snapshot;
mod test_server;
mod tls;
mod top;
mod txn;
mod unary;
mod watch;
mod wire;

pub use client::{Client, ClientBuilder, ConnectOptions, Writes};
pub use error::Error;
pub use kv::{Delete, Get, Pages, Put, prefix_end};
pub use lease::{KeepAlive, KeepAliveState};
pub use queue::{Leaders, Place};
pub use snapshot::Snapshot;
pub use test_server::TestServer;
pub use tls::{BadCertificate, Tls};
pub use top::Top;
pub use txn::{Compare, Comparison, Txn};
pub use watch::{Batch, Watch, Watcher};

/// The messages of etcd's API as the calls of this crate return them, and the rows of its error table.
pub use proto::{Error as ServerError, authpb, etcdserverpb, history, mvccpb, usage};
/// The gRPC status code of an [`Error::Server`].
pub use tonic::Code;

/// The example of the README compiles, too.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
