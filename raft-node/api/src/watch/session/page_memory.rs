//! Bounds the memory of the events that stalled streams hold.
//!
//! Pages need no claim until all encodings together exceed their share. From then on the first stream that holds an event
//! is charged for it, as for any other response, and waits for the memory. Further streams are charged only for their
//! references. The connection of any of them is closed if it stalls while others wait.

use std::sync::{Arc, Mutex};

use host::resources::memory::MemoryBudget;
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

    /// Reserves the memory under which a page was read for that page.
    pub fn keep(&mut self, claim: Claim) {
        self.reserved.merge(claim);
    }

    /// Returns the claim to keep until `page` is sent, if it needs one.
    pub fn claim(&mut self, page: &mut EncodedPage) -> Result<Option<Claim>, Lacking> {
        if !self.encodings.is_full(self.budget.watch_bytes()) || page.bytes() <= WATCH_UNCLAIMED_BYTES_MAX {
            self.release();
            return Ok(None);
        }
        let (mut claim, bytes) = (self.reserved.take(), page.uncharged_bytes());
        claim.try_grow(bytes, Priority::Normal).map_err(|_| Lacking(bytes))?;
        // The events' claim can outlive this stream, so only the references' claim makes the connection evictable.
        let mut references = claim.account().claim(Kind::Responses);
        references.set(page.reference_bytes());
        references.await_client();
        let events = Arc::new(Mutex::new(claim));
        let shared = Arc::clone(&events);
        let bytes = page.charge(move |bytes| shared.lock().expect("a panic aborts").shrink(bytes));
        events.lock().expect("a panic aborts").set(bytes);
        Ok(Some(references))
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
