//! Splits a range into chunks for RangeStream. All chunks come from one snapshot. They start small and grow toward the
//! message size limit. Only the last chunk has the header, count and `more`, so the merged chunks equal the Range
//! response.
//!
//! Each chunk uses a new iterator, so a slow client pins a snapshot but no files. A range that is not sorted by key is
//! the exception: it is read and sorted in full before the first chunk.

use crate::{
    engine::Engine,
    format::state::header,
    read::{
        range::{self, At, Reserve},
        view::View,
    },
};
use bytes::Bytes;
use proto::{
    Error, KeyRange,
    etcdserverpb::{
        RangeRequest, RangeResponse,
        range_request::{SortOrder, SortTarget},
    },
    mvccpb::KeyValue,
};

/// Number of keys in the first chunk. It is small so that the client gets data early.
const FIRST_CHUNK_KEYS: usize = 10;

/// The chunks of one range response.
pub struct RangeChunks<E: Engine> {
    view: View<E>,
    request: RangeRequest,
    at: At,
    range: KeyRange,
    /// First key of the next chunk; `None` after the last chunk.
    from: Option<Bytes>,
    left: usize,
    keys: usize,
    count: Option<i64>,
    /// The unsent part of a response that had to be sorted.
    sorted: Option<RangeResponse>,
}

impl<E: Engine> View<E> {
    /// Starts a chunked range. Returns the errors that can be detected before the first chunk.
    pub fn range_chunks(&self, request: RangeRequest) -> Result<RangeChunks<E>, Error> {
        self.range_chunks_metered(request, &mut |_| Ok(()))
    }

    /// Starts a chunked range like [`View::range_chunks`]. A range that must be sorted first is read within the memory
    /// that `reserve` grants.
    pub fn range_chunks_metered(&self, request: RangeRequest, reserve: Reserve<'_>) -> Result<RangeChunks<E>, Error> {
        let at = self.resolve_revision(&request)?;
        check_range_stream(&request)?;
        let range = KeyRange::new(request.key.clone(), request.range_end.clone());
        let left = usize::try_from(request.limit)
            .ok()
            .filter(|limit| *limit > 0)
            .unwrap_or(usize::MAX);
        let from = Some(range.from().clone());
        let is_sorted = request.sort_target() != SortTarget::Key;
        let sorted = is_sorted.then(|| self.range_metered(&request, reserve)).transpose()?;
        Ok(RangeChunks {
            view: self.clone(),
            request,
            at,
            range,
            from,
            left,
            keys: FIRST_CHUNK_KEYS,
            count: None,
            sorted,
        })
    }
}

/// Rejects options that RangeStream does not support. The error code must be `Unimplemented`, because clients fall back
/// to Range only on that code.
pub fn check_range_stream(request: &RangeRequest) -> Result<(), Error> {
    let is_ordered_by_key = match request.sort_order() {
        SortOrder::None => true,
        SortOrder::Ascend => request.sort_target() == SortTarget::Key,
        SortOrder::Descend => false,
    };
    if !is_ordered_by_key {
        return Err(Error::Unimplemented("RangeStream does not support custom sort orders"));
    }
    if range::has_filter(request) {
        return Err(Error::Unimplemented("RangeStream does not support revision filters"));
    }
    Ok(())
}

impl<E: Engine> RangeChunks<E> {
    /// Returns the next chunk, which holds up to about `bytes_max` bytes. Returns `None` after the last chunk. May read
    /// the disk.
    pub fn next_chunk(&mut self, bytes_max: usize) -> Option<Result<RangeResponse, Error>> {
        let from = self.from.take()?;
        if let Some(sorted) = &mut self.sorted {
            let chunk = split_off_chunk(sorted, bytes_max);
            self.from = (!sorted.kvs.is_empty()).then_some(from);
            return Some(Ok(chunk));
        }
        Some(self.build_chunk(&from, bytes_max))
    }

    fn build_chunk(&mut self, from: &Bytes, bytes_max: usize) -> Result<RangeResponse, Error> {
        if self.view.is_compacted_by_now(self.view.revision_at(self.at)) {
            return Err(Error::Compacted);
        }
        let count = match self.count {
            Some(count) => count,
            // Count the keys at the first chunk. Counting is fast only while the event cache still holds the events
            // after the requested revision.
            None => self
                .view
                .check_compacted(self.at, self.view.count(&self.range, self.at))?,
        };
        self.count = Some(count);
        let mut reply = RangeResponse::default();
        let mut more = false;
        if !self.request.count_only && !self.range.is_empty() {
            let end = self.range.to();
            let read = read_chunk(self, from, end.as_deref(), bytes_max)?;
            let bytes: usize = read.kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum();
            self.keys = if bytes * 2 <= bytes_max {
                self.keys * 2
            } else {
                (self.keys / 2).max(1)
            };
            self.left -= read.kvs.len();
            more = read.next.is_some();
            self.from = read.next.filter(|_| self.left > 0);
            reply.kvs = read.kvs;
        }
        if self.from.is_none() {
            reply.header = header(self.view.revision());
            reply.count = count;
            reply.more = more;
        }
        Ok(reply)
    }
}

/// Removes about `bytes_max` bytes of pairs from the front of `response` and returns them as a chunk. The last chunk
/// also gets the response's other fields.
fn split_off_chunk(response: &mut RangeResponse, bytes_max: usize) -> RangeResponse {
    let mut bytes = 0;
    let fits = |kv: &&KeyValue| {
        let has_capacity = bytes < bytes_max;
        bytes += kv.key.len() + kv.value.len();
        has_capacity
    };
    let keys = response.kvs.iter().take_while(fits).count();
    let rest = response.kvs.split_off(keys);
    let kvs = std::mem::replace(&mut response.kvs, rest);
    if response.kvs.is_empty() {
        RangeResponse {
            kvs,
            ..std::mem::take(response)
        }
    } else {
        RangeResponse {
            kvs,
            ..RangeResponse::default()
        }
    }
}

struct Chunk {
    kvs: Vec<KeyValue>,
    /// The first key that did not fit.
    next: Option<Bytes>,
}

fn read_chunk<E: Engine>(
    chunks: &RangeChunks<E>,
    from: &[u8],
    to: Option<&[u8]>,
    bytes_max: usize,
) -> Result<Chunk, Error> {
    let keys_max = chunks.keys.min(chunks.left);
    let (mut pairs, mut next, mut bytes) = (Vec::new(), None, 0);
    let rows = chunks.view.rows();
    for live in range::scan(&rows, from, to, chunks.at) {
        let mut pair = chunks.view.check_compacted(chunks.at, live)?;
        if pairs.len() >= keys_max || (bytes >= bytes_max && !pairs.is_empty()) {
            next = Some(pair.0);
            break;
        }
        if chunks.request.keys_only {
            pair = range::key_only(&pair);
        }
        bytes += pair.0.len() + pair.1.value.len();
        pairs.push(pair);
    }
    let kvs = range::to_key_values(&rows, pairs);
    Ok(Chunk { kvs, next })
}
