//! The prefix cache and registrations, one situation at a time. See `discovery_faults` for random faults.

use std::time::Duration;

use dipper_client::{
    CacheChange, CacheEvent, Client, ConnectOptions, Registration, RegistrationState, ServerError, Writes, prelude::*,
};
use testkit::{Cluster, Kind, proxy::Proxy};

use crate::{
    local_server::{LONG_TTL_SECONDS, WAIT, await_key_count, calls, connect, finish, start},
    restores::{restore, save},
};

async fn put(client: &Client, key: &str) -> i64 {
    client.put(key, "v").await.unwrap().header.unwrap().revision
}

#[tokio::test]
async fn cache_follows_changes_and_lists_again_after_a_compaction() {
    check_cache(Kind::Dipper).await;
}

#[tokio::test]
#[ignore = "make test-compat: needs etcd"]
async fn cache_follows_changes_and_lists_again_after_a_compaction_on_etcd() {
    check_cache(Kind::etcd()).await;
    check_cache(Kind::etcd_37()).await;
}

async fn check_cache(kind: Kind) {
    let cluster = Cluster::start(kind, 1, &[]);
    let writer = connect(&cluster.endpoints()).await.namespace("app/");
    for key in ["p/a", "p/b", "p/c", "q"] {
        put(&writer, key).await;
    }
    let link = Proxy::start(cluster.address(0), Duration::ZERO);
    let options = ConnectOptions {
        call_deadline: Duration::from_secs(30),
        writes: Writes::ToEndpoints,
        ..ConnectOptions::default().for_dipper_only()
    };
    let client = Client::lazy([link.address()], options).unwrap().namespace("app/");
    let cache = client.cache("p/").page_size(2).await.unwrap();
    let mut events = cache.subscribe();
    let Some(CacheEvent::Reset(first)) = events.next().await else {
        panic!("a reset comes first")
    };

    writer.txn().then_delete("p/a").then_put("p/d", "v").await.unwrap();
    let next = finish(events.next()).await;
    assert!(
        matches!(&next, Some(CacheEvent::Changed(events)) if events.len() == 2),
        "{next:?}"
    );
    assert!(cache.get("p/a").is_none() && cache.get("p/d").is_some());
    assert!(first.entries().map(|kv| &kv.key).eq(["p/a", "p/b", "p/c"]));
    finish(cache.wait_for(put(&writer, "q").await)).await;

    let mut events = cache.subscribe();
    events.next().await;
    link.set_cut(true);
    let accepted = link.accepted();
    WAIT.until_async("a reconnect", async || link.accepted() > accepted)
        .await;
    writer.delete("p/b").await.unwrap();
    let revision = put(&writer, "q").await;
    writer.compact(revision).await.unwrap();
    assert!(cache.get("p/b").is_some(), "the cache serves reads during an outage");
    link.set_cut(false);
    assert!(matches!(finish(events.next()).await, Some(CacheEvent::Reset(_))));
    finish(cache.wait_for(revision)).await;
    assert!(cache.view().entries().eq(&writer.get("p/").prefix().await.unwrap().kvs));
    assert_eq!(cache.error(), None);
}

#[tokio::test]
async fn slow_subscriber_gets_a_reset_and_the_last_handle_closes_the_connection() {
    let cluster = Cluster::start(Kind::Dipper, 1, &[]);
    let link = Proxy::start(cluster.address(0), Duration::ZERO);
    let client = connect(&link.address()).await;
    let cache = client.cache("").await.unwrap();
    let mut events = cache.subscribe();
    events.next().await;
    for _ in 0..257 {
        finish(cache.wait_for(put(&client, "k").await)).await;
    }
    assert!(matches!(events.next().await, Some(CacheEvent::Reset(view)) if view.revision() == cache.revision()));
    drop((client, cache, events));
    WAIT.until_async("no connection", async || link.connections() == 0)
        .await;
}

#[tokio::test]
async fn stalled_subscriber_keeps_few_large_values_and_then_gets_the_difference() {
    let (_server, client) = start().await;
    for key in ["changed", "removed", "same"] {
        put(&client, key).await;
    }
    let cache = client.cache("").await.unwrap();
    let (before, mut changes) = (cache.view(), cache.changes());
    assert_eq!(changes.by_ref().take(3).count().await, 3);
    client.txn().then_put("added", "").then_delete("removed").await.unwrap();
    for _ in 0..12 {
        let put = client.put("changed", vec![0; 1 << 20]).await.unwrap();
        finish(cache.wait_for(put.revision())).await;
    }
    let expected = [
        CacheChange::Removed(before.get("removed").unwrap().clone()),
        CacheChange::Added(cache.get("added").unwrap()),
        CacheChange::Modified {
            old: before.get("changed").unwrap().clone(),
            new: cache.get("changed").unwrap(),
        },
    ];
    let seen: Vec<_> = finish(changes.take(3).collect()).await;
    assert!(seen == expected, "the subscriber replayed its backlog");

    let after = cache.view();
    let shared = std::ptr::eq(before.get("same").unwrap(), after.get("same").unwrap());
    assert!(shared, "a change copied the other entries");
}

#[tokio::test]
#[ignore = "make test-compat: needs etcd"]
async fn waiting_for_a_cached_key_lists_nothing_on_an_old_etcd() {
    let cluster = Cluster::start(Kind::etcd(), 1, &[]);
    let writer = connect(&cluster.endpoints()).await;
    // Events arrive later than the first request for progress.
    let link = Proxy::start(cluster.address(0), Duration::from_millis(15));
    let cache = connect(&link.address()).await.cache("p/").await.unwrap();
    let before = calls(&cluster, 0, "Range");
    for _ in 0..20 {
        finish(cache.wait_for(put(&writer, "p/a").await)).await;
    }
    let lists = calls(&cluster, 0, "Range") - before;
    assert!(lists <= 5, "{lists} lists");
}

/// Waits until the next state that is `Registered`, and returns its lease.
async fn restored(registration: &mut Registration) -> i64 {
    loop {
        if let RegistrationState::Registered { lease_id } = finish(registration.changed()).await.unwrap() {
            return lease_id;
        }
    }
}

#[tokio::test]
async fn registration_restores_deleted_keys_and_revoked_leases() {
    check_registration(Kind::Dipper).await;
}

#[tokio::test]
#[ignore = "make test-compat: needs etcd"]
async fn registration_restores_deleted_keys_and_revoked_leases_on_etcd() {
    check_registration(Kind::etcd()).await;
}

async fn check_registration(kind: Kind) {
    let cluster = Cluster::start(kind, 1, &[]);
    let client = connect(&cluster.endpoints()).await.namespace("app/");
    let register = |value: &'static str| client.register("s/a", value).ttl(LONG_TTL_SECONDS);
    let mut registration = register("old").and("s/b", "").await.unwrap();
    let lease_id = client.get("s/b").await.unwrap().kvs[0].lease;
    assert_eq!(registration.state(), RegistrationState::Registered { lease_id });

    client.delete("s/b").await.unwrap();
    assert_eq!(restored(&mut registration).await, lease_id);
    assert_eq!(client.get("s/").prefix().await.unwrap().count, 2);
    client.lease_revoke(lease_id).await.unwrap();
    assert_ne!(restored(&mut registration).await, lease_id);
    assert_eq!(client.get("s/").prefix().await.unwrap().count, 2);

    let successor = register("new").await.unwrap();
    assert_eq!(
        finish(registration.changed()).await,
        Some(RegistrationState::Superseded)
    );
    registration.deregister().await.unwrap();
    let left = client.get("s/").prefix().await.unwrap().kvs;
    assert_eq!((left.len(), left[0].version), (1, 2), "the value changes without a gap");
    drop(successor);
    await_key_count(&client, "s/", 0).await;
}

#[tokio::test]
async fn overwritten_registration_does_not_become_permanent() {
    let (_server, client) = start().await;
    let registration = client.register("s/a", "serving").ttl(LONG_TTL_SECONDS).await.unwrap();
    let stored = async || client.get("s/a").await.unwrap().kvs.remove(0);
    let lease_id = stored().await.lease;
    client.put("s/a", "draining").await.unwrap();
    WAIT.until_async("the lease", async || stored().await.lease == lease_id)
        .await;
    assert_eq!(stored().await.value, "draining");
    assert_eq!(registration.state(), RegistrationState::Registered { lease_id });

    client.put("s/a", "stopping").await.unwrap();
    registration.deregister().await.unwrap();
    assert_eq!(client.get("s/a").await.unwrap().count, 0);
}

#[tokio::test]
async fn new_value_of_a_registration_survives_a_restore_and_a_lost_lease() {
    let mut cluster = Cluster::start(Kind::Dipper, 1, &[]);
    let client = connect(&cluster.endpoints()).await;
    let registration = client.register("s/a", "old").ttl(LONG_TTL_SECONDS).await.unwrap();
    let unknown = registration.set_value("s/b", "").await.unwrap_err();
    assert_eq!(unknown.row(), Some(&ServerError::KeyNotFound));
    save(&cluster, &client).await;
    registration.set_value("s/a", "new").await.unwrap();
    let written = client.get("s/a").await.unwrap().kvs.remove(0);
    assert_eq!((written.value_str(), written.version), (Ok("new"), 2));

    let has_new_value = async || client.get("s/a").await.unwrap().kvs.iter().any(|kv| kv.value == "new");
    restore(&mut cluster, &Kind::Dipper);
    WAIT.until_async("the value after a restore", &has_new_value).await;
    client.lease_revoke(written.lease).await.unwrap();
    WAIT.until_async("the value under a new lease", &has_new_value).await;
}

#[tokio::test]
async fn rejected_registration_leaves_no_lease() {
    let (_server, client) = start().await;
    let error = client.register("", "v").ttl(LONG_TTL_SECONDS).await.unwrap_err();
    assert_eq!(error.row(), Some(&ServerError::EmptyKey));
    WAIT.until_async("no lease", async || {
        client.lease_list().await.unwrap().leases.is_empty()
    })
    .await;
}
