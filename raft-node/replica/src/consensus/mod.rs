//! The wrapper around raft-rs. No other module touches the state of raft-rs, so an upgrade of it is reviewed here.
//!
//! `node` has [`Raft`] and its operations on the role and the log, `progress` its operations on the leader's view of
//! the followers, and `ready` those that hand out work. `log_view` is the storage, `lineage` tracks the log's
//! terms, and `codec` converts formats.

pub mod codec;
mod lineage;
mod log_view;
mod node;
mod progress;
mod ready;

pub use self::{
    node::{Raft, extend_with_log},
    ready::Ready,
};
