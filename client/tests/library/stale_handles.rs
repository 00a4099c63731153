//! Handles that outlive their runtime, their connection or their cluster, and calls that outlast a failover.

use std::time::{Duration, Instant};

use dipper_client::{
    CacheChange, CacheState, Client, ConnectOptions, ConnectionState, Error, KeepAliveState, RegistrationState, Writes,
    prelude::*,
};
use testkit::{Cluster, Kind, proxy::Proxy};
use tokio::runtime::Runtime;

use crate::{
    local_server::{LONG_TTL_SECONDS, WAIT, connect, finish},
    restores::wipe,
    stm::through_link_first,
};

#[test]
fn handles_report_the_end_of_their_runtime_and_a_cache_restarts() {
    let cluster = Cluster::start(Kind::Dipper, 1, &[]);
    let first = Runtime::new().unwrap();
    let (client, caches, registration, keep_alive, mut watcher) = first.block_on(async {
        let client = connect(&cluster.endpoints()).await;
        let caches = [client.cache("k").await.unwrap(), client.cache("k").await.unwrap()];
        let registration = client.register("a", "").await.unwrap();
        let mut keep_alive = client.lease_keep_alive(client.lease_grant(LONG_TTL_SECONDS).await.unwrap().id);
        keep_alive.changed().await;
        let watcher = client.watch("k").await.unwrap();
        (client, caches, registration, keep_alive, watcher)
    });
    let dead = first.handle().clone();
    drop(first);
    assert!(matches!(registration.state(), RegistrationState::Restoring(_)));
    assert!(matches!(keep_alive.state(), KeepAliveState::Lost(_)));
    assert_eq!(caches[0].state(), CacheState::Stopped);
    assert!(caches[0].error().is_some());
    let next = dead.block_on(watcher.next()).unwrap();
    assert!(matches!(next, Err(Error::Unavailable { .. })), "{next:?}");

    Runtime::new().unwrap().block_on(async {
        assert!(registration.set_value("a", "new").await.is_err());
        let revision = client.put("k", "v").await.unwrap().revision();
        finish(caches[0].wait_for(revision)).await;
        let written = caches[0].get("k").unwrap();
        let changes: Vec<_> = finish(caches[1].changes().take(3).collect()).await;
        let [stopped, live] = [CacheState::Stopped, CacheState::Live].map(CacheChange::State);
        assert_eq!(changes, [stopped, CacheChange::Added(written), live]);
    });
}

#[tokio::test]
async fn cache_notices_a_new_cluster_with_the_same_id() {
    check_wipes(Kind::Dipper).await;
}

#[tokio::test]
#[ignore = "make test-compat: needs etcd"]
async fn cache_notices_a_new_cluster_with_the_same_id_on_etcd() {
    check_wipes(Kind::etcd_37()).await;
}

/// Each cluster differs from the one before in one of the things that the cache compares.
async fn check_wipes(kind: Kind) {
    let clusters: [&[(&str, &str)]; 4] = [
        &[("p/a", "1"), ("other", ""), ("p/c", "1")],
        &[("p/a", "first differs"), ("other", ""), ("p/c", "1")],
        &[("p/a", "first differs"), ("other", ""), ("p/c", "newest differs")],
        &[
            ("p/a", "first differs"),
            ("p/b", "count differs"),
            ("p/c", "newest differs"),
        ],
    ];
    let mut cluster = Cluster::start(kind, 1, &[]);
    let store = connect(&cluster.endpoints()).await;
    let link = Proxy::start(cluster.address(0), Duration::ZERO);
    let options = ConnectOptions {
        call_deadline: Duration::from_secs(30),
        keepalive_interval: Duration::ZERO,
        writes: Writes::ToEndpoints,
        ..ConnectOptions::default()
    };
    let client = Client::lazy([link.address()], options).unwrap();
    let cache = client.cache("p/").page_size(1).await.unwrap();
    for (at, keys) in clusters.into_iter().enumerate() {
        if at > 0 {
            link.set_cut(true);
            wipe(&mut cluster);
        }
        store.get("any").await.unwrap();
        for (key, value) in keys {
            store.put(key, value).await.unwrap();
        }
        link.set_cut(false);
        let stored = store.get("p/").prefix().await.unwrap().kvs;
        WAIT.until_async("the new keys", async || cache.view().entries().eq(&stored))
            .await;
    }
}

#[tokio::test]
async fn subscriber_hears_of_an_outage_and_gets_no_reset() {
    let mut cluster = Cluster::start(Kind::Dipper, 1, &[]);
    let client = connect(&cluster.endpoints()).await;
    client.put("a", "1").await.unwrap();
    let cache = client.cache("").await.unwrap();
    let (mut changes, mut events) = (cache.changes(), cache.subscribe());
    events.next().await;
    let first = cache.get("a").unwrap();
    assert_eq!(changes.next().await, Some(CacheChange::Added(first.clone())));

    cluster.kill(0);
    let next = finish(changes.next()).await.unwrap();
    assert!(
        matches!(next, CacheChange::State(CacheState::Reconnecting(_))),
        "{next:?}"
    );
    assert!(matches!(cache.state(), CacheState::Reconnecting(_)));
    assert_eq!(cache.error(), None);
    cluster.restart_ready(0);
    assert_eq!(finish(changes.next()).await, Some(CacheChange::State(CacheState::Live)));

    client.delete("a").await.unwrap();
    assert_eq!(finish(changes.next()).await, Some(CacheChange::Removed(first.clone())));
    let next = finish(events.next()).await.unwrap();
    assert!(
        matches!(&next, dipper_client::CacheEvent::Changed(events) if events[0].prev_kv == Some(first)),
        "{next:?}"
    );
}

#[tokio::test]
async fn registration_outlasts_a_write_of_unknown_outcome() {
    let cluster = Cluster::start(Kind::Dipper, 1, &[]);
    let link = Proxy::start(cluster.address(0), Duration::ZERO);
    let client = through_link_first(&link, &cluster);
    client.put("connected", "").await.unwrap();
    link.set_cut(true);
    let carried = link.carried_bytes();
    let fault = async move {
        WAIT.until_async("the first write", async || link.carried_bytes() > carried)
            .await;
    };
    let (registration, ()) = tokio::join!(finish(client.register("a", "")), fault);
    assert!(matches!(
        registration.unwrap().state(),
        RegistrationState::Registered { .. }
    ));
}

#[tokio::test]
async fn calls_end_at_their_deadline() {
    let mut cluster = Cluster::start(Kind::Dipper, 3, &[]);
    let client = connect(&cluster.endpoints()).await;
    let brief = Client::builder().endpoints([cluster.address(0)]).lazy().unwrap();
    let brief = brief.with_deadline(Duration::from_secs(2));
    let guard = finish(brief.lock("job").ttl(LONG_TTL_SECONDS).wait_for_ready()).await;
    let registration = finish(brief.register("a", "").ttl(LONG_TTL_SECONDS).wait_for_ready()).await;
    let registration = registration.unwrap();
    cluster.pause(1);
    cluster.kill(2);
    assert!(
        registration
            .set_value("a", "new")
            .await
            .unwrap_err()
            .is_unknown_outcome()
    );
    let results = tokio::join!(
        finish(guard.unwrap().unlock()),
        finish(registration.deregister()),
        finish(brief.register("b", "")),
    );
    assert!(results.0.is_err() && results.1.is_err() && results.2.is_err());

    // The probe of the paused member takes 3 s to time out.
    let client = client.with_deadline(Duration::from_millis(300));
    WAIT.until_async("a prompt verdict", async || {
        let began = Instant::now();
        client.connection_state().await == ConnectionState::NoLeader && began.elapsed() < Duration::from_millis(450)
    })
    .await;
}
