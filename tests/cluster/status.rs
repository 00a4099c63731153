//! The Status RPC of a real member.

use testkit::{Cluster, Kind};

#[test]
fn applied_index_covers_every_acknowledged_write() {
    let cluster = Cluster::start(Kind::Dipper, 1, &[]);
    let rpc = cluster.rpc(0);
    let mut applied = rpc.status().unwrap().raft_applied_index;
    for put in 0..200 {
        rpc.put(b"k", b"v").unwrap();
        let status = rpc.status().unwrap();
        assert!(status.raft_applied_index > applied, "put {put}: {status:?}");
        assert!(status.raft_index >= status.raft_applied_index, "put {put}: {status:?}");
        applied = status.raft_applied_index;
    }
}
