//! The commands. Each module defines the arguments of one command or a group of related ones, sends the requests, and
//! prints the results.
//!
//! Doc comments on the types that derive clap's traits, and on their fields and variants, are the `--help` text.

pub mod alarm;
mod archive;
pub mod audit;
pub mod auth;
pub mod bench;
pub mod check;
pub mod completion;
pub mod defrag;
pub mod doctor;
pub mod downgrade;
pub mod encryption;
pub mod endpoint;
pub mod follow;
pub mod guard;
pub mod history;
pub mod keys;
pub mod lease;
pub mod lock;
pub mod man;
pub mod member;
pub mod mirror;
pub mod offline;
mod offline_restore;
mod other_hosts;
pub mod recover;
pub mod restore;
pub mod snapshot;
pub mod top;
pub mod txn;
pub mod undo;
mod verify;
pub mod watch;
pub mod zone;
