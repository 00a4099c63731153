//! Schedules requests fairly across connections. All requests of a connection run inside the connection's task. The
//! task handles requests up to a limited number and time per poll, then yields to other connections.
//!
//! If each request had its own task, all requests would share one run queue, and a client with 10,000 concurrent
//! requests would delay every other client. With this scheduler, such a client delays only its own requests. Each
//! response is also sent in the poll that produced it, which saves one wake-up per request.

use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
    future::Future,
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering, fence},
    },
    task::{Context, Poll, Wake, Waker},
    time::Instant,
};

use futures_util::{StreamExt as _, stream::FuturesUnordered, task::AtomicWaker};

use crate::limits::{REQUESTS_PER_POLL, TIME_SLICE};

type Request = Pin<Box<dyn Future<Output = ()> + Send>>;

thread_local! {
    /// Requests read by the connection that is currently being polled.
    static NEW_REQUESTS: RefCell<Vec<Request>> = const { RefCell::new(Vec::new()) };
    /// The end of that connection's time slice.
    static SLICE_END: Cell<Option<Instant>> = const { Cell::new(None) };
    /// Whether that connection has requests that have not been started.
    static HAS_WAITING: Cell<bool> = const { Cell::new(false) };
}

/// A request that interrupts `FuturesUnordered` if it uses up the time slice. Otherwise one poll would run all ready
/// streams, however long each takes.
struct Sliced(Option<Request>);

/// The result of a request's poll that ends a [`Sliced`].
struct Turn {
    unfinished: Option<Request>,
    ends_slice: bool,
}

impl Future for Sliced {
    type Output = Turn;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Turn> {
        let is_finished = self
            .0
            .as_mut()
            .is_none_or(|request| request.as_mut().poll(cx).is_ready());
        let ends_slice = SLICE_END.get().is_some_and(|end| Instant::now() >= end);
        if !is_finished && !ends_slice {
            return Poll::Pending;
        }
        let unfinished = self.0.take().filter(|_| !is_finished);
        Poll::Ready(Turn { unfinished, ends_slice })
    }
}

/// A waker that ends a connection's pause after a time slice.
struct PauseWaker(Arc<ConnectionWaker>);

impl Wake for PauseWaker {
    fn wake(self: Arc<Self>) {
        self.0.is_paused.store(false, Ordering::Relaxed);
        self.0.task.wake();
    }
}

/// Hands `request` to the [`FairScheduler`] of the connection that is being polled, instead of spawning a task.
pub(super) fn execute(request: impl Future<Output = ()> + Send + 'static) {
    NEW_REQUESTS.with_borrow_mut(|read| read.push(Box::pin(request)));
}

/// Returns whether the connection that is being polled has requests from earlier polls that have not been started.
pub(super) fn has_waiting_requests() -> bool {
    HAS_WAITING.get()
}

/// A waker that skips the wake-up if the connection is about to be polled anyway. This avoids an extra poll per
/// response.
#[derive(Default)]
struct ConnectionWaker {
    is_next: AtomicBool,
    /// Whether the requests wait until the runtime has polled the sockets.
    is_paused: AtomicBool,
    task: AtomicWaker,
}

impl Wake for ConnectionWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        // Pairs with the fence in `poll`: if `is_next` is still set, the upcoming poll sees the caller's writes.
        fence(Ordering::SeqCst);
        if !self.is_next.load(Ordering::Relaxed) {
            self.task.wake();
        }
    }
}

/// A future that drives a connection and its requests.
pub(super) struct FairScheduler<C> {
    connection: Pin<Box<C>>,
    connection_waker: Arc<ConnectionWaker>,
    /// The `Waker` form of `connection_waker`.
    waker: Waker,
    /// Requests that have not been started yet.
    waiting: VecDeque<Request>,
    running: FuturesUnordered<Sliced>,
}

impl<C: Future> FairScheduler<C> {
    pub(super) fn new(connection: C) -> Self {
        let connection_waker = Arc::new(ConnectionWaker::default());
        Self {
            connection: Box::pin(connection),
            waker: Arc::clone(&connection_waker).into(),
            connection_waker,
            waiting: VecDeque::new(),
            running: FuturesUnordered::new(),
        }
    }

    fn run_requests(&mut self, cx: &mut Context<'_>) {
        if self.connection_waker.is_paused.load(Ordering::Relaxed) {
            return;
        }
        let new = self.waiting.len().min(REQUESTS_PER_POLL);
        self.running
            .extend(self.waiting.drain(..new).map(|request| Sliced(Some(request))));
        SLICE_END.set(Some(Instant::now() + TIME_SLICE));
        for _ in 0..REQUESTS_PER_POLL {
            let Poll::Ready(Some(turn)) = self.running.poll_next_unpin(cx) else {
                if !self.waiting.is_empty() {
                    cx.waker().wake_by_ref();
                }
                return;
            };
            self.running
                .extend(turn.unfinished.map(|request| Sliced(Some(request))));
            if turn.ends_slice {
                return self.pause();
            }
        }
        cx.waker().wake_by_ref();
    }

    /// Pauses the requests until the runtime has polled the sockets. While tasks are runnable, tokio does that only after
    /// every 61st task, which is too rare if each takes a whole slice. `yield_now` defers a waker until then.
    fn pause(&self) {
        self.connection_waker.is_paused.store(true, Ordering::Relaxed);
        let waker = Arc::new(PauseWaker(Arc::clone(&self.connection_waker))).into();
        let _ = pin!(tokio::task::yield_now()).poll(&mut Context::from_waker(&waker));
    }
}

impl<C: Future> Future for FairScheduler<C> {
    type Output = C::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<C::Output> {
        let this = &mut *self;
        this.connection_waker.task.register(cx.waker());
        // Run the requests first, so that polling the connection sends their responses.
        if !this.running.is_empty() {
            this.connection_waker.is_next.store(true, Ordering::Relaxed);
            this.run_requests(cx);
            this.connection_waker.is_next.store(false, Ordering::Relaxed);
            fence(Ordering::SeqCst);
        }
        HAS_WAITING.set(!this.waiting.is_empty());
        let end = this.connection.as_mut().poll(&mut Context::from_waker(&this.waker));
        NEW_REQUESTS.with_borrow_mut(|read| this.waiting.extend(read.drain(..)));
        if end.is_pending() && !this.waiting.is_empty() {
            this.run_requests(cx);
        }
        end
    }
}

#[cfg(test)]
mod tests {
    use std::{
        future::{pending, poll_fn, ready},
        sync::{
            Arc,
            atomic::{AtomicUsize, Ordering},
        },
    };

    use futures_util::task::noop_waker_ref;

    use super::*;

    #[test]
    fn work_per_poll_is_bounded_and_all_requests_finish() {
        let requests = 10 * REQUESTS_PER_POLL;
        let done = Arc::new(AtomicUsize::new(0));
        let mut has_read = false;
        let connection = poll_fn(|_| {
            for number in 0..if has_read { 0 } else { requests } {
                let done = Arc::clone(&done);
                execute(async move {
                    if number % 2 == 0 {
                        tokio::task::yield_now().await;
                    }
                    done.fetch_add(1, Ordering::Relaxed);
                });
            }
            has_read = true;
            Poll::<()>::Pending
        });
        let mut scheduler = FairScheduler::new(connection);
        let cx = &mut Context::from_waker(noop_waker_ref());
        let mut before = 0;
        for _ in 0..20 * REQUESTS_PER_POLL {
            assert!(Pin::new(&mut scheduler).poll(cx).is_pending());
            let now = done.load(Ordering::Relaxed);
            assert!(
                now - before <= 2 * REQUESTS_PER_POLL,
                "{} requests completed in one poll",
                now - before
            );
            before = now;
        }
        assert_eq!(before, requests);
    }

    #[test]
    fn requests_are_dropped_with_their_connection() {
        let cx = &mut Context::from_waker(noop_waker_ref());
        let held = Arc::new(());
        let request = Arc::clone(&held);
        let mut scheduler = FairScheduler::new(poll_fn(move |_| {
            let request = Arc::clone(&request);
            execute(async move {
                pending::<()>().await;
                drop(request);
            });
            Poll::<()>::Pending
        }));
        assert!(Pin::new(&mut scheduler).poll(cx).is_pending());
        assert!(Arc::strong_count(&held) > 2);
        drop(scheduler);
        assert_eq!(Arc::strong_count(&held), 1);
        assert!(Pin::new(&mut FairScheduler::new(ready(()))).poll(cx).is_ready());
    }

    #[test]
    fn slow_streams_take_turns_with_one_per_poll() {
        let (turns, mut has_read) = (Arc::new(std::sync::Mutex::new(Vec::new())), false);
        let connection = poll_fn(|_| {
            for number in 0..if has_read { 0 } else { 3 } {
                let turns = Arc::clone(&turns);
                execute(poll_fn(move |_| {
                    std::thread::sleep(TIME_SLICE);
                    turns.lock().unwrap().push(number);
                    Poll::<()>::Pending
                }));
            }
            has_read = true;
            Poll::<()>::Pending
        });
        let mut scheduler = FairScheduler::new(connection);
        let cx = &mut Context::from_waker(noop_waker_ref());
        for polls in 1..=4 {
            assert!(Pin::new(&mut scheduler).poll(cx).is_pending());
            assert_eq!(*turns.lock().unwrap(), [0, 1, 2, 0][..polls]);
        }
    }
}
