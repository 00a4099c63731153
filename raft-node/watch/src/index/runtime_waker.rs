//! Wakes watch streams through one [`WakeQueue`] per runtime. Notifying 1,000 streams then takes one cross-thread
//! wake-up, and each connection sends the responses of all its streams together instead of one write per stream.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use super::Stream;
use crate::wake::{WakeBatch, WakeQueue};

/// The streams to wake on one runtime. Each appears at most once.
pub type RuntimeWaker = WakeQueue<Arc<Stream>>;

/// Whether a stream is already queued in its [`RuntimeWaker`].
#[derive(Default)]
pub struct Queued(AtomicBool);

thread_local! {
    static WAKER: Arc<RuntimeWaker> = RuntimeWaker::spawn(|stream| {
        // Clear the flag before waking, so that any later event queues the stream again.
        stream.queued.0.store(false, Ordering::Release);
        stream.wake.notify_one();
    });
}

impl RuntimeWaker {
    /// Returns the waker of the calling current-thread runtime.
    pub(super) fn of_this_thread() -> Arc<Self> {
        WAKER.with(Arc::clone)
    }
}

/// Wakes streams, each through its runtime's waker if it has one.
pub fn wake(streams: Vec<Arc<Stream>>) {
    let mut batch = WakeBatch::default();
    for stream in streams {
        let Some(waker) = stream.waker.clone() else {
            stream.wake.notify_one();
            continue;
        };
        if !stream.queued.0.swap(true, Ordering::AcqRel) {
            batch.put(waker, stream);
        }
    }
    batch.announce();
}
