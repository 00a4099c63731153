//! Executes a RangeRequest: revision, filters, sorting, limit, count and `more`, each with etcd's quirks.
//!
//! | quirk | what happens |
//! |---|---|
//! | count | counts all keys in the range, regardless of limit and filters |
//! | order NONE, target not KEY | the first limit + 1 *keys* are fetched, and only those are sorted |
//! | filters | apply to the fetched keys, before sorting and the limit; `more` refers to the filtered list |
//! | keys_only | only the value is omitted; the lease stays, as in etcd 3.4 to 3.6 |
//! | revision <= 0 | the latest (inside a transaction the check comes first, see `txn`) |
//!
//! Key-value pairs that the limit would exclude are dropped during the scan. The scan fails if it needs more memory
//! than its caller allows, and `range_size` can compute that need in advance. If the scan stops before the end of the
//! range, the caller supplies the key count.

use crate::{
    arena::Arena,
    engine::{Family, Rows},
    format::{
        record::{RecordRef, StoredRecord, Value},
        state::header,
    },
    history::{self, HistoricalRows, Live, MissingEvent, values},
    mutants,
    options::Portion,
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
use std::{cmp::Ordering, ops::ControlFlow};

/// Maximum size of a response that is built in memory. It is below gRPC's limit of 2 GiB per message, and small enough
/// for a small machine to hold one copy. Apply rejects a transaction in which a single range exceeds this size, so
/// changing the value requires a new cluster version.
pub const REPLY_BYTES_MAX: usize = 512 << 20;
/// Maximum number of bytes that a range read collects before it measures the size of the whole response. A smaller
/// response is never measured, so it needs only one scan.
pub const UNMEASURED_BYTES_MAX: usize = 64 << 20;
/// Bytes counted for each key-value pair of an encoded response, in addition to its key and value.
pub const RESPONSE_ROW_BYTES: usize = 64;
/// Bytes per collected pair for the spare capacity of the list and for sorting it.
const SCRATCH_ROW_BYTES: usize = 128;

/// A function that a read calls with the total memory that its response needs so far. An error ends the read. The last
/// call gives the size of the finished response.
pub type Reserve<'a> = &'a mut dyn FnMut(usize) -> Result<(), Error>;

/// The revision at which to read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum At {
    /// The latest revision.
    Latest,
    /// An earlier revision that is not compacted.
    Revision(i64),
}

/// Resolves a requested revision. Fails if it is compacted or in the future.
pub fn at(requested: i64, current: i64, compact: i64) -> Result<At, Error> {
    if requested <= 0 || requested == current {
        Ok(At::Latest)
    } else if requested > current {
        Err(Error::FutureRev)
    } else if requested < compact || (requested == compact && mutants::is("compaction-off-by-one")) {
        Err(Error::Compacted)
    } else {
        Ok(At::Revision(requested))
    }
}

/// Returns the live keys of a range, in order. Like [`visit`] and [`walk`], it skips the keys that `rows` leave out.
pub fn scan<'a, R: HistoricalRows>(
    rows: &'a R,
    from: &'a [u8],
    to: Option<&'a [u8]>,
    at: At,
) -> Box<dyn Iterator<Item = Result<Live, MissingEvent>> + 'a> {
    if rows.left_out().overlap(from, to) {
        let parts = rows.left_out().gaps_within(from, to);
        return Box::new(parts.flat_map(move |(from, to)| scan(rows, from, to, at)));
    }
    match at {
        At::Latest => Box::new(history::scan_latest(rows, from, to)),
        At::Revision(revision) => Box::new(history::scan_at(rows, from, to, revision)),
    }
}

/// Calls `see` for the live keys of a range, in order. Unlike [`scan`], it does not copy the latest records.
pub fn visit<R: HistoricalRows>(
    rows: &R,
    from: &[u8],
    to: Option<&[u8]>,
    at: At,
    mut see: impl FnMut(&[u8], RecordRef<'_>) -> ControlFlow<()>,
) -> Result<(), MissingEvent> {
    if at == At::Latest {
        let mut flow = ControlFlow::Continue(());
        for (from, to) in rows.left_out().gaps_within(from, to) {
            rows.visit(Family::Cur, from, to, |key, row| {
                flow = see(key, RecordRef::read(row));
                flow
            });
            if flow.is_break() {
                break;
            }
        }
        return Ok(());
    }
    for live in scan(rows, from, to, at) {
        let (key, record) = live?;
        if see(&key, record.borrowed()).is_break() {
            break;
        }
    }
    Ok(())
}

/// Returns the record of one key.
pub fn get<R: HistoricalRows>(rows: &R, key: &[u8], at: At) -> Result<Option<StoredRecord>, MissingEvent> {
    match at {
        At::Latest => Ok(history::latest(rows, key)),
        At::Revision(revision) => history::record_at(rows, key, revision),
    }
}

/// Counts the live keys in `[from, to)` by scanning them.
pub fn walk<R: HistoricalRows>(rows: &R, from: &[u8], to: Option<&[u8]>, at: At) -> Result<i64, MissingEvent> {
    let count = |(from, to)| match at {
        At::Latest => Ok(rows.count(Family::Cur, from, to) as i64),
        At::Revision(revision) => history::count_at(rows, from, to, revision),
    };
    rows.left_out().gaps_within(from, to).map(count).sum()
}

/// A rule for how many bytes a key-value pair counts toward a size limit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cost {
    pub(crate) overhead_bytes: usize,
    pub(crate) counts_value: bool,
}

impl Cost {
    /// The cost of a whole pair in memory. The overhead covers its struct and the numbers in its record.
    pub(crate) const PAIR: Self = Self {
        overhead_bytes: 128,
        counts_value: true,
    };

    /// Returns the cost in a response that is built in memory. Sorting by value needs the values even with `keys_only`.
    pub(crate) fn in_memory(request: &RangeRequest) -> Self {
        Self {
            counts_value: !request.keys_only || request.sort_target() == SortTarget::Value,
            ..Self::PAIR
        }
    }

    /// Returns the cost in an encoded response. Apply uses this cost to reject oversized transactions, so changing it
    /// requires a new cluster version.
    pub(crate) fn encoded(request: &RangeRequest) -> Self {
        Self {
            overhead_bytes: RESPONSE_ROW_BYTES,
            counts_value: !request.keys_only,
        }
    }

    pub(crate) fn of(self, key: &[u8], value_bytes: usize) -> usize {
        self.overhead_bytes + key.len() + if self.counts_value { value_bytes } else { 0 }
    }

    /// Returns the memory of the pairs in a finished response.
    pub(crate) fn of_pairs(kvs: &[KeyValue]) -> usize {
        kvs.iter().map(|kv| Self::PAIR.of(&kv.key, kv.value.len())).sum()
    }
}

/// The reason why a range failed.
#[derive(Debug)]
pub enum Failure {
    /// The response needs more memory than the caller allows.
    TooLarge,
    /// The caller's [`Reserve`] function returned this error.
    Refused(Error),
    /// The history was compacted during the read.
    MissingEvent,
}

impl From<MissingEvent> for Failure {
    fn from(_: MissingEvent) -> Self {
        Self::MissingEvent
    }
}

/// Executes a validated range request. `current` is the revision for the response header. Calls `count` to count the
/// range's keys if the scan did not see all of them.
pub fn range<R: HistoricalRows>(
    rows: &R,
    request: &RangeRequest,
    at: At,
    (current, bytes_max): (i64, usize),
    reserve: Reserve<'_>,
    count: impl FnOnce(&KeyRange) -> Result<i64, MissingEvent>,
) -> Result<RangeResponse, Failure> {
    let range = KeyRange::new(request.key.clone(), request.range_end.clone());
    let mut reply = RangeResponse {
        header: header(current),
        ..Default::default()
    };
    if range.is_empty() {
        return Ok(reply);
    }
    if let KeyRange::Key(key) = &range {
        let mut record = get(rows, key, at)?;
        if let (Some(record), At::Revision(_)) = (&mut record, at) {
            // Copy the value. It comes from an event, whose buffer may hold a second value that would otherwise stay in
            // memory.
            *record = record.map(Bytes::copy_from_slice);
        }
        fill_single(rows, &mut reply, request, record);
        return Ok(reply);
    }
    if request.count_only {
        reply.count = count(&range)?;
        return Ok(reply);
    }
    let mut collector = Collector::new(request, at, bytes_max);
    let end = range.to();
    for live in scan(rows, range.from(), end.as_deref(), at) {
        let (key, record) = live?;
        let walk = collector.add(rows, key, record)?;
        reserve(collector.bytes + collector.kept.len() * SCRATCH_ROW_BYTES).map_err(Failure::Refused)?;
        if walk == Walk::Stop {
            break;
        }
    }
    reply.count = match collector.walked_all() {
        Some(keys) => keys,
        None => count(&range)?,
    };
    (reply.kvs, reply.more) = collector.finish(rows);
    if mutants::is("count-after-filter") && has_filter(request) {
        reply.count = reply.kvs.len() as i64;
    }
    Ok(reply)
}

/// Fills in the response for a single key.
pub fn fill_single(rows: &impl Rows, reply: &mut RangeResponse, request: &RangeRequest, record: Option<StoredRecord>) {
    let Some(record) = record else { return };
    reply.count = 1;
    if !request.count_only && passes(request, record.create_revision, record.modified.main) {
        let record = if request.keys_only {
            record.with(Bytes::new())
        } else {
            values::load(rows, record)
        };
        reply.kvs.push(record.to_proto(request.key.clone()));
    }
}

/// Converts records to the pairs of a response, and loads their values.
pub fn to_key_values(rows: &impl Rows, mut pairs: Vec<Live>) -> Vec<KeyValue> {
    values::load_pairs(rows, &mut pairs);
    let pairs = pairs.into_iter();
    pairs.map(|(key, record)| record.loaded().to_proto(key)).collect()
}

/// Drops a pair's value. Copies the key, which may share a buffer with the value.
pub fn key_only((key, record): &Live) -> Live {
    (Bytes::copy_from_slice(key), record.with(Value::Inline(Bytes::new())))
}

/// Returns whether a request filters by revision.
pub fn has_filter(request: &RangeRequest) -> bool {
    request.min_mod_revision != 0
        || request.max_mod_revision != 0
        || request.min_create_revision != 0
        || request.max_create_revision != 0
}

/// Returns whether a key with these revisions passes the request's filters.
pub fn passes(request: &RangeRequest, create_revision: i64, mod_revision: i64) -> bool {
    let within = |value: i64, min: i64, max: i64| (min == 0 || value >= min) && (max == 0 || value <= max);
    within(mod_revision, request.min_mod_revision, request.max_mod_revision)
        && within(
            create_revision,
            request.min_create_revision,
            request.max_create_revision,
        )
}

/// Returns whether the response is in ascending key order, which needs no sorting.
pub fn is_in_order_of_keys(request: &RangeRequest) -> bool {
    order(request) == Order::Keys
}

/// Returns the request's limit, if it has one.
pub fn limit(request: &RangeRequest) -> Option<usize> {
    usize::try_from(request.limit).ok().filter(|limit| *limit > 0)
}

/// Returns the error for a request that was rejected for the size of its response.
pub fn too_large(bytes_max: usize) -> Error {
    let text = format!(
        "etcdserver: the answer is larger than {bytes_max} bytes in memory: use a limit, or read in key order \
         outside a transaction. --memory-budget sets this size, up to a fixed maximum"
    );
    Error::ResourceExhausted(text)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Walk {
    Continue,
    Stop,
}

/// The order of a response, which determines how much of the range is scanned.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Order {
    /// Key order. The scan stops after the limit.
    Keys,
    /// Fetched in key order up to the limit, then sorted by the target.
    KeysThen(SortTarget),
    /// The whole range is sorted by the target.
    By(SortTarget, SortOrder),
}

pub fn order(request: &RangeRequest) -> Order {
    let (order, target) = (request.sort_order(), request.sort_target());
    match (order, target) {
        (SortOrder::None | SortOrder::Ascend, SortTarget::Key) => Order::Keys,
        (SortOrder::None, target) if has_filter(request) => Order::By(target, SortOrder::Ascend),
        (SortOrder::None, target) => Order::KeysThen(target),
        (order, target) => Order::By(target, order),
    }
}

/// How the collected key-value pairs are kept in memory.
///
/// A scan returns several pairs in one buffer. An uncopied pair can therefore keep skipped pairs and omitted values in
/// memory, where they do not count toward the size limit.
enum Storage {
    /// Left in the scan's buffers. Used when no pair or value is skipped.
    Shared,
    /// Copied into an arena. Used when the scan may skip pairs or omit values.
    Packed(Arena),
    /// Copied into one allocation each. Used when a later truncation may drop any of the pairs.
    Separate,
}

impl Storage {
    fn store(&mut self, bytes: Bytes) -> Bytes {
        match self {
            Self::Shared => bytes,
            Self::Packed(arena) => {
                arena.reserve(bytes.len()).extend_from_slice(&bytes);
                arena.take()
            }
            Self::Separate => Bytes::copy_from_slice(&bytes),
        }
    }
}

/// Collects the pairs of a response during a scan.
struct Collector<'a> {
    request: &'a RangeRequest,
    order: Order,
    /// Number of pairs to keep, which is the limit plus 1. The extra pair shows whether to set `more` in the response.
    keep: Option<usize>,
    kept: Vec<Live>,
    storage: Storage,
    cost: Cost,
    bytes: usize,
    /// The size after the last truncation.
    truncated_bytes: usize,
    bytes_max: usize,
    walked: i64,
    stopped: bool,
}

impl<'a> Collector<'a> {
    fn new(request: &'a RangeRequest, at: At, bytes_max: usize) -> Self {
        let (order, keep) = (order(request), limit(request).map(|limit| limit.saturating_add(1)));
        let storage = if matches!(order, Order::By(..)) && keep.is_some() {
            Storage::Separate
        } else if request.keys_only || has_filter(request) || at != At::Latest {
            Storage::Packed(Arena::default())
        } else {
            Storage::Shared
        };
        Self {
            request,
            order,
            keep,
            kept: Vec::new(),
            storage,
            cost: Cost::in_memory(request),
            bytes: 0,
            truncated_bytes: 0,
            bytes_max,
            walked: 0,
            stopped: false,
        }
    }

    fn add(&mut self, rows: &impl HistoricalRows, key: Bytes, mut record: StoredRecord) -> Result<Walk, Failure> {
        self.walked += 1;
        if !passes(self.request, record.create_revision, record.modified.main) {
            return Ok(Walk::Continue);
        }
        self.bytes += self.cost.of(&key, record.value.len());
        record.value = match record.value {
            _ if !self.cost.counts_value => Value::Inline(Bytes::new()),
            Value::Inline(value) => Value::Inline(self.storage.store(value)),
            _ if self.request.sort_target() == SortTarget::Value => {
                Value::Inline(values::load(rows, record.clone()).value)
            }
            blob @ Value::Blob { .. } => blob,
        };
        self.kept.push((self.storage.store(key), record));
        let Some(keep) = self.keep else {
            return self.check_size();
        };
        match self.order {
            Order::Keys | Order::KeysThen(_) if self.kept.len() == keep => {
                self.stopped = true;
                return Ok(Walk::Stop);
            }
            Order::By(..) if self.is_truncation_due(keep, rows.options().sort_slack) => self.truncate_to(keep),
            _ => {}
        }
        self.check_size()
    }

    fn is_truncation_due(&self, keep: usize, slack: Portion) -> bool {
        let has_many = self.kept.len() >= keep.saturating_mul(2).saturating_add(slack.rows);
        has_many || self.kept.len() > keep && self.bytes >= 2 * self.truncated_bytes + slack.bytes
    }

    /// Fails if the collected pairs exceed `bytes_max`. A sorted scan with a limit first drops the pairs that can no
    /// longer be returned.
    fn check_size(&mut self) -> Result<Walk, Failure> {
        if self.bytes > self.bytes_max
            && let (Some(keep), Order::By(..)) = (self.keep, self.order)
        {
            self.truncate_to(keep);
        }
        if self.bytes > self.bytes_max {
            return Err(Failure::TooLarge);
        }
        Ok(Walk::Continue)
    }

    fn truncate_to(&mut self, keep: usize) {
        self.sort();
        self.kept.truncate(keep);
        let sizes = self
            .kept
            .iter()
            .map(|(key, record)| self.cost.of(key, record.value.len()));
        self.bytes = sizes.sum();
        self.truncated_bytes = self.bytes;
    }

    /// Sorts the pairs. The sort is stable, so ties are in key order; etcd leaves their order unspecified.
    fn sort(&mut self) {
        let (target, order) = match self.order {
            Order::Keys => return,
            Order::KeysThen(target) => (target, SortOrder::Ascend),
            Order::By(target, order) => (target, order),
        };
        let compare = |(a_key, a): &Live, (b_key, b): &Live| match target {
            SortTarget::Key => a_key.cmp(b_key),
            SortTarget::Version => a.version.cmp(&b.version),
            SortTarget::Create => a.create_revision.cmp(&b.create_revision),
            SortTarget::Mod => a.modified.main.cmp(&b.modified.main),
            SortTarget::Value => a.borrowed().value.loaded().cmp(b.borrowed().value.loaded()),
        };
        let ordered = |a: &Live, b: &Live| -> Ordering {
            if order == SortOrder::Descend {
                compare(b, a)
            } else {
                compare(a, b)
            }
        };
        self.kept.sort_by(ordered);
    }

    fn walked_all(&self) -> Option<i64> {
        (!self.stopped).then_some(self.walked)
    }

    fn finish(mut self, rows: &impl Rows) -> (Vec<KeyValue>, bool) {
        self.sort();
        let limit = self.keep.map_or(usize::MAX, |keep| keep - 1);
        let more = self.kept.len() > limit;
        self.kept.truncate(limit);
        self.kept.shrink_to_fit();
        if self.request.keys_only && self.cost.counts_value {
            self.kept = self.kept.iter().map(key_only).collect();
        }
        (to_key_values(rows, self.kept), more)
    }
}
