//! The two streams of a cache's changes: whole batches with resets, and single keys with their old values.

use std::sync::Arc;

use futures_util::{Stream, StreamExt, future::ready, stream};
use proto::mvccpb::{Event, KeyValue, event::EventType};

use super::{
    Cache,
    published::{CacheState, Queue, Update},
    view::CacheView,
};

/// An item of [`Cache::subscribe`].
#[derive(Clone, Debug)]
pub enum CacheEvent {
    /// All keys. They replace everything that the subscriber has seen so far.
    Reset(CacheView),
    /// The events of one or more whole revisions, in order. Each has the entry that it replaced as its `prev_kv`.
    Changed(Arc<[Event]>),
}

/// An item of [`Cache::changes`].
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum CacheChange {
    /// A key that the subscriber does not have.
    Added(KeyValue),
    /// A key that was written again, possibly with the same value.
    Modified { old: KeyValue, new: KeyValue },
    /// A key that is gone, as the subscriber last saw it.
    Removed(KeyValue),
    /// The cache has become stale, or is live again.
    State(CacheState),
}

impl Cache {
    /// Returns an endless stream that starts with a [`CacheEvent::Reset`], and then has every change.
    ///
    /// A slow subscriber does not delay the cache. If it lags by more than 256 batches or 8 MiB, it gets another reset.
    pub fn subscribe(&self) -> impl Stream<Item = CacheEvent> + Send + Unpin + use<> {
        self.steps().filter_map(|step| {
            ready(match step {
                Step::Start(view, _) => Some(CacheEvent::Reset(view)),
                Step::Next(Update::Changed(events, _)) => Some(CacheEvent::Changed(events)),
                Step::Next(Update::State(_)) => None,
            })
        })
    }

    /// Returns an endless stream that starts with a [`CacheChange::Added`] for each key, and then has every change of a
    /// key or of the [state](Cache::state). The state counts as live until the stream says otherwise.
    ///
    /// Where [`Cache::subscribe`] has a reset, this has the difference from the keys that the subscriber has seen.
    pub fn changes(&self) -> impl Stream<Item = CacheChange> + Send + Unpin + use<> {
        let mut seen = Seen::default();
        self.steps().flat_map(move |step| stream::iter(seen.changes(step)))
    }

    fn steps(&self) -> impl Stream<Item = Step> + Send + Unpin + use<> {
        Box::pin(stream::unfold((self.clone(), None), |(cache, mut queue)| async move {
            let step = cache.next_step(&mut queue).await;
            Some((step, (cache, queue)))
        }))
    }

    async fn next_step(&self, queue: &mut Option<Queue>) -> Step {
        if let Some(queue) = queue {
            if !self.updater.published.borrow().has_task {
                self.ensure_task(None);
            }
            if let Some(update) = queue.next().await {
                return Step::Next(update);
            }
        }
        // Free the backlog before taking the lock.
        *queue = None;
        let (mut view, mut state) = Default::default();
        self.updater.published.send_modify(|published| {
            *queue = Some(published.subscribe());
            view = published.view.clone();
            state = published.state.clone();
        });
        Step::Start(view, state)
    }
}

enum Step {
    /// The subscriber has a new queue, which starts at this view and state.
    Start(CacheView, CacheState),
    Next(Update),
}

/// The view and state that a subscriber's changes so far add up to.
#[derive(Default)]
struct Seen {
    view: CacheView,
    state: CacheState,
}

impl Seen {
    fn changes(&mut self, step: Step) -> Vec<CacheChange> {
        match step {
            Step::Start(view, state) => {
                let mut changes = difference(&self.view, &view);
                self.view = view;
                changes.extend(self.set_state(state));
                changes
            }
            Step::Next(Update::Changed(events, view)) => {
                self.view = view;
                let change = |event: &Event| {
                    let new = event.kv.as_ref().filter(|_| event.r#type() == EventType::Put);
                    change(event.prev_kv.as_ref(), new)
                };
                events.iter().filter_map(change).collect()
            }
            Step::Next(Update::State(state)) => self.set_state(state).into_iter().collect(),
        }
    }

    fn set_state(&mut self, state: CacheState) -> Option<CacheChange> {
        let old = std::mem::replace(&mut self.state, state.clone());
        (old != state).then_some(CacheChange::State(state))
    }
}

fn difference(old: &CacheView, new: &CacheView) -> Vec<CacheChange> {
    let removed = old.entries().filter(|kv| new.get(&kv.key).is_none());
    let removed = removed.cloned().map(CacheChange::Removed);
    let written = new.entries().filter_map(|kv| change(old.get(&kv.key), Some(kv)));
    removed.chain(written).collect()
}

fn change(old: Option<&KeyValue>, new: Option<&KeyValue>) -> Option<CacheChange> {
    match (old, new) {
        (None, Some(new)) => Some(CacheChange::Added(new.clone())),
        (Some(old), None) => Some(CacheChange::Removed(old.clone())),
        (Some(old), Some(new)) if old != new => Some(CacheChange::Modified {
            old: old.clone(),
            new: new.clone(),
        }),
        _ => None,
    }
}
