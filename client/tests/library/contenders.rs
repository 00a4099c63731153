//! Workers that contend for the same keys and the same lock while `discovery_faults` injects a fault.

use std::time::Duration;

use dipper_client::{Client, Error};
use tokio::{task::JoinSet, time::sleep};

use crate::{
    local_server::finish,
    stm::{increment_pair, incremented, number, stored_number},
};

const WORKERS: usize = 50;

/// The ways in which a worker increments a counter. Each has its own.
#[derive(Clone, Copy, Debug)]
enum Method {
    Update,
    Stm,
    UnderLock,
}

const METHODS: [Method; 3] = [Method::Update, Method::Stm, Method::UnderLock];

/// Workers that each try until one increment is acknowledged, and return their number of unknown outcomes.
pub struct Contenders {
    prefix: String,
    workers: [JoinSet<u64>; 3],
}

impl Contenders {
    /// Starts the workers on the unused keys under `prefix`.
    pub fn start(client: &Client, prefix: String) -> Self {
        let mut workers = [(); 3].map(|()| JoinSet::new());
        for at in (0..METHODS.len()).cycle().take(WORKERS) {
            let counter = format!("{prefix}{:?}", METHODS[at]);
            workers[at].spawn(work(client.clone(), METHODS[at], counter));
        }
        Self { prefix, workers }
    }

    /// Waits until every worker has won, and checks that no increment was lost or applied twice.
    pub async fn check(self, store: &Client) {
        for (method, workers) in METHODS.into_iter().zip(self.workers) {
            let acknowledged = workers.len() as u64;
            let unknown: u64 = finish(workers.join_all()).await.into_iter().sum();
            let counted = stored_number(store, &format!("{}{method:?}", self.prefix)).await;
            assert!(
                (acknowledged..=acknowledged + unknown).contains(&counted),
                "{method:?}: {counted} increments, {acknowledged} acknowledged, {unknown} unknown"
            );
        }
    }
}

async fn work(client: Client, method: Method, counter: String) -> u64 {
    let mut unknown = 0;
    loop {
        let is_done = match method {
            Method::Update => client
                .update(&counter, |old| Some(incremented(old)))
                .await
                .map(|_| true),
            Method::Stm => {
                let copy = format!("{counter}-copy");
                let update = client.stm().run(|keys| increment_pair(keys, [&counter, &copy]));
                update.await.map(|_| true)
            }
            Method::UnderLock => increment_under_lock(&client, &counter).await,
        };
        match is_done {
            Ok(true) => return unknown,
            Ok(false) => {}
            Err(error) => unknown += u64::from(error.is_unknown_outcome()),
        }
        sleep(Duration::from_millis(50)).await;
    }
}

/// Writes without comparing the counter, so only the lock keeps an increment from being lost.
async fn increment_under_lock(client: &Client, counter: &str) -> Result<bool, Error> {
    // A failure here has not touched the counter.
    let Ok(Some(guard)) = client.lock(format!("{counter}-lock")).ttl(3).try_acquire().await else {
        return Ok(false);
    };
    let old = number(client.get(counter).await?.kvs.first());
    let write = client.txn().when(guard.is_owner());
    Ok(write.then_put(counter, (old + 1).to_string()).await?.succeeded)
}
