//! Tests the client's results and retry policy against Dipper, a real etcd and mock servers.

use std::{
    io::{Read, Write},
    net::TcpListener,
    thread,
    time::{Duration, Instant},
};

use dipper_client::{
    Client, Code, Compare, ConnectOptions, Error, KeepAliveState, ServerError, Writes,
    etcdserverpb::{
        LeaseTimeToLiveRequest,
        range_request::{SortOrder, SortTarget},
        response_op::Response,
    },
};
use testkit::{Cluster, Kind, ports::Port};
use tokio::time::timeout;

const LEADER_TIMEOUT: Duration = Duration::from_secs(30);

/// Starts a cluster for a test that runs against Dipper or etcd.
fn start(kind: &Kind, members: usize) -> Cluster {
    let flags = ["--unsafe-no-fsync=true", "--max-request-bytes=3000000"];
    Cluster::start(kind.clone(), members, &flags)
}

async fn connect(cluster: &Cluster) -> Client {
    let client = Client::connect(cluster.addresses(), ConnectOptions::default());
    client.await.unwrap()
}

#[tokio::test]
async fn put_get_delete_and_pagination_return_expected_keys() {
    check_pages(&Kind::Dipper).await;
}

#[tokio::test]
#[ignore = "make test-compat: needs etcd"]
async fn put_get_delete_and_pagination_return_expected_keys_on_etcd() {
    check_pages(&Kind::etcd()).await;
}

async fn check_pages(kind: &Kind) {
    let cluster = start(kind, 1);
    let client = connect(&cluster).await;
    for number in 0..25 {
        client
            .put(format!("k{number:02}"), format!("v{number}"))
            .send()
            .await
            .unwrap();
    }
    let replaced = client.put("k00", "new").prev_kv().send().await.unwrap();
    assert_eq!(replaced.prev_kv.unwrap().value, "v0");

    let mut pages = client.get("k").prefix().pages(10);
    let first = pages.next().await.unwrap().unwrap();
    assert_eq!((first.kvs.len(), first.count), (10, 25));
    // Later pages are read at the first page's revision, so they do not see this delete.
    let deleted = client.delete("k2").prefix().prev_kv().send().await.unwrap();
    assert_eq!((deleted.deleted, deleted.prev_kvs.len()), (5, 5));
    let mut seen = first.kvs.len();
    while let Some(page) = pages.next().await {
        seen += page.unwrap().kvs.len();
    }
    assert_eq!(seen, 25);

    let compacted_at = client.get("k").send().await.unwrap().header.unwrap().revision;
    client.compact(compacted_at).await.unwrap();
    let error = client.get("k").revision(1).send().await.unwrap_err();
    assert_eq!(error.row(), Some(&ServerError::Compacted));
    assert_eq!(
        client.put("", "").send().await.unwrap_err().row(),
        Some(&ServerError::EmptyKey)
    );
}

#[tokio::test]
async fn pages_are_sorted_by_key_in_either_direction_and_refuse_other_targets() {
    let cluster = start(&Kind::Dipper, 1);
    let root = connect(&cluster).await;
    for client in [root.clone(), root.namespace("z/")] {
        for key in ["e", "a", "d", "b", "c"] {
            client.put(key, "").await.unwrap();
        }
        let all = || client.get("").from_key();
        for (order, expected) in [
            (SortOrder::Ascend, ["ab", "cd", "e"]),
            (SortOrder::Descend, ["ed", "cb", "a"]),
        ] {
            let mut pages = all().sort(SortTarget::Key, order).pages(2);
            for keys in expected {
                let page = pages.next().await.unwrap().unwrap();
                let found: Vec<u8> = page.kvs.iter().flat_map(|kv| kv.key.to_vec()).collect();
                assert_eq!(found, keys.as_bytes());
            }
            assert!(pages.next().await.is_none());
        }
        for order in [SortOrder::None, SortOrder::Ascend, SortOrder::Descend] {
            let mut pages = all().sort(SortTarget::Create, order).pages(2);
            let error = pages.next().await.unwrap().unwrap_err();
            assert!(
                matches!(
                    error,
                    Error::Server {
                        code: Code::InvalidArgument,
                        ..
                    }
                ),
                "{error}"
            );
            assert!(pages.next().await.is_none());
        }
    }
}

#[tokio::test]
async fn awaiting_a_builder_sends_the_request() {
    check_awaited_builders(&Kind::Dipper).await;
}

#[tokio::test]
#[ignore = "make test-compat: needs etcd"]
async fn awaiting_a_builder_sends_the_request_on_etcd() {
    check_awaited_builders(&Kind::etcd()).await;
}

async fn check_awaited_builders(kind: &Kind) {
    let cluster = start(kind, 1);
    let dead = Port::reserve();
    let builder = Client::builder()
        .endpoints([dead.address()])
        .endpoints(cluster.addresses());
    let client = builder.options(ConnectOptions::default()).connect().await.unwrap();
    assert_eq!(client.endpoints().count(), 2);
    let mut watcher = client.watch("k").await.unwrap();
    client.put("k", "1").await.unwrap();
    assert_eq!(client.get("k").await.unwrap().kvs[0].value, "1");
    let batch = watcher.next().await.unwrap().unwrap();
    assert_eq!(batch.events[0].kv.as_ref().unwrap().value, "1");
    let txn = client.txn().when(Compare::value("k").equal("1")).then_put("k", "2");
    assert!(txn.await.unwrap().succeeded);
    let deleted = tokio::spawn(async move { client.delete("k").prev_kv().await })
        .await
        .unwrap();
    assert_eq!(deleted.unwrap().prev_kvs[0].value, "2");
}

#[tokio::test]
async fn unread_watch_blocks_nothing_and_loses_no_events() {
    check_unread_watch(&Kind::Dipper).await;
}

#[tokio::test]
#[ignore = "make test-compat: needs etcd"]
async fn unread_watch_blocks_nothing_and_loses_no_events_on_etcd() {
    check_unread_watch(&Kind::etcd()).await;
}

/// Checks that an unread watch blocks no other call and loses no events. The 48 values of up to 1 MB exercise a real
/// server's flow control and history.
async fn check_unread_watch(kind: &Kind) {
    let cluster = start(kind, 1);
    let client = connect(&cluster).await;
    let mut unread = Vec::new();
    for _ in 0..5 {
        unread.push(client.watch("w").await.unwrap());
    }
    let mut read = client.watch("w").await.unwrap();
    let first = read.next_revision();
    let mut values = Vec::new();
    for number in 0..48 {
        let value = format!("{number}").repeat(500_000);
        let put = client.put("w", value.clone()).await.unwrap();
        assert_eq!(client.get("w").await.unwrap().kvs[0].value, value);
        let batch = read.next().await.unwrap().unwrap();
        assert_eq!(batch.events[0].kv.as_ref().unwrap().value, value);
        assert_eq!(put.header.unwrap().revision, first + number);
        values.push(value);
    }
    for mut watcher in unread {
        let mut seen = Vec::new();
        while watcher.next_revision() < first + 48 {
            seen.extend(watcher.next().await.unwrap().unwrap().events);
        }
        let seen = seen.iter().map(|event| event.kv.as_ref().unwrap().value.as_ref());
        assert!(seen.eq(values.iter().map(String::as_bytes)));
    }
}

#[tokio::test]
async fn concurrent_puts_succeed_with_streams_enabled() {
    check_streams_option(&Kind::Dipper).await;
}

#[tokio::test]
#[ignore = "make test-compat: needs etcd"]
async fn streams_option_falls_back_to_unary_calls_on_etcd() {
    check_streams_option(&Kind::etcd()).await;
}

async fn check_streams_option(kind: &Kind) {
    let cluster = start(kind, 1);
    let options = ConnectOptions {
        streams: true,
        ..ConnectOptions::default()
    };
    let client = Client::connect(cluster.addresses(), options).await.unwrap();
    let puts = (0..50).map(|number| client.put(format!("k{number}"), "v").send());
    for put in futures_util::future::join_all(puts).await {
        put.unwrap();
    }
    let found = client.get("k").prefix().count_only().send().await.unwrap();
    assert_eq!(found.count, 50);
}

#[tokio::test]
async fn transaction_runs_only_the_branch_its_conditions_select() {
    check_transactions(&Kind::Dipper).await;
}

#[tokio::test]
#[ignore = "make test-compat: needs etcd"]
async fn transaction_runs_only_the_branch_its_conditions_select_on_etcd() {
    check_transactions(&Kind::etcd()).await;
}

async fn check_transactions(kind: &Kind) {
    let cluster = start(kind, 1);
    let client = connect(&cluster).await;
    let lock = || {
        client
            .txn()
            .when(Compare::version("lock").equal(0))
            .then_put("lock", "me")
            .or_else_get("lock")
    };
    assert!(lock().send().await.unwrap().succeeded);
    let lost = lock().send().await.unwrap();
    assert!(!lost.succeeded);
    let Some(Response::ResponseRange(range)) = &lost.responses[0].response else {
        panic!("not a range: {lost:?}")
    };
    assert_eq!(range.kvs[0].value, "me");
    let held = client
        .txn()
        .when(Compare::value("lock").equal("me"))
        .then_delete("lock")
        .send()
        .await
        .unwrap();
    assert!(held.succeeded);
}

#[tokio::test]
async fn watch_fails_over_without_gaps_or_duplicates() {
    check_watch_failover(&Kind::Dipper).await;
}

#[tokio::test]
#[ignore = "make test-compat: needs etcd"]
async fn watch_fails_over_without_gaps_or_duplicates_on_etcd() {
    check_watch_failover(&Kind::etcd()).await;
}

async fn check_watch_failover(kind: &Kind) {
    let mut cluster = start(kind, 3);
    let client = connect(&cluster).await;
    // The watch starts on the first endpoint. The first and second members are killed while it runs.
    let watched = Client::lazy(cluster.addresses(), ConnectOptions::default()).unwrap();
    let mut watcher = watched.watch("w").prefix().open().await.unwrap();
    let first = watcher.next_revision();
    let mut written = Vec::new();
    for round in 0..30 {
        if round == 10 || round == 20 {
            let victim = usize::from(round == 20);
            cluster.kill(victim);
        }
        if round == 15 {
            cluster.restart(0);
        }
        let value = format!("{round}");
        let start = Instant::now();
        let revision = loop {
            match client.put("w", value.clone()).send().await {
                Ok(done) => break Some(done.header.unwrap().revision),
                Err(error) if error.is_unknown_outcome() => break None,
                Err(error) => assert!(start.elapsed() < Duration::from_secs(20), "{error}"),
            }
        };
        written.push((value, revision));
    }
    let mut seen = Vec::new();
    let last = written.iter().filter_map(|(_, revision)| *revision).max().unwrap();
    while seen.last().is_none_or(|(_, revision)| *revision < last) {
        let batch = tokio::time::timeout(Duration::from_secs(20), watcher.next())
            .await
            .unwrap()
            .unwrap()
            .unwrap();
        for kv in batch.events.into_iter().filter_map(|event| event.kv) {
            seen.push((String::from_utf8(kv.value.to_vec()).unwrap(), kv.mod_revision));
        }
    }
    let revisions: Vec<_> = seen.iter().map(|(_, revision)| *revision).collect();
    let dense: Vec<_> = (first..=last).collect();
    assert_eq!(revisions, dense, "every revision once, in order");
    for (value, revision) in written {
        let count = seen.iter().filter(|(seen, _)| *seen == value).count();
        match revision {
            Some(revision) => assert!(seen.contains(&(value, revision))),
            None => assert!(count <= 1, "{value} appears {count} times"),
        }
    }
}

#[tokio::test]
async fn compacted_watch_reports_compact_revision() {
    check_compacted_watch(&Kind::Dipper).await;
}

#[tokio::test]
#[ignore = "make test-compat: needs etcd"]
async fn compacted_watch_reports_compact_revision_on_etcd() {
    check_compacted_watch(&Kind::etcd()).await;
}

async fn check_compacted_watch(kind: &Kind) {
    let cluster = start(kind, 1);
    let client = connect(&cluster).await;
    for value in ["1", "2", "3"] {
        client.put("k", value).send().await.unwrap();
    }
    client.compact(4).await.unwrap();
    let watcher = client.watch("k").start_revision(2).open().await;
    let error = match watcher {
        Ok(mut watcher) => watcher.next().await.unwrap().unwrap_err(),
        Err(error) => error,
    };
    assert_eq!(error, Error::Compacted { compact_revision: 4 });
    let mut watcher = client.watch("k").start_revision(4).prev_kv().open().await.unwrap();
    let batch = watcher.next().await.unwrap().unwrap();
    assert_eq!(batch.events[0].kv.as_ref().unwrap().value, "3");
    watcher.request_progress();
    let progress = watcher.next().await.unwrap().unwrap();
    assert!(progress.events.is_empty());
    assert_eq!(watcher.next_revision(), progress.header.revision + 1);
}

#[tokio::test]
async fn watch_fragments_are_reassembled() {
    check_watch_fragments(&Kind::Dipper).await;
}

#[tokio::test]
#[ignore = "make test-compat: needs etcd"]
async fn watch_fragments_are_reassembled_on_etcd() {
    check_watch_fragments(&Kind::etcd()).await;
}

async fn check_watch_fragments(kind: &Kind) {
    let cluster = start(kind, 1);
    let client = connect(&cluster).await;
    let start = client.get("x").send().await.unwrap().header.unwrap().revision + 1;
    let value = vec![7_u8; 500_000];
    // The events of each revision together exceed etcd's message size limit.
    let mut watcher = client
        .watch("big")
        .prefix()
        .start_revision(start)
        .prev_kv()
        .open()
        .await
        .unwrap();
    for round in 0..2 {
        let txn = (0..5).fold(client.txn(), |txn, key| {
            txn.then_put(format!("big{key}"), value.clone())
        });
        let revision = txn.send().await.unwrap().header.unwrap().revision;
        let batch = watcher.next().await.unwrap().unwrap();
        assert_eq!(batch.events.len(), 5, "round {round}");
        assert!(
            batch
                .events
                .iter()
                .all(|event| event.kv.as_ref().unwrap().mod_revision == revision)
        );
    }
}

#[tokio::test]
async fn keep_alive_renews_lease_until_revoked() {
    check_keep_alive(&Kind::Dipper).await;
}

#[tokio::test]
#[ignore = "make test-compat: needs etcd"]
async fn keep_alive_renews_lease_until_revoked_on_etcd() {
    check_keep_alive(&Kind::etcd()).await;
}

async fn check_keep_alive(kind: &Kind) {
    let cluster = start(kind, 1);
    let client = connect(&cluster).await;
    let lease = client.lease_grant(5).await.unwrap();
    client.put("held", "x").lease(lease.id).send().await.unwrap();
    let mut keep_alive = client.lease_keep_alive(lease.id);
    let end = Instant::now() + Duration::from_secs(10);
    while Instant::now() < end {
        let state = keep_alive.changed().await.unwrap();
        assert!(matches!(state, KeepAliveState::Alive(_)), "{state:?}");
    }
    let left = client
        .lease_time_to_live(LeaseTimeToLiveRequest {
            id: lease.id,
            keys: true,
        })
        .await
        .unwrap();
    assert!(left.ttl > 0);
    assert_eq!(left.keys, ["held"]);
    assert_eq!(client.lease_list().await.unwrap().leases.len(), 1);

    client.lease_revoke(lease.id).await.unwrap();
    let lost = loop {
        match keep_alive.changed().await.unwrap() {
            KeepAliveState::Lost(error) => break error,
            other => assert!(matches!(other, KeepAliveState::Alive(_))),
        }
    };
    assert_eq!(lost.row(), Some(&ServerError::LeaseNotFound));
    keep_alive.close().await;
    assert_eq!(client.get("held").send().await.unwrap().count, 0);
    let error = client.lease_keep_alive_once(lease.id).await.unwrap_err();
    assert_eq!(error.row(), Some(&ServerError::LeaseNotFound));
}

#[tokio::test]
async fn dead_first_endpoint_is_skipped() {
    check_dead_endpoint(&Kind::Dipper).await;
}

#[tokio::test]
#[ignore = "make test-compat: needs etcd"]
async fn dead_first_endpoint_is_skipped_on_etcd() {
    check_dead_endpoint(&Kind::etcd()).await;
}

async fn check_dead_endpoint(kind: &Kind) {
    let cluster = start(kind, 1);
    let dead = Port::reserve();
    let endpoints = [dead.address(), cluster.address(0).to_owned()];
    for writes in [Writes::ToEndpoints, Writes::ToLeader] {
        let options = ConnectOptions {
            writes,
            ..Default::default()
        };
        let client = Client::lazy(&endpoints, options).unwrap();
        client.put("a", "1").send().await.unwrap();
        assert_eq!(client.get("a").send().await.unwrap().kvs[0].value, "1");
    }
}

/// A client configured with only a follower discovers the leader, and keeps writing when that follower hangs.
#[tokio::test]
#[ignore = "make test-compat: needs etcd"]
async fn writes_reach_a_leader_outside_the_endpoint_list() {
    let cluster = start(&Kind::etcd(), 3);
    let follower = (cluster.await_leader(LEADER_TIMEOUT) + 1) % 3;
    let endpoint = cluster.address(follower).to_owned();
    let follows = Client::connect([&endpoint], ConnectOptions::default()).await.unwrap();
    let options = ConnectOptions {
        writes: Writes::ToEndpoints,
        ..Default::default()
    };
    let stays = Client::connect([&endpoint], options).await.unwrap();
    follows.put("a", "1").send().await.unwrap();
    stays.put("a", "2").send().await.unwrap();
    cluster.pause(follower);
    let followed = follows.put("a", "3").send().await;
    let stays = stays.with_deadline(Duration::from_millis(500));
    let stayed = stays.put("a", "4").send().await;
    cluster.resume(follower);
    followed.unwrap();
    assert!(stayed.unwrap_err().is_unknown_outcome());
}

#[tokio::test]
#[ignore = "make test-faults, alone: asserts latency, and needs etcd"]
async fn read_is_hedged_when_a_member_hangs() {
    let cluster = start(&Kind::etcd(), 3);
    let client = Client::lazy(cluster.addresses(), ConnectOptions::default()).unwrap();
    let leader = cluster.await_leader(LEADER_TIMEOUT);
    let follower = (0..3).find(|at| *at != leader).unwrap();
    // The follower is tried first. It will be paused, which leaves its connection open.
    let mut endpoints = cluster.addresses();
    endpoints.swap(0, follower);
    let hanging = Client::lazy(&endpoints, ConnectOptions::default()).unwrap();
    hanging.get("a").send().await.unwrap();
    client.put("a", "1").send().await.unwrap();
    cluster.pause(follower);
    let start = Instant::now();
    let response = hanging.get("a").send().await;
    let took = start.elapsed();
    cluster.resume(follower);
    assert_eq!(response.unwrap().count, 1);
    assert!(
        took >= Duration::from_millis(100) && took < Duration::from_secs(2),
        "{took:?}"
    );
}

#[tokio::test]
async fn writes_resume_after_leader_failure() {
    check_leader_failure(&Kind::Dipper).await;
}

#[tokio::test]
#[ignore = "make test-compat: needs etcd"]
async fn writes_resume_after_leader_failure_on_etcd() {
    check_leader_failure(&Kind::etcd()).await;
}

async fn check_leader_failure(kind: &Kind) {
    let mut cluster = start(kind, 3);
    let client = connect(&cluster).await;
    client.put("a", "0").send().await.unwrap();
    let leader = cluster.await_leader(LEADER_TIMEOUT);
    cluster.kill(leader);
    let start = Instant::now();
    loop {
        match client.put("a", "1").send().await {
            Ok(_) => break,
            Err(error) => assert!(start.elapsed() < Duration::from_secs(20), "{error}"),
        }
    }
    assert_eq!(client.get("a").send().await.unwrap().kvs[0].value, "1");
}

/// A lock waiter is stored as a key, so it survives the failure of the member that created and watched it.
#[tokio::test]
#[ignore = "make test-compat: needs etcd"]
async fn lock_waiter_survives_member_failure() {
    let mut cluster = start(&Kind::etcd(), 3);
    let client = connect(&cluster).await;
    let mut first = client.queue("name", "", 30).await.unwrap();
    first.wait().await.unwrap();
    let mut second = client.queue("name", "", 30).await.unwrap();
    let mut third = client.queue("name", "", 30).await.unwrap();
    let key = second.key().clone();
    let second = tokio::spawn(async move { second.wait().await.map(|()| second) });
    let third = tokio::spawn(async move { third.wait().await.map(|()| third) });
    let leader = cluster.await_leader(LEADER_TIMEOUT);
    cluster.kill(leader);
    let held = first.revision();
    let soon = Duration::from_secs(20);
    timeout(soon, first.leave()).await.unwrap().unwrap();
    let second = timeout(soon, second).await.unwrap().unwrap().unwrap();
    assert_eq!(second.key(), &key, "the waiter should keep its key");
    assert!(held < second.revision() && !third.is_finished());
    drop(second);
    third.abort();
}

/// Returns the HTTP/2 frame that acknowledges the client's initial ping, or `None` if the received bytes in `seen` do
/// not contain that ping yet.
fn pong(seen: &[u8]) -> Option<Vec<u8>> {
    let ping = [0, 0, 8, 6, 0, 0, 0, 0, 0];
    let at = seen.windows(ping.len()).position(|window| window == ping)?;
    let payload = seen.get(at + 9..at + 17)?;
    Some([&[0, 0, 8, 6, 1, 0, 0, 0, 0], payload].concat())
}

/// Starts a server that reads one request per connection and then disconnects. Returns its address and a channel that
/// gets one message per connection, so that tests can count retries.
fn server_that_hangs_up() -> (String, std::sync::mpsc::Receiver<usize>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = listener.local_addr().unwrap().to_string();
    let (requests, seen) = std::sync::mpsc::sync_channel(8);
    thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            // Send an empty SETTINGS frame, then read until the request has arrived.
            stream.write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0]).unwrap();
            let (mut bytes, mut has_acked) = (Vec::new(), false);
            let mut buffer = [0; 4096];
            while !bytes.windows(3).any(|window| window == b"key") {
                match stream.read(&mut buffer) {
                    Ok(0) | Err(_) => break,
                    Ok(count) => bytes.extend_from_slice(&buffer[..count]),
                }
                if let Some(response) = pong(&bytes).filter(|_| !has_acked) {
                    stream.write_all(&response).unwrap();
                    has_acked = true;
                }
            }
            if requests.send(bytes.len()).is_err() {
                return;
            }
        }
    });
    (endpoint, seen)
}

#[tokio::test]
async fn write_is_not_retried_after_connection_loss() {
    let (endpoint, seen) = server_that_hangs_up();
    let options = ConnectOptions {
        writes: Writes::ToEndpoints,
        ..Default::default()
    };
    let client = Client::lazy([&endpoint], options).unwrap();
    let error = client.put("key", "value").send().await.unwrap_err();
    assert!(error.is_unknown_outcome(), "{error:?}");
    assert!(seen.recv_timeout(Duration::from_secs(20)).is_ok());
    assert!(
        seen.recv_timeout(Duration::from_millis(300)).is_err(),
        "the write was sent twice"
    );

    let short = client.with_deadline(Duration::from_secs(2));
    let error = short.get("key").send().await.unwrap_err();
    assert!(!error.is_unknown_outcome(), "{error:?}");
    assert!(seen.try_iter().count() > 1, "the read should be retried");
}

#[tokio::test]
async fn connection_errors_name_the_endpoints() {
    let dead = [Port::reserve(), Port::reserve()];
    let [first, second] = dead.each_ref().map(Port::address);
    let client = Client::lazy([&first, &second], ConnectOptions::default()).unwrap();
    let client = client.with_deadline(Duration::from_millis(100));
    let Some(KeepAliveState::Lost(lost)) = client.lease_keep_alive(1).changed().await else {
        panic!("no server can have renewed the lease")
    };
    let read = client.get("k").await.unwrap_err();
    for error in [read, client.watch("k").await.unwrap_err(), lost] {
        let text = error.to_string();
        assert!(text.ends_with(&format!(" (endpoints {first}, {second})")), "{text}");
    }
    // A write that times out during an attempt names only that attempt's endpoint.
    let text = client.put("k", "v").await.unwrap_err().to_string();
    assert!(text.contains(&first) || text.contains(&second), "{text}");
}

#[tokio::test]
async fn write_outcome_is_unknown_only_if_it_was_sent() {
    let options = ConnectOptions {
        call_deadline: Duration::from_millis(300),
        writes: Writes::ToEndpoints,
        ..Default::default()
    };
    let dead = Port::reserve();
    let client = Client::lazy([dead.address()], options.clone()).unwrap();
    let error = client.put("a", "1").send().await.unwrap_err();
    assert!(matches!(error, Error::Unavailable { .. }), "{error:?}");

    // The kernel completes the TCP handshake, but the listener never accepts, so no request is sent.
    let absent = TcpListener::bind("127.0.0.1:0").unwrap();
    let client = Client::lazy([absent.local_addr().unwrap().to_string()], options.clone()).unwrap();
    let error = client.put("a", "1").send().await.unwrap_err();
    assert!(matches!(error, Error::Timeout { .. }), "{error:?}");

    // This server acknowledges pings but never responds to a request.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let client = Client::lazy([silent.local_addr().unwrap().to_string()], options).unwrap();
    thread::spawn(move || {
        let (mut stream, _) = silent.accept().unwrap();
        let (mut seen, mut buffer) = (Vec::new(), [0; 4096]);
        stream.write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0]).unwrap();
        while let Ok(count @ 1..) = stream.read(&mut buffer) {
            seen.extend_from_slice(&buffer[..count]);
            if let Some(response) = pong(&seen) {
                stream.write_all(&response).unwrap();
                seen.clear();
            }
        }
    });
    // The handshake must complete before the deadline, even on a busy machine.
    let with_long_deadline = client.with_deadline(Duration::from_secs(2));
    let error = with_long_deadline.put("a", "1").send().await.unwrap_err();
    assert!(error.is_unknown_outcome(), "{error:?}");
    let error = client.get("a").send().await.unwrap_err();
    assert!(matches!(error, Error::Timeout { .. }), "{error:?}");
}
