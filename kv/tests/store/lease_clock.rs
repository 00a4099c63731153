//! The stored lease clock and the starts of leases.

use kv::{LeaseChange, MemoryEngine, Store, StoreOptions};
use proto::{
    etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest},
    node::{CheckpointLeases, Membership, command::Op},
};

use crate::entry;

fn store_after(ops: Vec<Op>) -> Store<MemoryEngine> {
    let mut store = Store::open(MemoryEngine::default(), StoreOptions::default());
    store.bootstrap(Membership {
        version: proto::CLUSTER_VERSION,
        ..Membership::default()
    });
    for op in ops {
        store.apply(&[entry(store.applied().index + 1, vec![op])]);
        // Each command continues from what is stored.
        store.flush();
        store = Store::open(store.engine().crash(), StoreOptions::default());
    }
    store
}

fn grant(id: i64) -> Op {
    Op::LeaseGrant(LeaseGrantRequest { id, ttl: 600 })
}

fn checkpoint(clock_ms: u64, ids: &[i64]) -> Op {
    Op::CheckpointLeases(CheckpointLeases {
        clock_ms,
        start_ms: clock_ms + 5,
        ids: ids.to_vec(),
    })
}

#[test]
fn start_is_stored_and_ends_with_its_lease() {
    let store = store_after(vec![
        grant(1),
        grant(2),
        checkpoint(10, &[1, 2, 3]),
        checkpoint(20, &[1]),
        Op::LeaseRevoke(LeaseRevokeRequest { id: 2 }),
        grant(2),
        grant(3),
        checkpoint(30, &[]),
    ]);
    let mut expected = [1, 2, 3].map(|id| LeaseChange::Granted { id, ttl: 600 }).to_vec();
    expected.push(LeaseChange::Started { id: 1, clock_ms: 25 });
    expected.push(LeaseChange::Checkpoint { clock_ms: 30 });
    assert_eq!(store.view().leases_as_changes(), expected);

    // Another way to the same state, in as many entries.
    let mut ops = vec![grant(1), grant(2), grant(3), checkpoint(20, &[1])];
    ops.resize(8, checkpoint(30, &[]));
    assert_eq!(store.state_hash(), store_after(ops).state_hash());
}
