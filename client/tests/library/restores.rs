//! Watches across a restore from a backup or a wipe, and on a member that merely lags.

use std::{fs, process::Command, time::Duration};

use dipper_client::{Client, ConnectOptions, Error, Writes};
use testkit::{Cluster, Kind, programs, wait::Wait};

use crate::local_server::{WAIT, connect, finish};

/// Saves a backup in the cluster's directory.
pub async fn save(cluster: &Cluster, client: &Client) {
    let mut snapshot = client.snapshot().await.unwrap();
    let mut file = Vec::new();
    while let Some(chunk) = snapshot.next().await {
        file.extend(chunk.unwrap());
    }
    fs::write(cluster.directory().join("backup"), file).unwrap();
}

/// Restarts all members from the saved backup, at its revision. etcd keeps its cluster ID, and Dipper gets a new one.
pub fn restore(cluster: &mut Cluster, kind: &Kind) {
    restore_stopped(cluster, kind);
    cluster.start_all();
}

/// Founds the cluster again from the same flags, without data.
pub fn wipe(cluster: &mut Cluster) {
    destroy(cluster);
    cluster.start_all();
}

fn destroy(cluster: &mut Cluster) {
    for i in 0..cluster.len() {
        cluster.kill(i);
        fs::remove_dir_all(&cluster.member(i).data_dir).unwrap();
    }
}

fn restore_stopped(cluster: &mut Cluster, kind: &Kind) {
    destroy(cluster);
    let program = match kind {
        Kind::Etcd { binary } => binary.with_file_name("etcdutl"),
        _ => programs::built("dipperctl"),
    };
    let file = cluster.directory().join("backup");
    cluster.restore_all(
        &program,
        &["snapshot", "restore", file.to_str().unwrap(), "--bump-revision=0"],
    );
}

#[tokio::test]
async fn watch_fails_after_a_restore() {
    check_restore(Kind::Dipper).await;
}

#[tokio::test]
#[ignore = "make test-compat: needs etcd"]
async fn watch_fails_after_a_restore_on_etcd() {
    check_restore(Kind::etcd_37()).await;
}

#[tokio::test]
#[ignore = "make test-compat: needs etcd"]
async fn client_logs_in_again_after_a_restore_of_etcd() {
    let mut cluster = Cluster::start(Kind::etcd_37(), 1, &["--bcrypt-cost=4"]);
    for line in ["user add root:secret", "user grant-role root root", "auth enable"] {
        let mut etcdctl = Command::new(programs::etcd_37().with_file_name("etcdctl"));
        testkit::process::stdout(
            etcdctl
                .args(["--endpoints", cluster.client_url(0)])
                .args(line.split(' ')),
        );
    }
    let log_in = || {
        Client::builder()
            .endpoints([cluster.client_url(0)])
            .user("root", "secret")
            .lazy()
            .unwrap()
    };
    let (writer, client) = (log_in(), log_in());
    for _ in 0..30 {
        writer.put("k", "v").await.unwrap();
    }
    // This token names a Raft index that the restored cluster will not reach.
    save(&cluster, &client).await;
    restore_stopped(&mut cluster, &Kind::etcd_37());
    cluster.restart(0);
    let (client, wait) = (
        client.with_deadline(Duration::from_secs(1)),
        Wait::up_to(Duration::from_secs(30)),
    );
    wait.until_async("a read", async || client.get("k").await.is_ok()).await;
}

async fn check_restore(kind: Kind) {
    let mut cluster = Cluster::start(kind.clone(), 1, &[]);
    let client = connect(&cluster.endpoints()).await;
    save(&cluster, &client).await;
    let mut watcher = client.watch("k").await.unwrap();
    let undone = client.put("k", "undone").await.unwrap().header.unwrap();
    finish(watcher.next()).await.unwrap().unwrap();
    restore(&mut cluster, &kind);
    // The error stays, also once the restored cluster has passed the watch's revision.
    for _ in 0..3 {
        let next = finish(watcher.next()).await.unwrap();
        assert!(matches!(next, Err(Error::Compacted { .. })), "{next:?}");
        client.put("k", "new").await.unwrap();
    }
    if matches!(kind, Kind::Dipper) {
        let late = client.watch("k").after(&undone).await;
        assert!(matches!(late, Err(Error::Compacted { .. })), "{late:?}");
    }
}

#[tokio::test]
async fn watch_and_cache_notice_a_wiped_cluster_that_has_caught_up_but_no_restart() {
    let mut cluster = Cluster::start(Kind::Dipper, 1, &[]);
    let store = connect(&cluster.endpoints()).await;
    let link = testkit::proxy::Proxy::start(cluster.address(0), Duration::ZERO);
    let options = ConnectOptions {
        call_deadline: Duration::from_secs(30),
        keepalive_interval: Duration::ZERO,
        writes: Writes::ToEndpoints,
        ..ConnectOptions::default()
    };
    let client = Client::lazy([link.address()], options).unwrap();
    let mut watcher = client.watch("p/").prefix().await.unwrap();
    let cache = client.cache("p/").page_size(1).await.unwrap();
    // The cache's sample has only the first and the newest key.
    let fill = async |middle| {
        store.get("any").await.unwrap();
        for (key, value) in [("p/a", "same"), ("p/b", middle), ("p/c", "same")] {
            store.put(key, value).await.unwrap();
        }
    };
    cluster.kill(0);
    cluster.restart_ready(0);
    fill("old").await;
    while watcher.next_revision() <= 4 {
        finish(watcher.next()).await.unwrap().unwrap();
    }
    finish(cache.wait_for(4)).await;

    link.set_cut(true);
    wipe(&mut cluster);
    fill("new").await;
    link.set_cut(false);
    let next = finish(watcher.next()).await.unwrap();
    assert!(matches!(next, Err(Error::Compacted { .. })), "{next:?}");
    let is_listed_again = async || cache.get("p/b").is_some_and(|kv| kv.value == "new");
    WAIT.until_async("the new keys", is_listed_again).await;
}

#[tokio::test]
async fn lagging_member_is_not_mistaken_for_a_restored_one() {
    let mut cluster = Cluster::prepare_dipper(3, &[]);
    let delay = Duration::from_millis(30);
    let _links = [0, 1, 2].map(|i| testkit::proxy::Proxy::for_member(&mut cluster, i, delay));
    cluster.start_all();
    let leader = cluster.await_leader(Duration::from_mins(1));
    let writer = connect(cluster.client_url(leader)).await;
    let options = ConnectOptions {
        call_deadline: Duration::from_secs(30),
        writes: Writes::ToEndpoints,
        ..ConnectOptions::default()
    };
    let follower = Client::connect([cluster.client_url((leader + 1) % 3)], options)
        .await
        .unwrap();
    for _ in 0..3 {
        let header = writer.put("k", "v").await.unwrap().header.unwrap();
        follower.watch("k").after(&header).await.unwrap();
    }
}
