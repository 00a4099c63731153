//! The state that a cache's task shares with its readers, and the bounded queue of each subscriber.

use std::sync::Arc;

use prost::Message;
use proto::mvccpb::Event;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::view::CacheView;
use crate::Error;

/// Limits of a subscriber's queue. One that lags further starts again from the current keys.
const QUEUE_UPDATES_MAX: usize = 256;
const QUEUE_BYTES_MAX: usize = 8 << 20;

/// Whether a [`Cache`](crate::Cache) is following the store. In every state but `Live`, its keys may be stale.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum CacheState {
    /// The cache receives changes from a member that has a leader.
    #[default]
    Live,
    /// The watch was interrupted for this reason, and will resume where it stopped.
    Reconnecting(Error),
    /// The cache has to list its keys again, and has not succeeded yet. Holds the latest cause.
    Reloading(Error),
    /// The tokio runtime of the cache's task has shut down. Awaiting [`Cache::wait_for`](crate::Cache::wait_for) or a
    /// subscription starts the task again, on the caller's runtime.
    Stopped,
}

/// An item of a subscriber's queue.
#[derive(Clone, Debug)]
pub(super) enum Update {
    /// Whole revisions, and the keys after them.
    Changed(Arc<[Event]>, CacheView),
    State(CacheState),
}

/// One lock guards all of this, so that a new subscriber's queue starts exactly at its view.
#[derive(Debug, Default)]
pub(super) struct Published {
    pub view: CacheView,
    pub state: CacheState,
    pub has_task: bool,
    subscribers: Vec<QueueSender>,
}

impl Published {
    /// Returns the error that keeps the cache from listing its keys.
    pub fn error(&self) -> Option<Error> {
        match &self.state {
            CacheState::Live | CacheState::Reconnecting(_) => None,
            CacheState::Reloading(error) => Some(error.clone()),
            CacheState::Stopped => Some(Error::runtime_gone()),
        }
    }

    pub fn set_state(&mut self, state: CacheState) {
        if self.state != state {
            self.state = state.clone();
            self.broadcast(&Update::State(state), 0);
        }
    }

    /// Publishes `view`, which follows from the current one by `events`.
    pub fn advance(&mut self, events: Vec<Event>, view: CacheView) {
        self.view = view.clone();
        if !events.is_empty() {
            let bytes = events.iter().map(|event| size_of::<Event>() + event.encoded_len());
            let bytes = bytes.sum();
            self.broadcast(&Update::Changed(events.into(), view), bytes);
        }
    }

    /// Publishes the result of a list, which ends all queues. Returns the old view.
    pub fn replace(&mut self, view: CacheView) -> CacheView {
        self.subscribers.clear();
        self.state = CacheState::Live;
        std::mem::replace(&mut self.view, view)
    }

    /// Returns a queue of all later updates.
    pub fn subscribe(&mut self) -> Queue {
        let (sender, updates) = mpsc::channel(QUEUE_UPDATES_MAX);
        let free_bytes = Arc::new(Semaphore::new(QUEUE_BYTES_MAX));
        self.subscribers.retain(|queue| !queue.updates.is_closed());
        self.subscribers.push(QueueSender {
            updates: sender,
            free_bytes: Arc::clone(&free_bytes),
        });
        Queue { updates, free_bytes }
    }

    fn broadcast(&mut self, update: &Update, bytes: usize) {
        // An update above the limit still fits into an empty queue.
        let bytes = bytes.min(QUEUE_BYTES_MAX) as u32;
        self.subscribers.retain(|queue| {
            let permit = Arc::clone(&queue.free_bytes).try_acquire_many_owned(bytes);
            let is_sent = permit.is_ok_and(|permit| queue.updates.try_send((update.clone(), permit)).is_ok());
            if !is_sent {
                queue.free_bytes.close();
            }
            is_sent
        });
    }
}

#[derive(Debug)]
struct QueueSender {
    updates: mpsc::Sender<(Update, OwnedSemaphorePermit)>,
    free_bytes: Arc<Semaphore>,
}

/// A subscriber's end of its queue.
#[derive(Debug)]
pub(super) struct Queue {
    updates: mpsc::Receiver<(Update, OwnedSemaphorePermit)>,
    /// Closed when the queue overflows.
    free_bytes: Arc<Semaphore>,
}

impl Queue {
    /// Returns the next update, or `None` if the subscriber has to start again, after an overflow or a list.
    pub async fn next(&mut self) -> Option<Update> {
        if self.free_bytes.is_closed() {
            return None;
        }
        self.updates.recv().await.map(|(update, _permit)| update)
    }
}
