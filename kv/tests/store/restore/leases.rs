//! The leases of a restored store, and their keys, on each route.

use kv::{
    MemoryEngine, StoreOptions, View,
    backup::{LeasePolicy, Loads, ShortLeases},
};
use proto::{
    etcdserverpb::LeaseGrantRequest,
    node::{LeaseExpire, command::Op},
};

use super::{LONG_TTL, Leader, delete, open, put, range, with};

fn grant(id: i64, ttl: i64) -> Op {
    Op::LeaseGrant(LeaseGrantRequest { id, ttl })
}

fn policy(short: ShortLeases) -> LeasePolicy {
    LeasePolicy {
        short,
        ..LeasePolicy::default()
    }
}

fn backup() -> Leader {
    with(vec![
        grant(1, 10),
        grant(2, 10),
        grant(3, LONG_TTL),
        grant(4, LONG_TTL),
        put("config", "saved", 0),
        put("event", "saved", 3),
        put("expired event", "saved", 4),
        put("leader", "former", 1),
        put("lock/2", "", 2),
    ])
}

/// Returns the backup's cluster at a later time.
fn cluster() -> Leader {
    let mut leader = backup();
    let ids = vec![1, 2, 4];
    for op in [
        Op::LeaseExpire(LeaseExpire { term: 1, ids }),
        grant(5, 10),
        grant(6, 10),
        grant(7, LONG_TTL),
        grant(8, LONG_TTL),
        delete("event"),
        put("config", "taken", 5),
        put("leader", "present", 5),
        put("lock/6", "", 6),
        put("new event", "present", 7),
        put("slow lock/8", "", 8),
    ] {
        leader.apply(op).unwrap();
    }
    leader
}

/// Returns each key with its value, and with its lease if the holder can still renew that.
fn keys(view: &View<MemoryEngine>) -> Vec<String> {
    let kvs = view.range(&range("a", "z")).unwrap().kvs.into_iter();
    kvs.map(|kv| {
        assert!(kv.lease == 0 || view.lease(kv.lease).is_some());
        let lease = match kv.lease {
            id @ 0..=8 if !view.is_lease_ended(id) => id.to_string(),
            _ => "ended".to_owned(),
        };
        format!("{}={} {lease}", kv.key.escape_ascii(), kv.value.escape_ascii())
    })
    .collect()
}

#[test]
fn short_leases_and_locks_describe_the_present_on_both_routes() {
    for (short, leader, lock, slow_lock) in [
        (ShortLeases::EndLocks, "5", "ended", "ended"),
        (ShortLeases::End, "ended", "ended", "ended"),
        (ShortLeases::Keep, "5", "6", "8"),
    ] {
        let (mut staged, mut upgrading) = (cluster(), cluster());
        staged.restore_staged(1, &backup(), policy(short));
        upgrading.load(
            1,
            Loads::over(backup().store.view(), upgrading.store.view(), policy(short), 0, 1),
        );
        let expected = [
            "config=saved 0".to_owned(),
            "event=saved 3".to_owned(),
            "expired event=saved 4".to_owned(),
            format!("leader=present {leader}"),
            format!("lock/6= {lock}"),
            format!("slow lock/8= {slow_lock}"),
        ];
        for view in [staged.store.view(), upgrading.store.view()] {
            assert_eq!(keys(&view), expected, "{short:?}");
            // Kubernetes goes on attaching events to its latest lease.
            assert!(view.lease(7).is_some() && !view.is_lease_ended(7));
        }
    }
}

#[test]
fn empty_store_gets_only_the_locks_of_short_leases_unless_all_are_kept() {
    let data = ["config=saved 0", "event=saved 3", "expired event=saved 4"];
    for (short, transient) in [
        (ShortLeases::EndLocks, &["lock/2= ended"][..]),
        (ShortLeases::Keep, &["leader=former 1", "lock/2= 2"]),
    ] {
        let mut leader = Leader::new();
        leader.load(1, leader.loads_of(&backup(), policy(short)));
        assert_eq!(keys(&leader.store.view()), [&data, transient].concat());
    }
}

#[test]
fn going_back_returns_a_key_to_its_holder_unless_that_has_expired() {
    let history = || with(vec![grant(1, 10), put("service", "live", 1)]);
    for (expires, expected) in [(false, &["service=live 1"][..]), (true, &[])] {
        let mut leader = history();
        leader.restore_staged(1, &with(vec![put("service", "static", 0)]), LeasePolicy::default());
        assert_eq!(keys(&leader.store.view()), ["service=static 0"]);
        let mut difference = leader.prepare(2, &history(), LeasePolicy::default());
        leader.upload(2, &mut difference);
        if expires {
            leader
                .apply(Op::LeaseExpire(LeaseExpire { term: 1, ids: vec![1] }))
                .unwrap();
        }
        leader.complete(2, &mut difference);
        assert_eq!(keys(&leader.store.view()), expected);
    }
}

#[test]
fn long_lease_gets_a_new_id_if_its_own_is_taken() {
    let mut leader = with(vec![grant(3, 10), put("registered", "1", 3)]);
    leader.restore_staged(1, &backup(), LeasePolicy::default());
    let view = leader.store.view();
    let ttl_of = |key| {
        view.lease(view.range(&range(key, "")).unwrap().kvs[0].lease)
            .unwrap()
            .ttl
    };
    assert_eq!(["event", "registered"].map(ttl_of), [LONG_TTL, 10]);
}

#[test]
fn lease_stays_ended_through_a_restart_until_it_expires() {
    let mut leader = cluster();
    leader.restore_staged(1, &backup(), LeasePolicy::default());
    leader.store.flush();
    let restarted = open(leader.store.engine().crash(), StoreOptions::default());
    assert!(restarted.view().is_lease_ended(6));
    leader
        .apply(Op::LeaseExpire(LeaseExpire { term: 1, ids: vec![6] }))
        .unwrap();
    leader.apply(grant(6, 10)).unwrap();
    let view = leader.store.view();
    assert!(!view.is_lease_ended(6) && view.verify_rows(|| {}));
}
