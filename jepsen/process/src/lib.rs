//! The real-process backend: Dipper or etcd processes in their own network namespaces, on real disks or the fault file
//! system, with clients that record a history.
//!
//! ```text
//!   scenario   workloads, fault and duration               fault      inject, verify, heal
//!   cluster    the members and the leader                  load       clients and watchers -> history
//!   member     one process                                 network    namespaces, cuts, loss
//!   footprint  resources to clean up                       faultfs/   a fault-injecting disk
//!   finale     the final reads and hashes
//!   feature    locks, auth or mixed versions, in addition to the load
//!   zones/     latency and failover of a cluster in three zones
//!   operators/ operator mistakes and recovery, on loopback and without root
//! ```
//! Requires Linux and root. If a prerequisite is missing, the scenario reports `skipped: why` and the run fails.
//! Requests come from `workload`, and `checkers` validates the history.

pub mod client;
pub mod cluster;
pub mod command;
pub mod contenders;
pub mod delay;
pub mod entry;
pub mod evidence;
pub mod failover;
pub mod fault;
pub mod faultfs;
pub mod feature;
pub mod finale;
pub mod footprint;
pub mod load;
pub mod member;
pub mod memory;
pub mod network;
pub mod operators;
pub mod permissions;
pub mod plan;
pub mod replacement;
pub mod rot;
pub mod scenario;
pub mod sets;
pub mod small_disk;
pub mod steady;
mod tasks;
pub mod wall_clock;
pub mod watcher;
pub mod writers;
pub mod zones;
