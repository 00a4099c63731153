//! The index of all watches. The driver calls [`Watchers::published`] after each apply, before any response is sent. It
//! finds the watches that match the new events, marks them, and wakes only their streams.
//!
//! Watches do not buffer events. A *mark* on a watch records only the first revision with a matching event, and the
//! stream reads the events from the `View` itself. The index guarantees:
//!
//! ```text
//!   registered at N      every matching event at a revision > N marks the watch  (N: notified() at registration)
//!   events <= N          are not marked; the stream reads them itself (catch-up)
//!   notified() == R      all marks for revisions <= R are set, so a caught-up watch without a mark has seen
//!                        every event up to R, without having been visited
//! ```
//!
//! An idle watch therefore costs no CPU, never falls behind a compaction, and can report progress R in O(1). Events are
//! stored by `kv` and sent by `watch/session.rs`.

mod interval_tree;
mod runtime_waker;

use super::encoded_events::Encodings;
use bytes::Bytes;
use interval_tree::IntervalTree;
use kv::{Auth, View, engine::Engine};
use proto::{KeyRange, Prefixes, node::Custody};
use runtime_waker::{Queued, RuntimeWaker};
use std::{
    collections::{BTreeMap, HashMap},
    mem,
    net::SocketAddr,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicI64, AtomicUsize, Ordering},
    },
};
use tokio::sync::Notify;

/// The index of all watches of one member.
pub struct Watchers {
    index: Mutex<Index>,
    encodings: Arc<Encodings>,
    notified: AtomicI64,
    watches: AtomicUsize,
    streams: AtomicUsize,
}

/// The wake-up state of one client watch stream.
#[derive(Default)]
pub struct Stream {
    /// IDs of the marked watches. Each watch appears at most once, which bounds the length.
    marked: Mutex<Vec<i64>>,
    wake: Notify,
    /// The waker of the stream's runtime. If `None`, the stream is woken directly.
    waker: Option<Arc<RuntimeWaker>>,
    queued: Queued,
    /// The client's address.
    client: Option<SocketAddr>,
}

/// One watch in the index. It stays there until [`Watchers::unregister`] is called.
pub struct Registration {
    number: u64,
    watch_id: i64,
    range: KeyRange,
    stream: Arc<Stream>,
    /// The first revision with an event in `range` since the mark was last taken, or 0 if there is none.
    mark: AtomicI64,
}

type Group = BTreeMap<u64, Arc<Registration>>;

#[derive(Default)]
struct Index {
    notified: i64,
    /// The users and roles in the last published view. A change wakes all streams, so that they recheck their
    /// permissions.
    auth: Arc<Auth>,
    /// The epoch of the moved keys. A change wakes all streams too, so that they cancel the moved watches.
    moved_epoch: kv::MovedEpoch,
    /// Whether a move has closed the cluster. A change wakes all streams too.
    is_moved: bool,
    /// Whether a restore has made the state partial. Watches wait for its end, which wakes all streams too.
    is_partial: bool,
    numbers: u64,
    keys: HashMap<Bytes, Group>,
    ranges: IntervalTree<Group>,
    wake_on_publish: Vec<Arc<Stream>>,
}

impl Watchers {
    /// Creates an empty index for a member whose state is at `revision`.
    pub fn new(revision: i64) -> Self {
        Self {
            index: Mutex::new(Index {
                notified: revision,
                ..Index::default()
            }),
            encodings: Arc::default(),
            notified: AtomicI64::new(revision),
            watches: AtomicUsize::new(0),
            streams: AtomicUsize::new(0),
        }
    }

    /// Marks and wakes the watches that match events up to `view`'s revision. Must be called after each `View` is
    /// published, from a single thread, and before any client can learn of the new revision.
    pub fn published<E: Engine>(&self, view: &View<E>) {
        let mut index = self.lock();
        let mut woken = mem::take(&mut index.wake_on_publish);
        let moved_epoch = view.moved().epoch(view.revision());
        let is_moved = view.custody() == Custody::Moved;
        let is_partial = view.membership().recorded_custody().is_partial();
        let has_changed = (index.moved_epoch, index.is_moved, index.is_partial) != (moved_epoch, is_moved, is_partial);
        if has_changed || !Arc::ptr_eq(&index.auth, view.auth()) {
            // Wake every stream, so that it checks its watches again.
            index.moved_epoch = moved_epoch;
            index.is_moved = is_moved;
            index.is_partial = is_partial;
            index.auth = Arc::clone(view.auth());
            index.each(&mut |registration| woken.push(Arc::clone(&registration.stream)));
        }
        if view.revision() > index.notified && !is_partial {
            if self.watches.load(Ordering::Relaxed) > 0 {
                index.mark_since(view, &mut woken);
            }
            index.notified = view.revision();
            self.notified.store(view.revision(), Ordering::Release);
        }
        drop(index);
        runtime_waker::wake(woken);
    }

    /// Returns the revision up to which all marks have been set.
    pub fn notified(&self) -> i64 {
        self.notified.load(Ordering::Acquire)
    }

    /// Adds a watch to the index. Returns its registration and the index's current revision. The watch is marked only
    /// for events after that revision.
    pub fn register(&self, stream: &Arc<Stream>, watch_id: i64, range: KeyRange) -> (Arc<Registration>, i64) {
        let mut index = self.lock();
        index.numbers += 1;
        let registration = Arc::new(Registration {
            number: index.numbers,
            watch_id,
            range,
            stream: Arc::clone(stream),
            mark: AtomicI64::new(0),
        });
        index
            .group(&registration.range)
            .insert(registration.number, Arc::clone(&registration));
        self.watches.fetch_add(1, Ordering::Relaxed);
        (registration, index.notified)
    }

    /// Removes a watch. Its ID may still appear in [`Stream::take_marked`], so the stream must ignore unknown IDs.
    pub fn unregister(&self, registration: &Registration) {
        if self.lock().remove(registration) {
            self.watches.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Wakes `stream` when the next `View` is published, or immediately if `revision` has already been notified.
    pub fn wake_after(&self, stream: &Arc<Stream>, revision: i64) {
        let mut index = self.lock();
        if index.notified >= revision {
            stream.wake.notify_one();
        } else if !index.wake_on_publish.iter().any(|waiting| Arc::ptr_eq(waiting, stream)) {
            index.wake_on_publish.push(Arc::clone(stream));
        }
    }

    /// Returns the cache of encoded events.
    pub fn encodings(&self) -> &Arc<Encodings> {
        &self.encodings
    }

    /// Counts a newly opened stream.
    pub fn stream_opened(&self) {
        self.streams.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a closed stream.
    pub fn stream_closed(&self) {
        self.streams.fetch_sub(1, Ordering::Relaxed);
    }

    /// Returns the number of registered watches.
    pub fn watches(&self) -> usize {
        self.watches.load(Ordering::Relaxed)
    }

    /// Returns the number of watches that include a key with one of `prefixes`.
    pub fn count_within(&self, prefixes: &Prefixes) -> usize {
        let mut count = 0;
        self.lock()
            .each(&mut |registration| count += usize::from(prefixes.overlapping(&registration.range).is_some()));
        count
    }

    /// Returns the client address, range and lag in revisions of up to `rows` watches with undelivered events, largest
    /// lag first.
    pub fn lagging(&self, rows: usize) -> Vec<(Option<SocketAddr>, KeyRange, i64)> {
        let index = self.lock();
        let mut lagging = Vec::new();
        index.each(&mut |registration| {
            let mark = registration.mark.load(Ordering::Relaxed);
            if mark > 0 {
                let revisions = index.notified + 1 - mark;
                lagging.push((registration.stream.client, registration.range.clone(), revisions));
            }
        });
        drop(index);
        lagging.sort_by_key(|(_, _, revisions)| -revisions);
        lagging.truncate(rows);
        lagging
    }

    /// Returns the number of open client streams.
    pub fn streams(&self) -> usize {
        self.streams.load(Ordering::Relaxed)
    }

    fn lock(&self) -> MutexGuard<'_, Index> {
        self.index
            .lock()
            .expect("a panic aborts, so the lock is never poisoned")
    }
}

impl Stream {
    /// Creates a stream that is served on the calling current-thread runtime.
    pub fn on_this_runtime(client: Option<SocketAddr>) -> Self {
        Self {
            client,
            waker: Some(RuntimeWaker::of_this_thread()),
            ..Self::default()
        }
    }

    /// Waits until the stream has been woken since the previous wait, for example by a mark or by
    /// [`Watchers::wake_after`].
    pub async fn woken(&self) {
        self.wake.notified().await;
    }

    /// Returns and clears the IDs of the marked watches.
    pub fn take_marked(&self) -> Vec<i64> {
        mem::take(
            &mut *self
                .marked
                .lock()
                .expect("a panic aborts, so the lock is never poisoned"),
        )
    }
}

impl Registration {
    /// Clears the mark and returns the first matching revision since the previous call, if any.
    pub fn take_mark(&self) -> Option<i64> {
        Some(self.mark.swap(0, Ordering::AcqRel)).filter(|&revision| revision > 0)
    }

    /// Returns whether the watch has a mark that has not been taken.
    pub fn is_marked(&self) -> bool {
        self.mark.load(Ordering::Acquire) > 0
    }

    /// Returns the watched key range.
    pub fn range(&self) -> &KeyRange {
        &self.range
    }

    /// Marks the watch with `revision`, unless it is already marked. If this is the stream's first marked watch, adds
    /// the stream to `woken`.
    fn set_mark(&self, revision: i64, woken: &mut Vec<Arc<Stream>>) {
        if self
            .mark
            .compare_exchange(0, revision, Ordering::AcqRel, Ordering::Relaxed)
            .is_ok()
        {
            let mut marked = self
                .stream
                .marked
                .lock()
                .expect("a panic aborts, so the lock is never poisoned");
            if marked.is_empty() {
                woken.push(Arc::clone(&self.stream));
            }
            marked.push(self.watch_id);
        }
    }
}

impl Index {
    fn group(&mut self, range: &KeyRange) -> &mut Group {
        match range {
            KeyRange::Key(key) => self.keys.entry(key.clone()).or_default(),
            _ => self.ranges.entry(range),
        }
    }

    fn remove(&mut self, registration: &Registration) -> bool {
        match &registration.range {
            KeyRange::Key(key) => {
                let Some(group) = self.keys.get_mut(key) else {
                    return false;
                };
                let was_in = group.remove(&registration.number).is_some();
                if group.is_empty() {
                    self.keys.remove(key);
                }
                was_in
            }
            range => {
                let group = self.ranges.entry(range);
                let was_in = group.remove(&registration.number).is_some();
                if group.is_empty() {
                    self.ranges.remove(range);
                }
                was_in
            }
        }
    }

    fn mark_since<E: Engine>(&self, view: &View<E>, woken: &mut Vec<Arc<Stream>>) {
        let from = self.notified + 1;
        if from > view.revision() {
            return;
        }
        // After a snapshot install the events are not in memory. Mark every watch and let each stream read the events
        // on its own thread. A spurious mark costs only time and never loses an event.
        if from < view.compact_revision() || !view.changed_keys(from, |key, at| self.mark_key(key, at, woken)) {
            self.mark_all(from, woken);
        }
    }

    fn mark_key(&self, key: &[u8], revision: i64, woken: &mut Vec<Arc<Stream>>) {
        for registration in self.keys.get(key).into_iter().flat_map(BTreeMap::values) {
            registration.set_mark(revision, woken);
        }
        self.ranges.containing(key, &mut |group| {
            for registration in group.values() {
                registration.set_mark(revision, woken);
            }
        });
    }

    fn mark_all(&self, revision: i64, woken: &mut Vec<Arc<Stream>>) {
        self.each(&mut |registration| registration.set_mark(revision, woken));
    }

    fn each(&self, visit: &mut impl FnMut(&Registration)) {
        for registration in self.keys.values().flat_map(BTreeMap::values) {
            visit(registration);
        }
        self.ranges
            .each(&mut |group| group.values().for_each(|registration| visit(registration)));
    }
}
