//! The task that keeps a cache current.
//!
//! ```text
//! list in pages at one revision --> watch from there --> apply whole revisions <--> on a new stream, check the keys
//!   ^                                                      |                           |
//!   +------------ compacted, restored or rejected ---------+------- other keys --------+
//! ```

use std::{future::poll_fn, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::FutureExt;
use proto::mvccpb::Event;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep},
};
use tracing::{debug, warn};

use super::{
    published::{CacheState, Published},
    view::CacheView,
};
use crate::{Client, Error, ResponseExt, ServerError, Watcher, transport::backoff::Backoff, watch::Delivery};

/// Time for which a waiter's revision may still arrive as an event, on a server that cannot be asked for its progress.
const EVENT_WAIT: Duration = Duration::from_millis(200);
/// Approximate size of the entries that are compared with the store after each reconnect.
const SAMPLE_BYTES: usize = 1 << 20;

#[derive(Debug)]
pub(super) struct Updater {
    pub client: Client,
    pub prefix: Bytes,
    pub page_keys: i64,
    pub published: watch::Sender<Published>,
    pub progress_wanted: Notify,
}

/// Publishes the end of the task, even if the task is dropped before its first poll.
struct StopGuard(Arc<Updater>);

impl Drop for StopGuard {
    fn drop(&mut self) {
        self.0.published.send_modify(|published| {
            published.has_task = false;
            published.set_state(CacheState::Stopped);
        });
    }
}

impl Updater {
    /// Lists the keys for the first time, within about the call deadline if compactions interrupt that.
    pub async fn load(&self) -> Result<Watcher, Error> {
        let (deadline, mut backoff) = (self.client.transport.deadline(), Backoff::default());
        loop {
            let listed = self.list().await;
            let is_compacted = matches!(&listed, Err(error) if error.row() == Some(&ServerError::Compacted));
            if !is_compacted || !backoff.pause_before(deadline).await {
                return listed;
            }
        }
    }

    /// Returns the task. Without the `watcher` of a list, it begins with one.
    pub fn task(self: Arc<Self>, watcher: Option<Watcher>) -> impl Future<Output = ()> {
        let guard = StopGuard(self);
        async move {
            // Naming the whole guard moves it into the future.
            let guard = guard;
            guard.0.run(watcher).await;
        }
    }

    async fn run(&self, mut watcher: Option<Watcher>) {
        let mut backoff = Backoff::default();
        loop {
            let result = match watcher.take() {
                Some(watcher) => self.follow(watcher, &mut backoff).await,
                None => self.list().await.map(|listed| watcher = Some(listed)),
            };
            if let Err(error) = result {
                warn!(prefix = ?self.prefix, %error, "the cache is out of date: listing its keys again");
                self.set_state(CacheState::Reloading(error));
                sleep(backoff.next_delay()).await;
            }
        }
    }

    /// Replaces all keys, and returns a watch of the later changes.
    async fn list(&self) -> Result<Watcher, Error> {
        let mut view = CacheView::default();
        let mut first_header = None;
        let mut pages = self.client.get(&self.prefix).prefix().pages(self.page_keys);
        while let Some(page) = pages.next().await.transpose()? {
            first_header = first_header.or(page.header);
            for kv in &page.kvs {
                view.insert(kv);
            }
        }
        let header = first_header.unwrap_or_default();
        view.revision = header.revision;
        // Open the watch before publishing the keys, because it fails if a restore came between two pages.
        let watch = self.client.watch(&self.prefix).prefix().after(&header);
        let watcher = watch.report_reconnects().await?;
        debug!(prefix = ?self.prefix, revision = view.revision, keys = view.entries().len(), "cache loaded");
        // This list may have satisfied the waiters. The others will ask again.
        self.progress_wanted.notified().now_or_never();
        // The old keys are freed after the lock is released.
        let mut old = CacheView::default();
        self.published.send_modify(|published| old = published.replace(view));
        drop(old);
        Ok(watcher)
    }

    /// Applies changes until another list is needed.
    async fn follow(&self, mut watcher: Watcher, backoff: &mut Backoff) -> Result<(), Error> {
        // The server's version is looked up when it is first needed.
        let mut can_request_progress = false;
        let mut waiting_since = None;
        loop {
            tokio::select! {
                delivery = poll_fn(|cx| watcher.poll_delivery(cx)) => {
                    let revision = watcher.next_revision() - 1;
                    match delivery {
                        Delivery::Events(events) => {
                            self.apply(&events, revision);
                            backoff.reset();
                        }
                        Delivery::Interrupted(error) => self.report_interruption(error),
                        Delivery::Resumed => self.confirm_history(revision).await?,
                        Delivery::Failed(error) => return Err(error),
                    }
                    waiting_since = None;
                }
                () = self.progress_wanted.notified() => {
                    let waited = waiting_since.get_or_insert_with(Instant::now).elapsed();
                    // `etcd grpc-proxy` ignores progress requests.
                    if !can_request_progress || waited > self.client.deadline() {
                        let status = match self.client.status().await {
                            Ok(status) => status,
                            Err(error) if error.is_outage() => continue,
                            Err(_) => return Ok(()),
                        };
                        can_request_progress = has_ordered_progress(&status.version);
                        let limit = if can_request_progress { self.client.deadline() } else { EVENT_WAIT };
                        if waited > limit && status.revision() >= watcher.next_revision() {
                            return Ok(());
                        }
                    }
                    if can_request_progress {
                        watcher.request_progress();
                    }
                }
            }
        }
    }

    fn apply(&self, events: &[Event], revision: i64) {
        // Readers are not blocked meanwhile, because the new view shares its unchanged entries with theirs.
        let mut view = self.view();
        let events = events.iter().filter_map(|event| view.apply(event)).collect();
        view.revision = revision;
        self.published.send_modify(|published| published.advance(events, view));
    }

    /// Fails unless the store had the cached keys at `revision`.
    ///
    /// An etcd cluster that is founded again from the same flags has the same ID, and no mark of its history. Once it has
    /// passed the watch's revision, only its keys tell it from the old one.
    async fn confirm_history(&self, revision: i64) -> Result<(), Error> {
        let mut backoff = Backoff::default();
        loop {
            match self.compare_sample(revision).await {
                Ok(()) => break,
                Err(error) if error.is_outage() => self.report_interruption(error),
                Err(error) => return Err(error),
            }
            sleep(backoff.next_delay()).await;
        }
        self.set_state(CacheState::Live);
        Ok(())
    }

    /// Compares the number of keys, the first entries and the newest entry with the store at `revision`.
    async fn compare_sample(&self, revision: i64) -> Result<(), Error> {
        let view = self.view();
        let mut bytes = 0;
        let sample = view.entries().take_while(|kv| {
            bytes += size_of_val(*kv) + kv.key.len() + kv.value.len();
            bytes <= SAMPLE_BYTES
        });
        let mut keys = sample.count().max(1);
        if self.page_keys > 0 {
            keys = keys.min(self.page_keys as usize);
        }
        let get = self.client.get(&self.prefix).prefix().revision(revision);
        let first = get.limit(keys as i64).await?;
        let mut is_equal = first.count == view.entries().len() as i64 && view.entries().take(keys).eq(&first.kvs);
        let newest = view.entries().skip(keys).max_by_key(|kv| kv.mod_revision);
        if let Some(newest) = newest {
            is_equal &= self.client.get(&newest.key).revision(revision).await?.kvs.first() == Some(newest);
        }
        if is_equal {
            return Ok(());
        }
        Err(Error::Compacted {
            compact_revision: first.revision(),
        })
    }

    /// Keeps the first cause of an outage, so that subscribers hear of it once.
    fn report_interruption(&self, error: Error) {
        if self.published.borrow().state == CacheState::Live {
            self.set_state(CacheState::Reconnecting(error));
        }
    }

    fn set_state(&self, state: CacheState) {
        self.published.send_modify(|published| published.set_state(state));
    }

    pub fn view(&self) -> CacheView {
        self.published.borrow().view.clone()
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
    use super::*;

    #[test]
    fn progress_is_requested_only_from_versions_that_order_it() {
        assert_eq!(
            ["3.4.31", "3.5.13", "3.6.0-rc.1", "4.0.0"].map(has_ordered_progress),
            [true; 4]
        );
        assert_eq!(["3.4.30", "3.5.12", "3.3.99", ""].map(has_ordered_progress), [false; 4]);
    }
}
