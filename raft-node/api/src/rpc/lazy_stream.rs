//! A lazy response stream that computes a message only when the connection polls for it. The connection polls when
//! HTTP/2 flow control allows sending, so a client that does not read costs one buffered message. There is no channel
//! to fill and no task that runs ahead. When the client disconnects, dropping the stream cancels the source at its
//! current `await`.

use std::{
    future::{Future, poll_fn},
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll},
};
use tokio_stream::Stream;
use tonic::Status;

/// Produces the messages of a response stream.
pub trait Source: Send + 'static {
    /// The message type.
    type Item: Send + 'static;

    /// Returns the next message, or `None` at the end of the stream. Never called again after an error.
    fn next(&mut self) -> impl Future<Output = Option<Result<Self::Item, Status>>> + Send;
}

type Item<S> = Result<<S as Source>::Item, Status>;
/// Passes one message at a time from the source to the stream's consumer.
type Slot<S> = Arc<Mutex<Option<Item<S>>>>;

/// The response stream of a [`Source`].
pub struct LazyStream<S: Source> {
    /// The future that runs the source. One future serves the whole stream, so that the source, which can be large, is
    /// not moved for each message.
    run: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
    slot: Slot<S>,
}

impl<S: Source> LazyStream<S> {
    /// Creates the stream. The source does not run until the stream is polled.
    pub fn new(source: S) -> Self {
        let slot = Slot::<S>::default();
        Self {
            run: Some(Box::pin(run(source, Arc::clone(&slot)))),
            slot,
        }
    }
}

async fn run<S: Source>(mut source: S, slot: Slot<S>) {
    while let Some(item) = source.next().await {
        let is_last = item.is_err();
        *slot.lock().expect("a panic aborts, so the lock is never poisoned") = Some(item);
        if is_last {
            return;
        }
        pause().await;
    }
}

/// Returns `Pending` once without scheduling a wake-up. The consumer polls again when it wants the next message.
async fn pause() {
    let mut paused = false;
    poll_fn(|_| {
        if std::mem::replace(&mut paused, true) {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    })
    .await;
}

impl<S: Source> Stream for LazyStream<S> {
    type Item = Item<S>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Some(run) = &mut self.run else {
            return Poll::Ready(None);
        };
        let has_ended = run.as_mut().poll(cx).is_ready();
        if has_ended {
            self.run = None;
        }
        let item = self
            .slot
            .lock()
            .expect("a panic aborts, so the lock is never poisoned")
            .take();
        if item.is_some() || has_ended {
            Poll::Ready(item)
        } else {
            Poll::Pending
        }
    }
}
