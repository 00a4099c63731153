//! Assembles a running member from a configuration, and shuts it down.
//!
//! ```text
//!   start   data directory -> log -> state -> replay -> replica -> driver -> peers -> gRPC and HTTP
//!   stop    fail readiness, hand leadership over -> no new connections, streams end -> drain requests -> archive
//!           -> driver (sync, flush)
//! ```
//! The log is replayed into the state *before* the replica is created, or raft-rs would load all unapplied entries at
//! its first election. Listeners are bound first, so that a port conflict is reported before anything on disk is
//! changed.
//!
//! | Module | Role |
//! |---|---|
//! | `startup` | Opens the storage, builds the other parts, and gives each what it uses |
//! | `requests` | Serves clients, health checks and the peer port's pages |
//! | `recovery` | Continues after a lost quorum or lost files |
//! | `space` | Keeps the disks from filling up |
//! | `tasks` | The other background tasks |
//! | `auto` | Automatic membership |
//! | `running`, `stopping`, `removal` | Stop the member, or take it out of its cluster |
//!
//! All of them reach Raft, the state and the peers through a `Node`, which depends on none of them.

pub mod audit;
mod auto;
mod blocking;
mod certificates;
mod handle;
mod others;
mod recovery;
mod removal;
mod requests;
mod running;
mod space;
mod startup;
mod stopping;
mod tasks;

use self::handle::Node;
pub use self::{
    removal::Left,
    running::{Progress, Running},
    startup::{Prepared, archive_storage, check, joining, prepare},
};
