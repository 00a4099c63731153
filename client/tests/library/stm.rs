//! Updates of several keys, and contention among updates and among `try_lock` calls.

use std::{
    cell::Cell,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use dipper_client::{Client, Compare, ConnectOptions, Error, StmKeys, Writes, mvccpb::KeyValue, prelude::*};
use futures_util::future::try_join_all;
use testkit::{Cluster, Kind, proxy::Proxy};

use crate::local_server::{LONG_TTL_SECONDS, WAIT, calls, connect, finish};

pub fn number(kv: Option<&KeyValue>) -> u64 {
    kv.map_or(0, |kv| kv.value_str().unwrap().parse().unwrap())
}

pub fn incremented(value: Option<&[u8]>) -> String {
    let old: u64 = value.map_or(0, |value| str::from_utf8(value).unwrap().parse().unwrap());
    (old + 1).to_string()
}

pub async fn stored_number(client: &Client, key: &str) -> u64 {
    number(client.get(key).await.unwrap().kvs.first())
}

/// Increments two keys, which must be equal.
pub async fn increment_pair(keys: StmKeys, pair: [&str; 2]) -> Result<(), Error> {
    let (first, second) = tokio::try_join!(keys.get(&pair[0]), keys.get(&pair[1]))?;
    assert_eq!(number(first.as_ref()), number(second.as_ref()), "a torn read");
    for key in pair {
        keys.put(key, (number(first.as_ref()) + 1).to_string());
    }
    Ok(())
}

#[tokio::test]
async fn update_of_several_keys_is_atomic() {
    check_stm(Kind::Dipper).await;
}

#[tokio::test]
#[ignore = "make test-compat: needs etcd"]
async fn update_of_several_keys_is_atomic_on_etcd() {
    check_stm(Kind::etcd()).await;
    check_stm(Kind::etcd_37()).await;
}

async fn check_stm(kind: Kind) {
    let cluster = Cluster::start(kind, 1, &[]);
    let client = &connect(&cluster.endpoints()).await.namespace("app/");
    check_own_writes_and_errors(client).await;
    check_conflicts(client).await;
    check_conditions(client).await;
}

async fn check_own_writes_and_errors(client: &Client) {
    let lease = client.lease_grant(LONG_TTL_SECONDS).await.unwrap().id;
    client.put("leased", "1").lease(lease).await.unwrap();
    client.put("doomed", "1").await.unwrap();
    let change = client.stm().run(|keys| async move {
        keys.get("leased").await?;
        keys.put("leased", "2");
        keys.delete("doomed");
        let own = (keys.get("leased").await?, keys.get("doomed").await?);
        Ok::<_, Error>((number(own.0.as_ref()), own.1))
    });
    let committed = change.await.unwrap();
    assert_eq!(committed.value, (2, None));
    let stored = client.get("").prefix().await.unwrap().kvs;
    assert_eq!((stored.len(), stored[0].lease), (1, lease));
    assert_eq!(stored[0].mod_revision, committed.header.revision);

    let failed = client.stm().run(|keys| async move {
        keys.delete("leased");
        Err::<(), Box<dyn std::error::Error>>("out of stock".into())
    });
    assert_eq!(failed.await.unwrap_err().to_string(), "out of stock");
    assert_eq!(stored_number(client, "leased").await, 2);
}

/// Another client writes between the two reads of the first run, and also compacts between those of the second.
async fn check_conflicts(client: &Client) {
    let runs = &Cell::new(0);
    let change = client.stm().run(|keys| async move {
        runs.set(runs.get() + 1);
        keys.get("a").await?;
        if runs.get() <= 2 {
            let other = client.stm().run(|keys| increment_pair(keys, ["a", "b"])).await?;
            if runs.get() == 2 {
                client.compact(other.header.revision).await?;
            }
        }
        increment_pair(keys, ["a", "b"]).await
    });
    change.await.unwrap();
    assert_eq!((runs.get(), stored_number(client, "b").await), (3, 3));
}

async fn check_conditions(client: &Client) {
    let guard = client.lock("lock").ttl(LONG_TTL_SECONDS).await.unwrap();
    let three = "3".to_owned();
    let guarded = client.stm().when(guard.is_owner());
    let is_first = &Cell::new(true);
    let change = guarded.clone().when(Compare::value("b").equal(&three));
    let change = change.run(|keys| async move {
        let old = number(keys.get("c").await?.as_ref());
        if is_first.replace(false) {
            client.put("c", "10").await?;
        }
        keys.put("c", (old + 1).to_string());
        Ok::<_, Error>(())
    });
    change.await.expect("a conflict is not a false condition");
    assert_eq!(stored_number(client, "c").await, 11);

    guard.unlock().await.unwrap();
    let write = guarded.clone().run(|keys| increment_pair(keys, ["a", "b"])).await;
    assert!(write.unwrap_err().is_failed_condition());
    let read = guarded.run(|keys| async move { keys.get("a").await }).await;
    assert!(read.unwrap_err().is_failed_condition());
    assert_eq!(stored_number(client, "a").await, 3);
}

#[tokio::test]
async fn update_of_several_keys_is_applied_once_if_its_request_or_response_is_lost() {
    let cluster = Cluster::start(Kind::Dipper, 1, &[]);
    let other = connect(&cluster.endpoints()).await;
    let increment = || other.stm().run(|keys| increment_pair(keys, ["a", "b"]));
    for is_applied in [false, true] {
        increment().await.unwrap();
        let before = stored_number(&other, "a").await;
        let link = Proxy::start(cluster.address(0), Duration::ZERO);
        let client = through_link_first(&link, &cluster);
        let (link, is_sent) = (&std::sync::Mutex::new(Some(link)), &Cell::new(false));
        let update = client.stm().run(|keys| async move {
            increment_pair(keys, ["a", "b"]).await?;
            assert!(!is_sent.replace(true), "the change must not be computed again");
            link.lock().unwrap().as_ref().unwrap().set_cut(true);
            Ok::<_, Error>(())
        });
        let fault = async {
            WAIT.until_async("the write", async || is_sent.get()).await;
            // The client cannot tell this write from its own.
            if is_applied {
                increment().await.unwrap();
            }
            link.lock().unwrap().take();
        };
        let (result, ()) = tokio::join!(finish(update), fault);
        let expected = if is_applied { Err(true) } else { Ok(()) };
        assert_eq!(result.map(drop).map_err(|error| error.is_unknown_outcome()), expected);
        assert_eq!(stored_number(&other, "a").await, before + 1);
    }
}

/// Returns a client that uses `link` until it closes, and then reaches the first member directly.
pub fn through_link_first(link: &Proxy, cluster: &Cluster) -> Client {
    let options = ConnectOptions {
        call_deadline: Duration::from_secs(30),
        connect_timeout: Duration::from_secs(30),
        hedge_after: Duration::from_secs(30),
        writes: Writes::ToEndpoints,
        ..ConnectOptions::default()
    };
    Client::lazy([&link.address(), cluster.address(0)], options).unwrap()
}

#[tokio::test]
async fn contending_updates_back_off() {
    const WORKERS: u64 = 50;
    let cluster = Cluster::start(Kind::Dipper, 1, &[]);
    let client = connect(&cluster.endpoints()).await;
    let runs = AtomicU64::new(0);
    let update = |_| {
        client.update("single", |old| {
            runs.fetch_add(1, Relaxed);
            Some(incremented(old))
        })
    };
    try_join_all((0..WORKERS).map(update)).await.unwrap();
    let single_runs = runs.swap(0, Relaxed);
    let update_pair = |_| {
        client.stm().run(|keys| {
            runs.fetch_add(1, Relaxed);
            increment_pair(keys, ["a", "b"])
        })
    };
    try_join_all((0..WORKERS).map(update_pair)).await.unwrap();
    for (key, runs) in [("single", single_runs), ("b", runs.into_inner())] {
        assert_eq!(stored_number(&client, key).await, WORKERS);
        // Without a backoff, there are about 25 runs per worker.
        assert!(runs <= 14 * WORKERS, "{runs} runs for {key}");
    }
}

#[tokio::test]
async fn losers_of_try_lock_never_join_the_queue() {
    let cluster = Cluster::start(Kind::Dipper, 1, &[]);
    let client = connect(&cluster.endpoints()).await;
    let before = client.get("any").await.unwrap().revision();
    let guards = try_join_all((0..50).map(|_| client.try_lock("job"))).await.unwrap();
    assert_eq!(guards.iter().flatten().count(), 1);
    assert_eq!(client.get("any").await.unwrap().revision(), before + 1);
    assert_eq!(client.lease_list().await.unwrap().leases.len(), 1);

    let grants = calls(&cluster, 0, "LeaseGrant");
    assert!(client.try_lock("job").await.unwrap().is_none());
    assert_eq!(calls(&cluster, 0, "LeaseGrant"), grants, "polling writes nothing");
}
