//! Everything that a member has on its host, and the startup errors. `dipperctl` uses this crate to restore snapshots.
//!
//! | module | job |
//! |---|---|
//! | `addresses` | the URLs and IDs of members, and DNS |
//! | `resources` | disks, memory, open files, thread priorities and the clock |
//! | `data_dir` | a member's directories and the files in them |
//! | `snapshots` | saving and restoring snapshots |
//! | `audit` | writing and verifying the audit log |
//!
//! Listeners, clients and long-running tasks are in `raft-node`.

pub mod addresses;
pub mod audit;
pub mod data_dir;
mod end;
mod error;
pub mod limits;
pub mod resources;
pub mod snapshots;

pub use end::end_process;
pub use replica::MemberId;

pub use self::{
    addresses::{
        discovery::Discovery,
        ids::{ClusterId, initial_member_id, random_member_id},
        initial_cluster::InitialMember,
        url::{ListenSocket, ListenUrl, Url},
    },
    error::{Cause, StartError},
    resources::clock::unix_ms,
};
