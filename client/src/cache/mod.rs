//! A local copy of the keys under a prefix.
//!
//! `updater` keeps the copy current and writes it to `published`, from which [`Cache`] and `subscription` read.

mod published;
mod subscription;
mod updater;
mod view;

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use proto::mvccpb::KeyValue;
use tokio::{
    runtime::Handle,
    sync::{Notify, watch},
    task::JoinSet,
    time::timeout,
};

pub use self::{
    published::CacheState,
    subscription::{CacheChange, CacheEvent},
    view::CacheView,
};
use self::{published::Published, updater::Updater};
use crate::{Client, Error, IntoBytes, Watcher, repeat::Patience, transport::backoff::Backoff};

const DEFAULT_PAGE_KEYS: i64 = 1000;

impl Client {
    /// Builds a local copy of all keys that start with `prefix`. Await it to load the keys and get a [`Cache`].
    #[doc(alias = "informer", alias = "reflector")]
    pub fn cache(&self, prefix: impl IntoBytes) -> CacheBuilder<'_> {
        CacheBuilder {
            client: self,
            prefix: prefix.into_shared(),
            page_keys: DEFAULT_PAGE_KEYS,
            patience: Patience::CallDeadline,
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
    patience: Patience,
}

impl CacheBuilder<'_> {
    /// Sets the number of keys per request. Each page must arrive within the call deadline. Default 1,000.
    pub fn page_size(mut self, keys: i64) -> Self {
        self.page_keys = keys;
        self
    }

    /// Makes [`CacheBuilder::load`] outlast any outage, instead of failing at the call deadline. Errors that waiting
    /// cannot fix, such as a denied permission, are still returned.
    pub fn wait_for_ready(mut self) -> Self {
        self.patience = Patience::Unlimited;
        self
    }

    /// Lists the keys and starts following them. Only this first list can fail: later ones are retried.
    pub async fn load(self) -> Result<Cache, Error> {
        let cache = self.build();
        let watcher = self.patience.retry(|| cache.updater.load()).await?;
        cache.ensure_task(Some(watcher));
        Ok(cache)
    }

    fn build(&self) -> Cache {
        let updater = Updater {
            client: self.client.clone(),
            prefix: self.prefix.clone(),
            page_keys: self.page_keys,
            published: watch::Sender::default(),
            progress_wanted: Notify::new(),
        };
        Cache {
            updater: Arc::new(updater),
            task: Arc::default(),
        }
    }
}

/// A local copy of the keys under a prefix, created by [`Client::cache`].
///
/// The copy always equals the store at [`Cache::revision`], so it never shows part of a transaction. During an outage
/// it keeps serving that revision, and [`Cache::state`] says so. After a compaction, or if the cluster was restored or
/// replaced, it lists the keys again.
///
/// Clones are cheap and share the copy. The background task ends with the last clone or subscription.
#[derive(Clone, Debug)]
pub struct Cache {
    updater: Arc<Updater>,
    /// Dropping the set aborts the task.
    task: Arc<Mutex<JoinSet<()>>>,
}

impl Cache {
    /// Returns the entry of `key`, which includes the prefix.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<KeyValue> {
        self.updater.published.borrow().view.get(key).cloned()
    }

    /// Returns all keys at the current revision. This copies nothing: views share the entries that they have in common.
    pub fn view(&self) -> CacheView {
        self.updater.view()
    }

    /// Returns the revision that the cache reflects. It decreases only if the cluster is restored or replaced.
    pub fn revision(&self) -> i64 {
        self.updater.published.borrow().view.revision
    }

    /// Returns whether the cache is following the store, or else why it may be stale. [`Cache::changes`] reports each
    /// new state.
    pub fn state(&self) -> CacheState {
        self.updater.published.borrow().state.clone()
    }

    /// Returns the error that keeps the cache from listing its keys again, such as a revoked permission or the shutdown
    /// of its runtime.
    ///
    /// An outage alone is no error, because the watch will resume. [`Cache::state`] also reports outages.
    pub fn error(&self) -> Option<Error> {
        self.updater.published.borrow().error()
    }

    /// Waits until the cache has reached `revision`, even if that revision changed no key under the prefix.
    ///
    /// Pass the revision of a write to read that write. This also waits while there is a [`Cache::error`]. It has no
    /// time limit, and is cancel safe.
    pub async fn wait_for(&self, revision: i64) {
        let mut published = self.updater.published.subscribe();
        let mut backoff = Backoff::default();
        // After a restore, the revision of the old keys says nothing about new writes.
        let is_reached = |published: &Published| published.view.revision >= revision && published.error().is_none();
        // One request is not enough: the member may be lagging, and etcd ignores it while a watch catches up.
        while timeout(backoff.next_delay(), published.wait_for(is_reached))
            .await
            .is_err()
        {
            self.ensure_task(None);
            self.updater.progress_wanted.notify_one();
        }
    }

    /// Spawns the task on the current runtime, unless it is running.
    fn ensure_task(&self, watcher: Option<Watcher>) {
        let Ok(runtime) = Handle::try_current() else { return };
        let published = &self.updater.published;
        if published.send_if_modified(|published| !std::mem::replace(&mut published.has_task, true)) {
            let mut task = self.task.lock().expect("no code that holds this lock can panic");
            task.detach_all();
            task.spawn_on(Arc::clone(&self.updater).task(watcher), &runtime);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn wait_does_not_end_on_keys_that_are_out_of_date() {
        let client = Client::builder().endpoints(["unix:unused"]).lazy().unwrap();
        let cache = client.cache("").build();
        assert!(cache.wait_for(0).now_or_never().is_some());
        let restored = CacheState::Reloading(Error::Compacted { compact_revision: 0 });
        cache
            .updater
            .published
            .send_modify(|published| published.set_state(restored));
        assert!(cache.wait_for(0).now_or_never().is_none());
    }
}
