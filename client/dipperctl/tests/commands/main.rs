//! `dipperctl` as its users run it. One program, because each links the servers again.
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
#[allow(dead_code, reason = "the tests of members use all of it")]
#[path = "../../../../raft-node/tests/cluster/harness/peers.rs"]
mod peers;
mod replace;
mod top;
