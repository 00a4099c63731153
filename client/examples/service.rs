//! One instance of a replicated service. It announces its address, follows its peers and its configuration, and runs a
//! job while it is the leader. It starts and keeps working across failovers and outages.
//!
//! Start several with `cargo run -p dipper-client --example service -- 127.0.0.1:2379 NAME ADDRESS`.

use std::{env, time::Duration};

use dipper_client::{Cache, CacheChange, Client, Leadership, prelude::*};

type Error = Box<dyn std::error::Error + Send + Sync>;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let [endpoints, name, address] = &arguments[..] else {
        return Err("usage: service ENDPOINTS NAME ADDRESS".into());
    };
    let client = Client::builder().endpoints(endpoints.split(',')).lazy()?;
    serve(&client, name, address, tokio::signal::ctrl_c()).await
}

pub async fn serve(client: &Client, name: &str, address: &str, shutdown: impl Future) -> Result<(), Error> {
    let config = client.cache("config/").wait_for_ready().await?;
    let peers = client.cache("api/").wait_for_ready().await?;
    let register = client.register(format!("api/{name}"), address);
    let registration = register.wait_for_ready().await?;
    let result = tokio::select! {
        () = route(&peers) => Ok(()),
        result = lead(client, &config, name) => result,
        _ = shutdown => Ok(()),
    };
    registration.deregister().await?;
    result
}

/// Follows the instances, as a connection pool would.
async fn route(peers: &Cache) {
    let mut changes = peers.changes();
    while let Some(change) = changes.next().await {
        match change {
            CacheChange::Added(peer) => println!("connect to {:?}", peer.value),
            CacheChange::Removed(peer) => println!("disconnect from {:?}", peer.value),
            CacheChange::Modified { old, new } => println!("move from {:?} to {:?}", old.value, new.value),
            CacheChange::State(state) => println!("the list of peers is {state:?}"),
            _ => {}
        }
    }
}

/// Runs the job whenever this instance is the leader.
async fn lead(client: &Client, config: &Cache, name: &str) -> Result<(), Error> {
    let election = client.election("job/leader").wait_for_ready();
    loop {
        let leadership = election.campaign(&name).await?;
        tokio::select! {
            () = job(client, config, &leadership, name) => {}
            error = leadership.lost() => println!("no longer the leader: {error}"),
        }
    }
}

async fn job(client: &Client, config: &Cache, leadership: &Leadership, name: &str) {
    loop {
        let pause_ms = config.get("config/pause-ms");
        let pause_ms = pause_ms.and_then(|kv| kv.value_str().ok()?.parse().ok());
        tokio::time::sleep(Duration::from_millis(pause_ms.unwrap_or(1000))).await;

        // Both keys change together, and only if this instance still leads.
        let run = client.stm().when(leadership.is_leader()).run(|keys| async move {
            let runs: u64 = match keys.get("job/runs").await? {
                Some(kv) => kv.value_str()?.parse()?,
                None => 0,
            };
            keys.put("job/runs", (runs + 1).to_string());
            keys.put("job/last", name);
            Ok::<_, Error>(runs + 1)
        });
        match run.await {
            Ok(committed) => println!("finished run {}", committed.value),
            Err(error) => println!("the run failed: {error}"),
        }
    }
}
