//! Bounds the memory of the events that stalled streams hold.
//!
//! Streams usually share their events, so charging each stream would count an event many times. Pages therefore need no
//! claim until all encodings together exceed their share. From then on a page is charged like any other response: its
//! stream waits for the memory, and the connection is closed if it stalls while others wait.

use std::sync::Arc;

use host::memory::MemoryBudget;
use tokio::time::Instant;

use crate::{
    limits::{GRPC_OVERHEAD_BYTES, STALL_TIMEOUT, WATCH_UNCLAIMED_BYTES_MAX},
    member::Limits,
    rpc::admission::{Account, Claim, Kind, Priority},
};
use dipper_watch::{EncodedPage, Encodings};

/// A stream's means to claim the memory of a page.
pub(super) struct PageMemory {
    /// The memory that was reserved for the next page.
    reserved: Claim,
    encodings: Arc<Encodings>,
    budget: MemoryBudget,
}

/// The size of a page that was dropped for lack of memory.
pub(super) struct Lacking(usize);

impl PageMemory {
    pub fn new(mut account: Account, encodings: Arc<Encodings>, limits: &Limits) -> Self {
        account.uncharged_bytes = WATCH_UNCLAIMED_BYTES_MAX;
        // A watch cannot ask for part of a revision, and any value that can be written may come with its previous one.
        let budget = limits.memory;
        let pair_bytes = limits
            .max_request_bytes
            .saturating_add(GRPC_OVERHEAD_BYTES)
            .saturating_mul(2);
        account.response_bytes_max = budget.revision_bytes().max(pair_bytes);
        Self {
            reserved: account.claim(Kind::Responses),
            encodings,
            budget,
        }
    }

    pub fn account(&self) -> Account {
        self.reserved.account().clone()
    }

    /// Returns the claim under which a page was read, if it must be kept until the page is sent.
    pub fn keep(&self, claim: Option<Claim>) -> Option<Claim> {
        claim.filter(|_| self.encodings.is_full(self.budget))
    }

    /// Returns the claim to keep until `page` is sent, if it needs one.
    pub fn claim(&mut self, page: &EncodedPage) -> Result<Option<Claim>, Lacking> {
        if !self.encodings.is_full(self.budget) || page.bytes() <= WATCH_UNCLAIMED_BYTES_MAX {
            self.release();
            return Ok(None);
        }
        let (mut claim, bytes) = (self.reserved.take(), page.bytes());
        claim.try_grow(bytes, Priority::Normal).map_err(|_| Lacking(bytes))?;
        Ok(claim.finish(bytes))
    }

    /// Waits a limited time for the memory that a page lacked, and returns whether it is reserved.
    pub async fn reserve(&mut self, lacking: &Lacking) -> bool {
        let deadline = Instant::now() + STALL_TIMEOUT / 2;
        self.reserved.grow(lacking.0, Priority::Normal, deadline).await.is_ok()
    }

    pub fn release(&mut self) {
        self.reserved.set(0);
    }
}
