//! Manages the host resources that a member uses: directories, disks, snapshot files, DNS, memory, open files and
//! thread priorities. Also defines the startup errors. `dipperctl` uses this crate to restore snapshots.
//!
//! ```text
//!   initial_cluster, url, ids, discovery   member identities and addresses
//!   data_dir, state_directory, disks       a member's files
//!   backup, restoring, etcd_import         saving and restoring snapshots
//!   audit                                  writing and verifying the audit log
//! ```
//! Listeners, clients and long-running tasks are in `raft-node`.

pub mod audit;
pub mod backup;
pub mod data_dir;
pub mod discarded_state;
mod discovery;
pub mod disks;
pub mod dns;
mod end;
mod error;
mod etcd_import;
mod ids;
pub mod initial_cluster;
pub mod limits;
pub mod lost_files;
pub mod memory;
pub mod open_files;
pub mod pinned;
pub mod priority;
mod restoring;
pub mod state_directory;
pub mod url;

pub use end::end_process;
pub use replica::MemberId;

pub use self::{
    discovery::Discovery,
    error::{Cause, StartError},
    etcd_import::import_etcd_restore,
    ids::{ClusterId, initial_member_id, random_member_id},
    initial_cluster::InitialMember,
    restoring::{NewMember, restore},
    url::{ListenSocket, ListenUrl, Url},
};
