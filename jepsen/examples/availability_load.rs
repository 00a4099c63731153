//! The `dipper-client` load of the availability test. `tests/availability/loads.py` describes its arguments and output.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use dipper_client::{Client, Error, KeepAliveState};
use tokio::{
    task::JoinSet,
    time::{interval, sleep},
};

const INTERVAL: Duration = Duration::from_millis(50);
const TIMEOUT: Duration = Duration::from_secs(5);
const LEASE_SECONDS: i64 = 10;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let mut arguments = std::env::args().skip(1);
    let endpoints = arguments.next().expect("the test passes the endpoints");
    let prefix = arguments.next().expect("the test passes a key prefix");
    let client = Client::builder().endpoints(endpoints.split(',')).connect().await?;
    let client = client.with_deadline(TIMEOUT);
    tokio::join!(
        send_requests(&client, &prefix),
        watch(&client, &prefix),
        hold_lease(&client)
    );
    Ok(())
}

async fn send_requests(client: &Client, prefix: &str) {
    let mut ticks = interval(INTERVAL);
    let mut requests: JoinSet<Option<String>> = JoinSet::new();
    let mut acknowledged: Option<String> = None;
    for number in 0..u64::MAX {
        ticks.tick().await;
        while let Some(finished) = requests.try_join_next() {
            acknowledged = finished.expect("a request does not panic").or(acknowledged);
        }
        let client = client.clone();
        if let Some(key) = acknowledged.clone().filter(|_| number % 2 == 1) {
            requests.spawn(async move {
                get(&client, number, key).await;
                None
            });
        } else {
            requests.spawn(put(client, number, format!("{prefix}{number}")));
        }
    }
}

/// Writes `key`, and returns it if the write was acknowledged.
async fn put(client: Client, number: u64, key: String) -> Option<String> {
    let sent = now_ms();
    let result = client.put(key.clone(), key.clone()).await;
    let failure = result.as_ref().err().map_or_default(ToString::to_string);
    report(&format!("put {number} {sent} {failure}"));
    result.is_ok().then_some(key)
}

async fn get(client: &Client, number: u64, key: String) {
    let sent = now_ms();
    let failure = match client.get(key.clone()).await {
        Ok(response) if response.kvs.iter().any(|kv| kv.value == key) => String::new(),
        Ok(_) => "stale read".to_owned(),
        Err(error) => error.to_string(),
    };
    report(&format!("get {number} {sent} {failure}"));
}

async fn watch(client: &Client, prefix: &str) {
    let mut next_revision = 1;
    loop {
        let result = report_events(client, prefix, &mut next_revision).await;
        report(&format!("watch-broken {result:?}"));
        sleep(INTERVAL).await;
    }
}

async fn report_events(client: &Client, prefix: &str, next_revision: &mut i64) -> Result<(), Error> {
    let request = client.watch(prefix.to_owned()).prefix();
    let mut watcher = request.start_revision(*next_revision).await?;
    while let Some(batch) = watcher.next().await {
        for kv in batch?.events.into_iter().filter_map(|event| event.kv) {
            report(&format!("event {}", String::from_utf8_lossy(&kv.key)));
            *next_revision = kv.mod_revision + 1;
        }
    }
    Ok(())
}

async fn hold_lease(client: &Client) {
    loop {
        if let Ok(lease) = client.lease_grant(LEASE_SECONDS).await {
            let mut keep_alive = client.lease_keep_alive(lease.id);
            while let Some(state) = keep_alive.changed().await {
                match state {
                    KeepAliveState::Starting => {}
                    KeepAliveState::Alive(_) => report(&format!("renewed {}", lease.id)),
                    KeepAliveState::Lost(error) => report(&format!("lease-lost {} {error}", lease.id)),
                }
            }
        }
        sleep(INTERVAL).await;
    }
}

fn now_ms() -> u128 {
    let elapsed = SystemTime::now().duration_since(UNIX_EPOCH);
    elapsed.expect("the clock is after 1970").as_millis()
}

fn report(line: &str) {
    println!("{} {}", now_ms(), line.replace('\n', " "));
}
