//! Generates random requests that cover every option and error. Keys, leases and revisions come from small sets, so
//! that requests often affect each other. A seed yields the same sequence as long as the oracle's responses are the
//! same.

use bytes::Bytes;
use proto::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseTimeToLiveRequest, PutRequest,
    RangeRequest, RequestOp, TxnRequest, WatchCreateRequest, compare::TargetUnion, request_op::Request as Op,
};

use super::request::Request;

/// Number of watch streams open at a time.
pub const STREAMS: usize = 4;
/// Number of watches opened on a stream before it is closed.
const WATCHES_PER_STREAM: usize = 10;
/// Lease IDs to choose from. The set is small so that grants and revokes often hit the same lease.
const LEASES: [i64; 6] = [1, 7, 1001, -3, i64::MAX, 0x0123_4567_89ab];
const KEYS: [&[u8]; 14] = [
    b"a",
    b"a\0",
    b"ab",
    b"abc",
    b"b",
    b"b/1",
    b"b/2",
    b"b/3",
    b"c",
    b"d",
    b"e",
    b"\0",
    b"\xff",
    b"\xff\xff",
];
const VALUES: [&[u8]; 7] = [b"", b"v", b"w", b"x", b"0", b"longer value", b"\0\xff"];

/// A SplitMix64 generator, which is small, seedable, and gives the same sequence on every machine.
#[derive(Clone, Debug)]
pub struct Random(u64);

impl Random {
    pub fn new(seed: u64) -> Random {
        Random(seed)
    }

    pub fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    pub fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound
    }

    pub fn percent(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }

    pub fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.below(from.len() as u64) as usize]
    }
}

/// The generator's view of the state, derived from the oracle's responses.
#[derive(Clone, Debug)]
pub struct Known {
    pub revision: i64,
    pub compact_revision: i64,
    /// Whether a transaction may contain a range that fails. Before etcd 3.7, such a range in a write transaction could
    /// have different effects on different members.
    pub txn_ranges_may_fail: bool,
    /// Number of watches created on each currently open stream.
    pub watches: [usize; STREAMS],
}

/// Generates the next request.
pub fn request(random: &mut Random, known: &Known) -> Request {
    match random.below(1000) {
        0..260 => Request::Put(put(random)),
        260..500 => Request::Range(range(random, known)),
        500..530 => Request::RangeStream(stream_range(random, known)),
        530..600 => Request::DeleteRange(delete(random)),
        600..800 => Request::Txn(txn(random, known, 2)),
        800..808 => Request::Compact(compaction(random, known)),
        808..840 => Request::Grant(grant(random)),
        840..848 => Request::GrantThenRevoke(short_grant(random)),
        848..862 => Request::Revoke(lease(random)),
        862..890 => Request::TimeToLive(LeaseTimeToLiveRequest {
            id: lease(random),
            keys: random.percent(70),
        }),
        890..900 => Request::Leases,
        900..915 => Request::KeepAlive(lease(random)),
        915..920 => Request::HashKv(revision(random, known)),
        920..922 => Request::Alarms,
        922..970 => watch(random, known),
        970..985 => {
            let id = random.below(WATCHES_PER_STREAM as u64 + 2) as i64;
            Request::CancelWatch {
                stream: stream(random),
                id,
            }
        }
        985..995 => Request::Progress { stream: stream(random) },
        _ => Request::Put(wrong_put(random)),
    }
}

fn stream(random: &mut Random) -> usize {
    random.below(STREAMS as u64) as usize
}

fn key(random: &mut Random) -> Bytes {
    Bytes::from_static(random.pick(&KEYS))
}

/// Returns a key that is empty 2% of the time. An empty key is an error except in a watch.
fn key_or_none(random: &mut Random) -> Bytes {
    if random.percent(2) { Bytes::new() } else { key(random) }
}

fn value(random: &mut Random) -> Bytes {
    match random.below(40) {
        0 => Bytes::from(vec![b'z'; 3000]),
        1..6 => Bytes::from(random.next().to_be_bytes().to_vec()),
        _ => Bytes::from_static(random.pick(&VALUES)),
    }
}

/// Returns a range end for a single key, a prefix, an open-ended range or an empty range.
fn range_end(random: &mut Random, key: &[u8]) -> Bytes {
    match random.below(10) {
        0..4 => Bytes::new(),
        4 | 5 => Bytes::from_static(b"\0"),
        6 => Bytes::copy_from_slice(key),
        7 => {
            let mut end = key.to_vec();
            if let Some(last) = end.last_mut().filter(|last| **last < 0xff) {
                *last += 1;
            }
            Bytes::from(end)
        }
        _ => Bytes::from_static(random.pick(&KEYS)),
    }
}

/// Returns a revision near a boundary: current, future, at or around the compaction revision, or negative.
fn revision(random: &mut Random, known: &Known) -> i64 {
    match random.below(20) {
        0..6 => 0,
        6..11 => known.revision - random.below(30) as i64,
        11 => known.revision,
        12 => known.revision + 1 + random.below(3) as i64,
        13..16 => known.compact_revision,
        16 => known.compact_revision - 1,
        17 => known.compact_revision + 1,
        18 => -(random.below(4) as i64),
        _ => 1 + random.below(known.revision.max(1) as u64) as i64,
    }
}

/// Returns the revision for a range inside a transaction. It is usually 0 (the current revision), because an invalid
/// revision would make the whole transaction fail.
fn txn_revision(random: &mut Random, known: &Known) -> i64 {
    if random.percent(80) || !known.txn_ranges_may_fail {
        0
    } else {
        revision(random, known)
    }
}

fn range(random: &mut Random, known: &Known) -> RangeRequest {
    let key = if random.percent(30) {
        Bytes::from_static(b"\0")
    } else {
        key_or_none(random)
    };
    let range_end = if key == b"\0"[..] {
        Bytes::from_static(b"\0")
    } else {
        range_end(random, &key)
    };
    let mut request = RangeRequest {
        key,
        range_end,
        ..RangeRequest::default()
    };
    request.revision = revision(random, known);
    if random.percent(40) {
        request.limit = random.below(6) as i64 - i64::from(random.percent(5));
    }
    if random.percent(40) {
        request.sort_order = random.below(3) as i32;
        request.sort_target = random.below(5) as i32;
    }
    if random.percent(2) {
        request.sort_order = 3 + random.below(5) as i32;
    }
    // Never use an unknown `sort_target`: it crashes etcd before 3.6.
    request.serializable = random.percent(25);
    request.keys_only = random.percent(15);
    request.count_only = random.percent(15);
    if random.percent(25) {
        for bound in [
            &mut request.min_mod_revision,
            &mut request.max_mod_revision,
            &mut request.min_create_revision,
            &mut request.max_create_revision,
        ] {
            if random.percent(40) {
                *bound = known.revision - random.below(60) as i64;
            }
        }
    }
    request
}

/// Returns a range request with a valid sort order, for use in a transaction. An unknown order fails the whole
/// transaction in etcd 3.6 and later but not in older versions, so the two systems' states would diverge.
fn known_sort_range(random: &mut Random, known: &Known) -> RangeRequest {
    let range = range(random, known);
    RangeRequest {
        sort_order: range.sort_order.min(2),
        ..range
    }
}

/// Returns a request for `RangeStream`, always in key order. etcd 3.7 also accepts another sort target if no sort order
/// is given, but it then skips keys: it sorts each chunk separately and resumes after that chunk's last key.
fn stream_range(random: &mut Random, known: &Known) -> RangeRequest {
    RangeRequest {
        sort_order: random.pick(&[0, 1]),
        sort_target: 0,
        min_mod_revision: 0,
        max_mod_revision: 0,
        min_create_revision: 0,
        max_create_revision: 0,
        ..range(random, known)
    }
}

fn put(random: &mut Random) -> PutRequest {
    let ignore_value = random.percent(5);
    let ignore_lease = random.percent(5);
    PutRequest {
        key: key(random),
        value: if ignore_value { Bytes::new() } else { value(random) },
        lease: if !ignore_lease && random.percent(20) {
            lease(random)
        } else {
            0
        },
        prev_kv: random.percent(30),
        ignore_value,
        ignore_lease,
    }
}

/// Returns a put that is often invalid. Some puts are invalid for several reasons, which tests that both systems
/// validate in the same order.
fn wrong_put(random: &mut Random) -> PutRequest {
    PutRequest {
        key: if random.percent(30) { Bytes::new() } else { key(random) },
        value: value(random),
        lease: if random.percent(50) { 99_999 } else { 0 },
        prev_kv: random.percent(30),
        ignore_value: random.percent(60),
        ignore_lease: random.percent(60),
    }
}

/// Returns a well-formed put that may fail because of a missing lease, a missing key or both.
fn put_without_lease_and_key(random: &mut Random) -> PutRequest {
    PutRequest {
        key: key(random),
        lease: lease(random),
        ignore_value: true,
        ..PutRequest::default()
    }
}

fn delete(random: &mut Random) -> DeleteRangeRequest {
    let key = key_or_none(random);
    // Mostly delete single keys. Frequent range deletes would leave too few keys for other requests to hit.
    let range_end = if random.percent(60) {
        Bytes::new()
    } else {
        range_end(random, &key)
    };
    DeleteRangeRequest {
        key,
        range_end,
        prev_kv: random.percent(50),
    }
}

fn txn(random: &mut Random, known: &Known, depth: u32) -> TxnRequest {
    if random.below(300) == 0 {
        return long_txn(random);
    }
    let compares = random.below(3);
    let success = random.below(4);
    let failure = random.below(3);
    // Writing a key twice in one transaction is an error, so most puts remove their key from `deck`.
    let mut deck = KEYS.to_vec();
    TxnRequest {
        compare: (0..compares).map(|_| compare(random, known)).collect(),
        success: (0..success).map(|_| txn_op(random, known, depth, &mut deck)).collect(),
        failure: (0..failure).map(|_| txn_op(random, known, depth, &mut deck)).collect(),
    }
}

/// Returns a transaction just below, at or just above the limit on operations.
fn long_txn(random: &mut Random) -> TxnRequest {
    let ops = 127 + random.below(3);
    let op = |i: u64| {
        Op::RequestPut(PutRequest {
            key: format!("b/{i}").into(),
            ..PutRequest::default()
        })
    };
    TxnRequest {
        success: (0..ops).map(|i| RequestOp { request: Some(op(i)) }).collect(),
        ..TxnRequest::default()
    }
}

fn txn_op(random: &mut Random, known: &Known, depth: u32, deck: &mut Vec<&'static [u8]>) -> RequestOp {
    let request = match random.below(100) {
        0..40 => {
            let mut put = match random.below(100) {
                0..3 => wrong_put(random),
                3..6 => put_without_lease_and_key(random),
                _ => put(random),
            };
            if !deck.is_empty() && random.percent(95) {
                put.key = Bytes::from_static(deck.swap_remove(random.below(deck.len() as u64) as usize));
            }
            Some(Op::RequestPut(put))
        }
        40..70 => {
            let revision = txn_revision(random, known);
            Some(Op::RequestRange(RangeRequest {
                revision,
                ..known_sort_range(random, known)
            }))
        }
        70..84 => {
            let mut delete = delete(random);
            if !deck.is_empty() && random.percent(80) {
                delete.key = Bytes::from_static(deck.swap_remove(random.below(deck.len() as u64) as usize));
                delete.range_end = Bytes::new();
            }
            Some(Op::RequestDeleteRange(delete))
        }
        84..99 if depth > 0 => Some(Op::RequestTxn(txn(random, known, depth - 1))),
        84..99 => Some(Op::RequestRange(RangeRequest {
            revision: 0,
            ..known_sort_range(random, known)
        })),
        _ => None,
    };
    RequestOp { request }
}

fn compare(random: &mut Random, known: &Known) -> Compare {
    let key = key_or_none(random);
    let range_end = if random.percent(70) {
        Bytes::new()
    } else {
        range_end(random, &key)
    };
    let target = random.below(5) as i32;
    let near = |random: &mut Random| {
        if random.percent(30) {
            0
        } else {
            known.revision - random.below(20) as i64
        }
    };
    let union = match target {
        0 => TargetUnion::Version(random.below(5) as i64),
        1 => TargetUnion::CreateRevision(near(random)),
        2 => TargetUnion::ModRevision(near(random)),
        3 => TargetUnion::Value(value(random)),
        _ => TargetUnion::Lease(if random.percent(30) { 0 } else { lease(random) }),
    };
    let target_union = if random.percent(5) { None } else { Some(union) };
    let result = random.below(4) as i32;
    Compare {
        result,
        target,
        key,
        range_end,
        target_union,
    }
}

fn compaction(random: &mut Random, known: &Known) -> CompactionRequest {
    let revision = match random.below(10) {
        0 => known.compact_revision,
        1 => known.revision + 1,
        2 => -1,
        3 => 0,
        4 => known.revision,
        _ => known.revision - random.below(100) as i64,
    };
    CompactionRequest {
        revision,
        physical: random.percent(50),
    }
}

fn lease(random: &mut Random) -> i64 {
    if random.percent(3) {
        random.pick(&[0, 99_999, i64::MIN])
    } else {
        random.pick(&LEASES)
    }
}

/// Returns a grant whose lease outlives the test.
fn grant(random: &mut Random) -> LeaseGrantRequest {
    let ttl = match random.below(10) {
        0 => 9_000_000_001,
        1 => 9_000_000_000,
        _ => random.pick(&[3600, 7200, 100_000]),
    };
    LeaseGrantRequest {
        id: random.pick(&LEASES),
        ttl,
    }
}

fn short_grant(random: &mut Random) -> LeaseGrantRequest {
    let id = if random.percent(50) { 0 } else { 55_555 };
    LeaseGrantRequest {
        id,
        ttl: random.pick(&[-7, 0, 1, 2, 3600]),
    }
}

fn watch(random: &mut Random, known: &Known) -> Request {
    let stream = stream(random);
    if known.watches[stream] >= WATCHES_PER_STREAM {
        return Request::CloseStream { stream };
    }
    let key = if random.percent(30) {
        Bytes::from_static(b"\0")
    } else {
        key_or_none(random)
    };
    let range_end = if key == b"\0"[..] {
        Bytes::from_static(b"\0")
    } else {
        range_end(random, &key)
    };
    let start_revision = match random.below(10) {
        0..4 => 0,
        4 => known.revision + 1 + random.below(6) as i64,
        _ => revision(random, known),
    };
    let filters = match random.below(10) {
        0 => vec![0],
        1 => vec![1],
        2 => vec![1, 0],
        _ => vec![],
    };
    let request = WatchCreateRequest {
        key,
        range_end,
        start_revision,
        progress_notify: random.percent(20),
        filters,
        prev_kv: random.percent(50),
        watch_id: if random.percent(15) { random.below(8) as i64 } else { 0 },
        fragment: random.percent(20),
    };
    Request::Watch { stream, request }
}
