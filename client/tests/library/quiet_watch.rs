//! A watch of a key that has not changed since before the last compaction.

use std::time::Duration;

use dipper_client::{Client, ConnectOptions};
use testkit::{Cluster, Kind, copies::State};

use crate::local_server::{WAIT, connect, finish};

const TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread")]
async fn quiet_watch_survives_a_compaction_and_a_restart_of_its_member() {
    let mut cluster = Cluster::start(Kind::Dipper, 3, &[]);
    let connect = |i| Client::builder().endpoints([cluster.client_url(i)]).lazy().unwrap();
    let (client, other) = (connect(0), connect(1));
    let mut watcher = client.watch("quiet").await.unwrap();
    for _ in 0..5 {
        client.put("busy", "v").await.unwrap();
    }
    client.compact(6).await.unwrap();
    // A linearizable read waits until the watch's member has applied the puts.
    assert_eq!(State::of(cluster.client_url(0)).revision, 6);
    assert!(cluster.stop(0, TIMEOUT).success());
    cluster.restart_ready(0);
    other.put("quiet", "v").await.unwrap();
    let batch = tokio::time::timeout(TIMEOUT, watcher.next()).await.unwrap();
    assert_eq!(batch.unwrap().unwrap().events.len(), 1);
    assert_eq!(watcher.next_revision(), 8);
}

/// A killed member sends no final progress, so the watch needs earlier notifications or must have requested them.
#[tokio::test]
async fn quiet_watch_survives_a_compaction_and_a_crash_of_its_member() {
    for (notify_interval, keepalive_ms) in [("100ms", 0), ("10m", 10)] {
        let flag = format!("--watch-progress-notify-interval={notify_interval}");
        let mut cluster = Cluster::start(Kind::Dipper, 1, &[&flag]);
        let options = ConnectOptions {
            call_deadline: TIMEOUT,
            keepalive_interval: Duration::from_millis(keepalive_ms),
            keepalive_timeout: TIMEOUT,
            ..ConnectOptions::default()
        };
        let client = Client::lazy(cluster.addresses(), options).unwrap();
        let mut watcher = client.watch("quiet").await.unwrap();
        for _ in 0..5 {
            client.put("busy", "v").await.unwrap();
        }
        client.compact(6).await.unwrap();
        let before = watch_responses(&cluster);
        WAIT.until_async("progress", async || watch_responses(&cluster) >= before + 3)
            .await;
        cluster.kill(0);
        cluster.restart_ready(0);
        connect(cluster.client_url(0)).await.put("quiet", "v").await.unwrap();
        assert_eq!(finish(watcher.next()).await.unwrap().unwrap().events.len(), 1);
    }
}

fn watch_responses(cluster: &Cluster) -> u64 {
    let metrics = cluster.metrics(0);
    let mut sent = metrics
        .lines()
        .filter(|line| line.starts_with("grpc_server_msg_sent_total"));
    let line = sent.find(|line| line.contains("etcdserverpb.Watch")).unwrap();
    line.rsplit(' ').next().unwrap().parse().unwrap()
}
