//! A local copy of the keys under a prefix, and the task that keeps it current.
//!
//! ```text
//! list in pages at one revision --> watch from there --> apply whole revisions
//!   ^                                                      |
//!   +------------ compacted, restored or rejected ---------+
//! ```

use std::{collections::BTreeMap, fmt, sync::Arc};

use bytes::Bytes;
use futures_util::{Stream, stream};
use proto::mvccpb::{Event, KeyValue, event::EventType};
use tokio::{
    sync::{Notify, broadcast, watch},
    task::AbortHandle,
    time::{Instant, sleep, timeout},
};
use tracing::{debug, warn};

use crate::{Client, Error, IntoBytes, ServerError, Watcher, transport::backoff::Backoff};

const DEFAULT_PAGE_KEYS: i64 = 1000;
/// Number of batches that are kept for a slow subscriber. One that lags further gets a reset.
const SUBSCRIBER_LAG_MAX: usize = 256;

impl Client {
    /// Builds a local copy of all keys that start with `prefix`. Await it to load the keys and get a [`Cache`].
    #[doc(alias = "informer", alias = "reflector")]
    pub fn cache<K>(&self, prefix: impl IntoBytes<K>) -> CacheBuilder<'_> {
        CacheBuilder {
            client: self,
            prefix: prefix.into_shared(),
            page_keys: DEFAULT_PAGE_KEYS,
        }
    }
}

/// A builder for a [`Cache`], created by [`Client::cache`]. Await it or call [`CacheBuilder::load`].
#[derive(Clone, Debug)]
#[must_use = "nothing is sent before .await or load()"]
pub struct CacheBuilder<'a> {
    client: &'a Client,
    prefix: Bytes,
    page_keys: i64,
}

impl CacheBuilder<'_> {
    /// Sets the number of keys per request. Each page must arrive within the call deadline. Default 1,000.
    pub fn page_size(mut self, keys: i64) -> Self {
        self.page_keys = keys;
        self
    }

    /// Lists the keys and starts following them. Only this first list can fail: later ones are retried.
    pub async fn load(self) -> Result<Cache, Error> {
        let shared = Arc::new(Shared {
            state: watch::Sender::default(),
            changes: broadcast::Sender::new(SUBSCRIBER_LAG_MAX),
            progress_wanted: Notify::new(),
        });
        let updater = Updater {
            client: self.client.clone(),
            prefix: self.prefix,
            page_keys: self.page_keys,
            shared: Arc::clone(&shared),
        };
        let deadline = self.client.transport.deadline();
        let watcher = loop {
            match updater.list().await {
                Err(error) if error.row() == Some(&ServerError::Compacted) && Instant::now() < deadline => {}
                listed => break listed?,
            }
        };
        let task = tokio::spawn(updater.run(watcher));
        Ok(Cache {
            shared,
            _task: Arc::new(AbortOnDrop(task.abort_handle())),
        })
    }
}

/// A local copy of the keys under a prefix, created by [`Client::cache`].
///
/// The copy always equals the store at [`Cache::revision`], so it never shows part of a transaction. During an outage
/// it keeps serving that revision. After a compaction or a restore it lists the keys again.
///
/// Clones are cheap and share the copy. The background task ends with the last clone or subscription.
#[derive(Clone, Debug)]
pub struct Cache {
    shared: Arc<Shared>,
    _task: Arc<AbortOnDrop>,
}

impl Cache {
    /// Returns the entry of `key`, which includes the prefix.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<KeyValue> {
        self.shared.state.borrow().view.get(key).cloned()
    }

    /// Returns all keys at the current revision.
    ///
    /// This copies nothing. If the view still exists at the next change, the cache copies its index once.
    pub fn view(&self) -> CacheView {
        self.shared.state.borrow().view.clone()
    }

    /// Returns the revision that the cache reflects. It decreases only if the cluster is restored from a backup.
    pub fn revision(&self) -> i64 {
        self.shared.state.borrow().view.revision
    }

    /// Returns the error that keeps the cache from listing its keys again, such as a revoked permission.
    ///
    /// An outage alone is no error, because the watch will resume. [`Client::connection_state`] reports outages.
    pub fn error(&self) -> Option<Error> {
        self.shared.state.borrow().error.clone()
    }

    /// Waits until the cache has reached `revision`, even if that revision changed no key under the prefix.
    ///
    /// Pass the revision of a write to read that write. This also waits while there is a [`Cache::error`]. It has no
    /// time limit, and is cancel safe.
    pub async fn wait_for(&self, revision: i64) {
        let mut state = self.shared.state.subscribe();
        let mut backoff = Backoff::default();
        // After a restore, the revision of the old keys says nothing about new writes.
        let is_reached = |state: &State| state.view.revision >= revision && state.error.is_none();
        // One request is not enough: the member may be lagging, and etcd ignores it while a watch catches up.
        while timeout(backoff.next_delay(), state.wait_for(is_reached)).await.is_err() {
            self.shared.progress_wanted.notify_one();
        }
    }

    /// Returns an endless stream that starts with a [`CacheEvent::Reset`], and then has every change.
    ///
    /// A slow subscriber does not delay the cache. If it lags by more than 256 batches, it gets another reset.
    pub fn subscribe(&self) -> impl Stream<Item = CacheEvent> + Send + Unpin + use<> {
        let changes: Option<broadcast::Receiver<_>> = None;
        Box::pin(stream::unfold(
            (self.clone(), changes),
            |(cache, mut changes)| async move {
                let event = if let Some(changes) = &mut changes
                    && let Ok(Some(events)) = changes.recv().await
                {
                    CacheEvent::Changed(events)
                } else {
                    let state = cache.shared.state.borrow();
                    changes = Some(cache.shared.changes.subscribe());
                    CacheEvent::Reset(state.view.clone())
                };
                Some((event, (cache, changes)))
            },
        ))
    }
}

/// An item of [`Cache::subscribe`].
#[derive(Clone, Debug)]
pub enum CacheEvent {
    /// All keys. They replace everything that the subscriber has seen so far.
    Reset(CacheView),
    /// The events of one or more whole revisions, in order.
    Changed(Arc<[Event]>),
}

/// The keys of a [`Cache`] at one revision. A view never changes, and clones are cheap.
#[derive(Clone, Default)]
pub struct CacheView {
    revision: i64,
    entries: Arc<BTreeMap<Bytes, KeyValue>>,
}

impl CacheView {
    /// Returns the revision at which the store had exactly these keys.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Returns the entry of `key`, which includes the prefix.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<&KeyValue> {
        self.entries.get(key.as_ref())
    }

    /// Returns all entries in key order.
    pub fn entries(&self) -> impl DoubleEndedIterator<Item = &KeyValue> + ExactSizeIterator {
        self.entries.values()
    }

    fn insert(&mut self, kv: &KeyValue) {
        // Copy the bytes, because a slice would keep its whole response in memory.
        let kv = KeyValue {
            key: Bytes::copy_from_slice(&kv.key),
            value: Bytes::copy_from_slice(&kv.value),
            ..*kv
        };
        Arc::make_mut(&mut self.entries).insert(kv.key.clone(), kv);
    }

    fn apply(&mut self, event: &Event) {
        let Some(kv) = &event.kv else { return };
        match event.r#type() {
            EventType::Put => self.insert(kv),
            EventType::Delete => drop(Arc::make_mut(&mut self.entries).remove(&kv.key)),
        }
    }
}

/// Omits the entries, which may be many or secret.
impl fmt::Debug for CacheView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CacheView")
            .field("revision", &self.revision)
            .finish_non_exhaustive()
    }
}

#[derive(Debug)]
struct Shared {
    state: watch::Sender<State>,
    /// Each batch, or `None` after a list. Sending and subscribing hold the lock of `state`, so the two always agree.
    changes: broadcast::Sender<Option<Arc<[Event]>>>,
    progress_wanted: Notify,
}

#[derive(Debug, Default)]
struct State {
    view: CacheView,
    error: Option<Error>,
}

#[derive(Debug)]
struct AbortOnDrop(AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

struct Updater {
    client: Client,
    prefix: Bytes,
    page_keys: i64,
    shared: Arc<Shared>,
}

impl Updater {
    async fn run(self, watcher: Watcher) {
        let mut backoff = Backoff::default();
        let mut result = self.follow(watcher, &mut backoff).await;
        loop {
            if let Err(error) = result {
                warn!(prefix = ?self.prefix, %error, "the cache is out of date: listing its keys again");
                self.shared.state.send_modify(|state| state.error = Some(error));
                sleep(backoff.next_delay()).await;
            }
            result = match self.list().await {
                Ok(watcher) => self.follow(watcher, &mut backoff).await,
                Err(error) => Err(error),
            };
        }
    }

    /// Replaces all keys, and returns a watch of the later changes.
    async fn list(&self) -> Result<Watcher, Error> {
        let mut view = CacheView::default();
        let mut first_header = None;
        let mut pages = self.client.get(&self.prefix).prefix().pages(self.page_keys);
        while let Some(page) = pages.next().await.transpose()? {
            first_header = first_header.or(page.header);
            page.kvs.iter().for_each(|kv| view.insert(kv));
        }
        let header = first_header.unwrap_or_default();
        view.revision = header.revision;
        // Open the watch before publishing the keys, because it fails if a restore came between two pages.
        let watcher = self.client.watch(&self.prefix).prefix().after(&header).await?;
        debug!(prefix = ?self.prefix, revision = view.revision, keys = view.entries.len(), "cache loaded");
        self.shared.state.send_modify(|state| {
            // The old keys are freed after the lock is released.
            std::mem::swap(&mut state.view, &mut view);
            state.error = None;
            let _ = self.shared.changes.send(None);
        });
        Ok(watcher)
    }

    /// Applies changes until another list is needed.
    async fn follow(&self, mut watcher: Watcher, backoff: &mut Backoff) -> Result<(), Error> {
        let status = self.client.status().await;
        let can_request_progress = status.is_ok_and(|status| has_ordered_progress(&status.version));
        let mut progress_due = None;
        loop {
            tokio::select! {
                Some(batch) = watcher.next() => {
                    self.apply(batch?.events, watcher.next_revision() - 1);
                    *backoff = Backoff::default();
                    progress_due = None;
                }
                () = self.shared.progress_wanted.notified() => {
                    // `etcd grpc-proxy` ignores progress requests.
                    let is_overdue = Instant::now() > *progress_due.get_or_insert(self.client.transport.deadline());
                    if !can_request_progress || (is_overdue && self.store_has_reached(watcher.next_revision()).await) {
                        return Ok(());
                    }
                    watcher.request_progress();
                }
            }
        }
    }

    async fn store_has_reached(&self, revision: i64) -> bool {
        let status = self.client.status().await;
        status.is_ok_and(|status| status.header.unwrap_or_default().revision >= revision)
    }

    fn apply(&self, events: Vec<Event>, revision: i64) {
        self.shared.state.send_modify(|state| {
            for event in &events {
                state.view.apply(event);
            }
            state.view.revision = revision;
            if !events.is_empty() {
                let _ = self.shared.changes.send(Some(events.into()));
            }
        });
    }
}

/// Returns whether a server of this etcd version responds to a progress request only after all earlier events.
fn has_ordered_progress(version: &str) -> bool {
    let numbers: Vec<u32> = version.split(['.', '-']).map_while(|part| part.parse().ok()).collect();
    matches!(
        numbers[..],
        [3, 4, (31..), ..] | [3, 5, (13..), ..] | [3, (6..), ..] | [(4..), ..]
    )
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn wait_does_not_end_on_keys_that_are_out_of_date() {
        let shared = Arc::new(Shared {
            state: watch::Sender::default(),
            changes: broadcast::Sender::new(1),
            progress_wanted: Notify::new(),
        });
        let task = AbortOnDrop(tokio::spawn(async {}).abort_handle());
        let cache = Cache {
            shared,
            _task: Arc::new(task),
        };
        assert!(cache.wait_for(0).now_or_never().is_some());
        let restored = Error::Compacted { compact_revision: 0 };
        cache.shared.state.send_modify(|state| state.error = Some(restored));
        assert!(cache.wait_for(0).now_or_never().is_none());
    }

    #[test]
    fn progress_is_requested_only_from_versions_that_order_it() {
        assert_eq!(
            ["3.4.31", "3.5.13", "3.6.0-rc.1", "4.0.0"].map(has_ordered_progress),
            [true; 4]
        );
        assert_eq!(["3.4.30", "3.5.12", "3.3.99", ""].map(has_ordered_progress), [false; 4]);
    }
}
