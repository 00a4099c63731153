//! `Client::lock` against a real Dipper.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, Ordering},
    },
    task::Poll,
    time::Duration,
};

use dipper_client::{Client, LockGuard, ServerError};
use testkit::{Cluster, Kind};
use tokio::{runtime::Runtime, task::JoinHandle, time::timeout};

use crate::local_server::{LONG_TTL_SECONDS, await_key_count, connect, finish, start};

async fn lock(client: &Client) -> LockGuard {
    finish(client.lock("job").ttl(LONG_TTL_SECONDS)).await.unwrap()
}

/// Starts a second contender for the held lock, and waits until it is queued.
async fn spawn_waiter(client: &Client) -> JoinHandle<LockGuard> {
    let contender = client.clone();
    let waiter = tokio::spawn(async move { contender.lock("job").ttl(LONG_TTL_SECONDS).await.unwrap() });
    await_key_count(client, "job/", 2).await;
    waiter
}

/// Attempts a write that is conditional on `guard` holding the lock, and returns whether the write was applied.
async fn can_write(client: &Client, guard: &LockGuard) -> bool {
    let write = client.txn().when(guard.is_owner()).then_put("result", "done");
    write.await.unwrap().succeeded
}

#[tokio::test]
async fn lock_admits_one_holder_at_a_time() {
    let (server, client) = start().await;
    client.put("counter", vec![0]).await.unwrap();
    let shared = Arc::new((AtomicBool::new(false), AtomicI64::new(0)));
    let mut tasks = Vec::new();
    for _ in 0..4 {
        let (client, shared) = (connect(server.endpoint()).await, Arc::clone(&shared));
        tasks.push(tokio::spawn(async move {
            let (is_held, last_token) = &*shared;
            for _ in 0..5 {
                let guard = lock(&client).await;
                assert!(!is_held.swap(true, Ordering::SeqCst), "two holders");
                assert!(last_token.swap(guard.fencing_token(), Ordering::SeqCst) < guard.fencing_token());
                let count = client.get("counter").await.unwrap().kvs[0].value[0];
                client.put("counter", vec![count + 1]).await.unwrap();
                is_held.store(false, Ordering::SeqCst);
                guard.unlock().await.unwrap();
            }
        }));
    }
    for task in tasks {
        task.await.unwrap();
    }
    assert_eq!(client.get("counter").await.unwrap().kvs[0].value[0], 20);
    assert!(client.get("job/").prefix().await.unwrap().kvs.is_empty());
    assert!(client.lease_list().await.unwrap().leases.is_empty());
}

#[tokio::test]
async fn lock_waits_for_a_lock_taken_with_client_queue_and_uses_etcd_key_format() {
    let (_server, client) = start().await;
    let mut place = client.queue("job", "", LONG_TTL_SECONDS).await.unwrap();
    finish(place.wait()).await.unwrap();
    let mut waiter = spawn_waiter(&client).await;
    assert!(timeout(Duration::from_millis(300), &mut waiter).await.is_err());
    place.leave().await.unwrap();

    let guard = finish(waiter).await.unwrap();
    assert_eq!(*guard.key(), format!("job/{:x}", guard.lease_id()));
    let stored = client.get(guard.key().clone()).await.unwrap();
    assert_eq!(stored.kvs[0].lease, guard.lease_id());
}

#[tokio::test]
async fn dropping_guard_releases_lock() {
    let (_server, client) = start().await;
    let first = lock(&client).await;
    let waiter = spawn_waiter(&client).await;
    drop(first);
    let second = finish(waiter).await.unwrap();

    // A thread outside the runtime can drop the guard too.
    std::thread::spawn(move || drop(second)).join().unwrap();
    await_key_count(&client, "job/", 0).await;
}

#[tokio::test]
async fn cancelled_lock_leaves_no_waiter() {
    let (_server, client) = start().await;
    let guard = lock(&client).await;
    spawn_waiter(&client).await.abort();
    await_key_count(&client, "job/", 1).await;

    // Cancel the lock future after 1 to 10 polls, to hit each await: the lease grant, the key's creation and the wait.
    for polls in 1..=10 {
        let mut attempt = client.lock("job").ttl(LONG_TTL_SECONDS).into_future();
        let mut polls_left = polls;
        let poll = std::future::poll_fn(|cx| {
            assert!(attempt.as_mut().poll(cx).is_pending(), "the lock is held");
            polls_left -= 1;
            if polls_left == 0 {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        });
        // Stop after a timeout, because a future that is waiting for the holder is not woken again and may never reach
        // `polls` polls.
        let _ = timeout(Duration::from_millis(200), poll).await;
    }
    assert!(can_write(&client, &guard).await);
    guard.unlock().await.unwrap();
    lock(&client).await.unlock().await.unwrap();
    await_key_count(&client, "job/", 0).await;
}

#[tokio::test]
async fn revoking_lease_releases_lock_and_rejects_guarded_writes() {
    let (_server, client) = start().await;
    let first = lock(&client).await;
    assert!(can_write(&client, &first).await);
    client.lease_revoke(first.lease_id()).await.unwrap();
    assert_eq!(finish(first.lost()).await.row(), Some(&ServerError::LeaseNotFound));

    let second = lock(&client).await;
    assert!(second.fencing_token() > first.fencing_token());
    assert!(!can_write(&client, &first).await);
    first.unlock().await.unwrap();
    assert!(can_write(&client, &second).await);
}

#[tokio::test]
async fn lock_is_lost_when_its_key_is_deleted() {
    let (_server, client) = start().await;
    let guard = lock(&client).await;
    let mut lost = pin!(guard.lost());
    assert!(timeout(Duration::from_millis(300), &mut lost).await.is_err());
    client.delete(guard.key().clone()).await.unwrap();
    assert_eq!(finish(lost).await.row(), Some(&ServerError::LeaseNotFound));
    assert!(!can_write(&client, &guard).await);
}

#[test]
fn lock_is_lost_when_cluster_is_unreachable() {
    let mut cluster = Cluster::start(Kind::Dipper, 1, &[]);
    let runtime = Runtime::new().unwrap();
    let client = runtime.block_on(connect(&cluster.endpoints()));
    let guard = runtime.block_on(finish(client.lock("job"))).unwrap();
    cluster.kill(0);
    let error = runtime.block_on(finish(guard.lost()));
    assert_ne!(error.row(), Some(&ServerError::LeaseNotFound));

    // Dropping a guard after its runtime has shut down must not panic.
    drop(runtime);
    drop(guard);
}

#[test]
fn lock_survives_leader_failover() {
    let mut cluster = Cluster::start(Kind::Dipper, 3, &[]);
    let runtime = Runtime::new().unwrap();
    let client = runtime.block_on(connect(&cluster.endpoints()));
    let guard = runtime.block_on(finish(client.lock("job").ttl(10))).unwrap();
    let waiter = runtime.block_on(spawn_waiter(&client));

    cluster.kill(cluster.await_leader(Duration::from_mins(1)));
    cluster.await_leader(Duration::from_mins(1));

    runtime.block_on(async {
        // Wait longer than the TTL, so that the lock survives only if the lease is renewed through the new leader.
        let lost = timeout(Duration::from_secs(15), guard.lost()).await;
        assert!(lost.is_err(), "{lost:?}");
        assert!(!waiter.is_finished());
        assert!(can_write(&client, &guard).await);

        let token = guard.fencing_token();
        guard.unlock().await.unwrap();
        let next = finish(waiter).await.unwrap();
        assert!(next.fencing_token() > token);
        next.unlock().await.unwrap();
    });
}
