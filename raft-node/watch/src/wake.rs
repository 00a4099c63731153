//! Hands items from a thread to async tasks, with one cross-thread wake-up per consumer and batch.
//!
//! Waking a task on another thread's runtime costs a system call, and one apply batch completes dozens of requests or
//! notifies thousands of watch streams. The producer therefore queues all items first, and then wakes each queue once.
//!
//! ```text
//!   producer --WakeBatch::put--> WakeQueue of a stream  --one wake-up--> the stream
//!                            --> WakeQueue of a runtime --one wake-up--> its delivery task --> many local tasks
//! ```
//! No wake-up is lost. The producer calls `announce` after `put`, and the consumer calls `take` after waking. If the
//! consumer is busy during `announce`, its next wait returns immediately. The consumer may wake to an empty queue.

use std::{
    mem,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use tokio::sync::Notify;

/// A queue with one async consumer. Adding an item does not wake the consumer; that is a separate call. The queue has
/// no capacity limit, so callers must bound its length.
pub struct WakeQueue<T> {
    items: Mutex<Vec<T>>,
    notify: Notify,
}

/// The queues that a producer has added items to and has not woken yet.
pub struct WakeBatch<T> {
    queues: Vec<Arc<WakeQueue<T>>>,
}

impl<T> WakeQueue<T> {
    /// Creates a queue and spawns its consumer task on the current runtime. The task passes each item to `deliver`,
    /// which can wake other tasks of the same runtime without a system call. The task runs until the runtime shuts
    /// down.
    pub fn spawn(deliver: impl Fn(T) + Send + 'static) -> Arc<Self>
    where
        T: Send + 'static,
    {
        let queue = Arc::new(Self::default());
        let consumer = Arc::clone(&queue);
        tokio::spawn(async move {
            loop {
                consumer.arrived().await;
                consumer.take().into_iter().for_each(&deliver);
            }
        });
        queue
    }

    /// Adds an item without waking the consumer. Call [`Self::announce`] after the batch.
    pub fn put(&self, item: T) {
        self.lock().push(item);
    }

    /// Wakes the consumer.
    pub fn announce(&self) {
        self.notify.notify_one();
    }

    /// Waits until [`Self::announce`] has been called since the previous wait. Cancelling the wait loses no wake-up.
    pub async fn arrived(&self) {
        self.notify.notified().await;
    }

    /// Removes and returns all items, in arrival order.
    pub fn take(&self) -> Vec<T> {
        mem::take(&mut *self.lock())
    }

    fn lock(&self) -> MutexGuard<'_, Vec<T>> {
        self.items.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<T> WakeBatch<T> {
    /// Adds an item to `queue`, whose consumer is woken by the next [`Self::announce`].
    pub fn put(&mut self, queue: Arc<WakeQueue<T>>, item: T) {
        queue.put(item);
        // A batch has few queues, so a linear search beats a map.
        if !self.queues.iter().any(|listed| Arc::ptr_eq(listed, &queue)) {
            self.queues.push(queue);
        }
    }

    /// Wakes each queue of the batch once, and starts a new batch.
    pub fn announce(&mut self) {
        for queue in self.queues.drain(..) {
            queue.announce();
        }
    }
}

// Deriving `Default` would require `T: Default`.
impl<T> Default for WakeQueue<T> {
    fn default() -> Self {
        Self {
            items: Mutex::default(),
            notify: Notify::new(),
        }
    }
}

impl<T> Default for WakeBatch<T> {
    fn default() -> Self {
        Self { queues: Vec::new() }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        pin::pin,
        sync::atomic::{AtomicUsize, Ordering},
        task::{Context, Wake, Waker},
        thread,
        time::Duration,
    };

    use futures_util::FutureExt;
    use tokio::sync::oneshot;

    use super::*;

    #[derive(Default)]
    struct WakeCount(AtomicUsize);

    impl Wake for WakeCount {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn is_announced(queue: &WakeQueue<u8>) -> bool {
        queue.arrived().now_or_never().is_some()
    }

    #[test]
    fn batch_of_items_wakes_the_consumer_of_each_queue_once() {
        let (first, second) = (Arc::new(WakeQueue::default()), Arc::new(WakeQueue::default()));
        let count = Arc::new(WakeCount::default());
        let waker = Waker::from(Arc::clone(&count));
        let context = &mut Context::from_waker(&waker);
        let mut wait = pin!(first.arrived());
        assert!(wait.as_mut().poll(context).is_pending());

        let mut batch = WakeBatch::default();
        for (queue, item) in [(&first, 1), (&second, 2), (&first, 3)] {
            batch.put(Arc::clone(queue), item);
        }
        assert_eq!(count.0.load(Ordering::Relaxed), 0);
        batch.announce();
        assert_eq!(count.0.load(Ordering::Relaxed), 1);
        assert!(wait.poll(context).is_ready());
        assert!(!is_announced(&first), "a second wake-up was stored");
        assert!(is_announced(&second));
        assert_eq!((first.take(), second.take()), (vec![1, 3], vec![2]));

        batch.announce();
        assert!(!is_announced(&first), "an empty batch woke a queue");
    }

    #[test]
    fn wake_up_is_not_lost_while_consumer_is_busy() {
        let queue = WakeQueue::default();
        queue.put(1);
        queue.announce();
        assert!(is_announced(&queue));
        assert_eq!(queue.take(), [1]);
        // The consumer has taken its items and is not waiting yet.
        queue.put(2);
        queue.announce();
        assert!(is_announced(&queue));
        assert_eq!(queue.take(), [2]);
    }

    #[test]
    fn wake_up_is_not_lost_when_wait_is_cancelled() {
        let queue = WakeQueue::default();
        let mut wait = Box::pin(queue.arrived());
        assert!(wait.as_mut().now_or_never().is_none());
        queue.put(1);
        queue.announce();
        drop(wait);
        assert!(is_announced(&queue));
    }

    /// Each producer waits until its item is delivered before it sends the next item, so a lost wake-up would stall
    /// that producer.
    #[tokio::test]
    async fn concurrent_producers_lose_no_wake_up() {
        let queue = WakeQueue::spawn(|delivered: oneshot::Sender<()>| delivered.send(()).unwrap());
        let producers = [(); 2].map(|()| {
            let queue = Arc::clone(&queue);
            let (done, finished) = oneshot::channel();
            thread::spawn(move || {
                let mut batch = WakeBatch::default();
                for _ in 0..500 {
                    let (delivered, delivery) = oneshot::channel();
                    batch.put(Arc::clone(&queue), delivered);
                    batch.announce();
                    delivery.blocking_recv().unwrap();
                }
                done.send(()).unwrap();
            });
            finished
        });
        for finished in producers {
            let finished = tokio::time::timeout(Duration::from_mins(1), finished).await;
            finished.expect("a wake-up was lost").unwrap();
        }
    }
}
