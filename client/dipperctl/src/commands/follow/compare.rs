//! Checks that two clusters have the same keys.
//!
//! Each page of keys is compared at the destination's revision at that moment, so a compaction cannot abort a long
//! comparison. This is sufficient because the link also verifies every change.

use bytes::Bytes;
use dipper_client::{Client, ServerError, mvccpb::KeyValue};
use prost::Message;

use super::{diverged, target::Target};
use crate::{failure::Failure, support::retry::retry};

/// Target page size. Pages are large because etcd counts all remaining keys for every page, however small.
const PAGE_BYTES: usize = 16 << 20;
const PAGE_KEYS_MIN: usize = 16;
const PAGE_KEYS_MAX: usize = 5_000;

/// A paginated comparison of all keys.
pub struct KeyComparison {
    /// Start key of the next page, or `None` after the last page.
    next: Option<Bytes>,
    limit: usize,
    pub compared: usize,
}

impl Default for KeyComparison {
    fn default() -> Self {
        Self {
            next: Some(Bytes::new()),
            limit: PAGE_KEYS_MIN,
            compared: 0,
        }
    }
}

impl KeyComparison {
    pub fn is_done(&self) -> bool {
        self.next.is_none()
    }

    /// Compares the next page. Returns `false` if the destination's revision has been compacted.
    pub async fn compare_page(&mut self, source: &Client, target: &Target) -> Result<bool, Failure> {
        let from = self.next.clone().unwrap_or_default();
        let (ours, theirs) = loop {
            let keys = self.limit;
            let page = async |client: &Client| {
                client
                    .get(from.clone())
                    .from_key()
                    .limit(keys as i64)
                    .revision(target.revision())
                    .await
            };
            let both = if keys > PAGE_KEYS_MIN {
                tokio::try_join!(page(source), page(&target.client))
            } else {
                tokio::try_join!(retry(source, &page), retry(&target.client, &page))
            };
            match both {
                Err(error) if error.row() == Some(&ServerError::Compacted) => return Ok(false),
                // This page's values may be much larger than earlier ones, so retry with the smallest page.
                Err(_) if keys > PAGE_KEYS_MIN => self.limit = PAGE_KEYS_MIN,
                both => break both?,
            }
        };
        let mut pairs = (0..ours.kvs.len().max(theirs.kvs.len())).map(|at| (ours.kvs.get(at), theirs.kvs.get(at)));
        if let Some((ours, theirs)) = pairs.find(|(ours, theirs)| ours != theirs) {
            return Err(mismatch(ours, theirs));
        }
        self.compared += ours.kvs.len();
        let last = ours.kvs.last().filter(|_| ours.more || theirs.more);
        self.next = last.map(|last| [&last.key[..], &[0]].concat().into());
        let fitting = PAGE_BYTES * ours.kvs.len() / ours.encoded_len().max(1);
        self.limit = fitting.min(2 * self.limit).clamp(PAGE_KEYS_MIN, PAGE_KEYS_MAX);
        Ok(true)
    }
}

/// Returns the failure for two key-value pairs that should be equal. It omits the values, which may be secret.
pub fn mismatch(source: Option<&KeyValue>, destination: Option<&KeyValue>) -> Failure {
    let describe = |kv: &KeyValue| {
        format!(
            "{:?} at revision {} ({} bytes)",
            String::from_utf8_lossy(&kv.key),
            kv.mod_revision,
            kv.value.len()
        )
    };
    let [source, destination] = [source, destination].map(|kv| kv.map_or_else(|| "no key".to_owned(), describe));
    diverged(&format!(
        "the clusters differ: the source has {source} where the destination has {destination}"
    ))
}

/// Fails if both clients reach the same cluster, which a move would make unwritable. Compares member lists, because
/// etcd derives cluster IDs from flags and two clusters can share one.
pub async fn check_distinct(source: &Client, destination: &Client) -> Result<(), Failure> {
    if retry(source, Client::member_list).await?.members == retry(destination, Client::member_list).await?.members {
        return Err(Failure::arguments(
            "--endpoints and the destination name the same cluster",
        ));
    }
    Ok(())
}
