//! Tests values near and above the size limits: fragmented watch responses, and the errors for exceeding the request
//! size limit and the gRPC message size limit.

use proto::etcdserverpb::{DeleteRangeRequest, RangeRequest, WatchCreateRequest};
use testkit::request;

use super::{request::Request, run::Pair, watching::WatchStream};

/// Size of a large value, just below the 1.5 MiB request limit. Four such values do not fit in one watch response
/// fragment.
const LARGE: usize = 1_200_000;
const LARGE_KEYS: usize = 4;

/// Sends large requests to both systems and records differences in `pair`.
pub async fn compare(pair: &mut Pair) {
    // Sizes below the request limit, above it, and above gRPC's message limit.
    for bytes in [LARGE, 1_600_000, 2_200_000] {
        pair.step(&put(0, bytes)).await;
    }
    for i in 0..LARGE_KEYS {
        pair.step(&put(i, LARGE)).await;
    }
    pair.step(&Request::Range(all())).await;
    // Create one revision whose events, with their previous values, exceed a single response.
    let RangeRequest { key, range_end, .. } = all();
    let prev_kv = true;
    pair.step(&Request::DeleteRange(DeleteRangeRequest {
        prev_kv,
        ..request::delete_range(key, range_end)
    }))
    .await;
    for fragment in [true, false] {
        fragments(pair, fragment).await;
    }
}

/// Watches the revision that deleted the large values on both systems, and compares the results.
async fn fragments(pair: &mut Pair, fragment: bool) {
    let request = WatchCreateRequest {
        start_revision: pair.revision(),
        prev_kv: true,
        fragment,
        ..request::watch_range(all().key, all().range_end)
    };
    let mut theirs = WatchStream::open(&pair.oracle.rpcs[0], 0);
    pair.subject.catch_up(0).await;
    let mut ours = WatchStream::open(&pair.subject.rpcs[0], 0);
    tokio::join!(theirs.create(request.clone()), ours.create(request));
    if theirs.log.controls != ours.log.controls || theirs.log.events.is_empty() {
        let said = format!("{:?} and {:?}", theirs.log.controls, ours.log.controls);
        return pair.difference(format!("a watch over large values is created with {said}"));
    }
    tokio::join!(theirs.await_events(0, LARGE_KEYS), ours.await_events(0, LARGE_KEYS));
    let faults = ours.log.faults.join("; ");
    if theirs.log.events != ours.log.events || !faults.is_empty() {
        let counts = (theirs.log.events[0].len(), ours.log.events[0].len());
        pair.difference(format!(
            "events of large values differ (fragment {fragment}): {counts:?} events; {faults}"
        ));
    }
    let (theirs, ours) = (theirs.log.fragments, ours.log.fragments);
    println!("fragments asked for: {fragment}; oracle sent {theirs}, subject {ours}");
    if (theirs > 0) != (ours > 0) {
        pair.difference(format!(
            "fragments (asked for: {fragment}): oracle sent {theirs}, subject {ours}"
        ));
    }
}

fn all() -> RangeRequest {
    request::range("large/", "large0")
}

fn put(i: usize, bytes: usize) -> Request {
    let value = vec![b'0' + i as u8; bytes];
    Request::Put(request::put(format!("large/{i}"), value))
}
