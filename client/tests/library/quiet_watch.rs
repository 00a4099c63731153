//! A watch of a key that has not changed since before the last compaction.

use std::time::Duration;

use dipper_client::Client;
use testkit::{Cluster, Kind, copies::State};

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
