//! Encodes a range response while scanning. Rows are copied once, from the engine's memory into the buffers that are
//! sent to the client, without an allocation per row.
//!
//! ```text
//!   rest     header, count, more                 other fields of RangeResponse; protobuf allows any field order
//!   pieces   kvs: row | row ..   row | row ..    in wire format
//!   tail     length of the remaining rows        read again from the same snapshot when they can be sent
//! ```
//! A gRPC message starts with its length, so a large range is scanned twice. The first scan encodes the first rows and
//! only measures the remaining rows (the *tail*). The second scan encodes the tail as it is sent. A large response
//! therefore needs no more memory than a small response.
//!
//! A compaction drops events even from an open snapshot, so a historical tail makes the store postpone that. A stalled
//! client must not fill the disk, so the next compaction ends the delay, and the tail may then fail.
//!
//! A range that needs sorting is read in full by the `range` module, and returned in `rest` for the caller to encode.

use crate::{
    engine::{Engine, Rows},
    format::{record::RecordRef, state::header},
    history::{Live, values},
    read::{
        key_value_ref::KeyValueRef,
        range::{self, At, RESPONSE_ROW_BYTES, Reserve},
        view::View,
    },
};
use bytes::{Bytes, BytesMut};
use proto::{
    Error, KeyRange,
    etcdserverpb::{RangeRequest, RangeResponse},
};
use std::{ops::ControlFlow, sync::Arc};

/// Minimum number of bytes encoded per step. The overhead of smaller steps would outweigh the memory saved.
const STEP_BYTES_MIN: usize = 64 << 10;
/// Maximum size of the rows of a range in key order. With the other fields, it fits etcd's limit of 2 GiB per message.
/// The Kubernetes API server needs that much, because it lists 10,000 objects per request whatever their size.
const STREAMED_BYTES_MAX: usize = (2 << 30) - (1 << 10);

/// A range response whose rows may already be encoded. Its parts together form one protobuf message.
pub struct EncodedRange<E: Engine> {
    /// All response fields other than the encoded rows. Its `kvs` holds any rows that are not encoded yet.
    pub rest: RangeResponse,
    /// Encoded rows. No buffer is empty.
    pub pieces: Vec<Bytes>,
    /// The rows after `pieces`, which are read and encoded on demand.
    pub tail: Option<RangeTail<E>>,
}

/// The last rows of a large range response. Their encoded size is known, but they are not encoded yet.
pub struct RangeTail<E: Engine> {
    view: View<E>,
    request: RangeRequest,
    at: At,
    from: Bytes,
    bytes: usize,
    /// The encoded size of the largest row.
    row_bytes_max: usize,
    _in_flight: Arc<()>,
    _history_pin: Option<Arc<()>>,
}

impl<E: Engine> Clone for RangeTail<E> {
    #[allow(clippy::used_underscore_binding, reason = "the copy needs the same guards")]
    fn clone(&self) -> Self {
        Self {
            view: self.view.clone(),
            request: self.request.clone(),
            from: self.from.clone(),
            _in_flight: Arc::clone(&self._in_flight),
            _history_pin: self._history_pin.clone(),
            ..*self
        }
    }
}

struct LastPiece {
    bytes: Bytes,
    _in_flight: Arc<()>,
}

impl AsRef<[u8]> for LastPiece {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl<E: Engine> View<E> {
    /// Returns how many bytes one large response may encode now. The read buffer is divided equally among the responses
    /// in flight, and the result is capped at the size of `steps` steps.
    fn share(&self, steps: usize) -> usize {
        let responses = Arc::strong_count(&self.shared.large_responses);
        let share = STEP_BYTES_MIN.max(self.shared.options.read_buffer_bytes / responses);
        share.min(steps * self.shared.options.encoded_bytes_max)
    }

    /// Returns the pieces of a step. After its last step, a large response counts as in flight until they are dropped.
    fn finish_step(&self, pieces: RowBuffers<'_, E::Snapshot>, is_last: bool) -> Vec<Bytes> {
        let is_counted = is_last && pieces.bytes > STEP_BYTES_MIN;
        let mut pieces = pieces.finish();
        if let Some(bytes) = pieces.pop_if(|_| is_counted) {
            pieces.push(Bytes::from_owner(LastPiece {
                bytes,
                _in_flight: Arc::clone(&self.shared.large_responses),
            }));
        }
        pieces
    }

    /// Reads a range like [`View::range_metered`], and encodes its rows. May read the disk.
    pub fn range_encoded(&self, request: &RangeRequest, reserve: Reserve<'_>) -> Result<EncodedRange<E>, Error> {
        let at = self.resolve_revision(request)?;
        let range = KeyRange::new(request.key.clone(), request.range_end.clone());
        let is_many = !matches!(range, KeyRange::Key(_)) && !range.is_empty() && !request.count_only;
        if is_many && range::is_in_order_of_keys(request) {
            return self.encode_in_order(request, &range, at, reserve);
        }
        Ok(EncodedRange {
            rest: self.range_at(request, at, reserve)?,
            pieces: Vec::new(),
            tail: None,
        })
    }

    fn encode_in_order(
        &self,
        request: &RangeRequest,
        range: &KeyRange,
        at: At,
        reserve: Reserve<'_>,
    ) -> Result<EncodedRange<E>, Error> {
        let (mut walk, mut pieces) = (Walk::new(request), RowBuffers::new(&self.snapshot));
        let tail = self.walk(range, at, &mut walk, &mut pieces, reserve)?;
        if walk.bytes > STREAMED_BYTES_MAX {
            return Err(range::too_large(STREAMED_BYTES_MAX));
        }
        let more = walk.next.is_some();
        let count = match walk.next {
            Some(next) => {
                let count = self.check_compacted(at, self.count(range, at))?;
                self.cache_remainder(request, at, next, count - walk.rows as i64);
                count
            }
            None => walk.walked,
        };
        let rest = RangeResponse {
            header: header(self.revision()),
            more,
            count,
            ..RangeResponse::default()
        };
        let pieces = self.finish_step(pieces, tail.is_none());
        Ok(EncodedRange { rest, pieces, tail })
    }

    /// Encodes the first rows of `range` into `pieces`. Measures any remaining rows and returns them as a tail.
    fn walk(
        &self,
        range: &KeyRange,
        at: At,
        walk: &mut Walk<'_>,
        pieces: &mut RowBuffers<'_, E::Snapshot>,
        reserve: Reserve<'_>,
    ) -> Result<Option<RangeTail<E>>, Error> {
        let (request, end) = (walk.request, range.to());
        let (mut from, mut bytes, mut row_bytes_max) = (None, 0, 0);
        let bytes_max = self.share(2);
        let encoded = range::visit(&self.rows(), range.from(), end.as_deref(), at, |key, record| {
            if pieces.bytes >= bytes_max {
                from = Some(Bytes::copy_from_slice(key));
                return ControlFlow::Break(());
            }
            walk.take(key, record, |row| pieces.add(row))
        });
        self.check_compacted(at, encoded)?;
        reserve(pieces.bytes)?;
        let Some(from) = from else { return Ok(None) };
        let history_pin = self.pin_history(at)?;
        let measured = range::visit(&self.rows(), &from, end.as_deref(), at, |key, record| {
            walk.take(key, record, |row| {
                let row_bytes = row.bytes();
                bytes += row_bytes;
                row_bytes_max = row_bytes_max.max(row_bytes);
            })
        });
        self.check_compacted(at, measured)?;
        Ok((bytes > 0).then(|| RangeTail {
            view: self.clone(),
            request: request.clone(),
            at,
            from,
            bytes,
            row_bytes_max,
            _in_flight: Arc::clone(&self.shared.large_responses),
            _history_pin: history_pin,
        }))
    }

    /// Returns a guard that keeps the events for reading at `at`, if that needs any.
    fn pin_history(&self, at: At) -> Result<Option<Arc<()>>, Error> {
        let At::Revision(revision) = at else { return Ok(None) };
        let recent = self.shared.read();
        if revision < recent.compact_revision {
            return Err(Error::Compacted);
        }
        Ok(Some(Arc::clone(&recent.history_pin)))
    }
}

/// The progress of a scan.
struct Walk<'a> {
    request: &'a RangeRequest,
    limit: Option<usize>,
    /// Number of keys scanned.
    walked: i64,
    rows: usize,
    bytes: usize,
    /// The first matching key that the request's limit excludes.
    next: Option<Bytes>,
}

impl<'a> Walk<'a> {
    fn new(request: &'a RangeRequest) -> Self {
        Self {
            request,
            limit: range::limit(request),
            walked: 0,
            rows: 0,
            bytes: 0,
            next: None,
        }
    }

    /// Passes a row to `add` if it matches the request's filters. Breaks when the response is full.
    fn take(&mut self, key: &[u8], record: RecordRef<'_>, add: impl FnOnce(&KeyValueRef<'_>)) -> ControlFlow<()> {
        self.walked += 1;
        let Some(row) = KeyValueRef::of(self.request, key, record) else {
            return ControlFlow::Continue(());
        };
        if self.limit.is_some_and(|limit| self.rows == limit) {
            self.next = Some(Bytes::copy_from_slice(key));
            return ControlFlow::Break(());
        }
        self.rows += 1;
        self.bytes += key.len() + row.record.value.len() + RESPONSE_ROW_BYTES;
        if self.bytes > STREAMED_BYTES_MAX {
            return ControlFlow::Break(());
        }
        add(&row);
        ControlFlow::Continue(())
    }
}

impl<E: Engine> RangeTail<E> {
    /// Returns the encoded size of the remaining rows.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the memory that [`Self::next_pieces`] would need at most if it were called now.
    pub fn step_bytes_max(&self) -> usize {
        self.bytes.min(self.view.share(1) + self.row_bytes_max)
    }

    /// Returns whether so many large responses are in flight that each gets a reduced share of memory.
    pub fn is_one_of_many(&self) -> bool {
        self.view.share(1) < self.view.shared.options.encoded_bytes_max
    }

    /// Encodes and returns up to about 1 MiB of the remaining rows. Returns an empty list if no rows remain. May read
    /// the disk.
    pub fn next_pieces(&mut self) -> Result<Vec<Bytes>, Error> {
        let mut pieces = RowBuffers::new(&self.view.snapshot);
        let mut next = None;
        let range = KeyRange::new(self.request.key.clone(), self.request.range_end.clone());
        let end = range.to();
        let (request, left) = (&self.request, self.bytes);
        let bytes_max = self.view.share(1);
        let see = |key: &[u8], record: RecordRef<'_>| {
            let Some(row) = KeyValueRef::of(request, key, record) else {
                return ControlFlow::Continue(());
            };
            // Stop at the length that the first scan measured. Later rows are beyond the request's limit.
            if pieces.bytes == left {
                return ControlFlow::Break(());
            }
            if pieces.bytes >= bytes_max {
                next = Some(Bytes::copy_from_slice(key));
                return ControlFlow::Break(());
            }
            pieces.add(&row);
            ControlFlow::Continue(())
        };
        if left > 0 {
            let encoded = range::visit(&self.view.rows(), &self.from, end.as_deref(), self.at, see);
            self.view.check_compacted(self.at, encoded)?;
        }
        let read = pieces.bytes;
        assert!(
            read <= left && (next.is_some() || read == left),
            "a second walk over a snapshot found {read} bytes where the first had found {left}"
        );
        self.bytes -= read;
        if let Some(next) = next {
            self.from = next;
        }
        Ok(self.view.finish_step(pieces, self.bytes == 0))
    }
}

/// Buffers of consecutive encoded rows.
struct RowBuffers<'a, R> {
    rows: &'a R,
    full: Vec<Bytes>,
    current: BytesMut,
    /// The last rows, from one with an out-of-line value on. They wait so that their values are read in one batch.
    waiting: Vec<Live>,
    waiting_bytes: usize,
    /// The encoded size of all rows, including the waiting ones.
    bytes: usize,
}

impl<'a, R: Rows> RowBuffers<'a, R> {
    const FIRST_BYTES: usize = 4 << 10;
    const BYTES_MAX: usize = 256 << 10;

    fn new(rows: &'a R) -> Self {
        Self {
            rows,
            full: Vec::new(),
            current: BytesMut::new(),
            waiting: Vec::new(),
            waiting_bytes: 0,
            bytes: 0,
        }
    }

    fn add(&mut self, row: &KeyValueRef<'_>) {
        self.bytes += row.bytes();
        if self.waiting.is_empty() && !row.record.value.is_blob() {
            return self.encode(row);
        }
        let record = row.record.map(Bytes::copy_from_slice);
        self.waiting.push((Bytes::copy_from_slice(row.key), record));
        self.waiting_bytes += row.bytes() + size_of::<Live>();
        if self.waiting_bytes >= Self::BYTES_MAX {
            self.encode_waiting();
        }
    }

    fn encode_waiting(&mut self) {
        values::load_pairs(self.rows, &mut self.waiting);
        for (key, record) in std::mem::take(&mut self.waiting) {
            self.encode(&KeyValueRef::new(&key, &record.borrowed()));
        }
        self.waiting_bytes = 0;
    }

    fn encode(&mut self, row: &KeyValueRef<'_>) {
        self.reserve(row.bytes());
        row.encode(&mut self.current);
    }

    /// Ensures that the current buffer has space for `bytes` more bytes. Each new buffer is twice as large as the last,
    /// up to the size of one HTTP/2 write.
    fn reserve(&mut self, bytes: usize) {
        if self.current.capacity() - self.current.len() >= bytes {
            return;
        }
        let next = (2 * self.current.capacity()).clamp(Self::FIRST_BYTES, Self::BYTES_MAX);
        let full = std::mem::replace(&mut self.current, BytesMut::with_capacity(next.max(bytes)));
        self.keep(full);
    }

    fn keep(&mut self, buffer: BytesMut) {
        if !buffer.is_empty() {
            self.full.push(buffer.freeze());
        }
    }

    fn finish(mut self) -> Vec<Bytes> {
        self.encode_waiting();
        let last = std::mem::take(&mut self.current);
        self.keep(last);
        self.full
    }
}
