//! Workloads that imitate a Kubernetes API server. Each write is a compare-and-swap on the key's mod revision. After a
//! conflict, the client reads the current revision and retries.
//!
//! The `load` module schedules the operations.

use std::sync::atomic::{AtomicI64, Ordering};

use bytes::Bytes;
use dipper_client::{
    Client, Compare, Error,
    etcdserverpb::{TxnResponse, response_op::Response},
};

use super::Settings;
use crate::failure::Failure;

/// Maximum number of simulated nodes. Each takes 8 bytes of memory.
const NODES_MAX: u64 = 100_000_000;
/// Stride between the key indexes of consecutive operations. Because the stride is a prime larger than `NODES_MAX`,
/// every index is visited once per cycle, in a scattered order like that of real node and pod names.
const STEP: u64 = 2_654_435_761;
/// Number of keys per page when loading revisions before a run.
const PAGE_KEYS: i64 = 10_000;

/// The mod revision of each node's lease key, or 0 if the key does not exist.
#[derive(Debug)]
pub struct Nodes(Vec<AtomicI64>);

impl Nodes {
    pub fn new(count: u64) -> Result<Self, Failure> {
        if count > NODES_MAX {
            return Err(Failure::arguments(format!(
                "--key-space-size for bench renew must not exceed {NODES_MAX}"
            )));
        }
        Ok(Self((0..count).map(|_| AtomicI64::new(0)).collect()))
    }

    /// Loads the revisions of keys left by earlier runs, so that the first renewal of each key needs no retry.
    pub async fn load_revisions(&self, client: &Client, settings: &Settings) -> Result<(), Error> {
        let numbered = client
            .get(settings.key(0))
            .range_end(format!("{}:", settings.key_prefix));
        let mut pages = numbered.keys_only().pages(PAGE_KEYS);
        while let Some(page) = pages.next().await {
            for found in page?.kvs {
                let digits = String::from_utf8_lossy(&found.key[settings.key_prefix.len()..]);
                if let Some(revision) = digits.parse().ok().and_then(|node: usize| self.0.get(node)) {
                    revision.store(found.mod_revision, Ordering::Relaxed);
                }
            }
        }
        Ok(())
    }

    /// Performs operation `number` of the run: renews one node's lease key.
    pub async fn renew(&self, client: &Client, settings: &Settings, number: u64, value: &Bytes) -> Result<(), Error> {
        let count = self.0.len() as u64;
        let node = number % count * STEP % count;
        let mod_revision = &self.0[node as usize];
        let revision = update(
            client,
            &settings.key(node),
            mod_revision.load(Ordering::Relaxed),
            Some(value),
        )
        .await?;
        mod_revision.store(revision, Ordering::Relaxed);
        Ok(())
    }
}

/// The state of a client's current pod, with its key and mod revision.
#[derive(Default)]
pub enum Pod {
    #[default]
    Deleted,
    Created(Bytes, i64),
    Bound(Bytes, i64),
}

impl Pod {
    /// Performs operation `number` of the run: advances the pod to its next state, or creates a new pod.
    pub async fn step(
        &mut self,
        client: &Client,
        settings: &Settings,
        number: u64,
        value: &Bytes,
    ) -> Result<(), Error> {
        *self = match self {
            Self::Deleted => {
                // Pod keys sort between the keys of `bench put` without overwriting them.
                let neighbour = settings.key(number.wrapping_mul(STEP) % settings.key_space_size);
                let key = Bytes::from([&neighbour[..], b"-", number.to_string().as_bytes()].concat());
                Self::Created(key.clone(), update(client, &key, 0, Some(value)).await?)
            }
            Self::Created(key, mod_revision) => {
                Self::Bound(key.clone(), update(client, key, *mod_revision, Some(value)).await?)
            }
            Self::Bound(key, mod_revision) => {
                update(client, key, *mod_revision, None).await?;
                Self::Deleted
            }
        };
        Ok(())
    }
}

/// Puts `value` at `key`, or deletes `key` if `value` is `None`, using compare-and-swap on `mod_revision`. Retries only
/// after a conflicting write. Returns the revision of the successful write.
async fn update(client: &Client, key: &Bytes, mut mod_revision: i64, value: Option<&Bytes>) -> Result<i64, Error> {
    loop {
        let txn = client
            .txn()
            .when(Compare::mod_revision(key.clone()).equal(mod_revision));
        let txn = match value {
            Some(value) => txn.then_put(key.clone(), value.clone()),
            None => txn.then_delete(key.clone()),
        };
        let reply = txn.or_else_get(key.clone()).send().await?;
        mod_revision = revision_after(&reply);
        if reply.succeeded {
            return Ok(mod_revision);
        }
    }
}

/// Returns a key's mod revision from a compare-and-swap response: the revision of the write on success, or the revision
/// that the failure branch read.
pub fn revision_after(reply: &TxnResponse) -> i64 {
    match reply.responses.first().and_then(|first| first.response.as_ref()) {
        Some(Response::ResponseRange(range)) => range.kvs.first().map_or(0, |kv| kv.mod_revision),
        _ => reply.header.map_or(0, |header| header.revision),
    }
}
