//! Runs a client's read on the blocking pool, within its user's share of the threads and of the memory for responses.

use kv::Reserve;
use proto::{
    Error,
    etcdserverpb::{
        RangeRequest, TxnRequest,
        range_request::{SortOrder, SortTarget},
        request_op::Request,
    },
};
use tokio::time::Instant;

use super::admission::{Account, Claim, Kind, Meter, Priority};
use crate::{
    limits::{SMALL_RANGE_LIMIT_MAX, USER_LOOKUPS_MAX, USER_SCANS_MAX},
    member::Member,
};

/// A response with the claim for its memory. A small response has none.
pub(crate) type Claimed<T> = (T, Option<Claim>);

/// How long a read may occupy a thread.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effort {
    /// A single key at the latest revision, which touches only a few blocks.
    Lookup,
    Scan,
    /// A scan of any length, such as one that builds a large response in full. Users share the threads for these.
    LongScan,
}

impl Effort {
    pub fn of_range(request: &RangeRequest) -> Self {
        let is_sorted = request.sort_order() == SortOrder::Descend || request.sort_target() != SortTarget::Key;
        if request.range_end.is_empty() && request.revision == 0 {
            Self::Lookup
        } else if may_be_large(request) && (is_sorted || request.revision > 0) {
            Self::LongScan
        } else {
            Self::Scan
        }
    }

    pub fn of_txn(request: &TxnRequest) -> Self {
        let mut operations = request.success.iter().chain(&request.failure);
        if operations.any(|op| matches!(&op.request, Some(Request::RequestRange(range)) if may_be_large(range))) {
            Self::LongScan
        } else {
            Self::Scan
        }
    }

    /// Waits until `deadline` for the turn of `account` on the blocking pool. The pool itself serves jobs in their order,
    /// so a user's other jobs wait here.
    pub async fn claim(self, account: &Account, deadline: Instant) -> Result<Claim, Error> {
        let (kind, weight, priority) = match self {
            Self::Lookup => (Kind::Jobs, 1, Priority::High),
            Self::Scan => (Kind::Jobs, USER_LOOKUPS_MAX / USER_SCANS_MAX, Priority::Normal),
            Self::LongScan => (Kind::Scans, 1, Priority::Normal),
        };
        let mut claim = account.claim(kind);
        claim.grow(weight, priority, deadline).await?;
        Ok(claim)
    }
}

/// Returns whether `request` reads the values of a key range, with no `limit` or a high one.
fn may_be_large(request: &RangeRequest) -> bool {
    let is_page = (1..=SMALL_RANGE_LIMIT_MAX).contains(&request.limit);
    !request.range_end.is_empty() && !request.count_only && !request.keys_only && !is_page
}

/// Runs `read` on the blocking pool. If memory is short, waits for it until `deadline` and runs `read` again.
pub(crate) async fn read<M: Member, T: Send + 'static>(
    member: &M,
    (account, deadline): (Account, Instant),
    effort: Effort,
    mut read: impl Fn(Reserve<'_>) -> Result<T, Error> + Send + 'static,
) -> Result<Claimed<T>, Error> {
    let mut meter = Meter::new(account);
    loop {
        let thread = effort.claim(meter.account(), deadline).await?;
        // The claims go along, because the read continues if the request is canceled.
        let attempt = move || {
            let result = meter.attempt(&read);
            drop(thread);
            (read, meter, result)
        };
        let result;
        (read, meter, result) = if effort == Effort::Lookup {
            member.look_up(attempt).await?
        } else {
            member.blocking(attempt).await?
        };
        if !meter.was_refused() {
            return result;
        }
        meter.wait(deadline).await?;
    }
}

/// Returns a function that charges twice the size of a result, to cover its encoded copy.
pub(crate) fn with_encoding(reserve: Reserve<'_>) -> impl FnMut(usize) -> Result<(), Error> {
    move |bytes| reserve(2 * bytes)
}

/// Rewords the refusal of a response that is too large, whose advice suits only a range.
pub(crate) fn explain_size(error: Error, subject: &str, advice: &str) -> Error {
    match error {
        Error::ResourceExhausted(_) => Error::ResourceExhausted(format!(
            "dipper: {subject} need more memory than this member allows for one response: {advice}, or raise its memory \
             budget"
        )),
        error => error,
    }
}
