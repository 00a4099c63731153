//! The real-process backend: Dipper or etcd processes in their own network namespaces, on real disks or the fault file
//! system, with clients that record a history.
//!
//! ```text
//!   entry           the command `jepsen process`
//!   scenarios/      workloads under a fault, whose history is checked
//!   measurements/   the time without writes after a failover or a replacement, and elections under load
//!   zones/          latency and failover of a cluster in three zones
//!   operators/      operator mistakes and recovery, on loopback and without root
//!   faults/         inject, verify, heal
//!   cluster/        the members and the leader
//!   clients/        clients and watchers -> history, and the final reads and hashes
//!   faultfs/        a fault-injecting disk
//!   os/             namespaces, cuts and loss, system tools, and the resources to clean up
//! ```
//! Requires Linux and root. If a prerequisite is missing, the scenario reports `skipped: why` and the run fails.
//! Requests come from `workload`, and `checkers` validates the history.

pub mod clients;
pub mod cluster;
pub mod entry;
pub mod faultfs;
pub mod faults;
pub mod measurements;
pub mod operators;
pub mod os;
pub mod scenarios;
pub mod zones;
