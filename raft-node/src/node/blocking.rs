//! Runs disk I/O on the background runtime's blocking threads.

use std::sync::Arc;

use tokio::{
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore},
};

use crate::limits;

/// The blocking threads, and the bound on the reads that wait for them.
pub struct BlockingPool {
    pub runtime: Handle,
    permits: Arc<Semaphore>,
}

impl BlockingPool {
    pub fn new(runtime: Handle) -> Self {
        Self {
            runtime,
            permits: Arc::new(Semaphore::new(limits::BLOCKING_WAITING_MAX)),
        }
    }

    /// Returns a permit for one read, or `None` if too many are waiting.
    pub fn try_permit(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.permits).try_acquire_owned().ok()
    }
}

/// Runs a background task's disk I/O, which needs no permit.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => done,
        // The runtime is shutting down, so this task is about to be canceled.
        Err(_) => std::future::pending().await,
    }
}
