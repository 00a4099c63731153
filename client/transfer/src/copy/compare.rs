//! Checks that two clusters have the same keys.
//!
//! Each page of keys is compared at the destination's revision at that moment, so a compaction cannot abort a long
//! comparison. This is sufficient because the link also verifies every change.

use dipper_client::{Client, Error, ServerError, etcdserverpb::RangeResponse, mvccpb::KeyValue};
use proto::Prefixes;

use super::{pages::Pages, target::Target};
use crate::failure::Failure;

/// A paginated comparison of all keys, or of those with some prefixes.
pub struct KeyComparison {
    pages: Pages,
    pub compared: usize,
}

impl KeyComparison {
    pub fn new(prefixes: &Prefixes) -> Self {
        Self {
            pages: Pages::new(prefixes),
            compared: 0,
        }
    }

    /// Returns a comparison of the keys without `prefixes`.
    pub fn outside(prefixes: &Prefixes) -> Self {
        Self {
            pages: Pages::outside(prefixes),
            compared: 0,
        }
    }

    pub fn is_done(&self) -> bool {
        self.pages.is_done()
    }

    /// Compares the next page. Returns `false` if the destination's revision has been compacted.
    pub async fn compare_page(&mut self, source: &Client, target: &Target) -> Result<bool, Failure> {
        // etcd visits every key of a range to count them, whatever the limit. So Dipper is read first, and its page bounds
        // the range that the other cluster is asked for.
        let clients = if target.is_etcd() {
            [source, &target.client]
        } else {
            [&target.client, source]
        };
        let (first, second) = match self.read_both(clients, target.revision()).await {
            Err(error) if error.row() == Some(&ServerError::Compacted) => return Ok(false),
            both => both?,
        };
        let (ours, theirs) = if target.is_etcd() {
            (&first, &second)
        } else {
            (&second, &first)
        };
        let mut pairs = (0..ours.kvs.len().max(theirs.kvs.len())).map(|at| (ours.kvs.get(at), theirs.kvs.get(at)));
        if let Some((ours, theirs)) = pairs.find(|(ours, theirs)| ours != theirs) {
            return Err(mismatch(ours, theirs));
        }
        self.compared += first.kvs.len();
        self.pages.advance(&first);
        Ok(true)
    }

    async fn read_both(
        &self,
        [one, other]: [&Client; 2],
        revision: i64,
    ) -> Result<(RangeResponse, RangeResponse), Error> {
        let first = self.pages.read(one, revision).await?;
        let second = self.pages.read_like(other, revision, &first).await?;
        Ok((first, second))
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
    Failure::diverged(&if source == destination {
        format!("the clusters differ: both have {source}, but with another value, lease or version")
    } else {
        format!("the clusters differ: the source has {source} where the destination has {destination}")
    })
}
