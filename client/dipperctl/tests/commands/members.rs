//! Runs `dipperctl`, and configures the `testkit` clusters that it is tested against.

use dipper_client::Client;
use testkit::{Cluster, Kind};
pub use testkit::{
    ctl::{dipperctl, dipperctl_within, refusal, run},
    members::{Members, reopen_moved, restored, start_member},
    wait::{wait_for, wait_for_async},
};

pub const DIPPERCTL: &str = env!("CARGO_BIN_EXE_dipperctl");

/// Starts a cluster for a test that runs against Dipper or etcd.
pub fn start(kind: &Kind, members: usize) -> Cluster {
    let flags = ["--unsafe-no-fsync=true", "--max-request-bytes=3000000"];
    Cluster::start(kind.clone(), members, &flags)
}

/// Starts a single Dipper member and connects a client to it.
pub async fn one() -> (Cluster, Client) {
    let cluster = Cluster::start(Kind::Dipper, 1, &[]);
    let client = Client::builder().endpoints([cluster.client_url(0)]).connect().await;
    (cluster, client.unwrap())
}
