//! End-to-end tests of `dipperctl`. They share one test binary, because each binary would link the server again.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod archive;
mod backup_page;
mod bench;
mod beside_etcdctl;
mod bucket;
#[path = "../../../tests/library/cluster.rs"]
mod cluster;
mod completion;
mod contract;
mod doctor;
mod endpoints;
mod follow;
mod history;
mod lock;
mod members;
mod mirror;
mod moving;
mod offline;
#[allow(dead_code, reason = "the cluster tests in raft-node use the rest")]
#[path = "../../../../raft-node/tests/cluster/harness/peers.rs"]
mod peers;
mod replace;
mod top;
