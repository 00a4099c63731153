//! Tests members that stop responding without closing their connections, and members that only seem to.

use std::time::{Duration, Instant};

use dipper_client::{Client, ConnectOptions, KeepAliveState, Watcher, Writes};
use testkit::{ports::Port, proxy::Proxy};
use tokio::time::{sleep, timeout};

use crate::{
    auto_sync::{options, wait_for},
    routing::{STABLE, reader, writer},
    sites::Sites,
};

const TIMEOUT: Duration = Duration::from_mins(1);

/// Returns options whose timeouts outlast a test, so that only the detection of silence can end a call.
fn patient(streams: bool) -> ConnectOptions {
    ConnectOptions {
        call_deadline: Duration::from_hours(1),
        keepalive_timeout: Duration::from_hours(1),
        streams,
        ..options()
    }
}

/// Returns a client that writes to the leader, which is the first of `members`.
async fn connect(sites: &Sites, members: &[usize], options: ConnectOptions) -> Client {
    let client = Client::connect(sites.urls(members), options).await.unwrap();
    wait_for("writes to reach the leader", async || {
        writer(&client).await == client.status().await.unwrap().leader
    })
    .await;
    client
}

/// Makes `zone` silent towards clients and peers.
fn lose(sites: &Sites, zone: &[usize]) {
    for &i in zone {
        sites.links[i].set_cut(true);
        sites.cluster.pause(i);
    }
}

fn restore(sites: &Sites, zone: &[usize]) {
    for &i in zone {
        sites.cluster.resume(i);
        sites.links[i].set_cut(false);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_and_streams_leave_a_zone_that_drops_all_packets() {
    let sites = Sites::start(5, &[]);
    for streams in [false, true] {
        let members: [usize; 5] = sites.leader_first();
        let client = connect(&sites, &members, patient(streams)).await;
        let client = client.namespace(format!("{streams}/"));
        let mut watcher = client.watch("after").await.unwrap();
        let mut keep_alive = client.lease_keep_alive(client.lease_grant(15).await.unwrap().id);
        keep_alive.changed().await.unwrap();
        lose(&sites, &members[..2]);
        let calls = async { tokio::join!(client.put("doubt", ""), client.get("k")) };
        let (in_doubt, read) = timeout(TIMEOUT, calls).await.expect("the calls should end");
        read.unwrap();
        // The write succeeds only if an election on a loaded machine had moved the leader before.
        assert!(
            in_doubt
                .as_ref()
                .err()
                .is_none_or(dipper_client::Error::is_unknown_outcome)
        );
        timeout(TIMEOUT, client.put("after", "")).await.unwrap().unwrap();
        let batch = timeout(TIMEOUT, watcher.next()).await.unwrap();
        assert_eq!(batch.unwrap().unwrap().events.len(), 1);
        for _ in 0..2 {
            let state = keep_alive.changed().await;
            assert!(matches!(state, Some(KeepAliveState::Alive(_))), "{state:?}");
        }
        let stored = client.get("doubt").await.unwrap().count;
        assert_eq!(stored, i64::from(in_doubt.is_ok()), "the write was sent again");
        restore(&sites, &members[..2]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn write_outlasts_a_silence_that_causes_no_election() {
    let sites = Sites::start(3, STABLE);
    let members: [usize; 3] = sites.leader_first();
    let client = connect(&sites, &members, patient(false)).await;
    let (link, leader_id) = (&sites.links[members[0]], sites.id(members[0]).await);
    link.set_cut(true);
    let (stalled, ()) = tokio::join!(client.put("stalled", ""), async {
        // New writes go through a follower once the client has noticed the silence.
        wait_for("a write through a follower", async || {
            timeout(Duration::from_secs(1), writer(&client)).await.is_ok()
        })
        .await;
        link.set_cut(false);
    });
    assert_eq!(stalled.unwrap().header.unwrap().member_id, leader_id);
    wait_for("writes to return", async || writer(&client).await == leader_id).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_request_and_response_on_a_slow_link_outlast_a_leader_change() {
    let sites = Sites::start(3, STABLE);
    let value = vec![7; 600_000];
    for upload in [value.clone(), Vec::new()] {
        let members: [usize; 3] = sites.leader_first();
        let client = connect(&sites, &members, patient(false)).await;
        sites.links[members[0]].limit_connection_rate(200_000);
        // The first round sends the large value, and the second receives it.
        let (response, ()) = tokio::join!(client.put("large", upload.clone()).prev_kv(), async {
            let successor = sites.id(members[1]).await;
            sleep(Duration::from_millis(50)).await;
            sites.direct(members[0]).move_leader(successor).await.unwrap();
        });
        assert_eq!(response.unwrap().prev_kv.is_some(), upload.is_empty());
        sites.links[members[0]].limit_connection_rate(0);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-faults, alone: asserts latency"]
async fn writes_resume_within_a_second_of_losing_the_leaders_zone() {
    let sites = Sites::start(5, &[]);
    let mut outages = Vec::new();
    for _ in 0..9 {
        let members: [usize; 5] = sites.leader_first();
        let client = connect(&sites, &members, ConnectOptions::default()).await;
        lose(&sites, &members[..2]);
        let began = Instant::now();
        tokio::join!(reader(&client), async {
            while let Err(error) = client.put("k", "v").await {
                assert!(error.is_unknown_outcome() && began.elapsed() < TIMEOUT, "{error}");
            }
            outages.push(began.elapsed());
        });
        restore(&sites, &members[..2]);
        for i in members {
            reader(&sites.direct(i)).await;
        }
    }
    outages.sort();
    println!("time without writes: {outages:?}");
    assert!(outages[4] < Duration::from_secs(1) && outages[8] < Duration::from_secs(2));
}

/// Returns a client of `endpoints`, and its watch on the first of them.
async fn watch_only(endpoints: Vec<String>) -> (Client, Watcher) {
    let options = ConnectOptions {
        writes: Writes::ToEndpoints,
        ..patient(false)
    };
    let client = Client::lazy(endpoints, options).unwrap();
    let watcher = client.watch("watched").await.unwrap();
    (client, watcher)
}

/// Writes through the `leader`, and returns the ID of the member that delivers the event.
async fn member_of(watcher: &mut Watcher, sites: &Sites, leader: usize) -> u64 {
    sites.direct(leader).put("watched", "").await.unwrap();
    let batch = timeout(TIMEOUT, watcher.next()).await.expect("the watch should move");
    let batch = batch.unwrap().unwrap();
    assert_eq!(batch.events.len(), 1);
    batch.header.member_id
}

/// Freezes the follower of a client that only watches. Returns how long the watch is silent, first with a list of
/// endpoints and then behind a load balancer.
async fn silences_of_watches_on_a_frozen_member() -> Vec<Duration> {
    let sites = Sites::start(3, STABLE);
    let [leader, frozen, other] = sites.leader_first();
    let targets = [frozen, other, other, other].map(|i| sites.cluster.address(i));
    let balancer = Proxy::listen(Port::reserve(), &targets);
    let mut silences = Vec::new();
    for endpoints in [sites.urls(&[frozen, other, leader]), vec![balancer.url()]] {
        let frozen_id = sites.id(frozen).await;
        let (_client, mut watcher) = watch_only(endpoints).await;
        assert_eq!(member_of(&mut watcher, &sites, leader).await, frozen_id);
        sites.cluster.pause(frozen);
        let began = Instant::now();
        while member_of(&mut watcher, &sites, leader).await == frozen_id {
            assert!(began.elapsed() < TIMEOUT, "the member does not freeze");
        }
        silences.push(began.elapsed());
        sites.cluster.resume(frozen);
        reader(&sites.direct(frozen)).await;
    }
    silences
}

#[tokio::test(flavor = "multi_thread")]
async fn quiet_watch_leaves_a_frozen_member() {
    silences_of_watches_on_a_frozen_member().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-faults, alone: asserts latency"]
async fn quiet_watch_leaves_a_frozen_member_within_3_seconds() {
    let silences = silences_of_watches_on_a_frozen_member().await;
    println!("time without events: {silences:?}");
    assert!(silences.iter().all(|silence| *silence < Duration::from_secs(3)));
}

#[tokio::test(flavor = "multi_thread")]
async fn quiet_watch_stays_on_a_slow_link_and_while_all_members_are_silent() {
    let sites = Sites::start(3, STABLE);
    let [leader, far, other] = sites.leader_first();
    let far_id = sites.id(far).await;
    sites.links[far].set_round_trip_ms(600);
    let (_client, mut watcher) = watch_only(sites.urls(&[far, other, leader])).await;
    sleep(Duration::from_secs(4)).await;
    assert_eq!(member_of(&mut watcher, &sites, leader).await, far_id);

    for link in &sites.links {
        link.set_cut(true);
    }
    sleep(Duration::from_secs(6)).await;
    sites.links[far].set_cut(false);
    assert_eq!(member_of(&mut watcher, &sites, leader).await, far_id);
    assert_eq!(sites.links[far].accepted(), 1);
}
