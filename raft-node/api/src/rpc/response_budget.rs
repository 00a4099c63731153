//! Bounds the memory used by large responses that must be built in full before they are sent. These come from ranges
//! that are sorted, historical, or part of a transaction, and each can take 100 MB. A request waits while too many such
//! responses are being built, or while too many of their bytes are still unsent.
//!
//! Other ranges are encoded while they are sent, and need no such limit.

use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use host::memory::MemoryBudget;
use proto::{
    Error,
    etcdserverpb::{RangeRequest, TxnRequest, range_request::SortOrder, request_op::Request as Op},
};
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{Instant, sleep, timeout_at},
};
use tonic::Status;

use super::{
    incremental_encoding::{Large, PIECE_BYTES},
    response_body::Pieces,
};
use crate::limits::{LARGE_RESPONSES_CONCURRENT_MAX, SMALL_RANGE_LIMIT_MAX, UNSENT_POLL_EVERY};

/// Total unsent bytes of all large responses.
static BYTES: AtomicUsize = AtomicUsize::new(0);
static PERMITS: Semaphore = Semaphore::const_new(LARGE_RESPONSES_CONCURRENT_MAX);

/// A piece of a response that counts as unsent until its last reference is dropped.
struct UnsentPiece(Bytes);

impl AsRef<[u8]> for UnsentPiece {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for UnsentPiece {
    fn drop(&mut self) {
        BYTES.fetch_sub(self.0.len(), Ordering::Relaxed);
    }
}

/// Adds the size of `piece` to the unsent bytes until the returned `Bytes` is dropped.
pub(crate) fn track_unsent(piece: Bytes) -> Bytes {
    BYTES.fetch_add(piece.len(), Ordering::Relaxed);
    Bytes::from_owner(UnsentPiece(piece))
}

/// A guard that counts the not yet encoded bytes of a response as unsent until the guard is dropped.
struct Unencoded(usize);

impl Unencoded {
    fn new(bytes: usize) -> Self {
        BYTES.fetch_add(bytes, Ordering::Relaxed);
        Self(bytes)
    }
}

impl Drop for Unencoded {
    fn drop(&mut self) {
        BYTES.fetch_sub(self.0, Ordering::Relaxed);
    }
}

/// Returns the body for a response that was built in memory. A large response is encoded incrementally, and counts
/// toward the unsent bytes until it has been sent.
pub(crate) fn body(response: impl Large) -> Result<Pieces, Status> {
    let bytes = response.encoded_len();
    if bytes <= PIECE_BYTES {
        return Pieces::new(&response);
    }
    let unencoded = Unencoded::new(bytes);
    let pieces = response.into_pieces().map(move |piece| {
        let _counted = &unencoded;
        Ok(vec![piece])
    });
    Pieces::with_others(&(), Vec::new(), bytes, Some(Box::pin(tokio_stream::iter(pieces))))
}

/// A permit to build a large response. It is held until the response is built.
pub(crate) type Permit = SemaphorePermit<'static>;

/// Returns whether the response to `request` may be large: the request reads the values of a key range, with no `limit`
/// or a high one.
pub(crate) fn may_be_large(request: &RangeRequest) -> bool {
    let is_page = (1..=SMALL_RANGE_LIMIT_MAX).contains(&request.limit);
    !request.range_end.is_empty() && !request.count_only && !request.keys_only && !is_page
}

/// Waits for a permit if the range is sorted or historical and its response may be large. Returns `None` if no permit
/// is needed.
pub(crate) async fn permit_for_range(
    request: &RangeRequest,
    memory: MemoryBudget,
    deadline: Instant,
) -> Result<Option<Permit>, Error> {
    let is_sorted = request.sort_order != i32::from(SortOrder::None);
    permit_if(
        may_be_large(request) && (is_sorted || request.revision > 0),
        memory,
        deadline,
    )
    .await
}

/// Waits for a permit if any range of the transaction may be large.
pub(crate) async fn permit_for_txn(
    request: &TxnRequest,
    memory: MemoryBudget,
    deadline: Instant,
) -> Result<Option<Permit>, Error> {
    permit_if(has_large_range(request), memory, deadline).await
}

/// Returns whether a read-only transaction has a range that may be large.
pub(crate) fn has_large_range(request: &TxnRequest) -> bool {
    let mut operations = request.success.iter().chain(&request.failure);
    operations.any(|operation| matches!(&operation.request, Some(Op::RequestRange(range)) if may_be_large(range)))
}

async fn permit_if(is_needed: bool, memory: MemoryBudget, deadline: Instant) -> Result<Option<Permit>, Error> {
    if !is_needed {
        return Ok(None);
    }
    let permit = async {
        let permit = PERMITS.acquire().await;
        while BYTES.load(Ordering::Relaxed) >= memory.response_bytes() {
            sleep(UNSENT_POLL_EVERY).await;
        }
        permit.ok()
    };
    timeout_at(deadline, permit)
        .await
        .map_err(|_| Error::RequestTooManyRequests)
}

#[cfg(test)]
mod tests {
    use proto::etcdserverpb::RequestOp;

    use super::*;

    #[tokio::test]
    async fn only_large_buffered_responses_wait_for_the_memory_budget() {
        let list = RangeRequest {
            key: "a".into(),
            range_end: "b".into(),
            revision: 7,
            ..RangeRequest::default()
        };
        let page = RangeRequest {
            limit: 500,
            ..list.clone()
        };
        let latest = RangeRequest {
            revision: 0,
            ..list.clone()
        };
        let memory = MemoryBudget::MIN;
        let soon = || Instant::now() + 3 * UNSENT_POLL_EVERY;
        assert!(permit_for_range(&list, memory, soon()).await.unwrap().is_some());
        let piece = track_unsent(vec![0; memory.response_bytes()].into());
        assert_eq!(
            permit_for_range(&list, memory, soon()).await.unwrap_err(),
            Error::RequestTooManyRequests
        );
        for other in [page, latest.clone()] {
            assert!(permit_for_range(&other, memory, soon()).await.unwrap().is_none());
        }
        let reads = TxnRequest {
            failure: vec![RequestOp {
                request: Some(Op::RequestRange(latest)),
            }],
            ..TxnRequest::default()
        };
        let late = permit_for_txn(&reads, memory, soon()).await.unwrap_err();
        assert_eq!(late, Error::RequestTooManyRequests);
        drop(piece);
        assert!(permit_for_range(&list, memory, soon()).await.unwrap().is_some());
        assert!(permit_for_txn(&reads, memory, soon()).await.unwrap().is_some());
    }
}
