//! Writes as an API server makes them: if nobody has changed the key since, write, else read it and try again.
//!
//! Not here: who writes when (`load`).

use std::sync::atomic::{AtomicI64, Ordering};

use bytes::Bytes;
use dipper_client::{
    Client, Compare, Error,
    etcdserverpb::{TxnResponse, response_op::Response},
};

use super::Settings;
use crate::failure::Failure;

/// Each takes eight bytes here.
const NODES_MAX: u64 = 100_000_000;
/// A prime above that. Steps of it come to every number once, and scatter them as the names of nodes and pods are.
const STEP: u64 = 2_654_435_761;
/// Keys that are read at once before a run.
const PAGE_KEYS: i64 = 10_000;

/// The revision of each node's lease; 0 if it has none.
#[derive(Debug)]
pub struct Nodes(Vec<AtomicI64>);

impl Nodes {
    pub fn new(count: u64) -> Result<Self, Failure> {
        if count > NODES_MAX {
            return Err(Failure::arguments(format!(
                "--key-space-size of bench renew is at most {NODES_MAX}"
            )));
        }
        Ok(Self((0..count).map(|_| AtomicI64::new(0)).collect()))
    }

    /// Reads what earlier runs have left, so that no renewal has to be tried twice.
    pub async fn find(&self, client: &Client, settings: &Settings) -> Result<(), Error> {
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

    /// Renewal number `number` of a run.
    pub async fn renew(&self, client: &Client, settings: &Settings, number: u64, value: &Bytes) -> Result<(), Error> {
        let count = self.0.len() as u64;
        let node = number % count * STEP % count;
        let known = &self.0[node as usize];
        let revision = update(client, &settings.key(node), known.load(Ordering::Relaxed), Some(value)).await?;
        known.store(revision, Ordering::Relaxed);
        Ok(())
    }
}

/// The pod that a client is busy with: its key and revision.
#[derive(Default)]
pub enum Pod {
    #[default]
    Deleted,
    Created(Bytes, i64),
    Bound(Bytes, i64),
}

impl Pod {
    /// Operation number `number` of a run: the next thing that happens to the pod, or a new one.
    pub async fn step(
        &mut self,
        client: &Client,
        settings: &Settings,
        number: u64,
        value: &Bytes,
    ) -> Result<(), Error> {
        *self = match self {
            Self::Deleted => {
                // Between the keys of `bench put`, and none of them.
                let neighbour = settings.key(number.wrapping_mul(STEP) % settings.key_space_size);
                let key = Bytes::from([&neighbour[..], b"-", number.to_string().as_bytes()].concat());
                Self::Created(key.clone(), update(client, &key, 0, Some(value)).await?)
            }
            Self::Created(key, known) => Self::Bound(key.clone(), update(client, key, *known, Some(value)).await?),
            Self::Bound(key, known) => {
                update(client, key, *known, None).await?;
                Self::Deleted
            }
        };
        Ok(())
    }
}

/// Puts a value or deletes the key, and says at which revision. It tries again only when another write has succeeded.
async fn update(client: &Client, key: &Bytes, mut known: i64, value: Option<&Bytes>) -> Result<i64, Error> {
    loop {
        let txn = client.txn().when(Compare::mod_revision(key.clone()).equal(known));
        let txn = match value {
            Some(value) => txn.then_put(key.clone(), value.clone()),
            None => txn.then_delete(key.clone()),
        };
        let reply = txn.or_else_get(key.clone()).send().await?;
        known = revision_after(&reply);
        if reply.succeeded {
            return Ok(known);
        }
    }
}

/// The revision of the key that a transaction has written, or has read instead.
pub fn revision_after(reply: &TxnResponse) -> i64 {
    match reply.responses.first().and_then(|first| first.response.as_ref()) {
        Some(Response::ResponseRange(range)) => range.kvs.first().map_or(0, |kv| kv.mod_revision),
        _ => reply.header.map_or(0, |header| header.revision),
    }
}
