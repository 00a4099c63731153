//! Tests that the cost of a command depends on how much it changes, not on the size of the store. The tests count
//! allocations and engine reads, which do not vary between runs.

use bytes::Bytes;
use kv::{
    MemoryEngine, Store, StoreOptions,
    engine::{Engine, Family, Rows},
};
use proto::{
    authpb::Permission,
    etcdserverpb::{
        AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest,
        AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGrantRoleRequest,
        AuthUserRevokeRoleRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
    },
    node::{ChangeAuth, LeaseExpire, Membership, change_auth::Change, command::Op},
};

use crate::counting::{Counting, WORK};

type TestStore = Store<Counting<MemoryEngine>>;

#[test]
fn auth_change_cost_is_logarithmic_in_the_number_of_users_and_roles() {
    let (name, role) = (|| "new".to_owned(), || "shared".to_owned());
    let changes = [
        add_user("new"),
        Change::ChangePassword(AuthUserChangePasswordRequest {
            name: name(),
            ..Default::default()
        }),
        grant_role("new", "shared"),
        grant_permission("shared", "k"),
        Change::RevokePermission(AuthRoleRevokePermissionRequest {
            role: role(),
            key: "k".into(),
            range_end: Bytes::new(),
        }),
        add_role("new"),
        grant_role("new", "new"),
        Change::RevokeRole(AuthUserRevokeRoleRequest {
            name: name(),
            role: role(),
        }),
        Change::DeleteRole(AuthRoleDeleteRequest { role: name() }),
        Change::DeleteUser(AuthUserDeleteRequest { name: name() }),
    ];
    let mut stores = [30, 900].map(|count| {
        let mut store = store(StoreOptions::default());
        apply(&mut store, [auth(add_role("shared"))]);
        for name in (0..count).map(|number| number.to_string()) {
            apply(
                &mut store,
                [add_user(&name), add_role(&name), grant_role(&name, "shared")].map(auth),
            );
        }
        store
    });
    for change in changes {
        let [few, many] = stores.each_mut().map(|store| apply(store, [auth(change.clone())]));
        assert!(
            many.allocated_bytes < 2 * few.allocated_bytes,
            "{change:?}: {few:?}, {many:?}"
        );
    }
}

#[test]
fn users_with_the_same_roles_share_their_permissions() {
    let [few, many] = [1, 500].map(|count| {
        let mut store = store(StoreOptions::default());
        apply(
            &mut store,
            [add_role("r"), add_user("a"), add_user("b"), grant_role("a", "r")].map(auth),
        );
        apply(
            &mut store,
            (0..count).map(|key| auth(grant_permission("r", &key.to_string()))),
        );
        apply(&mut store, [auth(grant_role("b", "r"))])
    });
    assert!(many.allocated_bytes < 2 * few.allocated_bytes, "{few:?}, {many:?}");
}

#[test]
fn lease_revoke_avoids_point_reads_and_writes_the_same_records_as_a_range_delete() {
    const KEYS: i64 = 5_000;
    let cached = StoreOptions::default();
    let uncached = StoreOptions {
        cached_keys: 2,
        ..cached
    };
    let embedding = StoreOptions {
        reference_window_bytes: 1,
        ..cached
    };
    for (options, calls_max) in [(cached, 10), (uncached, KEYS / 16), (embedding, KEYS / 16)] {
        let [mut revoked, mut deleted] = [(); 2].map(|()| store_with_leases(options, 1, KEYS));
        let cost = apply(&mut revoked, [revoke()]);
        assert!(cost.read_calls <= calls_max, "{options:?}: {cost:?}");
        apply(&mut deleted, [delete_all(), revoke()]);
        assert_eq!(revoked.state_hash(), deleted.state_hash());
        let [revoked, deleted] = [revoked, deleted].map(|store| store.engine().snapshot());
        for family in Family::ALL {
            assert!(
                revoked.scan(family, &[], None).eq(deleted.scan(family, &[], None)),
                "{family:?}"
            );
        }
    }
}

#[test]
fn deleting_leased_keys_has_linear_cost() {
    let costs = |keys: i64| {
        let expire = Op::LeaseExpire(LeaseExpire {
            term: 1,
            ids: (1..=keys).collect(),
        });
        [(1, revoke()), (1, delete_all()), (keys, expire)].map(|(leases, op)| {
            let mut store = store_with_leases(StoreOptions::default(), leases, keys);
            let cost = apply(&mut store, [op]);
            assert_eq!(store.view().keys_total(), 0);
            cost
        })
    };
    for (few, many) in costs(5_000).into_iter().zip(costs(20_000)) {
        assert!(many.records_read < 5 * few.records_read, "{few:?}, {many:?}");
        assert!(many.allocated_bytes < 5 * few.allocated_bytes, "{few:?}, {many:?}");
    }
}

fn store(options: StoreOptions) -> TestStore {
    let mut store = Store::open(Counting(MemoryEngine::new()), options);
    store.bootstrap(Membership {
        version: proto::CLUSTER_VERSION,
        ..Membership::default()
    });
    store
}

/// Creates a store whose keys are spread evenly over the leases `1..=leases`.
fn store_with_leases(options: StoreOptions, leases: i64, keys: i64) -> TestStore {
    let mut store = store(options);
    apply(
        &mut store,
        (1..=leases).map(|id| Op::LeaseGrant(LeaseGrantRequest { id, ttl: 60 })),
    );
    let put = |number| PutRequest {
        key: format!("k{number:06}").into(),
        value: vec![b'v'; if number == 0 { options.out_of_line_bytes_min } else { 10 }].into(),
        lease: 1 + number % leases,
        ..PutRequest::default()
    };
    for first in (0..keys).step_by(500) {
        apply(&mut store, (first..keys).take(500).map(put).map(Op::Put));
    }
    store
}

#[derive(Debug)]
struct Cost {
    allocated_bytes: u64,
    read_calls: i64,
    records_read: usize,
}

/// Applies `ops` as one entry, checks that they succeed, and returns the cost.
fn apply(store: &mut TestStore, ops: impl IntoIterator<Item = Op>) -> Cost {
    let entry = crate::entry(store.applied().index + 1, ops.into_iter().collect());
    WORK.take();
    let allocations = allocation_counter::measure(|| {
        for result in store.apply(&[entry]).remove(0).results {
            result.unwrap();
        }
    });
    let work = WORK.take();
    Cost {
        allocated_bytes: allocations.bytes_total,
        read_calls: work.calls,
        records_read: work.rows,
    }
}

fn revoke() -> Op {
    Op::LeaseRevoke(LeaseRevokeRequest { id: 1 })
}

fn delete_all() -> Op {
    Op::DeleteRange(DeleteRangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        prev_kv: false,
    })
}

fn auth(change: Change) -> Op {
    Op::ChangeAuth(ChangeAuth { change: Some(change) })
}

fn add_user(name: &str) -> Change {
    Change::AddUser(AuthUserAddRequest {
        name: name.into(),
        ..Default::default()
    })
}

fn add_role(name: &str) -> Change {
    Change::AddRole(AuthRoleAddRequest { name: name.into() })
}

fn grant_role(user: &str, role: &str) -> Change {
    Change::GrantRole(AuthUserGrantRoleRequest {
        user: user.into(),
        role: role.into(),
    })
}

fn grant_permission(role: &str, key: &str) -> Change {
    Change::GrantPermission(AuthRoleGrantPermissionRequest {
        name: role.into(),
        perm: Some(Permission {
            key: key.to_owned().into(),
            ..Permission::default()
        }),
    })
}
