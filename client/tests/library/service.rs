//! Runs the example of the crate's front page through a late start, a failover, an outage and a shutdown.

use std::{collections::BTreeMap, time::Duration};

use dipper_client::{Client, prelude::*};
use testkit::Cluster;
use tokio::sync::oneshot;

use crate::{
    local_server::{WAIT, await_key_count, connect, finish},
    stm::stored_number,
};

#[expect(dead_code, reason = "the test replaces `main`")]
#[path = "../../examples/service.rs"]
mod example;

#[tokio::test(flavor = "multi_thread")]
async fn example_service_keeps_working() {
    let mut cluster = Cluster::prepare_dipper(3, &[]);
    let builder = Client::builder().endpoints(cluster.addresses());
    let mut instances = BTreeMap::new();
    for name in ["a", "b", "c"] {
        let client = builder.clone().lazy().unwrap();
        let (stop, stopped) = oneshot::channel::<()>();
        let task = tokio::spawn(async move { example::serve(&client, name, "127.0.0.1:8080", stopped).await });
        instances.insert(name, (stop, task));
    }
    // A call that starts after theirs has failed, so their first attempts have too.
    builder.lazy().unwrap().get("any").await.unwrap_err();
    cluster.start_all();
    let store = connect(&cluster.endpoints()).await;
    store.put("config/pause-ms", "100").await.unwrap();
    await_progress(&store, 3).await;

    let leader = cluster.await_leader(Duration::from_mins(1));
    cluster.kill(leader);
    await_progress(&store, 3).await;

    // The outage outlasts the TTL of the leader and of both other candidates.
    (0..3).filter(|i| *i != leader).for_each(|i| cluster.kill(i));
    tokio::time::sleep(Duration::from_secs(11)).await;
    cluster.start_all();
    await_progress(&store, 3).await;

    let last = store.get("job/last").await.unwrap().kvs.remove(0);
    let (stop, task) = instances.remove(last.value_str().unwrap()).unwrap();
    drop(stop);
    finish(task).await.unwrap().unwrap();
    await_progress(&store, 2).await;
    assert!(instances.values().all(|(_, task)| !task.is_finished()));
}

async fn await_progress(store: &Client, instances: usize) {
    let runs = stored_number(store, "job/runs").await;
    WAIT.until_async("two more runs", async || {
        stored_number(store, "job/runs").await >= runs + 2
    })
    .await;
    await_key_count(store, "api/", instances).await;
}
