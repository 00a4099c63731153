//! Delivers write results to an operations stream, with one wake-up for a whole batch.
//!
//! The producer is `driver/outcomes`, and the consumer is `grpc/operations`.

use std::sync::{Mutex, PoisonError};

use kv::Response;
use proto::Error;
use tokio::sync::Notify;

/// The ID under which a write was submitted, and its result.
pub type Written = (u64, Result<Response, Error>);

/// The undelivered write results of one stream.
#[derive(Default)]
pub struct Mailbox {
    // Bounded by the stream's limit on operations in flight.
    outcomes: Mutex<Vec<Written>>,
    arrived: Notify,
}

impl Mailbox {
    /// Adds a result without waking the reader. Call [`Self::announce`] after the batch.
    pub fn put(&self, outcome: Written) {
        self.outcomes
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(outcome);
    }

    /// Wakes the reader.
    pub fn announce(&self) {
        self.arrived.notify_one();
    }

    /// Removes and returns all results, in arrival order.
    pub fn take(&self) -> Vec<Written> {
        std::mem::take(&mut *self.outcomes.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Waits until [`Self::announce`] has been called since the previous wait.
    pub async fn arrived(&self) {
        self.arrived.notified().await;
    }
}
