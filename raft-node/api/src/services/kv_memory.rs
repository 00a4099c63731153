//! Runs the reads of the KV service within the memory that `rpc/admission` grants for their responses.

use std::{pin::Pin, sync::Arc};

use bytes::Bytes;
use kv::{RangeTail, SMALL_RESPONSE_BYTES, View, engine::Engine};
use proto::{
    Error,
    etcdserverpb::{RangeRequest, RangeResponse},
};
use tokio::time::Instant;
use tonic::Status;

use crate::{
    limits::RESPONSE_STEP_TIMEOUT,
    member::Member,
    rpc::{
        admission::{Account, Claim, Kind, Priority, attach},
        call::status_of,
        lazy_stream::Source,
        metered_read::Claimed,
    },
};

/// Returns the response to `request` if it needs neither the disk nor a wait for memory.
pub(super) fn cached<E: Engine>(
    view: &View<E>,
    request: &RangeRequest,
    account: impl FnOnce() -> Account,
) -> Result<Option<Claimed<RangeResponse>>, Error> {
    let Some(reply) = view.range_cached(request).transpose()? else {
        return Ok(None);
    };
    let bytes = reply.kvs.first().map_or(0, |kv| kv.key.len() + kv.value.len());
    if bytes <= SMALL_RESPONSE_BYTES {
        return Ok(Some((reply, None)));
    }
    let mut claim = account().claim(Kind::Responses);
    let fits = claim.try_grow(bytes, Priority::Normal).is_ok();
    Ok(fits.then(|| (reply, claim.finish(bytes))))
}

/// Keeps `claim` until the last of `pieces` has been sent.
pub(super) fn attach_to_last(claim: Option<Claim>, mut pieces: Vec<Bytes>) -> Vec<Bytes> {
    let last = pieces.pop();
    pieces.extend(last.map(|last| attach(claim, last)));
    pieces
}

/// The remaining records of a large response. At most one batch is read ahead while the previous batch is sent, which
/// bounds the memory held for a stalled client. Read-ahead is disabled while many large responses are in flight.
pub(super) struct Tail<M: Member> {
    member: Arc<M>,
    account: Account,
    /// The priority with which a batch waits for memory.
    priority: Priority,
    /// The next batch of records. `None` after the last batch.
    next: Option<Next<M::Engine>>,
}

enum Next<E: Engine> {
    Rows(Box<RangeTail<E>>),
    Batch(Batch<E>),
}

/// A pending read of one batch. It yields the remaining range and the encoded pieces.
type Batch<E> = Pin<Box<dyn Future<Output = Result<(RangeTail<E>, Vec<Bytes>), Error>> + Send>>;

impl<M: Member> Tail<M> {
    /// Starts reading `rows`.
    pub fn new(member: Arc<M>, account: Account, priority: Priority, rows: RangeTail<M::Engine>) -> Self {
        let next = None;
        let mut tail = Self {
            member,
            account,
            priority,
            next,
        };
        tail.read_ahead(rows);
        tail
    }

    fn read_ahead(&mut self, rows: RangeTail<M::Engine>) {
        let mut claim = self.account.claim(Kind::Responses);
        self.next = (rows.bytes() > 0).then(|| {
            if rows.is_one_of_many() || claim.try_grow(rows.step_bytes_max(), Priority::Normal).is_err() {
                Next::Rows(Box::new(rows))
            } else {
                Next::Batch(self.read_batch(rows, claim))
            }
        });
    }

    fn read_batch(&self, mut rows: RangeTail<M::Engine>, claim: Claim) -> Batch<M::Engine> {
        let batch = self.member.blocking(move || {
            let before = rows.bytes();
            let pieces = rows.next_pieces()?;
            let claim = claim.finish(before - rows.bytes());
            Ok((rows, attach_to_last(claim, pieces)))
        });
        Box::pin(async { batch.await? })
    }

    async fn pieces(&mut self, next: Next<M::Engine>) -> Result<Vec<Bytes>, Error> {
        let batch = match next {
            Next::Rows(rows) => {
                let (mut claim, bytes) = (self.account.claim(Kind::Responses), rows.step_bytes_max());
                claim
                    .grow(bytes, self.priority, Instant::now() + RESPONSE_STEP_TIMEOUT)
                    .await?;
                self.read_batch(*rows, claim)
            }
            Next::Batch(batch) => batch,
        };
        let (rows, pieces) = batch.await?;
        self.read_ahead(rows);
        Ok(pieces)
    }
}

impl<M: Member> Source for Tail<M> {
    type Item = Vec<Bytes>;

    async fn next(&mut self) -> Option<Result<Vec<Bytes>, Status>> {
        let next = self.next.take()?;
        // Part of the response has already been sent, so the only way to report an error is to abort the stream.
        Some(self.pieces(next).await.map_err(|error| status_of(&error)))
    }
}
