//! Reads ranges of keys in pages of a bounded size, each at the revision that its reader has reached.

use bytes::Bytes;
use dipper_client::{Client, Error, etcdserverpb::RangeResponse, mvccpb::KeyValue};
use kv::auth::KeyRanges;
use proto::{KeyRange, Prefixes};

use crate::{requests::unless_etcd, retry::retry};

/// Size at which a page ends. Pages are large, because a copy catches up before each one.
const PAGE_BYTES: usize = 8 << 20;
/// The first page is small, because every start of `follow` reads it. Each further one may have twice as many keys.
const PAGE_KEYS_MIN: i64 = 16;
const PAGE_KEYS_MAX: i64 = 5_000;
/// Keys per page if no cluster can end a page by its size, as when both are an etcd before 3.7.
const UNMEASURED_PAGE_KEYS: i64 = 100;

/// The ranges that were not read yet.
pub struct Pages {
    /// The start and the end of each, last range first.
    ranges: Vec<(Bytes, Option<Bytes>)>,
    limit: i64,
}

impl Pages {
    /// Returns the pages of the keys with `prefixes`, or of all keys.
    pub fn new(prefixes: &Prefixes) -> Self {
        let all = prefixes.is_empty().then(|| KeyRange::From(Bytes::new()));
        let ranges = prefixes.ranges().rev().chain(all);
        Self {
            ranges: ranges.map(|range| (range.from().clone(), range.to())).collect(),
            limit: PAGE_KEYS_MIN,
        }
    }

    /// Returns the pages of the keys without `prefixes`.
    pub fn outside(prefixes: &Prefixes) -> Self {
        let left_out = KeyRanges::new(prefixes.ranges());
        let gaps = left_out.gaps_within(&[], None);
        let ranges = gaps.map(|(from, to)| (Bytes::copy_from_slice(from), to.map(Bytes::copy_from_slice)));
        let mut ranges: Vec<_> = ranges.collect();
        ranges.reverse();
        Self {
            ranges,
            limit: PAGE_KEYS_MIN,
        }
    }

    pub fn is_done(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Reads the next page at `revision`, or at the latest one for 0. Call [`Self::advance`] to go past it.
    pub async fn read(&self, client: &Client, revision: i64) -> Result<RangeResponse, Error> {
        retry(client, async |client| {
            let page = self.get(client, revision, None).limit(self.limit);
            match unless_etcd(page.send_streamed_up_to(PAGE_BYTES).await)? {
                Some(page) => Ok(page),
                None => {
                    self.get(client, revision, None)
                        .limit(self.limit.min(UNMEASURED_PAGE_KEYS))
                        .await
                }
            }
        })
        .await
    }

    /// Reads the range that another cluster's `page` covers, up to one key more than that has.
    pub async fn read_like(
        &self,
        client: &Client,
        revision: i64,
        page: &RangeResponse,
    ) -> Result<RangeResponse, Error> {
        let limit = page.kvs.len() as i64 + 1;
        retry(client, async |client| {
            self.get(client, revision, end_of(page)).limit(limit).await
        })
        .await
    }

    /// Goes past `page`.
    pub fn advance(&mut self, page: &RangeResponse) {
        if let (Some((_, end)), Some(next)) = (self.ranges.pop(), end_of(page)) {
            self.ranges.push((next, end));
        }
        self.limit = PAGE_KEYS_MAX.min(2 * self.limit);
    }

    fn get<'a>(&self, client: &'a Client, revision: i64, end: Option<Bytes>) -> dipper_client::Get<'a> {
        let (start, range_end) = self.ranges.last().cloned().unwrap_or_default();
        let get = client.get(start).from_key().revision(revision);
        match end.or(range_end) {
            Some(end) => get.range_end(end),
            None => get,
        }
    }
}

/// Returns the end of the range that `page` covers, or `None` for the last page.
fn end_of(page: &RangeResponse) -> Option<Bytes> {
    let key_after = |kv: &KeyValue| [&kv.key[..], &[0]].concat().into();
    page.kvs.last().filter(|_| page.more).map(key_after)
}
