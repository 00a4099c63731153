//! Checks that two clusters have the same keys.
//!
//! Each page of keys is compared at the destination's revision at that moment, so a compaction cannot abort a long
//! comparison. This is sufficient because the link also verifies every change.

use bytes::Bytes;
use dipper_client::{Client, Error, ServerError, etcdserverpb::RangeResponse, mvccpb::KeyValue};
use kv::auth::KeyRanges;
use prost::Message;
use proto::{KeyRange, Prefixes};

use super::{advice::diverged, target::Target};
use crate::{failure::Failure, support::retry::retry};

/// Target page size. Pages are large because `move` catches up before each one.
const PAGE_BYTES: usize = 16 << 20;
const PAGE_KEYS_MIN: usize = 16;
const PAGE_KEYS_MAX: usize = 5_000;

/// A paginated comparison of all keys, or of those with some prefixes.
pub struct KeyComparison {
    /// The start and the end of each range that is left, last range first.
    ranges: Vec<(Bytes, Option<Bytes>)>,
    limit: usize,
    pub compared: usize,
}

impl KeyComparison {
    pub fn new(prefixes: &Prefixes) -> Self {
        let all = prefixes.is_empty().then(|| KeyRange::From(Bytes::new()));
        let ranges = prefixes.ranges().rev().chain(all);
        Self {
            ranges: ranges.map(|range| (range.from().clone(), range.to())).collect(),
            limit: PAGE_KEYS_MIN,
            compared: 0,
        }
    }

    /// Returns a comparison of the keys without `prefixes`.
    pub fn outside(prefixes: &Prefixes) -> Self {
        let left_out = KeyRanges::new(prefixes.ranges());
        let gaps = left_out.gaps_within(&[], None);
        let ranges = gaps.map(|(from, to)| (Bytes::copy_from_slice(from), to.map(Bytes::copy_from_slice)));
        let mut ranges: Vec<_> = ranges.collect();
        ranges.reverse();
        Self {
            ranges,
            ..Self::new(prefixes)
        }
    }

    pub fn is_done(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Compares the next page. Returns `false` if the destination's revision has been compacted.
    pub async fn compare_page(&mut self, source: &Client, target: &Target) -> Result<bool, Failure> {
        let (ours, theirs) = loop {
            match self.read_both(source, target).await {
                Err(error) if error.row() == Some(&ServerError::Compacted) => return Ok(false),
                // This page's values may be much larger than earlier ones, so retry with the smallest page.
                Err(_) if self.limit > PAGE_KEYS_MIN => self.limit = PAGE_KEYS_MIN,
                both => break both?,
            }
        };
        let mut pairs = (0..ours.kvs.len().max(theirs.kvs.len())).map(|at| (ours.kvs.get(at), theirs.kvs.get(at)));
        if let Some((ours, theirs)) = pairs.find(|(ours, theirs)| ours != theirs) {
            return Err(mismatch(ours, theirs));
        }
        self.compared += ours.kvs.len();
        let last = ours.kvs.last().filter(|_| ours.more || theirs.more);
        if let (Some((_, end)), Some(last)) = (self.ranges.pop(), last) {
            self.ranges.push((key_after(last), end));
        }
        let fitting = PAGE_BYTES * ours.kvs.len() / ours.encoded_len().max(1);
        self.limit = fitting.min(2 * self.limit).clamp(PAGE_KEYS_MIN, PAGE_KEYS_MAX);
        Ok(true)
    }

    /// Returns the next page of the source and of the destination.
    ///
    /// etcd visits every key of a range to count them, whatever the limit. Dipper is therefore read first, and its page
    /// bounds the range that the other cluster is asked for.
    async fn read_both(&self, source: &Client, target: &Target) -> Result<(RangeResponse, RangeResponse), Error> {
        let revision = target.revision();
        if target.is_etcd() {
            let ours = self.read(source, revision, None).await?;
            let theirs = self.read(&target.client, revision, end_of(&ours)).await?;
            Ok((ours, theirs))
        } else {
            let theirs = self.read(&target.client, revision, None).await?;
            Ok((self.read(source, revision, end_of(&theirs)).await?, theirs))
        }
    }

    async fn read(&self, client: &Client, revision: i64, end: Option<Bytes>) -> Result<RangeResponse, Error> {
        let (start, range_end) = self.ranges.last().cloned().unwrap_or_default();
        let end = end.or(range_end);
        let page = async |client: &Client| {
            let mut get = client.get(start.clone()).from_key();
            if let Some(end) = end.clone() {
                get = get.range_end(end);
            }
            get.limit(self.limit as i64).revision(revision).await
        };
        if self.limit > PAGE_KEYS_MIN {
            page(client).await
        } else {
            retry(client, page).await
        }
    }
}

/// Returns the end of the range that `page` covers, or `None` for the last page.
fn end_of(page: &RangeResponse) -> Option<Bytes> {
    page.kvs.last().filter(|_| page.more).map(key_after)
}

fn key_after(kv: &KeyValue) -> Bytes {
    [&kv.key[..], &[0]].concat().into()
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
