//! Batches the wake-ups of the streams on one runtime. Waking a task from another thread costs a system call, and a
//! task that is woken alone also writes to its socket alone. With one waker per runtime, notifying 1,000 streams takes
//! one cross-thread wake-up, and each connection sends the responses of all its streams together.

use super::Stream;
use std::{
    mem,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
};
use tokio::sync::Notify;

/// The waker of one runtime.
#[derive(Default)]
pub struct RuntimeWaker {
    /// The streams to wake. Each appears at most once.
    streams: Mutex<Vec<Arc<Stream>>>,
    notify: Notify,
}

/// Whether a stream is already queued in its [`RuntimeWaker`].
#[derive(Default)]
pub struct Queued(AtomicBool);

thread_local! {
    static WAKER: Arc<RuntimeWaker> = RuntimeWaker::spawn();
}

impl RuntimeWaker {
    /// Returns the waker of the calling current-thread runtime.
    pub fn of_this_thread() -> Arc<Self> {
        WAKER.with(Arc::clone)
    }

    /// Spawns the waker's task, which runs until the runtime shuts down.
    fn spawn() -> Arc<Self> {
        let waker = Arc::<Self>::default();
        let task = Arc::clone(&waker);
        tokio::spawn(async move {
            loop {
                task.notify.notified().await;
                for stream in mem::take(&mut *task.lock()) {
                    // Clear the flag before waking, so that any later event queues the stream again.
                    stream.queued.0.store(false, Ordering::Release);
                    stream.wake.notify_one();
                }
            }
        });
        waker
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Vec<Arc<Stream>>> {
        self.streams
            .lock()
            .expect("a panic aborts, so the lock is never poisoned")
    }
}

/// Wakes streams, each through its runtime's waker if it has one.
pub fn wake(streams: Vec<Arc<Stream>>) {
    let mut wakers: Vec<Arc<RuntimeWaker>> = Vec::new();
    for stream in streams {
        let Some(waker) = stream.waker.clone() else {
            stream.wake.notify_one();
            continue;
        };
        if !stream.queued.0.swap(true, Ordering::AcqRel) {
            waker.lock().push(stream);
            if !wakers.iter().any(|known| Arc::ptr_eq(known, &waker)) {
                wakers.push(waker);
            }
        }
    }
    for waker in wakers {
        waker.notify.notify_one();
    }
}
